//! Reads the firewall and routing rules of the calling thread's network namespace. Everything here blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::process::{Command, Stdio};

use fabric::model::PortKind;
use libc::NETLINK_ROUTE;
use serde_json::Value as Json;

use super::rules::{DnatObstacle, HostRules};
use super::{iptables, nft};
use crate::switch::host_names::VETH_PREFIX;
use crate::switch::netlink::{Netlink, find};

/// The `nft` families that iptables also uses. They are the prefixes of its binaries and `/proc` files.
const FAMILIES: [&str; 2] = ["ip", "ip6"];
/// The size of `fib_rule_hdr` and the position of its table, from `linux/fib_rules.h`.
const RULE_HEADER_BYTES: usize = 12;
const RULE_TABLE_OFFSET: usize = 4;
const FRA_PRIORITY: u16 = 6;
const LISTED_PORTS_MAX: usize = 8;

fn run(binary: &str, arguments: &[&str]) -> io::Result<String> {
    let output = Command::new(fabric::find_binary(binary)).args(arguments).stdin(Stdio::null()).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("{binary}: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn list_ruleset() -> io::Result<Json> {
    Ok(serde_json::from_str(&run("nft", &["--json", "--terse", "list", "ruleset"])?)?)
}

/// Listing a legacy table would create it.
#[expect(clippy::disallowed_methods, reason = "reads kernel state from /proc")]
fn has_legacy_table(family: &str) -> bool {
    let tables = std::fs::read_to_string(format!("/proc/thread-self/net/{family}_tables_names"));
    tables.is_ok_and(|tables| tables.lines().any(|table| table == "filter"))
}

fn interfaces() -> io::Result<BTreeMap<IpAddr, String>> {
    let foreign = nix::ifaddrs::getifaddrs()?.filter(|it| !it.interface_name.starts_with(VETH_PREFIX));
    let entries = foreign.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        let ip = v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))?;
        // An address can have a label such as `eth0:1`.
        Some((ip, interface.interface_name.split(':').next()?.to_owned()))
    });
    Ok(entries.collect())
}

impl HostRules {
    pub fn read() -> io::Result<Self> {
        HostRules::with_ruleset(&list_ruleset()?)
    }

    /// Whether iptables-legacy is in use, whose changes cause no notification.
    pub fn needs_polling() -> bool {
        FAMILIES.into_iter().any(has_legacy_table)
    }

    fn with_ruleset(ruleset: &Json) -> io::Result<Self> {
        let mut tables = nft::parse(ruleset);
        for family in FAMILIES {
            let name = format!("{family} filter");
            if has_legacy_table(family) {
                let listing = run(&format!("{family}tables-legacy"), &["--wait=5", "-S"])?;
                tables.insert(format!("{name} (legacy)"), iptables::parse(&listing));
            }
            // iptables fails on a table that also has native rules. The extensions then remain unknown conditions.
            if nft::uses_iptables_extensions(ruleset, &name)
                && let Ok(listing) = run(&format!("{family}tables-nft"), &["-S"])
                && listing.contains("-P INPUT ")
            {
                tables.insert(name, iptables::parse(&listing));
            }
        }
        Ok(HostRules { tables, interfaces: interfaces()? })
    }
}

/// Reports the first routing rule that does not select one of the three standard tables.
pub fn routing_obstacle() -> Option<DnatObstacle> {
    let mut obstacle = None;
    let mut visit = |rule: &[u8]| {
        let Some((header, attributes)) = rule.split_first_chunk::<RULE_HEADER_BYTES>() else { return };
        let is_unicast = [libc::AF_INET, libc::AF_INET6].contains(&i32::from(header[0]));
        if is_unicast && header[RULE_TABLE_OFFSET] < libc::RT_TABLE_DEFAULT && obstacle.is_none() {
            let priority = find(attributes, &[FRA_PRIORITY]).and_then(|bytes| bytes.first_chunk::<4>());
            obstacle = Some(DnatObstacle::Routing { priority: priority.map_or(0, |bytes| u32::from_ne_bytes(*bytes)) });
        }
    };
    let listed =
        Netlink::open(NETLINK_ROUTE).and_then(|it| it.dump(libc::RTM_GETRULE, &[0; RULE_HEADER_BYTES], &mut visit));
    if listed.is_ok() { obstacle } else { Some(DnatObstacle::Unreadable) }
}

/// Explains which published ports cannot use DNAT on this host, in one sentence per cause.
pub fn dnat_obstacles() -> Vec<String> {
    let ruleset = match list_ruleset() {
        Ok(ruleset) => ruleset,
        // Some versions of nft print incomplete JSON for tables with newer features.
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => {
            return vec![format!("published ports use the proxy instead of DNAT: {}", DnatObstacle::Unreadable)];
        }
        Err(_) => return Vec::new(),
    };
    let (routing, rules) = (routing_obstacle(), HostRules::with_ruleset(&ruleset));
    let mut causes = BTreeMap::<DnatObstacle, BTreeSet<(u16, &str)>>::new();
    for (node, listen) in nft::published_ports(&ruleset) {
        let firewall = || rules.as_ref().map_or(Some(DnatObstacle::Unreadable), |it| it.obstacle_at(node, listen));
        if let Some(obstacle) = routing.clone().or_else(firewall) {
            let protocol = if listen.0 == PortKind::Udp { "udp" } else { "tcp" };
            causes.entry(obstacle).or_default().insert((listen.1.port(), protocol));
        }
    }
    let sentences = causes.iter().map(|(obstacle, ports)| {
        let listed: Vec<_> = ports.iter().take(LISTED_PORTS_MAX).map(|(port, kind)| format!("{port}/{kind}")).collect();
        let more = match ports.len() - listed.len() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        format!("clients of {}{more} use the proxy instead of DNAT: {obstacle}", listed.join(", "))
    });
    sentences.collect()
}
