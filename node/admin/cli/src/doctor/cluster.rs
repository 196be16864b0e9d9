//! `doctor` checks for the daemon and its cluster. These functions do no I/O: the caller fetches the data from the
//! admin API.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::human;
use smartnode_api_types::types::{Alert, AlertKind, Event, Liveness, Network, Node, REJOIN_STEPS, RaftRole, Status};

use super::Finding;

/// Older events are ignored.
const EVENT_AGE_MAX: Duration = Duration::from_secs(3600);
/// The command that starts a host's daemon.
const START_COMMAND: &str = "smartnode start --detach";

/// The state of this host's daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DaemonState {
    Running(Box<Status>),
    /// The daemon runs but does not respond; holds the reason.
    Unresponsive(String),
    /// The daemon does not run, although the host belongs to a cluster.
    Stopped,
    /// The user lacks permission to query the daemon. Holds the error message.
    Denied(String),
    /// The host belongs to no cluster.
    NotMember,
}

/// Findings about the daemon itself. `version` is this binary's version, and `now_ms` the local time.
pub(crate) fn check_daemon(daemon: &DaemonState, version: &str, now_ms: u64) -> Vec<Finding> {
    let status = match daemon {
        DaemonState::Running(status) => status,
        DaemonState::Unresponsive(why) => {
            let message = format!("the daemon is running but not responding: {why}");
            return vec![Finding::problem("daemon", message, "systemctl restart smartnode")];
        }
        DaemonState::Stopped => {
            return vec![Finding::problem("daemon", "the daemon is not running", START_COMMAND)];
        }
        DaemonState::Denied(why) => return vec![Finding::warning("daemon", why, "sudo smartnode doctor")],
        DaemonState::NotMember => {
            let next =
                "smartnode init --detach; or, to join a cluster, run on one of its nodes: smartnode token create";
            return vec![Finding::warning("daemon", "this host is not part of a cluster", next)];
        }
    };
    let up = human::duration(Duration::from_millis(now_ms.saturating_sub(status.started_ms)));
    let mut findings = vec![match status.version == version {
        true => Finding::ok("daemon", format!("{} is running, version {version}, up {up}", status.node)),
        false => {
            let message = format!("{} is running version {}, but {version} is installed", status.node, status.version);
            Finding::warning("daemon", message, format!("smartnode stop && {START_COMMAND}"))
        }
    }];
    if let Some(why) = &status.no_machines {
        // The daemon checks this only at startup, so a restart may help.
        let message = format!("{} cannot run machines: {why}", status.node);
        findings.push(Finding::problem("machines", message, format!("smartnode stop && {START_COMMAND}")));
    }
    for node in &status.untrusted_nodes {
        let message = format!("{node} is running, but its certificate is from a retired CA or another cluster");
        findings.push(Finding::problem("ca", message, format!("on {node}: {REJOIN_STEPS}")));
    }
    // Missing voters are reported by `check_quorum`.
    let alerts = status.alerts.iter().filter(|alert| !status.summary_covers(alert));
    // A node with another CA counts as down, but starting it does not help.
    let is_untrusted = |alert: &Alert| alert.kind == AlertKind::Node && status.untrusted_nodes.contains(&alert.name);
    findings.extend(alerts.filter(|alert| !is_untrusted(alert)).map(alert_finding));
    if let more @ 1.. = (status.alert_count as usize).saturating_sub(status.alerts.len()) {
        let message = format!("{} not shown", human::count(more, "more alert"));
        findings.push(Finding::warning("cluster", message, "smartnode alert list --tenant TENANT"));
    }
    if !status.unreachable.is_empty() {
        let message = format!("health unknown: no response from {}", status.unreachable.join(", "));
        findings.push(Finding::warning("nodes", message, "smartnode status"));
    }
    findings
}

fn alert_finding(alert: &Alert) -> Finding {
    let Alert { kind, name, reason, next, .. } = alert;
    let check = match kind {
        AlertKind::Machine => "machines",
        AlertKind::Node => "nodes",
        AlertKind::Service | AlertKind::Project => "services",
        AlertKind::Volume => "volumes",
        AlertKind::Tenant => "tenants",
        AlertKind::Certificate | AlertKind::Route => "domains",
        AlertKind::Cluster | AlertKind::Other => "cluster",
    };
    // An alert may lack a suggested command.
    let next = match (kind, name.split_once('/')) {
        _ if !next.is_empty() => next.clone(),
        (AlertKind::Machine, Some((tenant, name))) => format!("smartnode --tenant {tenant} machine inspect {name}"),
        _ => format!("smartnode node inspect {name}"),
    };
    Finding::warning(check, format!("{name}: {reason}"), next)
}

/// Checks that the cluster accepts writes and can tolerate the loss of another voter.
pub(crate) fn check_quorum(status: &Status) -> Finding {
    if let Some(ca) = &status.retired_ca {
        let message = format!("the voters have retired this node's CA {ca}, so it cannot connect to them");
        return Finding::problem("ca", message, format!("on {}: {REJOIN_STEPS}", status.node));
    }
    let dead: Vec<&str> = status.voters.iter().filter(|voter| !voter.alive).map(|voter| voter.name.as_str()).collect();
    let stopped: Vec<&str> =
        dead.iter().copied().filter(|name| !status.untrusted_nodes.iter().any(|it| it == name)).collect();
    let next = match stopped.as_slice() {
        [] if !dead.is_empty() => format!("on {}: {REJOIN_STEPS}", dead.join(" and ")),
        [] if status.voters.len() < 3 => "smartnode token create".to_owned(),
        [] => "smartnode status --wait-tolerance 1".to_owned(),
        names => format!("on {}: {START_COMMAND}", names.join(" and ")),
    };
    let is_lost = !status.voters.is_empty() && status.voters.len() - dead.len() <= status.voters.len() / 2;
    // A node outside the Raft group (`Spare`) may not know the leader, so its `writable` flag is ignored.
    if is_lost || !(status.writable || status.raft == RaftRole::Spare) {
        Finding::problem("quorum", &status.summary, next)
    } else if status.tolerance == 0 {
        Finding::warning("quorum", &status.summary, next)
    } else {
        Finding::ok("quorum", &status.summary)
    }
}

/// Reports nodes that are down outside a planned downtime, and nodes that their peers cannot reach. Skips nodes already
/// covered by `alerts`, and `untrusted` nodes, which `check_daemon` reports.
pub(crate) fn check_nodes(nodes: &[Node], alerts: &[Alert], untrusted: &[String], now_ms: u64) -> Vec<Finding> {
    let has_alert = |node: &Node| {
        untrusted.contains(&node.name) || alerts.iter().any(|it| it.kind == AlertKind::Node && it.name == node.name)
    };
    let is_missing = |node: &&Node| {
        let is_announced = node.absent_until_ms.is_some_and(|until| until > now_ms);
        matches!(node.liveness, Liveness::Down | Liveness::Unknown) && !is_announced && !has_alert(node)
    };
    let finding = |node: &Node| {
        let (name, since) = (&node.name, Duration::from_millis(now_ms.saturating_sub(node.liveness_since_ms)));
        let message = format!("{name} at {} has not responded for {}", node.address, human::duration(since));
        let next = format!("on {name}: {START_COMMAND}; if it is permanently lost: smartnode node remove {name}");
        Finding::warning("nodes", message, next)
    };
    let unreachable = nodes.iter().filter(|node| !has_alert(node)).filter_map(|node| {
        let message = format!("{}: {}", node.name, node.problem.as_ref()?);
        Some(Finding::warning("nodes", message, format!("on {}: smartnode doctor", node.name)))
    });
    let mut findings: Vec<Finding> = nodes.iter().filter(is_missing).map(finding).chain(unreachable).collect();
    if findings.is_empty() && !nodes.is_empty() && !nodes.iter().any(has_alert) {
        let total = human::count(nodes.len(), "node");
        findings.push(match nodes.iter().filter(|node| node.liveness != Liveness::Alive).count() {
            0 => Finding::ok("nodes", format!("{total}, none missing")),
            count => Finding::info("nodes", format!("{total}, {count} suspect or in a planned downtime")),
        });
    }
    findings
}

/// Whether all nodes that are alive run the same version.
pub(crate) fn check_versions(nodes: &[Node]) -> Option<Finding> {
    let mut by_version: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.liveness == Liveness::Alive) {
        if let Some(gossip) = &node.gossip {
            by_version.entry(&gossip.version).or_default().push(&node.name);
        }
    }
    let versions: Vec<String> =
        by_version.iter().map(|(version, names)| format!("{version} on {}", names.join(", "))).collect();
    match versions.as_slice() {
        [] => None,
        [all] => Some(Finding::ok("versions", all)),
        _ => {
            let message = format!("nodes run different versions: {}", versions.join("; "));
            let next = format!(
                "install the newest version on the older nodes, then run on each: smartnode stop && {START_COMMAND}"
            );
            Some(Finding::warning("versions", message, next))
        }
    }
}

/// Reports two nodes that share an address, and nodes that were cloned by copying their data directory.
pub(crate) fn check_identities(nodes: &[Node], events: &[Event], now_ms: u64) -> Vec<Finding> {
    let mut findings = vec![];
    let mut by_address: BTreeMap<&str, &Node> = BTreeMap::new();
    for node in nodes {
        let Some(other) = by_address.insert(&node.address, node) else { continue };
        let old = if node.liveness == Liveness::Alive { other } else { node };
        let message = format!("{} and {} have the same address, {}", other.name, node.name, node.address);
        findings.push(Finding::warning("identity", message, format!("smartnode node remove {}", old.name)));
    }
    let since = now_ms.saturating_sub(EVENT_AGE_MAX.as_millis() as u64);
    for event in events.iter().filter(|event| event.kind == "node-cloned" && event.at_ms >= since) {
        let next = "delete the data directory on the cloned host, then join it again";
        findings.push(Finding::warning("identity", &event.message, next));
    }
    findings
}

/// The measured MTUs of the direct paths from `node` that are narrower than Ethernet. Unlike the kernel's values, they
/// do not depend on ICMP.
pub(crate) fn reduced_mtus(networks: &[Network], node: &str) -> Vec<(String, u32)> {
    /// IPv4, UDP and QUIC headers around a datagram.
    const OVERHEAD_BYTES: u32 = 66;
    /// Discovery ends slightly above this size on an Ethernet path.
    const FULL_DATAGRAM_BYTES: u32 = 1_400;
    /// A connection that falls back to its minimum packet size proves nothing below this MTU.
    const FALLBACK_MTU: u32 = 1_280;
    let own = networks.iter().flat_map(|network| network.nodes.iter()).filter(|it| it.node == node);
    let direct = own.flat_map(|it| &it.paths).filter(|path| path.via.is_none());
    let reduced = direct.filter(|path| (1..FULL_DATAGRAM_BYTES).contains(&path.mtu));
    reduced.map(|path| (path.to.to_string(), (path.mtu + OVERHEAD_BYTES).max(FALLBACK_MTU))).collect()
}

/// Network problems: machines without internet access, and nodes that reach each other only through a relay.
pub(crate) fn check_networks(networks: &[Network]) -> Vec<Finding> {
    let mut findings: Vec<Finding> = vec![];
    for network in networks {
        let inspect = format!("smartnode --tenant {} network inspect {}", network.tenant, network.name);
        for node in network.nodes.iter() {
            let relayed = node.paths.iter().filter_map(|path| {
                let via = path.via.as_ref()?;
                let message = format!(
                    "{} reaches {} only via {via}; check that UDP port 7420 is open between them",
                    node.node, path.to
                );
                Some(Finding::warning("networks", message, &inspect))
            });
            let egress = node.egress_problem.iter().map(|why| {
                let message = format!("machines on {} may be unable to reach external networks: {why}", node.node);
                Finding::warning("networks", message, &inspect)
            });
            findings.extend(relayed.chain(egress));
        }
    }
    // Two nodes may share several networks, which then report the same problem.
    findings.sort_by(|a, b| a.message.cmp(&b.message));
    findings.dedup_by(|a, b| a.message == b.message);
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::Level;
    use super::*;

    const NOW: u64 = 10_000_000;

    fn status(alive: &[bool], changes: Value) -> Status {
        let voters: Vec<Value> =
            alive.iter().zip(1..).map(|(alive, n)| json!({ "name": format!("n{n}"), "alive": alive })).collect();
        let mut status = json!({
            "summary": "in one sentence", "tolerance": 1, "writable": true, "cluster": "c", "node_id": "a", "node": "n1",
            "version": "0.3.0", "address": "10.0.0.1:7420", "role": "voter", "raft": "voter", "term": 1, "applied": 1, "epoch": 1,
            "voters": voters, "standbys": [], "nodes": { "alive": 3, "suspect": 0, "down": 0 },
            "machines": { "total": 0, "waiting": 0 }, "feature_level": 3, "started_ms": 0, "staleness_ms": 0, "unreachable": [],
        });
        status.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        serde_json::from_value(status).unwrap()
    }

    fn node(n: u8, liveness: &str, version: &str) -> Node {
        let none = json!({ "cpu_millis": 0, "memory_bytes": 0, "disk_bytes": 0 });
        serde_json::from_value(json!({
            "id": format!("{n:02x}"), "name": format!("n{n}"), "role": "voter", "zone": "", "labels": {},
            "address": format!("10.0.0.{n}:7420"), "liveness": liveness, "liveness_since_ms": NOW - 120_000, "cordoned": false,
            "draining": false, "capacity": none, "free": none, "machines": 0, "admitted_ms": 0, "revision": 1,
            "gossip": { "version": version, "memory_available_bytes": 0, "load_millis": 0, "machines_by_state": [0, 0, 0, 0],
                "images": 0, "raft": "voter" },
        }))
        .unwrap()
    }

    fn assert_finding(finding: &Finding, result: Level, expected: &str) {
        let text = format!("{} {}", finding.message, finding.next.as_deref().unwrap_or_default());
        assert!(finding.result == result && text.contains(expected), "{expected:?} in {finding:?}");
    }

    #[test]
    fn every_daemon_state_has_a_finding() {
        let findings = |it: &DaemonState| check_daemon(it, "0.3.0", NOW);
        let running = |changes| DaemonState::Running(Box::new(status(&[true; 3], changes)));
        assert_finding(&findings(&running(json!({})))[0], Level::Ok, "n1 is running");
        assert_finding(
            &findings(&running(json!({ "version": "0.2.0" })))[0],
            Level::Warning,
            "smartnode stop && smartnode start",
        );
        assert_finding(
            &findings(&running(json!({ "no_machines": "no overlayfs" })))[1],
            Level::Problem,
            "no overlayfs",
        );
        let late = json!({ "kind": "volume", "name": "acme/db", "reason": "its backup is late", "next": "do so" });
        let found = findings(&running(json!({ "unwell": [late], "unreachable": ["n4"] })));
        assert_finding(&found[1], Level::Warning, "acme/db: its backup is late do so");
        assert_finding(&found[2], Level::Warning, "no response from n4");
        let plain = json!({ "unwell": [{ "kind": "machine", "name": "acme/db", "reason": "it crashes" }] });
        assert_finding(&findings(&running(plain))[1], Level::Warning, "smartnode --tenant acme machine inspect db");
        assert_finding(&findings(&DaemonState::Stopped)[0], Level::Problem, "smartnode start --detach");
        assert_finding(
            &findings(&DaemonState::Unresponsive("no answer within 5s".into()))[0],
            Level::Problem,
            "within 5s",
        );
        assert_finding(&findings(&DaemonState::Denied("no access".into()))[0], Level::Warning, "sudo");
        assert_finding(&findings(&DaemonState::NotMember)[0], Level::Warning, "smartnode init");
    }

    #[test]
    fn missed_ca_retirement_is_reported_on_both_sides() {
        let left_behind = status(&[false; 3], json!({ "retired_ca": "0a1b" }));
        assert_finding(&check_quorum(&left_behind), Level::Problem, "CA 0a1b");
        let voter = DaemonState::Running(Box::new(status(&[true; 3], json!({ "untrusted_nodes": ["n4"] }))));
        assert_finding(&check_daemon(&voter, "0.3.0", NOW)[1], Level::Problem, "on n4: stop its daemon");
    }

    #[test]
    fn a_node_with_another_ca_gets_no_advice_to_start() {
        assert!(check_nodes(&[node(4, "down", "0.3.0")], &[], &["n4".to_owned()], NOW).is_empty());
        let voter = status(&[true, true, false], json!({ "tolerance": 0, "untrusted_nodes": ["n3"] }));
        assert_finding(&check_quorum(&voter), Level::Warning, "on n3: stop its daemon");
    }

    #[test]
    fn lost_quorum_names_the_voters_to_restart() {
        assert_finding(&check_quorum(&status(&[true; 3], json!({}))), Level::Ok, "in one sentence");
        let lost = status(&[true, false, false], json!({ "writable": false, "tolerance": 0 }));
        assert_finding(&check_quorum(&lost), Level::Problem, "on n2 and n3: smartnode start --detach");
        let stale = status(&[true, false, false], json!({ "tolerance": 0 }));
        assert_finding(&check_quorum(&stale), Level::Problem, "n2 and n3");
        assert_finding(
            &check_quorum(&status(&[true, true, false], json!({ "tolerance": 0 }))),
            Level::Warning,
            "on n3",
        );
        assert_finding(
            &check_quorum(&status(&[true], json!({ "tolerance": 0 }))),
            Level::Warning,
            "smartnode token create",
        );
        assert_finding(&check_quorum(&status(&[true; 3], json!({ "writable": false }))), Level::Problem, "");
        assert_finding(
            &check_quorum(&status(&[true; 3], json!({ "writable": false, "raft": "spare" }))),
            Level::Ok,
            "",
        );
    }

    #[test]
    fn down_nodes_are_reported_unless_absence_was_announced() {
        let mut all = [node(1, "alive", "0.3.0"), node(2, "down", "0.3.0"), node(3, "down", "0.3.0")];
        all[2].absent_until_ms = Some(NOW + 1);
        let found = check_nodes(&all, &[], &[], NOW);
        assert_eq!(found.len(), 1);
        assert_finding(&found[0], Level::Warning, "n2 at 10.0.0.2:7420 has not responded for 2m 0s");
        let down = json!({ "kind": "node", "name": "n2", "reason": "it has not answered for 2m 0s" });
        assert!(
            check_nodes(&all, &[serde_json::from_value(down).unwrap()], &[], NOW).is_empty(),
            "the daemon already reports it"
        );
        assert_finding(&check_nodes(&all[..1], &[], &[], NOW)[0], Level::Ok, "1 node");
        assert_finding(&check_nodes(&all[2..], &[], &[], NOW)[0], Level::Info, "planned downtime");
        all[0].problem = Some("no other node can open a connection to it".into());
        assert_finding(
            &check_nodes(&all[..1], &[], &[], NOW)[0],
            Level::Warning,
            "connection to it on n1: smartnode doctor",
        );
        assert!(check_nodes(&[], &[], &[], NOW).is_empty());
    }

    #[test]
    fn mixed_versions_are_listed_with_their_nodes() {
        let all = [node(1, "alive", "0.3.0"), node(2, "alive", "0.2.0"), node(3, "down", "0.1.0")];
        assert_finding(&check_versions(&all).unwrap(), Level::Warning, "0.2.0 on n2; 0.3.0 on n1");
        assert_finding(&check_versions(&all[..1]).unwrap(), Level::Ok, "0.3.0");
        assert_eq!(check_versions(&[]), None);
    }

    #[test]
    fn duplicate_identities_are_reported() {
        let mut all = [node(1, "alive", "0.3.0"), node(2, "alive", "0.3.0"), node(3, "down", "0.3.0")];
        let cloned =
            json!({ "cursor": "", "at_ms": NOW, "kind": "node-cloned", "subject": "02", "message": "a copy stops" });
        let cloned: Event = serde_json::from_value(cloned).unwrap();
        assert_finding(
            &check_identities(&all, std::slice::from_ref(&cloned), NOW + 1_000)[0],
            Level::Warning,
            "a copy stops",
        );
        assert!(check_identities(&all, &[cloned], 2 * NOW).is_empty(), "long ago");
        all[2].address = all[0].address.clone();
        assert_finding(&check_identities(&all, &[], NOW)[0], Level::Warning, "smartnode node remove n3");
    }

    #[test]
    fn only_narrow_direct_paths_have_a_reduced_mtu() {
        let paths = [(1_414, None), (0, None), (1_300, Some("n3")), (1_334, None), (1_162, None)]
            .map(|(mtu, via)| json!({ "to": "n2", "way": "direct", "via": via, "mtu": mtu, "packets": 1, "lost": 0 }));
        let fields = json!({ "tenant": "default", "name": "lan", "vni": 1, "subnets": [], "firewall": [], "members": [],
            "nodes": [{ "node": "n1", "drops": {}, "paths": paths }], "created_ms": 0, "revision": 1 });
        let networks: [Network; 1] = [serde_json::from_value(fields).unwrap()];
        assert_eq!(reduced_mtus(&networks, "n1"), [("n2".to_owned(), 1_400), ("n2".to_owned(), 1_280)]);
        assert!(reduced_mtus(&networks, "n2").is_empty());
    }

    #[test]
    fn network_findings_are_deduplicated() {
        let network = |name: &str| -> Network {
            let path =
                |via: Value| json!({ "to": "n2", "way": "relayed", "via": via, "mtu": 1400, "packets": 1, "lost": 0 });
            let node = json!({ "node": "n1", "drops": {}, "paths": [path(json!("n3")), path(Value::Null)], "trouble": "a firewall" });
            let fields = json!({ "tenant": "default", "name": name, "vni": 1, "subnets": [], "firewall": [], "members": [],
                "nodes": [node], "created_ms": 0, "revision": 1 });
            serde_json::from_value(fields).unwrap()
        };
        let found = check_networks(&[network("lan"), network("wan")]);
        assert_eq!(found.len(), 2, "{found:?}");
        assert_finding(
            &found[0],
            Level::Warning,
            "external networks: a firewall smartnode --tenant default network inspect lan",
        );
        assert_finding(&found[1], Level::Warning, "n1 reaches n2 only via n3");
    }
}
