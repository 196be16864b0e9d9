//! Handles third-party host firewalls that drop forwarded packets, such as Docker's and ufw's.
//!
//! For iptables firewalls, the node adds two exceptions that accept its networks' traffic, and changes nothing else.
//! They override the firewall's default, but follow its explicit rules. The node restores them as needed, and removes
//! them with its last network. Any other blocking firewall is only reported, with a suggested fix.
//!
//! This file runs the commands. `parse` reads their output, and `ruleset` decides.

mod parse;
mod ruleset;
mod ufw;

use std::process::{Command, Stdio};

use serde_json::Value;

use self::ruleset::{Action, Backend, Edit, Table};
pub use self::ruleset::{DefaultDeny, Ruleset};
pub(super) use self::ufw::ufw_script;
use super::{SwitchError, kernel_error, nft, run_nft};
use crate::netns::Netns;

/// The iptables-legacy binaries, each with the `/proc` file that lists its active tables. `nft` cannot see their rules.
const LEGACY_IPTABLES: [(&str, &str); 2] =
    [("iptables-legacy", "/proc/net/ip_tables_names"), ("ip6tables-legacy", "/proc/net/ip6_tables_names")];

/// A summary of the third-party firewall rules on this host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostFirewall {
    /// Some rule or policy can drop incoming packets.
    pub filters_input: bool,
}

/// Reads the tables of other software that filter incoming or forwarded packets.
pub(super) async fn read(host: &Netns) -> Result<Ruleset, SwitchError> {
    let invalid = || SwitchError::Rules("failed to parse the host's ruleset".into());
    let (mut chains, mut ruleset) = (Ruleset::default(), Ruleset::default());
    chains.add_nft(&run_nft(host, &["--json", "list", "chains"], "").await?).ok_or_else(invalid)?;
    for table in chains.tables.iter().filter(|table| table.chains.iter().any(|chain| chain.hook.is_some())) {
        // `--terse` omits the elements of sets, which may be large block lists.
        let listing = run_nft(host, &["--json", "--terse", "list", "table", table.name.as_str()], "").await?;
        ruleset.add_nft(&listing).ok_or_else(invalid)?;
    }
    for table in ruleset.tables.iter_mut().filter(|table| table.has_iptables_hooks()) {
        read_hidden_states(host, table);
    }
    if legacy_binaries().is_empty() {
        return Ok(ruleset);
    }
    host.within(|| Ok(with_legacy_rules(ruleset))).map_err(kernel_error("list iptables-legacy rules"))
}

/// Tells `--ctstate NEW -j REJECT`, which is a default, from `--ctstate INVALID -j DROP`. Only iptables lists the states.
fn read_hidden_states(host: &Netns, table: &mut Table) {
    let binary = if table.name == "ip6 filter" { "ip6tables-nft" } else { "iptables-nft" };
    let Some(chain) = table.chains.iter_mut().find(|chain| chain.name == "FORWARD") else { return };
    if !chain.rules.iter().any(|rule| rule.has_hidden_state && rule.action == Action::Deny) {
        return;
    }
    let Ok(Some(listing)) = host.within(|| Ok(run(binary, &["-S", "FORWARD"]))) else { return };
    let mut listed = Ruleset::default();
    listed.add_iptables(binary, &listing);
    let Some(listed) = listed.tables[0].chain("FORWARD").filter(|it| it.rules.len() == chain.rules.len()) else {
        return;
    };
    for (rule, listed) in chain.rules.iter_mut().zip(&listed.rules) {
        if rule.has_hidden_state && rule.action == listed.action {
            rule.conditions = listed.conditions;
        }
    }
}

fn read_set(name: &str) -> Option<Vec<Value>> {
    let listing: Value = serde_json::from_str(&run("nft", &["--json", "list", "set", name])?).ok()?;
    let set = listing["nftables"].as_array()?.iter().find_map(|item| item.get("set"))?;
    Some(set["elem"].as_array().cloned().unwrap_or_default())
}

/// Returns ufw's output rules in nft syntax, if any of them denies traffic.
pub(super) fn read_ufw_rules(host: &Netns, ruleset: &Ruleset) -> Result<Vec<String>, SwitchError> {
    let mut rules = Vec::new();
    for table in ruleset.tables.iter().filter(|table| table.ufw_denials("output").next().is_some()) {
        // nft omits the arguments of iptables extensions.
        let binary = match table.backend {
            Backend::Iptables(binary) => binary,
            Backend::Nft if table.name == "ip6 filter" => "ip6tables-nft",
            Backend::Nft => "iptables-nft",
        };
        let list = || run(binary, &["--wait=5", "-S"]).ok_or_else(|| std::io::Error::other(format!("{binary} failed")));
        let mut listed = Ruleset::default();
        listed.add_iptables(binary, &host.within(list).map_err(kernel_error("list the rules of ufw"))?);
        rules.extend(listed.tables.iter().flat_map(|table| table.ufw_output_rules()));
    }
    Ok(rules)
}

/// Reads the host's rules for a report. Blocking. Returns `None` if this process may not read them.
pub fn inspect_firewall() -> Option<Ruleset> {
    let mut ruleset = Ruleset::default();
    let mut listing: Value = serde_json::from_str(&run("nft", &["--json", "--terse", "list", "ruleset"])?).ok()?;
    parse::inline_port_sets(&mut listing, &mut read_set);
    ruleset.add_nft(listing.to_string().as_bytes())?;
    // The JSON omits the arguments of iptables extensions, such as the ports of `multiport`.
    for (binary, name) in [("iptables-nft", "ip filter"), ("ip6tables-nft", "ip6 filter")] {
        if let Some(at) = ruleset.tables.iter().position(|table| table.name == name && table.has_iptables_hooks())
            && let Some(listing) = run(binary, &["-S"]).filter(|listing| listing.contains("-P INPUT"))
        {
            ruleset.tables.remove(at);
            ruleset.add_iptables(binary, &listing);
        }
    }
    Some(with_legacy_rules(ruleset))
}

/// Adds, moves or removes the exceptions for the interfaces that start with `prefix`, as `ruleset` requires.
pub(super) async fn update_exceptions(
    host: &Netns,
    ruleset: &Ruleset,
    prefix: &str,
    comment: &str,
) -> Result<(), SwitchError> {
    let mut result = Ok(());
    for table in &ruleset.tables {
        let Some(edit) = table.exception_edit(prefix) else { continue };
        let applied = match table.backend {
            Backend::Nft => nft(host, &edit.nft_script(prefix, comment)).await,
            Backend::Iptables(binary) => host
                .within(|| run_iptables(binary, &edit, prefix, comment))
                .map_err(kernel_error("add exceptions to the host's firewall")),
        };
        result = result.and(applied);
    }
    result
}

/// Removes a node's exceptions. Blocking, so that callers without a runtime can use it.
pub(super) fn remove_exceptions(prefix: &str) {
    let mut ruleset = Ruleset::default();
    for family in ["ip", "ip6"] {
        let listing = run("nft", &["--json", "--terse", "list", "table", family, "filter"]);
        ruleset.add_nft(listing.unwrap_or_default().as_bytes());
    }
    for table in &with_legacy_rules(ruleset).tables {
        let edit = table.removal(prefix);
        // An exception that remains matches no interface.
        match table.backend {
            _ if edit.removed.is_empty() => {}
            Backend::Nft => drop(run("nft", &[edit.nft_script(prefix, "").as_str()])),
            Backend::Iptables(binary) => drop(run_iptables(binary, &edit, prefix, "")),
        }
    }
}

fn run_iptables(binary: &str, edit: &Edit<'_>, prefix: &str, comment: &str) -> std::io::Result<()> {
    for command in edit.iptables_commands(prefix, comment) {
        let arguments: Vec<&str> = ["--wait=5"].into_iter().chain(command.split(' ')).collect();
        run(binary, &arguments).ok_or_else(|| std::io::Error::other(format!("{binary} {command} failed")))?;
    }
    Ok(())
}

/// Runs a command in the calling thread's network namespace and returns its output on success.
pub(super) fn run(binary: &str, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new(fabric::find_binary(binary));
    let output = command.args(arguments).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The iptables-legacy binaries whose tables are in use. Running the others would create their tables.
pub(super) fn legacy_binaries() -> Vec<&'static str> {
    let is_used = |path: &str| {
        #[expect(clippy::disallowed_methods, reason = "reads kernel state from /proc")]
        let tables = std::fs::read_to_string(path).unwrap_or_default();
        tables.lines().any(|table| table == "filter")
    };
    LEGACY_IPTABLES.into_iter().filter(|(_, path)| is_used(path)).map(|(binary, _)| binary).collect()
}

fn with_legacy_rules(mut ruleset: Ruleset) -> Ruleset {
    for binary in legacy_binaries() {
        ruleset.add_iptables(binary, &run(binary, &["--wait=5", "-S"]).unwrap_or_default());
    }
    ruleset
}

#[cfg(test)]
mod tests;
