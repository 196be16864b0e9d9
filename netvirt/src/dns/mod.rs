//! Internal DNS (RFC 1035): `MACHINE.TENANT.internal` resolves to a machine, `SERVICE.TENANT.internal` to the service
//! address, and `tasks.SERVICE.TENANT.internal` to all its running machines. The tenant suffix is optional. This file
//! has no IO; [`server`] listens on a network's gateways and forwards all other queries to the host's resolvers.

pub mod challenges;
mod queue;
mod resolvers;
pub mod server;
pub mod sockets;
pub mod txt;

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use domain::base::iana::{Class, Opcode, Rcode};
use domain::base::message_builder::AnswerBuilder;
use domain::base::name::ToLabelIter;
use domain::base::{Message, MessageBuilder, Name, Rtype, ToName, Ttl};
use domain::rdata::{A, Aaaa, Ptr};
use fabric::model::{INTERNAL_DOMAIN, Subnet};

/// The TTL of DNS answers. It is short because machines move and services scale within seconds.
const TTL: Ttl = Ttl::from_secs(5);
/// UDP response size limits: the default without EDNS (RFC 1035, 4.2.1), and the overall maximum (DNS flag day 2020).
const UDP_BYTES_MIN: u16 = 512;
const UDP_BYTES_MAX: u16 = 1_232;

/// Prefixing a service name with this label resolves to the service's machines instead of its virtual IP.
pub const TASKS_LABEL: &str = "tasks";

/// Looks up the machines and services that a client can reach. Names have no tenant suffix.
pub trait Hosts: std::fmt::Debug + Send + Sync {
    fn addresses(&self, client: IpAddr, name: &str) -> Option<Vec<IpAddr>>;
    fn name_at(&self, client: IpAddr, address: IpAddr) -> Option<String>;

    /// Whether these are the only names that exist, so that no query is forwarded.
    fn is_isolated(&self) -> bool {
        false
    }
}

/// A fixed table that is the same for all clients.
impl Hosts for Vec<(String, Vec<IpAddr>)> {
    fn addresses(&self, _: IpAddr, name: &str) -> Option<Vec<IpAddr>> {
        self.iter().find(|(own, _)| own == name).map(|(_, addresses)| addresses.clone())
    }

    fn name_at(&self, _: IpAddr, address: IpAddr) -> Option<String> {
        self.iter().find(|(_, addresses)| addresses.contains(&address)).map(|(name, _)| name.clone())
    }
}

/// The names that resolve in a network.
#[derive(Debug, Clone)]
pub struct DnsZone {
    /// The network's tenant.
    pub tenant: String,
    /// Reverse lookups in these subnets are never forwarded.
    pub subnets: Vec<Subnet>,
    pub hosts: Arc<dyn Hosts>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resolution {
    /// An encoded DNS response.
    Local(Vec<u8>),
    /// The query must be forwarded to the host's resolvers.
    Upstream,
}

/// The transport of a query. UDP responses are limited in size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DnsTransport {
    Udp,
    Tcp,
}

impl DnsZone {
    /// Resolves a query from `client`. Returns `None` if the message is not a query. `rotation` selects the round-robin
    /// order of the addresses.
    pub fn answer(
        &self,
        client: IpAddr,
        question: &[u8],
        transport: DnsTransport,
        rotation: usize,
    ) -> Option<Resolution> {
        let query = Message::from_octets(question).ok().filter(|query| !query.header().qr())?;
        let reply = |rcode| {
            let mut answer = MessageBuilder::new_vec();
            if transport == DnsTransport::Udp {
                answer.set_push_limit(udp_size_limit(&query));
            }
            answer.start_answer(&query, rcode).ok()
        };
        if query.header().opcode() != Opcode::QUERY {
            return finish_response(&query, reply(Rcode::NOTIMP)?);
        }
        let Ok(sole) = query.sole_question() else { return finish_response(&query, reply(Rcode::FORMERR)?) };
        let name: Name<Vec<u8>> = sole.qname().to_name();
        let labels: Vec<String> = name.iter_labels().map(|label| label.to_string().to_ascii_lowercase()).collect();
        // The last label is the root's, which is empty.
        let labels: Vec<&str> = labels.iter().map(String::as_str).filter(|label| !label.is_empty()).collect();
        let reverse_ip = parse_reverse_name(&labels);
        let owner = reverse_ip.and_then(|ip| self.hosts.name_at(client, ip));
        let is_local = |ip: IpAddr| self.subnets.iter().any(|subnet| subnet.contains(ip));
        if owner.is_none() && reverse_ip.is_some_and(is_local) {
            return finish_response(&query, reply(Rcode::NXDOMAIN)?);
        }
        if let Some(owner) = owner {
            let mut answer = reply(Rcode::NOERROR)?;
            let owner = Name::vec_from_str(&format!("{owner}.{}.{INTERNAL_DOMAIN}", self.tenant)).ok()?;
            answer.push((&name, TTL, Ptr::new(owner))).ok()?;
            return finish_response(&query, answer);
        }
        let is_internal = labels.last() == Some(&INTERNAL_DOMAIN);
        let addresses = self.hosts.addresses(client, &self.relative_name(&labels));
        // Never forward single-label names: they do not exist in public DNS (RFC 7085), and forwarding would leak a
        // tenant's machine names.
        let is_ours = matches!(sole.qtype(), Rtype::A | Rtype::AAAA) && (labels.len() == 1 || addresses.is_some());
        if !is_internal && !is_ours && !self.hosts.is_isolated() {
            return Some(Resolution::Upstream);
        }
        let Some(addresses) = addresses else { return finish_response(&query, reply(Rcode::NXDOMAIN)?) };
        let mut answer = reply(Rcode::NOERROR)?;
        answer.header_mut().set_aa(true);
        let is_requested = |ip: &&IpAddr| {
            sole.qclass() == Class::IN
                && (sole.qtype() == Rtype::ANY || sole.qtype() == if ip.is_ipv4() { Rtype::A } else { Rtype::AAAA })
        };
        let matching: Vec<&IpAddr> = addresses.iter().filter(is_requested).collect();
        let first = rotation % matching.len().max(1);
        for ip in matching[first..].iter().chain(&matching[..first]) {
            let pushed = match ip {
                IpAddr::V4(ip) => answer.push((&name, TTL, A::new(*ip))),
                IpAddr::V6(ip) => answer.push((&name, TTL, Aaaa::new(*ip))),
            };
            if pushed.is_err() {
                answer.header_mut().set_tc(true);
                break;
            }
        }
        finish_response(&query, answer)
    }

    /// Converts a queried name to a key of the host table by stripping `.TENANT.internal`. Other `.internal` names
    /// yield an empty string, which matches nothing.
    ///
    /// Names without that suffix are used as they are. Clients with their own resolver ignore the search domain, and
    /// all clients try a dotted name as given before they append it.
    fn relative_name(&self, labels: &[&str]) -> String {
        match labels {
            [own @ .., tenant, last] if *last == INTERNAL_DOMAIN && *tenant == self.tenant => own.join("."),
            [.., last] if *last == INTERNAL_DOMAIN => String::new(),
            whole => whole.join("."),
        }
    }
}

/// Parses a reverse lookup name: `4.3.2.1.in-addr.arpa`, or 32 reversed hex digits followed by `ip6.arpa` (RFC 1035,
/// 3.5; RFC 3596, 2.5).
fn parse_reverse_name(labels: &[&str]) -> Option<IpAddr> {
    match labels {
        [d, c, b, a, "in-addr", "arpa"] => format!("{a}.{b}.{c}.{d}").parse().ok(),
        [digits @ .., "ip6", "arpa"] if digits.len() == 32 => {
            let digits: String = digits.iter().rev().copied().collect();
            Some(Ipv6Addr::from(u128::from_str_radix(&digits, 16).ok()?).into())
        }
        _ => None,
    }
}

/// The maximum size of a UDP response to this query.
fn udp_size_limit(query: &Message<&[u8]>) -> usize {
    let advertised = query.opt().map_or(UDP_BYTES_MIN, |opt| opt.udp_payload_size());
    advertised.clamp(UDP_BYTES_MIN, UDP_BYTES_MAX).into()
}

/// Finishes a response, adding an EDNS record if the query had one (RFC 6891, 7).
fn finish_response(query: &Message<&[u8]>, mut answer: AnswerBuilder<Vec<u8>>) -> Option<Resolution> {
    answer.header_mut().set_ra(true);
    if query.opt().is_none() {
        return Some(Resolution::Local(answer.finish()));
    }
    let mut additional = answer.additional();
    // If the record does not fit, the response is truncated and the client retries over TCP.
    let _ = additional.opt(|opt| {
        opt.set_udp_payload_size(UDP_BYTES_MAX);
        Ok(())
    });
    Some(Resolution::Local(additional.finish()))
}

/// The response to an external query when no resolver responds.
fn servfail(question: &[u8]) -> Option<Vec<u8>> {
    let query = Message::from_octets(question).ok()?;
    let answer = MessageBuilder::new_vec().start_answer(&query, Rcode::SERVFAIL).ok()?;
    match finish_response(&query, answer)? {
        Resolution::Local(answer) => Some(answer),
        Resolution::Upstream => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Only the client 10.0.0.3 can reach `backup`.
    #[derive(Debug)]
    struct TwoNetworks;

    fn table_for(client: IpAddr) -> Vec<(String, Vec<IpAddr>)> {
        let all = [
            ("db", "10.0.0.2 fd00::2"),
            ("shop", "10.0.0.200"),
            ("tasks.shop", "10.0.0.6 10.0.0.7"),
            ("web", "10.0.0.3 10.0.0.4 10.0.0.5"),
            ("xmpp.meet.jitsi", "10.0.0.2"),
            ("backup", "10.1.0.9"),
        ];
        let visible = all.into_iter().filter(|(name, _)| *name != "backup" || client == ip("10.0.0.3"));
        visible.map(|(name, addresses)| (name.to_owned(), addresses.split(' ').map(ip).collect())).collect()
    }

    impl Hosts for TwoNetworks {
        fn addresses(&self, client: IpAddr, name: &str) -> Option<Vec<IpAddr>> {
            table_for(client).addresses(client, name)
        }

        fn name_at(&self, client: IpAddr, address: IpAddr) -> Option<String> {
            table_for(client).name_at(client, address)
        }
    }

    fn names() -> DnsZone {
        let subnets = ["10.0.0.0/16", "fd00::/64"].map(|subnet| subnet.parse().unwrap()).into();
        DnsZone { tenant: "acme".into(), subnets, hosts: Arc::new(TwoNetworks) }
    }

    fn question(name: &str, kind: Rtype) -> Vec<u8> {
        let mut query = MessageBuilder::new_vec();
        query.header_mut().set_id(7);
        query.header_mut().set_rd(true);
        let mut query = query.question();
        query.push((Name::vec_from_str(name).unwrap(), kind)).unwrap();
        query.finish()
    }

    fn lookup_from(client: &str, name: &str, kind: Rtype, rotation: usize) -> (Rcode, Vec<String>) {
        let Some(Resolution::Local(answer)) =
            names().answer(ip(client), &question(name, kind), DnsTransport::Udp, rotation)
        else {
            panic!("{name} is not known here")
        };
        let answer = Message::from_octets(answer).unwrap();
        assert!(answer.is_answer(&Message::from_octets(question(name, kind)).unwrap()));
        let records = answer.answer().unwrap().limit_to::<domain::rdata::AllRecordData<_, _>>();
        (answer.header().rcode(), records.map(|record| record.unwrap().data().to_string()).collect())
    }

    fn lookup(name: &str, kind: Rtype) -> (Rcode, Vec<String>) {
        lookup_from("10.0.0.2", name, kind, 0)
    }

    fn found(ips: &[&str]) -> (Rcode, Vec<String>) {
        (Rcode::NOERROR, ips.iter().map(|ip| (*ip).to_owned()).collect())
    }

    #[test]
    fn machines_and_services_resolve_within_their_tenant() {
        assert_eq!(lookup("db.acme.internal", Rtype::A), found(&["10.0.0.2"]));
        assert_eq!(lookup("DB.Acme.INTERNAL.", Rtype::AAAA), found(&["fd00::2"]));
        assert_eq!(lookup("web.acme.internal", Rtype::AAAA), found(&[]), "it is there, and has none of these");
        for missing in
            ["mail", "mail.acme.internal", "db.other.internal", "acme.internal", "internal", "a.db.acme.internal"]
        {
            assert_eq!(lookup(missing, Rtype::A), (Rcode::NXDOMAIN, vec![]), "{missing}");
        }
    }

    #[test]
    fn service_and_tasks_names_resolve() {
        for name in ["shop", "shop.acme.internal"] {
            assert_eq!(lookup(name, Rtype::A), found(&["10.0.0.200"]), "{name}");
            let machines = lookup(&format!("tasks.{name}"), Rtype::A);
            assert_eq!(machines, found(&["10.0.0.6", "10.0.0.7"]), "{name}");
        }
        assert_eq!(lookup("tasks.shop", Rtype::AAAA), found(&[]), "it is there, and has none of these");
        assert_eq!(lookup("tasks.db.acme.internal", Rtype::A).0, Rcode::NXDOMAIN);
        let outside = question("tasks.app", Rtype::A);
        assert_eq!(names().answer(ip("10.0.0.2"), &outside, DnsTransport::Udp, 0), Some(Resolution::Upstream));
    }

    #[test]
    fn names_resolve_without_the_tenant_suffix() {
        for name in ["db", "xmpp.meet.jitsi", "XMPP.meet.jitsi.", "xmpp.meet.jitsi.acme.internal"] {
            assert_eq!(lookup(name, Rtype::A), found(&["10.0.0.2"]), "{name}");
        }
        assert_eq!(lookup("xmpp.meet.jitsi", Rtype::AAAA), found(&[]), "it is there, and has none of these");
        for (outside, kind) in [("meet.jitsi", Rtype::A), ("xmpp.meet.jitsi", Rtype::MX), ("db.example", Rtype::A)] {
            let answer = names().answer(ip("10.0.0.2"), &question(outside, kind), DnsTransport::Udp, 0);
            assert_eq!(answer, Some(Resolution::Upstream), "{outside}");
        }
    }

    #[test]
    fn reverse_lookups_resolve_machine_names() {
        let v6 = format!("2.{}0.0.d.f.ip6.arpa", "0.".repeat(27));
        for question in ["2.0.0.10.in-addr.arpa", v6.as_str()] {
            assert_eq!(lookup(question, Rtype::PTR), found(&["db.acme.internal."]), "{question}");
        }
        assert_eq!(lookup("9.0.0.10.in-addr.arpa", Rtype::PTR), (Rcode::NXDOMAIN, vec![]));
        let outside = question("1.2.0.192.in-addr.arpa", Rtype::PTR);
        assert_eq!(names().answer(ip("10.0.0.2"), &outside, DnsTransport::Udp, 0), Some(Resolution::Upstream));
    }

    #[test]
    fn multihomed_machine_resolves_names_in_both_networks() {
        assert_eq!(lookup("backup.acme.internal", Rtype::A).0, Rcode::NXDOMAIN);
        assert_eq!(lookup_from("10.0.0.3", "backup.acme.internal", Rtype::A, 0), found(&["10.1.0.9"]));
    }

    #[test]
    fn service_addresses_rotate_round_robin() {
        let first = |rotation| lookup_from("10.0.0.2", "web.acme.internal", Rtype::A, rotation).1.remove(0);
        assert_eq!([0, 1, 2, 3].map(first), ["10.0.0.3", "10.0.0.4", "10.0.0.5", "10.0.0.3"]);
    }

    #[test]
    fn oversized_udp_response_sets_the_truncated_flag() {
        let all: Vec<IpAddr> = (0..100).map(|n| ip(&format!("10.0.1.{n}"))).collect();
        let names = DnsZone { hosts: Arc::new(vec![("web".to_owned(), all)]), ..names() };
        let query = question("web.acme.internal", Rtype::A);
        let length = |transport| {
            let Some(Resolution::Local(answer)) = names.answer(ip("10.0.0.2"), &query, transport, 0) else { panic!() };
            (answer.len(), Message::from_octets(answer).unwrap().header().tc())
        };
        let (short, truncated) = length(DnsTransport::Udp);
        assert!(short <= 512 && truncated);
        let (long, truncated) = length(DnsTransport::Tcp);
        assert!(long > 1_600 && !truncated);
    }

    #[test]
    fn external_queries_are_forwarded_and_responses_ignored() {
        let outside = question("example.com", Rtype::A);
        assert_eq!(names().answer(ip("10.0.0.2"), &outside, DnsTransport::Udp, 0), Some(Resolution::Upstream));
        let mut answer = outside;
        answer[2] |= 0x80;
        assert_eq!(names().answer(ip("10.0.0.2"), &answer, DnsTransport::Udp, 0), None);
    }

    #[test]
    fn upstream_failure_returns_servfail() {
        let query = question("example.com", Rtype::A);
        let answer = Message::from_octets(servfail(&query).unwrap()).unwrap();
        assert!(answer.is_answer(&Message::from_octets(query).unwrap()));
        assert_eq!(answer.header().rcode(), Rcode::SERVFAIL);
        assert_eq!(servfail(b"nonsense"), None);
    }

    proptest! {
        #[test]
        fn corrupt_queries_never_panic(damage in prop::collection::vec((0usize..40, any::<u8>()), 0..8), garbage: Vec<u8>) {
            let mut query = question("web.acme.internal", Rtype::A);
            for (at, value) in damage {
                let at = at % query.len();
                query[at] = value;
            }
            for question in [query, garbage] {
                for transport in [DnsTransport::Udp, DnsTransport::Tcp] {
                    let _ = names().answer(ip("10.0.0.2"), &question, transport, 1);
                }
            }
        }
    }
}
