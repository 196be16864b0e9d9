//! DNS names inside networks (RFC 1035): `MACHINE.TENANT.internal` resolves to a machine, `SERVICE.TENANT.internal` to the
//! service's own address, and `tasks.SERVICE.TENANT.internal` to all its running machines. The part before the tenant is
//! enough. Pure; [`server`] listens at a network's gateways and forwards questions for all other names to this host's
//! resolvers.

mod resolvers;
pub mod server;
pub mod texts;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use domain::base::iana::{Class, Opcode, Rcode};
use domain::base::message_builder::AnswerBuilder;
use domain::base::name::ToLabelIter;
use domain::base::{Message, MessageBuilder, Name, Rtype, ToName, Ttl};
use domain::rdata::{A, Aaaa, Ptr};
use fabric::model::{INTERNAL_DOMAIN, Subnet};

/// How long clients may cache an answer: short, since machines move and services grow within seconds.
const TTL: Ttl = Ttl::from_secs(5);
/// Bytes of a UDP answer: the limit when the client names none (RFC 1035, 4.2.1), and the limit in any case (DNS flag day
/// 2020).
const UDP_BYTES_MIN: u16 = 512;
const UDP_BYTES_MAX: u16 = 1_232;

/// Before the name of a service, this stands for its machines.
pub const TASKS: &str = "tasks";

/// Names of one tenant's machines and services, each with its addresses.
pub type Known = BTreeMap<String, Vec<IpAddr>>;

/// The names that resolve in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Names {
    /// The network's tenant.
    pub tenant: String,
    /// Its subnets: reverse lookups of their addresses are answered only here.
    pub subnets: Vec<Subnet>,
    /// Machines and services in the network.
    pub here: Known,
    /// The machine that has an address.
    pub owners: BTreeMap<IpAddr, String>,
    /// Machines and services in the other networks of an asking machine, by the address from which it asks here.
    pub beside: BTreeMap<IpAddr, Known>,
}

/// The outcome of a question.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The answer, as a DNS message.
    Known(Vec<u8>),
    /// The name is none of the network's: this host's resolvers have to be asked.
    Elsewhere,
}

/// The transport by which a question came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum By {
    /// A datagram, into which the answer has to fit.
    Udp,
    /// A stream.
    Tcp,
}

impl Names {
    /// Answers a question from `asker`; none when the message is not a question. `turn` rotates the order of several
    /// addresses.
    pub fn answer(&self, asker: IpAddr, question: &[u8], by: By, turn: usize) -> Option<Answer> {
        // Until the network's names are set, questions stay unanswered: a negative answer would be believed.
        let asked =
            Message::from_octets(question).ok().filter(|asked| !asked.header().qr() && !self.tenant.is_empty())?;
        let reply = |rcode| {
            let mut answer = MessageBuilder::new_vec();
            if by == By::Udp {
                answer.set_push_limit(room(&asked));
            }
            answer.start_answer(&asked, rcode).ok()
        };
        if asked.header().opcode() != Opcode::QUERY {
            return finish(&asked, reply(Rcode::NOTIMP)?);
        }
        let Ok(sole) = asked.sole_question() else { return finish(&asked, reply(Rcode::FORMERR)?) };
        let name: Name<Vec<u8>> = sole.qname().to_name();
        let labels: Vec<String> = name.iter_labels().map(|label| label.to_string().to_ascii_lowercase()).collect();
        // The last label is the root's, which is empty.
        let labels: Vec<&str> = labels.iter().map(String::as_str).filter(|label| !label.is_empty()).collect();
        let about = address_of(&labels);
        let owner = about.and_then(|ip| self.owner(asker, ip));
        let is_here = |ip: IpAddr| self.subnets.iter().any(|subnet| subnet.contains(ip));
        if owner.is_none() && about.is_some_and(is_here) {
            return finish(&asked, reply(Rcode::NXDOMAIN)?);
        }
        if let Some(owner) = owner {
            let mut answer = reply(Rcode::NOERROR)?;
            let owner = Name::vec_from_str(&format!("{owner}.{}.{INTERNAL_DOMAIN}", self.tenant)).ok()?;
            answer.push((&name, TTL, Ptr::new(owner))).ok()?;
            return finish(&asked, answer);
        }
        let is_internal = labels.last() == Some(&INTERNAL_DOMAIN);
        let addresses = self.addresses(asker, &self.own_name(&labels));
        // Names of a single label do not exist outside (RFC 7085), and outside resolvers need not learn the names of a
        // tenant's machines.
        let is_ours = matches!(sole.qtype(), Rtype::A | Rtype::AAAA) && (labels.len() == 1 || addresses.is_some());
        if !is_internal && !is_ours {
            return Some(Answer::Elsewhere);
        }
        let Some(addresses) = addresses else { return finish(&asked, reply(Rcode::NXDOMAIN)?) };
        let mut answer = reply(Rcode::NOERROR)?;
        answer.header_mut().set_aa(true);
        let wanted = |ip: &&IpAddr| {
            sole.qclass() == Class::IN
                && (sole.qtype() == Rtype::ANY || sole.qtype() == if ip.is_ipv4() { Rtype::A } else { Rtype::AAAA })
        };
        let fit: Vec<&IpAddr> = addresses.iter().filter(wanted).collect();
        let first = turn % fit.len().max(1);
        for ip in fit[first..].iter().chain(&fit[..first]) {
            let pushed = match ip {
                IpAddr::V4(ip) => answer.push((&name, TTL, A::new(*ip))),
                IpAddr::V6(ip) => answer.push((&name, TTL, Aaaa::new(*ip))),
            };
            if pushed.is_err() {
                answer.header_mut().set_tc(true);
                break;
            }
        }
        finish(&asked, answer)
    }

    /// The name of the machine that has an address, if `asker` can reach it.
    fn owner(&self, asker: IpAddr, ip: IpAddr) -> Option<&String> {
        // Names with a dot stand for several machines.
        let is_its = |(name, addresses): &(&String, &Vec<IpAddr>)| addresses.contains(&ip) && !name.contains('.');
        let beside = || self.beside.get(&asker)?.iter().find(is_its);
        self.owners.get(&ip).or_else(|| beside().map(|(name, _)| name))
    }

    /// The asked name without the tenant's domain, if it has that; empty if it is in another internal domain. Programs with
    /// resolvers of their own ask for `web` alone, and all programs first look up names with dots as they are.
    fn own_name(&self, labels: &[&str]) -> String {
        match labels {
            [own @ .., tenant, last] if *last == INTERNAL_DOMAIN && *tenant == self.tenant => own.join("."),
            [.., last] if *last == INTERNAL_DOMAIN => String::new(),
            whole => whole.join("."),
        }
    }

    /// The addresses of a machine or a service at which `asker` can reach it.
    fn addresses(&self, asker: IpAddr, name: &str) -> Option<&Vec<IpAddr>> {
        self.here.get(name).or_else(|| self.beside.get(&asker)?.get(name))
    }
}

/// The address in a reverse lookup: `4.3.2.1.in-addr.arpa`, or each half byte of an IPv6 address before `ip6.arpa` (RFC
/// 1035, 3.5; RFC 3596, 2.5).
fn address_of(labels: &[&str]) -> Option<IpAddr> {
    match labels {
        [d, c, b, a, "in-addr", "arpa"] => format!("{a}.{b}.{c}.{d}").parse().ok(),
        [digits @ .., "ip6", "arpa"] if digits.len() == 32 => {
            let digits: String = digits.iter().rev().copied().collect();
            Some(Ipv6Addr::from(u128::from_str_radix(&digits, 16).ok()?).into())
        }
        _ => None,
    }
}

/// Bytes that a UDP answer to this question may have.
fn room(asked: &Message<&[u8]>) -> usize {
    let said = asked.opt().map_or(UDP_BYTES_MIN, |opt| opt.udp_payload_size());
    said.clamp(UDP_BYTES_MIN, UDP_BYTES_MAX).into()
}

/// Completes an answer; with an EDNS record if the question had one (RFC 6891, 7).
fn finish(asked: &Message<&[u8]>, mut answer: AnswerBuilder<Vec<u8>>) -> Option<Answer> {
    answer.header_mut().set_ra(true);
    if asked.opt().is_none() {
        return Some(Answer::Known(answer.finish()));
    }
    let mut more = answer.additional();
    // If the record does not fit, the answer is truncated, and the client asks again by TCP.
    let _ = more.opt(|opt| {
        opt.set_udp_payload_size(UDP_BYTES_MAX);
        Ok(())
    });
    Some(Answer::Known(more.finish()))
}

/// The answer to a question for an outside name when no resolver answers.
fn failure(question: &[u8]) -> Option<Vec<u8>> {
    let asked = Message::from_octets(question).ok()?;
    let answer = MessageBuilder::new_vec().start_answer(&asked, Rcode::SERVFAIL).ok()?;
    match finish(&asked, answer)? {
        Answer::Known(answer) => Some(answer),
        Answer::Elsewhere => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn names() -> Names {
        let known = |all: &[(&str, &[&str])]| {
            all.iter().map(|(name, ips)| ((*name).to_owned(), ips.iter().map(|text| ip(text)).collect())).collect()
        };
        Names {
            tenant: "acme".into(),
            subnets: ["10.0.0.0/16", "fd00::/64"].map(|subnet| subnet.parse().unwrap()).into(),
            owners: [(ip("10.0.0.2"), "db".to_owned()), (ip("fd00::2"), "db".to_owned())].into(),
            here: known(&[
                ("db", &["10.0.0.2", "fd00::2"]),
                ("shop", &["10.0.0.200"]),
                ("tasks.shop", &["10.0.0.6", "10.0.0.7"]),
                ("web", &["10.0.0.3", "10.0.0.4", "10.0.0.5"]),
                ("xmpp.meet.jitsi", &["10.0.0.2"]),
            ]),
            beside: [(ip("10.0.0.3"), known(&[("backup", &["10.1.0.9"])]))].into(),
        }
    }

    fn question(name: &str, kind: Rtype) -> Vec<u8> {
        let mut asked = MessageBuilder::new_vec();
        asked.header_mut().set_id(7);
        asked.header_mut().set_rd(true);
        let mut asked = asked.question();
        asked.push((Name::vec_from_str(name).unwrap(), kind)).unwrap();
        asked.finish()
    }

    fn asked_by(asker: &str, name: &str, kind: Rtype, turn: usize) -> (Rcode, Vec<String>) {
        let Some(Answer::Known(answer)) = names().answer(ip(asker), &question(name, kind), By::Udp, turn) else {
            panic!("{name} is not known here")
        };
        let answer = Message::from_octets(answer).unwrap();
        assert!(answer.is_answer(&Message::from_octets(question(name, kind)).unwrap()));
        let records = answer.answer().unwrap().limit_to::<domain::rdata::AllRecordData<_, _>>();
        (answer.header().rcode(), records.map(|record| record.unwrap().data().to_string()).collect())
    }

    fn asked(name: &str, kind: Rtype) -> (Rcode, Vec<String>) {
        asked_by("10.0.0.2", name, kind, 0)
    }

    fn found(ips: &[&str]) -> (Rcode, Vec<String>) {
        (Rcode::NOERROR, ips.iter().map(|ip| (*ip).to_owned()).collect())
    }

    #[test]
    fn machines_and_services_have_names_in_their_tenant() {
        assert_eq!(asked("db.acme.internal", Rtype::A), found(&["10.0.0.2"]));
        assert_eq!(asked("DB.Acme.INTERNAL.", Rtype::AAAA), found(&["fd00::2"]));
        assert_eq!(asked("web.acme.internal", Rtype::AAAA), found(&[]), "it is there, and has none of these");
        for nobody in
            ["mail", "mail.acme.internal", "db.other.internal", "acme.internal", "internal", "a.db.acme.internal"]
        {
            assert_eq!(asked(nobody, Rtype::A), (Rcode::NXDOMAIN, vec![]), "{nobody}");
        }
    }

    #[test]
    fn a_service_has_its_own_address_and_those_of_its_machines() {
        for name in ["shop", "shop.acme.internal"] {
            assert_eq!(asked(name, Rtype::A), found(&["10.0.0.200"]), "{name}");
            let machines = asked(&format!("tasks.{name}"), Rtype::A);
            assert_eq!(machines, found(&["10.0.0.6", "10.0.0.7"]), "{name}");
        }
        assert_eq!(asked("tasks.shop", Rtype::AAAA), found(&[]), "it is there, and has none of these");
        assert_eq!(asked("tasks.db.acme.internal", Rtype::A).0, Rcode::NXDOMAIN);
        let outside = question("tasks.app", Rtype::A);
        assert_eq!(names().answer(ip("10.0.0.2"), &outside, By::Udp, 0), Some(Answer::Elsewhere));
    }

    #[test]
    fn names_are_known_without_their_domain_and_may_have_dots() {
        for name in ["db", "xmpp.meet.jitsi", "XMPP.meet.jitsi.", "xmpp.meet.jitsi.acme.internal"] {
            assert_eq!(asked(name, Rtype::A), found(&["10.0.0.2"]), "{name}");
        }
        assert_eq!(asked("xmpp.meet.jitsi", Rtype::AAAA), found(&[]), "it is there, and has none of these");
        for (outside, kind) in [("meet.jitsi", Rtype::A), ("xmpp.meet.jitsi", Rtype::MX), ("db.example", Rtype::A)] {
            let answer = names().answer(ip("10.0.0.2"), &question(outside, kind), By::Udp, 0);
            assert_eq!(answer, Some(Answer::Elsewhere), "{outside}");
        }
    }

    #[test]
    fn addresses_have_names_as_well() {
        let v6 = format!("2.{}0.0.d.f.ip6.arpa", "0.".repeat(27));
        for question in ["2.0.0.10.in-addr.arpa", v6.as_str()] {
            assert_eq!(asked(question, Rtype::PTR), found(&["db.acme.internal."]), "{question}");
        }
        assert_eq!(asked("9.0.0.10.in-addr.arpa", Rtype::PTR), (Rcode::NXDOMAIN, vec![]));
        let outside = question("1.2.0.192.in-addr.arpa", Rtype::PTR);
        assert_eq!(names().answer(ip("10.0.0.2"), &outside, By::Udp, 0), Some(Answer::Elsewhere));
    }

    #[test]
    fn a_machine_of_two_networks_knows_who_is_in_both() {
        assert_eq!(asked("backup.acme.internal", Rtype::A).0, Rcode::NXDOMAIN);
        assert_eq!(asked_by("10.0.0.3", "backup.acme.internal", Rtype::A, 0), found(&["10.1.0.9"]));
    }

    #[test]
    fn machines_of_a_service_take_turns() {
        let first = |turn| asked_by("10.0.0.2", "web.acme.internal", Rtype::A, turn).1.remove(0);
        assert_eq!([0, 1, 2, 3].map(first), ["10.0.0.3", "10.0.0.4", "10.0.0.5", "10.0.0.3"]);
    }

    #[test]
    fn an_answer_that_does_not_fit_says_so() {
        let all: Vec<IpAddr> = (0..100).map(|n| ip(&format!("10.0.1.{n}"))).collect();
        let names = Names { here: [("web".to_owned(), all)].into(), ..names() };
        let asked = question("web.acme.internal", Rtype::A);
        let length = |by| {
            let Some(Answer::Known(answer)) = names.answer(ip("10.0.0.2"), &asked, by, 0) else { panic!() };
            (answer.len(), Message::from_octets(answer).unwrap().header().tc())
        };
        let (short, cut) = length(By::Udp);
        assert!(short <= 512 && cut);
        let (long, cut) = length(By::Tcp);
        assert!(long > 1_600 && !cut);
    }

    #[test]
    fn what_is_outside_is_asked_elsewhere_and_an_answer_is_no_question() {
        let outside = question("example.com", Rtype::A);
        assert_eq!(names().answer(ip("10.0.0.2"), &outside, By::Udp, 0), Some(Answer::Elsewhere));
        let mut answer = outside;
        answer[2] |= 0x80;
        assert_eq!(names().answer(ip("10.0.0.2"), &answer, By::Udp, 0), None);
    }

    #[test]
    fn that_nobody_can_be_asked_is_an_answer() {
        let asked = question("example.com", Rtype::A);
        let answer = Message::from_octets(failure(&asked).unwrap()).unwrap();
        assert!(answer.is_answer(&Message::from_octets(asked).unwrap()));
        assert_eq!(answer.header().rcode(), Rcode::SERVFAIL);
        assert_eq!(failure(b"nonsense"), None);
    }

    proptest! {
        #[test]
        fn nothing_that_a_machine_asks_breaks_it(damage in prop::collection::vec((0usize..40, any::<u8>()), 0..8), garbage: Vec<u8>) {
            let mut asked = question("web.acme.internal", Rtype::A);
            for (at, value) in damage {
                let at = at % asked.len();
                asked[at] = value;
            }
            for question in [asked, garbage] {
                for by in [By::Udp, By::Tcp] {
                    let _ = names().answer(ip("10.0.0.2"), &question, by, 1);
                }
            }
        }
    }
}
