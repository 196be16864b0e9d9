//! Looks up TXT and CNAME records at this host's resolvers.

use domain::base::iana::Rcode;
use domain::base::{Message, MessageBuilder, Name, Rtype};
use domain::rdata::{Cname, Txt};

use super::DnsTransport;
use super::resolvers::Resolvers;

async fn lookup(name: &str, kind: Rtype, id: u16) -> Option<Message<Vec<u8>>> {
    let mut question = MessageBuilder::new_vec();
    question.header_mut().set_id(id);
    question.header_mut().set_rd(true);
    let mut question = question.question();
    question.push((Name::vec_from_str(name).ok()?, kind)).ok()?;
    let (resolvers, question) = (Resolvers::default(), question.finish());
    let mut answer = Message::from_octets(resolvers.query(&question, DnsTransport::Udp).await?).ok()?;
    if answer.header().tc() {
        answer = Message::from_octets(resolvers.query(&question, DnsTransport::Tcp).await?).ok()?;
    }
    if answer.header().id() != id || ![Rcode::NOERROR, Rcode::NXDOMAIN].contains(&answer.header().rcode()) {
        return None;
    }
    Some(answer)
}

/// Whether `name` has a CNAME record that points to `target`, or `None` if the lookup fails. The query `id` must be
/// unpredictable.
pub async fn has_cname(name: &str, target: &str, id: u16) -> Option<bool> {
    let (answer, target) = (lookup(name, Rtype::CNAME, id).await?, Name::vec_from_str(target).ok()?);
    let mut records = answer.answer().ok()?.limit_to::<Cname<_>>().flatten();
    Some(records.any(|record| *record.data().cname() == target))
}

/// Returns a name's TXT records, or `None` if the lookup fails. The query `id` must be unpredictable.
pub async fn lookup_txt(name: &str, id: u16) -> Option<Vec<String>> {
    let answer = lookup(name, Rtype::TXT, id).await?;
    let records = answer.answer().ok()?.limit_to::<Txt<_>>().flatten();
    Some(
        records
            .map(|record| String::from_utf8_lossy(&record.data().iter().collect::<Vec<_>>().concat()).into_owned())
            .collect(),
    )
}
