//! Authoritative answers for the zone that holds ACME DNS-01 challenges (RFC 8555, 8.4). Pure.
//!
//! Queries come from the internet. Names outside the zone are refused, and nothing is forwarded.

use domain::base::iana::{Class, Opcode, OptRcode, Rcode};
use domain::base::message_builder::AnswerBuilder;
use domain::base::{Message, MessageBuilder, Name, Rtype, Serial, ToName, Ttl};
use domain::rdata::{Ns, Soa, Txt};

use super::{DnsTransport, UDP_BYTES_MAX, udp_size_limit};

/// Applies to challenges and their absence, since a cached answer would fail the next order.
const CHALLENGE_TTL: Ttl = Ttl::from_secs(1);
const ZONE_TTL: Ttl = Ttl::from_secs(3_600);
const OPT_RECORD_BYTES: usize = 11;

type OwnedName = Name<Vec<u8>>;

#[derive(Debug, Clone)]
pub struct ChallengeZone {
    apex: OwnedName,
    nameserver: OwnedName,
    records: Vec<(OwnedName, Txt<Vec<u8>>)>,
}

impl ChallengeZone {
    /// Builds a zone from the names and values of its TXT records. `None` if one of the arguments is malformed.
    pub fn new(apex: &str, nameserver: &str, challenges: &[(&str, &str)]) -> Option<Self> {
        let mut records = Vec::new();
        for (name, value) in challenges {
            records.push((Name::vec_from_str(name).ok()?, Txt::<Vec<u8>>::build_from_slice(value.as_bytes()).ok()?));
        }
        let (apex, nameserver) = (Name::vec_from_str(apex).ok()?, Name::vec_from_str(nameserver).ok()?);
        Some(ChallengeZone { apex, nameserver, records })
    }

    /// Returns `None` if the message is not a query.
    pub(super) fn answer(&self, message: &[u8], transport: DnsTransport) -> Option<Vec<u8>> {
        let query = Message::from_octets(message).ok().filter(|query| !query.header().qr())?;
        // A response repeats all questions uncompressed, so answering several would amplify traffic.
        let question = query.sole_question().ok()?;
        let (name, kind): (OwnedName, _) = (question.qname().to_name(), question.qtype());
        let is_served = name.ends_with(&self.apex) && question.qclass() == Class::IN;
        let edns_version = query.opt().map(|opt| opt.version());
        let rcode = match kind {
            _ if edns_version > Some(0) => OptRcode::BADVERS,
            _ if query.header().opcode() != Opcode::QUERY => OptRcode::NOTIMP,
            Rtype::AXFR | Rtype::IXFR => OptRcode::REFUSED,
            _ if is_served => OptRcode::NOERROR,
            _ => OptRcode::REFUSED,
        };
        let mut builder = MessageBuilder::new_vec();
        if transport == DnsTransport::Udp {
            builder.set_push_limit(udp_size_limit(&query) - OPT_RECORD_BYTES);
        }
        let mut answer = builder.start_answer(&query, Rcode::NOERROR).ok()?;
        let is_answered = rcode == OptRcode::NOERROR;
        let mut fits = !is_answered || self.push_records(&mut answer, &name, kind);
        let is_empty = answer.counts().ancount() == 0;
        let mut authority = answer.authority();
        // Unknown names are empty rather than NXDOMAIN, so that a CNAME into the zone resolves between orders.
        if is_answered && is_empty && fits {
            fits = authority.push((&self.apex, CHALLENGE_TTL, self.soa())).is_ok();
        }
        let mut additional = authority.additional();
        additional.header_mut().set_rcode(rcode.rcode());
        additional.header_mut().set_aa(is_answered);
        additional.header_mut().set_tc(!fits);
        if edns_version.is_some() {
            additional.clear_push_limit();
            let pushed = additional.opt(|opt| {
                opt.set_udp_payload_size(UDP_BYTES_MAX);
                opt.set_rcode(rcode);
                Ok(())
            });
            pushed.ok()?;
        }
        Some(additional.finish())
    }

    /// Returns whether all records fit.
    fn push_records(&self, answer: &mut AnswerBuilder<Vec<u8>>, name: &OwnedName, kind: Rtype) -> bool {
        match kind {
            Rtype::SOA if *name == self.apex => answer.push((name, ZONE_TTL, self.soa())).is_ok(),
            Rtype::NS if *name == self.apex => answer.push((name, ZONE_TTL, Ns::new(self.nameserver.clone()))).is_ok(),
            Rtype::TXT => {
                let mut records = self.records.iter().filter(|(owner, _)| owner == name);
                records.all(|(_, text)| answer.push((name, CHALLENGE_TTL, text.clone())).is_ok())
            }
            _ => true,
        }
    }

    /// Only the last field matters: the others are for secondary servers, and zone transfers are refused.
    fn soa(&self) -> Soa<OwnedName> {
        Soa::new(self.nameserver.clone(), Name::root_vec(), Serial(1), ZONE_TTL, ZONE_TTL, ZONE_TTL, CHALLENGE_TTL)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn zone(challenges: usize) -> ChallengeZone {
        let records = vec![("a1.acme.example.org", "value"); challenges];
        ChallengeZone::new("acme.example.org", "ns.example.org", &records).unwrap()
    }

    fn query(name: &str, kind: Rtype) -> Vec<u8> {
        let mut question = MessageBuilder::new_vec().question();
        question.push((Name::vec_from_str(name).unwrap(), kind)).unwrap();
        question.finish()
    }

    #[test]
    fn only_names_in_the_zone_are_answered() {
        for (name, kind, rcode, answers, authorities) in [
            ("A1.aCmE.example.ORG", Rtype::TXT, Rcode::NOERROR, 2, 0),
            ("a1.acme.example.org", Rtype::A, Rcode::NOERROR, 0, 1),
            ("b2.acme.example.org", Rtype::TXT, Rcode::NOERROR, 0, 1),
            ("acme.example.org", Rtype::NS, Rcode::NOERROR, 1, 0),
            ("acme.example.org", Rtype::SOA, Rcode::NOERROR, 1, 0),
            ("acme.example.org", Rtype::AXFR, Rcode::REFUSED, 0, 0),
            ("notacme.example.org", Rtype::TXT, Rcode::REFUSED, 0, 0),
        ] {
            let bytes = zone(2).answer(&query(name, kind), DnsTransport::Udp).unwrap();
            let response = Message::from_octets(&bytes[..]).unwrap();
            let (header, counts) = (response.header(), response.header_counts());
            assert_eq!((header.rcode(), counts.ancount(), counts.nscount()), (rcode, answers, authorities), "{name}");
            assert_eq!((header.aa(), header.ra()), (rcode == Rcode::NOERROR, false));
            assert_eq!(response.sole_question().unwrap().qname().to_string(), name, "resolvers randomize the case");
            assert_eq!(zone(2).answer(&bytes, DnsTransport::Udp), None, "two servers must not loop");
        }
    }

    #[test]
    fn large_answer_is_truncated_only_over_udp() {
        let is_truncated = |transport| {
            let bytes = zone(30).answer(&query("a1.acme.example.org", Rtype::TXT), transport).unwrap();
            (bytes.len() <= 512, Message::from_octets(bytes).unwrap().header().tc())
        };
        assert_eq!([DnsTransport::Udp, DnsTransport::Tcp].map(is_truncated), [(true, true), (false, false)]);
    }

    proptest! {
        #[test]
        fn damaged_queries_get_a_small_response_or_none(edits in prop::collection::vec((0..48_usize, any::<u8>()), 0..6)) {
            let mut message = query("a1.acme.example.org", Rtype::TXT);
            message.resize(48, 0);
            edits.into_iter().for_each(|(at, byte)| message[at] = byte);
            let response = zone(2).answer(&message, DnsTransport::Udp).unwrap_or_default();
            prop_assert!(response.len() <= 3 * message.len());
        }
    }
}
