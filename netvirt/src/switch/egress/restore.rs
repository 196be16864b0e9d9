//! Disables IP forwarding again when the last node leaves a host, and removes the `smartnode-closed` tables. Blocking.
//!
//! If other software may have come to rely on forwarding, both stay. Docker, for example, restricts forwarding only if
//! it has enabled it, so removing only the table would leave an open router.
#![expect(clippy::disallowed_methods, reason = "reads the host's settings")]

use std::path::PathBuf;
use std::{fs, io};

use fabric::host_changes;

use super::family::Family;
use super::interfaces::{self, Interface};
use crate::switch::forwarding::FOREIGN_BRIDGES;
use crate::switch::host_firewall::run;
use crate::switch::host_names::{TABLE_PREFIX, VETH_PREFIX};

const SYSCTL_DIRECTORIES: [&str; 4] =
    ["/etc/sysctl.d", "/run/sysctl.d", "/usr/local/lib/sysctl.d", "/usr/lib/sysctl.d"];

/// The state of the host for one IP version.
#[derive(Debug, Default)]
struct Facts {
    /// The interfaces that have an address.
    interfaces: Vec<Interface>,
    /// The listing of `smartnode-closed`.
    restriction: String,
    /// The listings of nft and iptables-legacy.
    rules: String,
    /// A sysctl file that enables forwarding.
    sysctl_file: Option<PathBuf>,
}

impl Facts {
    fn read(family: Family) -> Option<Self> {
        let name = family.name();
        let mut interfaces: Vec<Interface> = interfaces::list().ok()?.into_values().collect();
        interfaces.retain(|it| it.addresses.iter().any(|ip| ip.is_ipv4() == (family == Family::V4)));
        let list = |family: &str| run("nft", &["--terse", "list", "ruleset", family]);
        let mut rules = [list(name)?, list("inet")?].concat();
        let legacy = fs::read_to_string(format!("/proc/thread-self/net/{name}_tables_names")).unwrap_or_default();
        if legacy.lines().any(|table| table == "nat") {
            rules.push_str(&run(&format!("{name}tables-legacy"), &["--wait=5", "-t", "nat", "-S"])?);
        }
        let entries = SYSCTL_DIRECTORIES.iter().flat_map(fs::read_dir).flatten().flatten();
        let sysctl_file = entries.map(|entry| entry.path()).chain([PathBuf::from("/etc/sysctl.conf")]).find(|path| {
            path.extension().is_some_and(|extension| extension == "conf")
                && fs::read_to_string(path).is_ok_and(|text| enables_forwarding(&text, family))
        });
        let restriction = run("nft", &["list", "table", family.table()]).unwrap_or_default();
        Some(Facts { interfaces, restriction, rules, sysctl_file })
    }

    /// Why forwarding must stay enabled. Covers each kind of traffic that the restriction accepts.
    fn reason_to_forward(&self) -> Option<String> {
        let has_several_bridges = self.interfaces.iter().filter(|it| it.is_bridge).count() > 1;
        let bridge = self.interfaces.iter().find(|it| {
            FOREIGN_BRIDGES.iter().any(|prefix| it.name.starts_with(*prefix)) || (it.is_bridge && has_several_bridges)
        });
        if let Some(bridge) = bridge {
            return Some(format!("bridge {} may need it", bridge.name));
        }
        let is_exemption = |rule: &str| {
            rule == "accept" || rule.strip_prefix("oifname \"").is_some_and(|name| !name.starts_with(VETH_PREFIX))
        };
        if self.restriction.lines().map(str::trim).any(is_exemption) {
            return Some("the node ran with --forward-interfaces".to_owned());
        }
        let rules = self.rules.to_ascii_lowercase().replace("status dnat", "");
        if rules.split_whitespace().any(|word| matches!(word.trim_matches('"'), "dnat" | "snat" | "masquerade")) {
            return Some("the host has other NAT rules".to_owned());
        }
        self.sysctl_file.as_ref().map(|path| format!("{} enables it", path.display()))
    }
}

fn enables_forwarding(sysctl_file: &str, family: Family) -> bool {
    sysctl_file.lines().filter_map(|line| line.split_once('=')).any(|(key, value)| {
        let key = key.trim().trim_start_matches('-').replace('.', "/");
        let key = key.replace("ipv4/conf/all/forwarding", "ipv4/ip_forward");
        key.strip_prefix("net/") == Some(family.sysctl()) && value.trim() == "1"
    })
}

/// The IP versions whose forwarding a node has enabled, each with the reason to keep it. Empty while a node has networks.
fn leftovers() -> Vec<(Family, Option<String>)> {
    let Some(tables) = run("nft", &["list", "tables"]) else { return Vec::new() };
    if tables.contains(&format!("table inet {TABLE_PREFIX}")) {
        return Vec::new();
    }
    let reason = |family: Family| match Facts::read(family) {
        _ if family.is_forwarding_off().unwrap_or(false) => None,
        Some(facts) => facts.reason_to_forward(),
        None => Some("the host's rules are unreadable".to_owned()),
    };
    let enabled = Family::ALL.into_iter().filter(|it| tables.contains(it.table()) || it.is_recorded_as_enabled());
    enabled.map(|family| (family, reason(family))).collect()
}

pub(super) fn restore() -> io::Result<()> {
    for (family, _) in leftovers().into_iter().filter(|(_, reason)| reason.is_none()) {
        // In this order, the host never forwards without the restriction.
        host_changes::write(&family.sysctl_path(), "0")?;
        let table = family.table();
        run("nft", &[format!("add table {table}; delete table {table}").as_str()])
            .ok_or_else(|| io::Error::other(format!("failed to delete table {table}")))?;
        for change in host_changes::recorded() {
            if family == Family::V6
                && change.setting.ends_with("/accept_ra")
                && fs::read_to_string(&change.setting).is_ok_and(|value| value.trim() == change.after)
            {
                host_changes::write(&change.setting, &change.before)?;
            }
        }
    }
    Ok(())
}

pub(super) fn notes() -> Vec<String> {
    let notes = leftovers().into_iter().filter_map(|(family, reason)| {
        let (reason, table, sysctl) = (reason?, family.table(), family.sysctl().replace('/', "."));
        Some(format!(
            "IP forwarding stays enabled, because {reason}. To disable it: `sysctl net.{sysctl}=0`. \
             To remove its restriction: `nft delete table {table}`"
        ))
    });
    notes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::switch::forwarding::restriction_rules;

    fn reason(bridges: &[&str], allowed: &[String], rules: &str) -> Option<String> {
        let bridge = |name: &&str| Interface { name: (*name).to_owned(), is_bridge: true, addresses: Vec::new() };
        let restriction = restriction_rules(Family::V4.table(), allowed);
        let (interfaces, rules) = (bridges.iter().map(bridge).collect(), format!("{restriction}{rules}"));
        Facts { interfaces, restriction, rules, sysctl_file: None }.reason_to_forward()
    }

    #[test]
    fn forwarding_stays_only_for_other_users() {
        assert_eq!(reason(&["br0"], &[], "tcp dport 22 accept"), None);
        assert!(reason(&["docker0"], &[], "").unwrap().contains("docker0"));
        assert!(reason(&["br0", "br1"], &[], "").is_some());
        for allowed in ["wg*", "*"] {
            assert!(reason(&[], &[allowed.to_owned()], "").unwrap().contains("--forward-interfaces"));
        }
        for rule in ["tcp dport 80 dnat to 10.0.0.2", "xt target \"DNAT\"", "-A POSTROUTING -j MASQUERADE"] {
            assert!(reason(&[], &[], rule).unwrap().contains("NAT rules"), "{rule}");
        }
    }

    #[test]
    fn sysctl_files_count_only_with_an_active_setting() {
        for line in ["net.ipv4.ip_forward = 1", "-net/ipv4/conf/all/forwarding=1"] {
            assert!(enables_forwarding(line, Family::V4) && !enables_forwarding(line, Family::V6), "{line}");
        }
        assert!(!enables_forwarding("#net.ipv4.ip_forward=1\nnet.ipv4.ip_forward=0", Family::V4));
    }
}
