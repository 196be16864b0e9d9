//! Handles third-party host firewalls that drop forwarded packets, such as Docker's and ufw's.
//!
//! For iptables firewalls, the node inserts two rules that allow its networks' traffic, and changes nothing else. It
//! restores them as needed, since such firewalls are rebuilt at boot, and removes them with its last network. The rules
//! are recognized by their comment, which is the name of the node's nftables table.
//!
//! Any other blocking firewall is only reported, with a suggested fix.

use std::process::{Command, Stdio};

use serde_json::Value;

use super::host_names::{TABLE_PREFIX, VETH_PREFIX};
use super::{SwitchError, kernel_error, nft, run_nft};
use crate::netns::Netns;

/// The `nft` families in which iptables has a table `filter`.
const FAMILIES: [&str; 2] = ["ip", "ip6"];
/// The chain for operators' own rules: Docker evaluates it before its own rules and never empties it.
const DOCKER_USER: &str = "DOCKER-USER";
/// Number of allow rules per chain: one for each direction.
const RULE_COUNT: usize = 2;
/// The iptables-legacy binaries, each with the `/proc` file that lists its active tables. `nft` cannot see their rules.
const LEGACY_IPTABLES: [(&str, &str); 2] =
    [("iptables-legacy", "/proc/net/ip_tables_names"), ("ip6tables-legacy", "/proc/net/ip6_tables_names")];

fn parse_listing(listing: &[u8]) -> Value {
    serde_json::from_slice(listing).unwrap_or_default()
}

/// The items of one kind in a listing by `nft --json`.
fn items<'a>(listing: &'a Value, kind: &'static str) -> impl Iterator<Item = &'a Value> {
    listing["nftables"].as_array().into_iter().flatten().filter_map(move |item| item.get(kind))
}

fn str_field<'a>(item: &'a Value, name: &str) -> &'a str {
    item[name].as_str().unwrap_or_default()
}

fn table_of(item: &Value) -> String {
    format!("{} {}", str_field(item, "family"), str_field(item, "table"))
}

/// Whether a rule drops every packet that reaches it.
fn drops_all(rule: &Value) -> bool {
    let statements = rule["expr"].as_array().into_iter().flatten();
    let mut statements = statements.filter(|it| it.get("counter").is_none() && it.get("log").is_none());
    let drops = statements.next().is_some_and(|it| it.get("drop").is_some() || it.get("reject").is_some());
    drops && statements.next().is_none()
}

/// Returns the chains at `hook` (`forward`, `input`) that drop by default, from `nft --json list ruleset`. Skips tables
/// with a rule that mentions `exemption`, since the administrator has already handled it.
pub fn default_deny_chains(ruleset: &[u8], hook: &str, exemption: &str) -> Vec<String> {
    let ruleset = parse_listing(ruleset);
    let rules = |name: &str| items(&ruleset, "rule").filter(|rule| table_of(rule) == name).collect::<Vec<_>>();
    let denies = |chain: &&Value| {
        // Chains of the bridge family do not apply to routed packets.
        if chain["hook"] != hook || !["ip", "ip6", "inet"].contains(&str_field(chain, "family")) {
            return false;
        }
        let rules = rules(&table_of(chain));
        let last = rules.iter().rfind(|rule| rule["chain"] == chain["name"]);
        (chain["policy"] == "drop" || last.is_some_and(|rule| drops_all(rule)))
            && !rules.iter().any(|rule| rule.to_string().contains(exemption))
    };
    let chains = items(&ruleset, "chain").filter(denies);
    chains.map(|chain| format!("{} {}", table_of(chain), str_field(chain, "name"))).collect()
}

/// Returns the chains that drop forwarded packets by default and have no exception for smartnode's interfaces.
pub fn blocking_chains(ruleset: &[u8]) -> Vec<String> {
    default_deny_chains(ruleset, "forward", VETH_PREFIX)
}

/// Whether the node adds its allow rules to this chain automatically.
pub fn is_auto_configured(chain: &str) -> bool {
    FAMILIES.iter().any(|family| chain == format!("{family} filter FORWARD"))
}

/// The command that allows network traffic through a chain.
pub fn remedy(chain: &str) -> String {
    if chain.starts_with("inet firewalld ") {
        return "firewall-cmd --permanent --zone=trusted --add-interface=sn-+ && firewall-cmd --reload".into();
    }
    let rule = |end: &str| format!("insert rule {chain} {end} \"{VETH_PREFIX}*\" accept");
    format!("nft '{}; {}'", rule("iifname"), rule("oifname"))
}

/// Selects the chains to insert the allow rules into, given the output of `nft --json list chains`.
fn target_chains(chains: &[u8]) -> Vec<String> {
    let chains = parse_listing(chains);
    let target_chain = |family: &str| {
        let filter_chains = items(&chains, "chain").filter(|it| it["family"] == family && it["table"] == "filter");
        let filter_chains: Vec<&Value> = filter_chains.collect();
        filter_chains.iter().find(|it| it["name"] == "FORWARD" && it["policy"] == "drop")?;
        let name = if filter_chains.iter().any(|it| it["name"] == DOCKER_USER) { DOCKER_USER } else { "FORWARD" };
        Some(format!("{family} filter {name}"))
    };
    FAMILIES.into_iter().filter_map(target_chain).collect()
}

/// Finds the rules tagged with `comment`, formatted as arguments for `nft delete rule`.
fn own_rules(listing: &[u8], comment: &str) -> Vec<String> {
    let listing = parse_listing(listing);
    let rules = items(&listing, "rule").filter(|rule| rule["comment"] == comment);
    rules.map(|rule| format!("{} {} handle {}", table_of(rule), str_field(rule, "chain"), rule["handle"])).collect()
}

/// The commands that add both allow rules to a chain and delete stale ones.
fn allow_commands(chain: &str, prefix: &str, comment: &str, stale: &[String]) -> String {
    let removed = stale.iter().map(|rule| format!("delete rule {rule}\n"));
    let added = ["iifname", "oifname"]
        .map(|end| format!("insert rule {chain} {end} \"{prefix}*\" accept comment \"{comment}\"\n"));
    removed.chain(added).collect()
}

/// Allows traffic on host interfaces starting with `prefix` where iptables drops forwarded packets.
///
/// # Errors
/// If `nft` fails, in which case egress may not work.
pub(super) async fn add_allow_rules(
    host: &Netns,
    chains: &[u8],
    prefix: &str,
    comment: &str,
) -> Result<(), SwitchError> {
    for chain in target_chains(chains) {
        let args: Vec<&str> = ["--json", "list", "chain"].into_iter().chain(chain.split(' ')).collect();
        let existing = own_rules(&run_nft(host, &args, "").await?, comment);
        if existing.len() != RULE_COUNT {
            nft(host, &allow_commands(&chain, prefix, comment, &existing)).await?;
        }
    }
    if !LEGACY_IPTABLES.into_iter().any(|(_, tables)| has_filter_table(tables)) {
        return Ok(());
    }
    let open = || {
        add_legacy_allow_rules(prefix, comment);
        Ok(())
    };
    host.within(open).map_err(kernel_error("add iptables-legacy allow rules"))
}

/// Whether other software has rules for incoming connections, given the output of `nft --json list chains`.
pub(super) async fn filters_input(host: &Netns, chains: &[u8]) -> Result<bool, SwitchError> {
    let chains = parse_listing(chains);
    let chains: Vec<&Value> = items(&chains, "chain").filter(|it| it["hook"] == "input").collect();
    for chain in chains {
        let (family, table) = (str_field(chain, "family"), str_field(chain, "table"));
        if !["ip", "ip6", "inet"].contains(&family) || table.starts_with(TABLE_PREFIX) {
            continue;
        }
        if chain["policy"] == "drop" {
            return Ok(true);
        }
        let rules = run_nft(host, &["--json", "list", "chain", family, table, str_field(chain, "name")], "").await?;
        if items(&parse_listing(&rules), "rule").next().is_some() {
            return Ok(true);
        }
    }
    let filters = |line: &str| line == "-P INPUT DROP" || line.starts_with("-A INPUT ");
    let has_legacy_rules = || Ok(list_legacy_rules().iter().any(|(_, rules)| rules.lines().any(filters)));
    host.within(has_legacy_rules).map_err(kernel_error("list iptables-legacy rules"))
}

/// Removes the rules that let a node's networks pass. Blocking, so that callers without a runtime can use it.
pub(super) fn remove_allow_rules(comment: &str) {
    for family in FAMILIES {
        let listing = run("nft", &["--json", "list", "table", family, "filter"]).unwrap_or_default();
        for rule in own_rules(listing.as_bytes(), comment) {
            run("nft", &["delete", "rule", &rule]);
        }
    }
    for (binary, rules) in list_legacy_rules() {
        for rule in legacy_own_rules(&rules, comment) {
            run(binary, &[&["--wait=5", "-D"][..], &rule[..]].concat());
        }
    }
}

/// Runs a command in the calling thread's network namespace and returns its output on success.
fn run(binary: &str, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new(fabric::find_binary(binary));
    let output = command.args(arguments).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

fn has_filter_table(tables: &str) -> bool {
    #[expect(clippy::disallowed_methods, reason = "reads kernel state from /proc")]
    let tables = std::fs::read_to_string(tables).unwrap_or_default();
    tables.lines().any(|table| table == "filter")
}

/// The iptables-legacy binaries whose tables are in use, with their rules. Unused tables are not queried, since that
/// would create them.
fn list_legacy_rules() -> Vec<(&'static str, String)> {
    let in_use = LEGACY_IPTABLES.into_iter().filter(|(_, tables)| has_filter_table(tables));
    in_use.filter_map(|(binary, _)| Some((binary, run(binary, &["--wait=5", "-S"])?))).collect()
}

fn add_legacy_allow_rules(prefix: &str, comment: &str) {
    for (binary, rules) in list_legacy_rules() {
        let Some(chain) = legacy_target_chain(&rules) else { continue };
        let existing = legacy_own_rules(&rules, comment);
        if existing.len() == RULE_COUNT {
            continue;
        }
        for rule in existing {
            run(binary, &[&["--wait=5", "-D"][..], &rule[..]].concat());
        }
        let names = format!("{prefix}+");
        for end in ["-i", "-o"] {
            let rule = [end, &names, "-m", "comment", "--comment", comment, "-j", "ACCEPT"];
            run(binary, &[&["--wait=5", "-I", chain][..], &rule[..]].concat());
        }
    }
}

/// Selects the chain to insert the allow rules into, given the output of `iptables -S`. Returns `None` if forwarding is
/// not blocked.
fn legacy_target_chain(rules: &str) -> Option<&'static str> {
    let docker_user_line = format!("-N {DOCKER_USER}");
    let drops = rules.lines().any(|line| line == "-P FORWARD DROP");
    drops.then(|| if rules.lines().any(|line| line == docker_user_line) { DOCKER_USER } else { "FORWARD" })
}

/// Finds the rules tagged with `comment`, formatted as arguments for `iptables -D`.
fn legacy_own_rules<'a>(rules: &'a str, comment: &str) -> Vec<Vec<&'a str>> {
    let rules = rules.lines().filter_map(|line| line.strip_prefix("-A "));
    let words = rules.map(|rule| rule.split_whitespace().collect::<Vec<_>>());
    words.filter(|words| words.iter().any(|word| word.trim_matches('"') == comment)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ruleset of a host with Docker, as `nft --json list ruleset` shows it.
    fn ruleset(rules: &str) -> Vec<u8> {
        let chains = r#"{"table": {"family": "ip", "name": "filter", "handle": 1}},
            {"chain": {"family": "ip", "table": "filter", "name": "FORWARD", "handle": 1, "type": "filter", "hook": "forward", "prio": 0, "policy": "drop"}},
            {"chain": {"family": "ip", "table": "filter", "name": "DOCKER-USER", "handle": 2}},
            {"chain": {"family": "bridge", "table": "filter", "name": "FORWARD", "handle": 3, "hook": "forward", "policy": "drop"}},
            {"rule": {"family": "ip", "table": "filter", "chain": "FORWARD", "handle": 4, "expr": [{"counter": {"packets": 0, "bytes": 0}}, {"jump": {"target": "DOCKER-USER"}}]}},
            {"rule": {"family": "ip", "table": "filter", "chain": "DOCKER-USER", "handle": 5, "expr": [{"counter": {"packets": 0, "bytes": 0}}, {"return": null}]}}"#;
        format!(r#"{{"nftables": [{{"metainfo": {{"version": "1.0.6"}}}}, {chains}{rules}]}}"#).into_bytes()
    }

    fn rule(handle: u32, comment: &str) -> String {
        format!(
            r#", {{"rule": {{"family": "ip", "table": "filter", "chain": "DOCKER-USER", "handle": {handle}, "comment": "{comment}",
                "expr": [{{"match": {{"op": "==", "left": {{"meta": {{"key": "iifname"}}}}, "right": "sn-aabbcc*"}}}}, {{"accept": null}}]}}}}"#
        )
    }

    #[test]
    fn dropping_forward_chain_is_reported_unless_exempted() {
        assert_eq!(blocking_chains(&ruleset("")), ["ip filter FORWARD"]);
        assert!(blocking_chains(&ruleset(&rule(7, "mine"))).is_empty());
        assert!(
            blocking_chains(b"{}").is_empty() && blocking_chains(b"").is_empty() && blocking_chains(b"[1]").is_empty()
        );
        assert!(is_auto_configured("ip6 filter FORWARD") && !is_auto_configured("inet filter forward"));
    }

    #[test]
    fn final_reject_rule_counts_as_default_deny() {
        let firewalld = br#"{"nftables": [
            {"chain": {"family": "inet", "table": "firewalld", "name": "filter_FORWARD", "hook": "forward", "policy": "accept"}},
            {"chain": {"family": "inet", "table": "firewalld", "name": "filter_INPUT", "hook": "input", "policy": "accept"}},
            {"rule": {"family": "inet", "table": "firewalld", "chain": "filter_FORWARD", "expr": [{"reject": {"type": "icmpx", "expr": "admin-prohibited"}}]}},
            {"rule": {"family": "inet", "table": "firewalld", "chain": "filter_INPUT", "expr": [{"match": {"right": "lo"}}, {"accept": null}]}},
            {"rule": {"family": "inet", "table": "firewalld", "chain": "filter_INPUT", "expr": [{"match": {"right": "invalid"}}, {"drop": null}]}}]}"#;
        assert_eq!(blocking_chains(firewalld), ["inet firewalld filter_FORWARD"]);
        assert!(remedy("inet firewalld filter_FORWARD").starts_with("firewall-cmd "));
        assert!(default_deny_chains(firewalld, "input", "7420").is_empty(), "the chain accepts all valid packets");
    }

    #[test]
    fn allow_rules_go_into_the_docker_user_chain() {
        assert_eq!(target_chains(&ruleset("")), ["ip filter DOCKER-USER"]);
        assert!(target_chains(b"{}").is_empty());
        let existing = own_rules(&ruleset(&(rule(7, "smartnode-aa") + &rule(8, "another"))), "smartnode-aa");
        assert_eq!(existing, ["ip filter DOCKER-USER handle 7"]);
        assert_eq!(
            allow_commands("ip filter DOCKER-USER", "sn-aabbcc", "smartnode-aa", &existing),
            "delete rule ip filter DOCKER-USER handle 7\n\
             insert rule ip filter DOCKER-USER iifname \"sn-aabbcc*\" accept comment \"smartnode-aa\"\n\
             insert rule ip filter DOCKER-USER oifname \"sn-aabbcc*\" accept comment \"smartnode-aa\"\n"
        );
    }

    #[test]
    fn parses_iptables_legacy_rules() {
        let docker = "-P INPUT ACCEPT\n-P FORWARD DROP\n-P OUTPUT ACCEPT\n-N DOCKER\n-N DOCKER-USER\n\
            -A FORWARD -j DOCKER-USER\n-A DOCKER-USER -i sn-aabbcc+ -m comment --comment smartnode-aa -j ACCEPT\n\
            -A DOCKER-USER -j RETURN\n";
        assert_eq!(legacy_target_chain(docker), Some("DOCKER-USER"));
        assert_eq!(legacy_target_chain("-P FORWARD DROP\n"), Some("FORWARD"));
        assert_eq!(legacy_target_chain("-P FORWARD ACCEPT\n-N DOCKER-USER\n"), None);
        let own = legacy_own_rules(docker, "smartnode-aa");
        assert_eq!(own.len(), 1);
        assert_eq!(own[0][..3], ["DOCKER-USER", "-i", "sn-aabbcc+"]);
        assert!(legacy_own_rules(docker, "smartnode-a").is_empty(), "another node's");
    }
}
