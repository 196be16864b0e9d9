//! Looks up the TXT records of a name at this host's resolvers.

use domain::base::iana::Rcode;
use domain::base::{Message, MessageBuilder, Name, Rtype};
use domain::rdata::Txt;

use super::DnsTransport;
use super::resolvers::Resolvers;

/// Returns a name's TXT records, or `None` if the lookup fails. The query `id` must be unpredictable.
pub async fn lookup_txt(name: &str, id: u16) -> Option<Vec<String>> {
    let mut question = MessageBuilder::new_vec();
    question.header_mut().set_id(id);
    question.header_mut().set_rd(true);
    let mut question = question.question();
    question.push((Name::vec_from_str(name).ok()?, Rtype::TXT)).ok()?;
    let (resolvers, question) = (Resolvers::default(), question.finish());
    let mut answer = Message::from_octets(resolvers.query(&question, DnsTransport::Udp).await?).ok()?;
    if answer.header().tc() {
        answer = Message::from_octets(resolvers.query(&question, DnsTransport::Tcp).await?).ok()?;
    }
    if answer.header().id() != id || ![Rcode::NOERROR, Rcode::NXDOMAIN].contains(&answer.header().rcode()) {
        return None;
    }
    let records = answer.answer().ok()?.limit_to::<Txt<_>>().flatten();
    Some(
        records
            .map(|record| String::from_utf8_lossy(&record.data().iter().collect::<Vec<_>>().concat()).into_owned())
            .collect(),
    )
}
