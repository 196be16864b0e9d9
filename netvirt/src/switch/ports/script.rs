//! Builds `nft(8)` scripts that replace the rules of whole chains.

use std::fmt::Write;
use std::net::IpAddr;

use fabric::model::PortKind;

use super::table::Listen;

/// The names that `nft` uses for one IP version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Version {
    /// The header, as in `ip6 saddr`.
    pub(super) ip: &'static str,
    /// The digit in `ipv6_addr` and in the names of sets.
    pub(super) v: u8,
}

pub(super) const VERSIONS: [Version; 2] = [Version { ip: "ip", v: 4 }, Version { ip: "ip6", v: 6 }];
/// The expression that [`port_key`] matches.
pub(super) const PORT: &str = "meta l4proto . th dport";

impl Version {
    pub(super) fn of(address: IpAddr) -> Self {
        VERSIONS[usize::from(address.is_ipv6())]
    }
}

pub(super) fn port_key((kind, address): Listen) -> String {
    format!("{} . {}", if kind == PortKind::Udp { "udp" } else { "tcp" }, address.port())
}

pub(super) struct Script {
    table: String,
    chain: String,
    pub(super) text: String,
}

impl Script {
    /// Starts a script for a table of the `inet` family.
    pub(super) fn new(table: &str) -> Self {
        Script { table: format!("inet {table}"), chain: String::new(), text: format!("add table inet {table}\n") }
    }

    /// Appends a command such as `add set`.
    pub(super) fn command(&mut self, command: &str, arguments: &str) {
        let _ = writeln!(self.text, "{command} {} {arguments}", self.table);
    }

    /// Creates or empties a chain, which receives the following rules.
    pub(super) fn chain(&mut self, name: &str) {
        self.command("add chain", name);
        self.existing_chain(name);
    }

    /// Empties a chain, which receives the following rules.
    pub(super) fn existing_chain(&mut self, name: &str) {
        self.command("flush chain", name);
        name.clone_into(&mut self.chain);
    }

    pub(super) fn base_chain(&mut self, name: &str, hook: &str) {
        self.command("add chain", &format!("{name} {{ type {hook}; }}"));
        self.existing_chain(name);
    }

    pub(super) fn rule(&mut self, rule: &str) {
        let _ = writeln!(self.text, "add rule {} {} {rule}", self.table, self.chain);
    }

    /// Appends the rule `before { items } after`, unless there are no items: `nft` rejects empty sets.
    pub(super) fn rule_with_set(&mut self, before: &str, items: &mut dyn Iterator<Item = String>, after: &str) {
        let items: Vec<String> = items.collect();
        if !items.is_empty() {
            self.rule(&format!("{before} {{ {} }} {after}", items.join(", ")));
        }
    }
}
