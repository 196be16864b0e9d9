//! Applies ufw's explicit output rules to machines, whose traffic is forwarded and would bypass them. Pure.
//!
//! The rules are copied to the node's table. A jump to ufw's chain would keep ufw from deleting that chain.

use super::ruleset::{Action, Backend, Rule, Ruleset, Table};
use crate::switch::host_names::VETH_PREFIX;

impl Rule {
    /// The options and values before the target, if iptables has listed the rule.
    fn options(&self) -> Vec<&str> {
        self.id.split(' ').take_while(|word| *word != "-j").collect()
    }
}

impl Table {
    fn ufw_rules(&self, hook: &'static str) -> impl Iterator<Item = &Rule> {
        let chain = ["ufw", "ufw6"].iter().find_map(|ufw| self.chain(&format!("{ufw}-user-{hook}")));
        chain.into_iter().flat_map(|chain| &chain.rules)
    }

    pub(super) fn ufw_denials(&self, hook: &'static str) -> impl Iterator<Item = &Rule> {
        self.ufw_rules(hook).filter(|rule| rule.action == Action::Deny)
    }

    /// The output rules in nft syntax, after the `ufw route allow` rules, which override them.
    pub(super) fn ufw_output_rules(&self) -> Vec<String> {
        let exceptions = self.ufw_rules("forward").filter(|rule| rule.action == Action::Accept);
        exceptions.chain(self.ufw_rules("output")).filter_map(|rule| self.translate(rule)).collect()
    }

    /// Returns `None` for other matches than the destination and the interfaces. The source differs for a machine.
    fn translate(&self, rule: &Rule) -> Option<String> {
        let (version, ip) = if self.name == "ip6 filter" { (6, "ip6") } else { (4, "ip") };
        let is_plain = |value: &str| value.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.:,/+".contains(&it));
        let mut text = format!("meta nfproto ipv{version} ");
        for pair in rule.options().chunks(2) {
            text += &match *pair {
                ["-m", "tcp" | "udp" | "multiport" | "comment"] | ["--comment", _] => continue,
                [_, value] if !is_plain(value) => return None,
                ["-d", subnet] => format!("{ip} daddr {subnet} "),
                ["-i", name] => format!("iifname \"{}\" ", name.replace('+', "*")),
                ["-o", name] => format!("oifname \"{}\" ", name.replace('+', "*")),
                ["-p", protocol @ ("tcp" | "udp")] => format!("meta l4proto {protocol} "),
                ["--dport" | "--dports", ports] => format!("th dport {{ {} }} ", ports.replace(':', "-")),
                _ => return None,
            };
        }
        match &rule.action {
            Action::Accept => Some(text + "accept"),
            Action::Jump(chain) if chain.ends_with("-user-limit-accept") => Some(text + "accept"),
            Action::Deny => Some(text + "goto refuse"),
            _ => None,
        }
    }
}

impl Ruleset {
    /// Whether a `ufw deny out` rule cannot be applied to machines, and no `ufw route` rule denies its destination.
    pub fn has_host_only_ufw_denial(&self) -> bool {
        let destination =
            |rule: &Rule| rule.options().into_iter().skip_while(|it| *it != "-d").nth(1).map(str::to_owned);
        // Rules from nft are identified by their handles, and cannot be compared.
        self.tables.iter().filter(|table| table.backend != Backend::Nft).any(|table| {
            let mut skipped = table.ufw_denials("output").filter(|rule| table.translate(rule).is_none());
            skipped.any(|rule| table.ufw_denials("forward").all(|routed| destination(routed) != destination(rule)))
        })
    }
}

/// Replaces the copied `rules`. As in ufw, they apply only to new connections.
pub(in crate::switch) fn ufw_script(table: &str, prefix: &str, rules: &[String]) -> String {
    let chain = format!("inet {table} ufw_output");
    let script = format!("add chain {chain} {{ type filter hook forward priority 1; }}\nflush chain {chain}\n");
    if rules.is_empty() {
        return format!("{script}delete chain {chain}\n");
    }
    let exempt = [
        "ct state established,related accept".to_owned(),
        format!("iifname != \"{prefix}*\" accept"),
        format!("oifname \"{VETH_PREFIX}*\" accept"),
    ];
    exempt.iter().chain(rules).fold(script, |script, rule| script + &format!("add rule {chain} {rule}\n"))
}
