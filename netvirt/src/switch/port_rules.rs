//! The two chains of each bridge port, for the frames that its machine sends and receives. No IO.
//!
//! They contain the comparisons with the machine's addresses, and continue in the shared chains of [`super::rules`].

use std::net::IpAddr;

use super::Port;
use super::nftables::{Batch, Condition, Field, interface_key};
use super::rules::TABLE;

const SOURCE_MAC: Field = Field::Link(6);
const ETHER_TYPE: Field = Field::Link(12);
const ARP_SENDER_MAC: Field = Field::Network(8);
const ARP_SENDER_IP: Field = Field::Network(14);
const IPV4_PROTOCOL: Field = Field::Network(9);
const IPV4_SOURCE: Field = Field::Network(12);
const IPV4_DESTINATION: Field = Field::Network(16);
const IPV6_SOURCE: Field = Field::Network(8);
const IPV6_DESTINATION: Field = Field::Network(24);
const SOURCE_PORT: Field = Field::Transport(0);
const DESTINATION_PORT: Field = Field::Transport(2);
/// The type of an ICMPv6 or IGMP message.
const MESSAGE_TYPE: Field = Field::Transport(0);
/// The target address of a neighbour advertisement (RFC 4861, 4.4).
const ADVERTISED_ADDRESS: Field = Field::Transport(8);

const ARP: &[u8] = &[0x08, 0x06];
const IPV4: &[u8] = &[0x08, 0x00];
const IPV6: &[u8] = &[0x86, 0xdd];
/// 802.1Q and 802.1ad.
const VLAN_TAGS: [&[u8]; 2] = [&[0x81, 0x00], &[0x88, 0xa8]];
const DHCP_SERVER: u16 = 67;
const DHCP_CLIENT: u16 = 68;
const DHCPV6_SERVER: u16 = 547;
const IGMP_QUERY: u8 = 0x11;
const MLD_QUERY: u8 = 130;
const MLD_REPORT: u8 = 131;
const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_ADVERTISEMENT: u8 = 134;
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;
const MLDV2_REPORT: u8 = 143;

/// The verdict maps that select a port's chains, each with the name of the chain.
fn chains(port_name: &str) -> [(&'static str, String); 2] {
    [("ports", port_name.to_owned()), ("receivers", format!("to-{port_name}"))]
}

fn with_empty_chains(port_name: &str) -> Batch {
    let mut batch = Batch::new(TABLE);
    for (map, chain) in chains(port_name) {
        batch.reset_chain(&chain);
        batch.add_element(map, &interface_key(port_name), Some(&chain));
    }
    batch
}

/// Creates or replaces the rules of a port.
pub(super) fn install(port: &Port) -> Batch {
    let name = port.name();
    let (mut batch, [(_, sent), (_, received)]) = (with_empty_chains(&name), chains(&name));
    add_sender_rules(&mut batch, &sent, port);
    for address in port.all_addresses() {
        let (ether_type, is_own) = match address {
            IpAddr::V4(ip) => (IPV4, IPV4_DESTINATION.is(&ip.octets())),
            IpAddr::V6(ip) => (IPV6, IPV6_DESTINATION.is(&ip.octets())),
        };
        batch.add_rule(&received, &[&ETHER_TYPE.is(ether_type), &is_own], "own-address");
    }
    batch.add_rule(&received, &[&Field::InputInterface.is(&interface_key(&name))], "hairpin");
    batch.add_rule(&received, &[], "other-address");
    batch
}

/// Removes the rules of a port, if it has any.
pub(super) fn remove(port_name: &str) -> Batch {
    // Deleting a missing object would fail the whole batch.
    let mut batch = with_empty_chains(port_name);
    for (map, chain) in chains(port_name) {
        batch.delete_element(map, &interface_key(port_name));
        batch.delete_chain(&chain);
    }
    batch
}

/// Holds if the field is none of the port's addresses of one IP version, even if the port has no such address.
fn is_foreign(port: &Port, field: Field, ether_type: &[u8]) -> Condition {
    let mut condition = Condition::new();
    for address in port.all_addresses() {
        match address {
            IpAddr::V4(ip) if ether_type == IPV4 => condition.extend(field.is_not(&ip.octets())),
            IpAddr::V6(ip) if ether_type == IPV6 => condition.extend(field.is_not(&ip.octets())),
            _ => {}
        }
    }
    condition
}

fn add_sender_rules(batch: &mut Batch, chain: &str, port: &Port) {
    let mut rule = |conditions: &[&[u8]], target: &str| batch.add_rule(chain, conditions, target);
    let (arp, v4, v6) = (ETHER_TYPE.is(ARP), ETHER_TYPE.is(IPV4), ETHER_TYPE.is(IPV6));
    let protocol = |number: i32| Field::TransportProtocol.is(&[number as u8]);
    let udp_from = |number: u16| [protocol(libc::IPPROTO_UDP), SOURCE_PORT.is(&number.to_be_bytes())].concat();
    let icmpv6 = |kind: u8| [protocol(libc::IPPROTO_ICMPV6), MESSAGE_TYPE.is(&[kind])].concat();

    rule(&[&SOURCE_MAC.is_not(&port.mac.0)], "spoofed-mac");
    for tag in VLAN_TAGS {
        rule(&[&ETHER_TYPE.is(tag)], "tagged");
    }
    rule(&[&arp, &ARP_SENDER_MAC.is_not(&port.mac.0)], "spoofed-mac");
    rule(&[&arp, &is_foreign(port, ARP_SENDER_IP, IPV4), &ARP_SENDER_IP.is_not(&[0; 4])], "spoofed-address");
    rule(&[&arp], "passes");

    // Allow DHCP requests from a client that has no address yet.
    let to_server = DESTINATION_PORT.is(&DHCP_SERVER.to_be_bytes());
    rule(&[&v4, &IPV4_SOURCE.is(&[0; 4]), &udp_from(DHCP_CLIENT), &to_server], "passes");
    rule(&[&v4, &is_foreign(port, IPV4_SOURCE, IPV4)], "spoofed-address");
    rule(&[&v4, &udp_from(DHCP_SERVER)], "rogue-service");
    // Only the bridge may query multicast membership (RFC 3376, 4.1).
    rule(&[&v4, &IPV4_PROTOCOL.is(&[libc::IPPROTO_IGMP as u8]), &MESSAGE_TYPE.is(&[IGMP_QUERY])], "rogue-service");
    rule(&[&v4], "passes");

    rule(&[&ETHER_TYPE.is_not(IPV6)], "protocol");
    for kind in [ROUTER_ADVERTISEMENT, REDIRECT, MLD_QUERY] {
        rule(&[&v6, &icmpv6(kind)], "rogue-service");
    }
    rule(&[&udp_from(DHCPV6_SERVER)], "rogue-service");
    rule(&[&v6, &icmpv6(NEIGHBOUR_ADVERTISEMENT), &is_foreign(port, ADVERTISED_ADDRESS, IPV6)], "spoofed-address");
    for kind in [NEIGHBOUR_SOLICITATION, ROUTER_SOLICITATION, MLD_REPORT, MLDV2_REPORT] {
        rule(&[&v6, &IPV6_SOURCE.is(&[0; 16]), &icmpv6(kind)], "passes");
    }
    rule(&[&v6, &is_foreign(port, IPV6_SOURCE, IPV6)], "spoofed-address");
    rule(&[], "passes");
}
