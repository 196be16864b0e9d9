//! `doctor` checks for the firewalls of other software on this host. No I/O.

use netvirt::switch::Ruleset;

use super::{Finding, Level};

/// Maximum number of closed ports that are reported per chain.
const CLOSED_PORTS_MAX: usize = 10;

/// The user of the node port while a peer is connected. A rule for the peers' addresses may admit them, so a missing rule
/// for the port does not cause a warning.
pub(super) const CONNECTED_NODE: &str = "this node, despite its connected peers,";

/// A port that other hosts must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NeededPort {
    pub number: u16,
    pub protocol: &'static str,
    /// The subject of "may be unreachable".
    pub user: &'static str,
}

/// Finds the chains that drop the traffic of machines, or connections to `ports`.
pub(super) fn check(ruleset: &Ruleset, ports: &[NeededPort]) -> Vec<Finding> {
    let mut findings = vec![];
    for chain in ruleset.denying_forwarding() {
        let name = chain.name();
        let info =
            |state: &str| Finding::info("firewall", format!("{name} drops forwarded traffic by default; {state}"));
        findings.push(if chain.has_exception() {
            info("machines have an exception, and the rules before it apply to them")
        } else if chain.is_auto_configured() && !ruleset.has_networks {
            info("this node adds exceptions for its networks once it has any")
        } else {
            let message = format!("{name} drops outbound traffic from machines");
            Finding::warning("firewall", message, chain.forwarding_command())
        });
    }
    for chain in ruleset.denying_input() {
        let closed = ports.iter().filter(|port| !chain.has_rule_for(port.number, port.protocol));
        for NeededPort { number, protocol, user } in closed.take(CLOSED_PORTS_MAX) {
            let (name, command) = (chain.name(), chain.open_command(*number, protocol));
            let message = format!(
                "{name} drops inbound traffic and has no rule for port {number}/{protocol}, so {user} may be unreachable \
                 (rules that admit a whole interface or source are not checked)"
            );
            if *user == CONNECTED_NODE {
                findings.push(Finding::skipped("firewall", format!("{message}; to open it: {command}")));
                continue;
            }
            // One ufw command covers both IP versions.
            if findings.iter().all(|finding| finding.next.as_ref() != Some(&command)) {
                findings.push(Finding::warning("firewall", message, command));
            }
        }
    }
    if ruleset.has_host_only_ufw_denial() {
        let message = "a `ufw deny out` rule with a source or an unusual protocol does not apply to machines";
        let hint = "repeat the rule for forwarded traffic: ufw route deny to ADDRESS";
        findings.push(Finding::warning("firewall", message, hint));
    }
    if findings.iter().all(|finding| finding.result == Level::Info) {
        let message = "no conflicting default policy or final rule in input and forward chains; \
            output chains and source restrictions are not checked, so test them with --probe";
        findings.push(Finding::ok("firewall", message));
    }
    findings
}

/// Reports the packets that `smartnode-closed` has dropped, by incoming interface.
pub(super) fn check_blocked((interface, packets): (String, u64)) -> Finding {
    let message = format!("table smartnode-closed drops forwarded packets from {interface} ({packets} so far)");
    let hint = format!("if this host should route them, restart the node with --forward-interfaces {interface}");
    Finding::warning("forwarding", message, hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEERS: NeededPort = NeededPort { number: 7420, protocol: "udp", user: "this node" };

    fn iptables(listing: &str) -> Ruleset {
        let mut ruleset = Ruleset::default();
        ruleset.add_iptables("iptables-legacy", listing);
        ruleset
    }

    fn hints(ruleset: &Ruleset, ports: &[NeededPort]) -> Vec<String> {
        check(ruleset, ports).into_iter().filter_map(|finding| finding.next).collect()
    }

    #[test]
    fn missing_exceptions_are_a_warning_once_the_node_has_networks() {
        let mut ruleset = iptables("-P FORWARD ACCEPT\n-A FORWARD -j DROP");
        assert!(check(&ruleset, &[])[0].message.contains("adds exceptions for its networks"));
        ruleset.has_networks = true;
        assert_eq!(check(&ruleset, &[]).iter().map(|it| it.result).collect::<Vec<_>>(), [Level::Warning]);
        let repaired = iptables("-P FORWARD DROP\n-A FORWARD -i sn-aabbcc+ -j ACCEPT");
        assert!(check(&repaired, &[])[0].message.contains("machines have an exception"));
        assert!(check(&iptables("-P OUTPUT DROP"), &[])[0].message.contains("output chains"));
    }

    #[test]
    fn ufw_output_denial_is_a_warning_until_it_has_a_route_rule() {
        let output = "-N ufw-user-output\n-N ufw-user-forward\n-A ufw-user-output -p gre -d 192.0.2.1/32 -j REJECT";
        let with_route = |ip: &str| iptables(&format!("{output}\n-A ufw-user-forward -d {ip}/32 -j DROP"));
        assert!(hints(&with_route("192.0.2.2"), &[])[0].contains("ufw route deny"));
        assert!(hints(&with_route("192.0.2.1"), &[]).is_empty());
    }

    #[test]
    fn firewall_hint_matches_the_firewall_in_use() {
        let chain = |hook: &str| serde_json::json!({ "family": "inet", "table": "filter", "name": hook, "hook": hook, "policy": "drop" });
        let listing = serde_json::json!({ "nftables": [{ "chain": chain("forward") }, { "chain": chain("input") }] });
        let mut native = Ruleset::default();
        native.add_nft(listing.to_string().as_bytes()).unwrap();
        let found = hints(&native, &[PEERS]);
        assert!(found[0].starts_with("nft 'insert rule inet filter forward iifname"));
        assert!(found[1].starts_with("nft 'insert rule inet filter input udp dport 7420 accept' # "));
        assert_eq!(check(&native, &[]).len(), 1);
        assert_eq!(hints(&iptables("-P INPUT DROP\n-N ufw-user-input"), &[PEERS]), ["ufw allow 7420/udp"]);
        let rejecting = iptables("-P INPUT ACCEPT\n-A INPUT -j REJECT --reject-with icmp-host-prohibited");
        assert_eq!(
            hints(&rejecting, &[PEERS]),
            ["iptables-legacy -I INPUT -p udp --dport 7420 -j ACCEPT # also add this to the saved rules"]
        );
    }
}
