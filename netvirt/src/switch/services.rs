//! Generates the `nft(8)` rules that load-balance service addresses to machines. No IO.
//!
//! Every node's bridge holds the service addresses, so no single node is on the path to a service, and connections
//! between local machines survive a daemon restart. The kernel rewrites the destination of each new connection to a
//! machine (DNAT) before the firewall sees it. The source address is preserved unless a machine is routed to itself. A
//! service with no accepting machine has no rule and refuses connections, since nothing listens on the bridge.
//!
//! When the set of machines changes, conntrack keeps each open connection on its machine. If the conntrack entry is
//! lost or the client migrates to this node, hashing the client's address and port selects the same machine again.
//!
//! A floating address is handled as a service with one machine.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::net::IpAddr;

use fabric::MachineId;

use super::rules::format_set;

pub(super) const TABLE: &str = "inet services";
/// Family, table and name of the nft set that lists the conntrack marks in use (see [`mark`]).
pub(super) const MARK_SET: [&str; 3] = ["inet", "services", "known"];
/// Whether a family is IPv4, and its keyword.
const FAMILIES: [(bool, &str); 2] = [(true, "ip"), (false, "ip6")];
/// A fixed hash seed. The kernel would otherwise pick a new one per node and rule change.
const HASH_SEED: u32 = 0x736e;

/// A service's virtual IPs and the machines behind them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// One per subnet of the network.
    pub addresses: Vec<IpAddr>,
    /// The service's machines on all nodes. The order must be the same on every node, so that all nodes hash a client
    /// to the same machine.
    pub machines: Vec<ServiceMachine>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceMachine {
    /// The id from which the conntrack mark is derived. A machine that backs several services must be given a different
    /// id in each.
    pub machine: MachineId,
    /// The machine's addresses in the network.
    pub addresses: Vec<IpAddr>,
    /// If false, the machine only keeps its existing connections.
    pub is_accepting: bool,
}

impl Service {
    fn address(&self, is_v4: bool) -> Option<IpAddr> {
        self.addresses.iter().copied().find(|ip| ip.is_ipv4() == is_v4)
    }

    /// The addresses of machines that get new connections.
    fn targets(&self, is_v4: bool) -> Vec<IpAddr> {
        let accepting =
            self.machines.iter().filter(|machine| machine.is_accepting).flat_map(|machine| &machine.addresses);
        accepting.copied().filter(|ip| ip.is_ipv4() == is_v4).collect()
    }
}

/// The conntrack mark for connections forwarded to a machine. The top bit is set because unmarked connections have
/// zero.
pub(super) fn mark(machine: MachineId) -> u32 {
    let [a, b, c, d, ..] = machine.0;
    u32::from_be_bytes([a, b, c, d]) | 1 << 31
}

/// The marks of all machines of these services.
pub(super) fn marks(services: &[Service]) -> BTreeSet<u32> {
    services.iter().flat_map(|service| &service.machines).map(|machine| mark(machine.machine)).collect()
}

/// Creates the table, which must not exist, with the rules for these services.
pub(super) fn rules(services: &[Service]) -> String {
    let mut text = format!(
        "table {TABLE} {{
  set known {{ type mark; }}
  chain leads {{ type nat hook prerouting priority dstnat; policy accept; }}
  chain led {{ type nat hook postrouting priority srcnat; policy accept; }}
}}
"
    );
    // The mark depends on both service and machine address, so that a machine's connections can be flushed for one
    // service only. Hairpin traffic uses the service address as its source, or the machine would reply to itself.
    for (ip, address) in [("ip", "ipv4_addr"), ("ip6", "ipv6_addr")] {
        let _ = writeln!(
            text,
            "add map {TABLE} targets-{ip} {{ type {address} . inet_proto : verdict; }}
add map {TABLE} marks-{ip} {{ type {address} . {address} : mark; }}
add map {TABLE} hairpins-{ip} {{ type {address} . {address} . {address} : {address}; }}
add rule {TABLE} leads {ip} daddr . meta l4proto vmap @targets-{ip}
add rule {TABLE} led ct status dnat ct mark set ct original {ip} daddr . {ip} daddr map @marks-{ip}
add rule {TABLE} led ct status dnat snat {ip} to ct original {ip} daddr . {ip} saddr . {ip} daddr map @hairpins-{ip}"
        );
    }
    text + &changes(&[], services)
}

/// A script that replaces the rules of `old` by those of `new`. Empty if none of them has a machine.
pub(super) fn changes(old: &[Service], new: &[Service]) -> String {
    let mut text = String::new();
    for (services, is_new) in [(old, false), (new, true)] {
        for family in FAMILIES {
            write_family(&mut text, services, family, is_new);
        }
    }
    let (mut removed, present) = (marks(old), marks(new));
    removed.retain(|mark| !present.contains(mark));
    // Services can share a mark, so a removed one may already be missing.
    for (verb, marks) in [("add", &present), ("add", &removed), ("delete", &removed)] {
        if !marks.is_empty() {
            let _ = writeln!(text, "{verb} element {TABLE} known {}", format_set(marks));
        }
    }
    text
}

/// Adds or deletes the chains and map elements of one address family.
fn write_family(text: &mut String, services: &[Service], (is_v4, ip): (bool, &str), is_new: bool) {
    let (mut chains, mut verdicts, mut marked, mut hairpins) = (String::new(), Vec::new(), Vec::new(), Vec::new());
    let element = |key: String, value: String| if is_new { format!("{key} : {value}") } else { key };
    for service in services {
        let Some(vip) = service.address(is_v4) else { continue };
        for machine in &service.machines {
            let Some(own) = machine.addresses.iter().find(|own| own.is_ipv4() == is_v4) else { continue };
            marked.push(element(format!("{vip} . {own}"), mark(machine.machine).to_string()));
            hairpins.push(element(format!("{vip} . {own} . {own}"), vip.to_string()));
        }
        let target = match &service.targets(is_v4)[..] {
            [] => continue,
            [only] => only.to_string(),
            targets => {
                let map = format_set(targets.iter().enumerate().map(|(n, target)| format!("{n} : {target}")));
                format!("jhash {ip} saddr . th sport mod {} seed {HASH_SEED} map {map}", targets.len())
            }
        };
        let chain = format!("to-{vip}").replace(['.', ':'], "-");
        verdicts.extend(["tcp", "udp"].map(|kind| element(format!("{vip} . {kind}"), format!("goto {chain}"))));
        let _ = match is_new {
            true => writeln!(chains, "add chain {TABLE} {chain}\nadd rule {TABLE} {chain} dnat {ip} to {target}"),
            false => writeln!(chains, "flush chain {TABLE} {chain}\ndelete chain {TABLE} {chain}"),
        };
    }
    let (verb, mut elements) = (if is_new { "add" } else { "delete" }, String::new());
    for (map, list) in [("targets", verdicts), ("marks", marked), ("hairpins", hairpins)] {
        // The elements of one command must fit into a netlink attribute of 64 KiB.
        for batch in list.chunks(256) {
            let _ = writeln!(elements, "{verb} element {TABLE} {map}-{ip} {}", format_set(batch));
        }
    }
    // A chain must exist as long as an element refers to it.
    text.extend(if is_new { [chains, elements] } else { [elements, chains] });
}

/// Parses the active marks from `nft --json list set`.
pub(super) fn parse_marks(listing: &[u8]) -> Option<BTreeSet<u32>> {
    let listing: serde_json::Value = serde_json::from_slice(listing).ok()?;
    let found = listing.get("nftables")?.as_array()?.iter().find_map(|item| item.get("set"))?;
    let marks = found.get("elem").and_then(|elements| elements.as_array()).into_iter().flatten();
    Some(marks.filter_map(|mark| u32::try_from(mark.as_u64()?).ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{endpoint, ip, machine};

    fn service(last: u8, machines: &[(u8, bool)]) -> Service {
        let backend = |(n, is_accepting): &(u8, bool)| ServiceMachine {
            machine: machine(*n),
            addresses: endpoint(*n, 1, 1).addresses,
            is_accepting: *is_accepting,
        };
        let addresses = vec![ip(&format!("10.0.0.{last}")), ip(&format!("fd00::{last}"))];
        Service { addresses, machines: machines.iter().map(backend).collect() }
    }

    #[test]
    fn new_connections_go_only_to_accepting_machines() {
        let text = rules(&[service(200, &[(1, true), (2, false), (3, true)]), service(201, &[(4, true)])]);
        for rule in [
            "dnat ip to jhash ip saddr . th sport mod 2 seed 29550 map { 0 : 10.0.0.11, 1 : 10.0.0.13 }",
            "dnat ip6 to jhash ip6 saddr . th sport mod 2 seed 29550 map { 0 : fd00::b, 1 : fd00::d }",
            "dnat ip to 10.0.0.14",
            "10.0.0.201 . tcp : goto to-10-0-0-201, 10.0.0.201 . udp : goto to-10-0-0-201 }",
        ] {
            assert!(text.lines().any(|line| line.ends_with(rule)), "{rule}\n{text}");
        }
        assert!(text.contains("10.0.0.12 . 10.0.0.12 : 10.0.0.200"), "it keeps its connections\n{text}");
        assert!(text.contains(&format!("10.0.0.200 . 10.0.0.12 : {}", mark(machine(2)))), "{text}");
    }

    #[test]
    fn service_without_machines_has_no_dnat_rule() {
        for services in [&[][..], &[service(200, &[])], &[service(200, &[(1, false)])]] {
            let text = rules(services);
            assert!(!text.contains("goto") && !text.contains("{  }"), "{text}");
            assert!(text.contains("chain leads") && text.contains("set known { type mark;"), "{text}");
        }
    }

    #[test]
    fn a_change_deletes_only_the_marks_of_removed_machines() {
        assert_eq!(changes(&[service(200, &[])], &[service(201, &[])]), "");
        let text = changes(&[service(200, &[(1, true), (2, true)])], &[service(200, &[(1, true)])]);
        assert!(text.ends_with(&format!("delete element {TABLE} known {{ {} }}\n", mark(machine(2)))), "{text}");
    }

    #[test]
    fn parses_marks_and_rejects_garbage() {
        let listing = br#"{"nftables": [{"metainfo": {"version": "1.0.6"}}, {"set": {"family": "inet", "name": "known",
            "table": "services", "type": "mark", "handle": 5, "elem": [2147483665, 2147483666, -1, "x"]}}]}"#;
        assert_eq!(parse_marks(listing), Some([2_147_483_665, 2_147_483_666].into()));
        assert_eq!(parse_marks(br#"{"nftables": [{"set": {"name": "known"}}]}"#), Some(BTreeSet::new()));
        for garbage in [&b""[..], b"{}", b"[]", b"\xff"] {
            assert_eq!(parse_marks(garbage), None);
        }
        assert_ne!(mark(MachineId([0; 16])), 0);
    }
}
