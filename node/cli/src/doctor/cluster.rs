//! Findings about the daemon and its cluster. Pure: the caller has queried the admin port.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::human;
use smartnode_api::types::{Event, Liveness, Network, Node, RaftRole, Status, Trouble, TroubleKind};

use super::Finding;

/// Age of the oldest events that are considered.
const LATELY: Duration = Duration::from_secs(3600);
/// The command that starts a host's daemon.
const START: &str = "smartnode start --detach";

/// The state of this host's daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Daemon {
    /// The daemon answers.
    Answers(Box<Status>),
    /// The daemon runs but does not answer, for this reason.
    Silent(String),
    /// The daemon does not run, although the host belongs to a cluster.
    Stopped,
    /// This program may not query the daemon, for this reason.
    Denied(String),
    /// The host belongs to no cluster.
    Absent,
}

/// Findings about the daemon itself. `version` is that of this program, and `now_ms` the time of this host.
pub fn daemon(daemon: &Daemon, version: &str, now_ms: u64) -> Vec<Finding> {
    let status = match daemon {
        Daemon::Answers(status) => status,
        Daemon::Silent(why) => {
            let words = format!("the daemon runs and does not answer: {why}");
            return vec![Finding::problem("daemon", words, "systemctl restart smartnode")];
        }
        Daemon::Stopped => return vec![Finding::problem("daemon", "the daemon of this host does not run", START)],
        Daemon::Denied(why) => return vec![Finding::warning("daemon", why, "sudo smartnode doctor")],
        Daemon::Absent => {
            let next = "smartnode init --detach, or on a member: smartnode token create";
            return vec![Finding::warning("daemon", "this host belongs to no cluster", next)];
        }
    };
    let up = human::duration(Duration::from_millis(now_ms.saturating_sub(status.started_ms)));
    let mut findings = vec![match status.version == version {
        true => Finding::ok("daemon", format!("{} answers, version {version}, up {up}", status.node)),
        false => {
            let words = format!("{} still runs version {}; installed is {version}", status.node, status.version);
            Finding::warning("daemon", words, format!("smartnode stop && {START}"))
        }
    }];
    if let Some(why) = &status.no_machines {
        // The daemon has checked this only at its start, so a restart may help.
        let words = format!("no machine can run on {}: {why}", status.node);
        findings.push(Finding::problem("machines", words, format!("smartnode stop && {START}")));
    }
    // `quorum` reports problems of the cluster.
    let troubles = status.not_well().iter().filter(|trouble| trouble.kind != TroubleKind::Cluster);
    findings.extend(troubles.map(trouble));
    if !status.unreachable.is_empty() {
        let words = format!("{} did not say whether all is well there", status.unreachable.join(", "));
        findings.push(Finding::warning("nodes", words, "smartnode status"));
    }
    findings
}

fn trouble(trouble: &Trouble) -> Finding {
    let Trouble { kind, name, reason, next, .. } = trouble;
    let check = match kind {
        TroubleKind::Machine => "machines",
        TroubleKind::Node => "nodes",
        TroubleKind::Service => "services",
        TroubleKind::Volume => "volumes",
        TroubleKind::Tenant => "tenants",
        TroubleKind::Certificate => "domains",
        TroubleKind::Cluster | TroubleKind::Other => "cluster",
    };
    // Nodes of earlier versions do not send a next step.
    let next = match (kind, name.split_once('/')) {
        _ if !next.is_empty() => next.clone(),
        (TroubleKind::Machine, Some((tenant, name))) => format!("smartnode --tenant {tenant} machine inspect {name}"),
        _ => format!("smartnode node inspect {name}"),
    };
    Finding::warning(check, format!("{name}: {reason}"), next)
}

/// Whether the cluster can write, and what the loss of another voter would mean.
pub fn quorum(status: &Status) -> Finding {
    let dead: Vec<&str> = status.voters.iter().filter(|voter| !voter.alive).map(|voter| voter.name.as_str()).collect();
    let next = match dead.as_slice() {
        [] if status.voters.len() < 3 => "smartnode token create".to_owned(),
        [] => "smartnode status --wait-tolerance 1".to_owned(),
        names => format!("on {}: {START}", names.join(" and ")),
    };
    let is_lost = !status.voters.is_empty() && status.voters.len() - dead.len() <= status.voters.len() / 2;
    // A node that takes no part in Raft may not know the leader.
    if is_lost || !(status.writable || status.raft == RaftRole::Spare) {
        Finding::problem("quorum", &status.summary, next)
    } else if status.tolerance == 0 {
        Finding::warning("quorum", &status.summary, next)
    } else {
        Finding::ok("quorum", &status.summary)
    }
}

/// Nodes that are down without an announced absence, and nodes that others cannot reach. Those that the daemon itself
/// reports (`told`) are left out.
pub fn nodes(nodes: &[Node], told: &[Trouble], now_ms: u64) -> Vec<Finding> {
    let is_told = |node: &Node| told.iter().any(|it| it.kind == TroubleKind::Node && it.name == node.name);
    let is_away = |node: &&Node| {
        let is_announced = node.absent_until_ms.is_some_and(|until| until > now_ms);
        matches!(node.liveness, Liveness::Down | Liveness::Unknown) && !is_announced && !is_told(node)
    };
    let finding = |node: &Node| {
        let (name, since) = (&node.name, Duration::from_millis(now_ms.saturating_sub(node.liveness_since_ms)));
        let words = format!("{name} at {} has not answered for {}", node.address, human::duration(since));
        let next = format!("on {name}: {START}; if it is gone for good: smartnode node remove {name}");
        Finding::warning("nodes", words, next)
    };
    let unreached = nodes.iter().filter(|node| !is_told(node)).filter_map(|node| {
        let words = format!("{}: {}", node.name, node.trouble.as_ref()?);
        Some(Finding::warning("nodes", words, format!("on {}: smartnode doctor", node.name)))
    });
    let mut findings: Vec<Finding> = nodes.iter().filter(is_away).map(finding).chain(unreached).collect();
    if findings.is_empty() && !nodes.is_empty() && !nodes.iter().any(is_told) {
        findings.push(Finding::ok("nodes", format!("{} known, none missing", human::count(nodes.len(), "node"))));
    }
    findings
}

/// Whether all nodes that are alive run the same version.
pub fn versions(nodes: &[Node]) -> Option<Finding> {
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
            let words = format!("nodes run different versions: {}", versions.join("; "));
            let next = format!("install the newer one on the others, and there: smartnode stop && {START}");
            Some(Finding::warning("versions", words, next))
        }
    }
}

/// Duplicate identities: two nodes with one address, or a node that also runs from a copy of its data directory.
pub fn identities(nodes: &[Node], events: &[Event], now_ms: u64) -> Vec<Finding> {
    let mut findings = vec![];
    let mut at: BTreeMap<&str, &Node> = BTreeMap::new();
    for node in nodes {
        let Some(other) = at.insert(&node.address, node) else { continue };
        let old = if node.liveness == Liveness::Alive { other } else { node };
        let words = format!("{} and {} have one address, {}", other.name, node.name, node.address);
        findings.push(Finding::warning("identity", words, format!("smartnode node remove {}", old.name)));
    }
    let since = now_ms.saturating_sub(LATELY.as_millis() as u64);
    for event in events.iter().filter(|event| event.kind == "node-cloned" && event.at_ms >= since) {
        let next = "on the host of the copy: delete its data directory, and join anew";
        findings.push(Finding::warning("identity", &event.message, next));
    }
    findings
}

/// Problems of networks: machines without internet access, and nodes that reach each other only through a third one.
pub fn networks(networks: &[Network]) -> Vec<Finding> {
    let mut findings: Vec<Finding> = vec![];
    for network in networks {
        let inspect = format!("smartnode --tenant {} network inspect {}", network.tenant, network.name);
        for node in &network.nodes {
            let relayed = node.paths.iter().filter_map(|path| {
                let via = path.via.as_ref()?;
                let words = format!(
                    "{} reaches {} only through {via}: is UDP port 7420 open between them?",
                    node.node, path.to
                );
                Some(Finding::warning("networks", words, &inspect))
            });
            let trouble = node.trouble.iter().map(|why| {
                let words = format!("machines on {} may not reach the outside: {why}", node.node);
                Finding::warning("networks", words, &inspect)
            });
            findings.extend(relayed.chain(trouble));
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

    fn is(finding: &Finding, result: Level, words: &str) {
        let text = format!("{} {}", finding.message, finding.next.as_deref().unwrap_or_default());
        assert!(finding.result == result && text.contains(words), "{words:?} in {finding:?}");
    }

    #[test]
    fn a_daemon_is_told_in_whatever_state_it_is() {
        let told = |it: &Daemon| daemon(it, "0.3.0", NOW);
        let answers = |changes| Daemon::Answers(Box::new(status(&[true; 3], changes)));
        is(&told(&answers(json!({})))[0], Level::Ok, "n1 answers");
        is(&told(&answers(json!({ "version": "0.2.0" })))[0], Level::Warning, "smartnode stop && smartnode start");
        is(&told(&answers(json!({ "no_machines": "no overlayfs" })))[1], Level::Problem, "no overlayfs");
        let late = json!({ "kind": "volume", "name": "acme/db", "reason": "its backup is late", "next": "do so" });
        let found = told(&answers(json!({ "unwell": [late], "unreachable": ["n4"] })));
        is(&found[1], Level::Warning, "acme/db: its backup is late do so");
        is(&found[2], Level::Warning, "n4 did not say");
        let before = json!({ "troubles": [{ "kind": "machine", "name": "acme/db", "reason": "it crashes" }] });
        is(&told(&answers(before))[1], Level::Warning, "smartnode --tenant acme machine inspect db");
        is(&told(&Daemon::Stopped)[0], Level::Problem, "smartnode start --detach");
        is(&told(&Daemon::Silent("no answer within 5s".into()))[0], Level::Problem, "within 5s");
        is(&told(&Daemon::Denied("no access".into()))[0], Level::Warning, "sudo");
        is(&told(&Daemon::Absent)[0], Level::Warning, "smartnode init");
    }

    #[test]
    fn a_quorum_that_is_lost_names_who_has_to_come_back() {
        is(&quorum(&status(&[true; 3], json!({}))), Level::Ok, "in one sentence");
        let lost = status(&[true, false, false], json!({ "writable": false, "tolerance": 0 }));
        is(&quorum(&lost), Level::Problem, "on n2 and n3: smartnode start --detach");
        let stale = status(&[true, false, false], json!({ "tolerance": 0 }));
        is(&quorum(&stale), Level::Problem, "n2 and n3");
        is(&quorum(&status(&[true, true, false], json!({ "tolerance": 0 }))), Level::Warning, "on n3");
        is(&quorum(&status(&[true], json!({ "tolerance": 0 }))), Level::Warning, "smartnode token create");
        is(&quorum(&status(&[true; 3], json!({ "writable": false }))), Level::Problem, "");
        is(&quorum(&status(&[true; 3], json!({ "writable": false, "raft": "spare" }))), Level::Ok, "");
    }

    #[test]
    fn nodes_that_are_missing_are_named_unless_they_said_so() {
        let mut all = [node(1, "alive", "0.3.0"), node(2, "down", "0.3.0"), node(3, "down", "0.3.0")];
        all[2].absent_until_ms = Some(NOW + 1);
        let found = nodes(&all, &[], NOW);
        assert_eq!(found.len(), 1);
        is(&found[0], Level::Warning, "n2 at 10.0.0.2:7420 has not answered for 2m 0s");
        let down = json!({ "kind": "node", "name": "n2", "reason": "it has not answered for 2m 0s" });
        assert!(nodes(&all, &[serde_json::from_value(down).unwrap()], NOW).is_empty(), "the daemon tells of it");
        is(&nodes(&all[..1], &[], NOW)[0], Level::Ok, "1 node");
        all[0].trouble = Some("no other node can open a connection to it".into());
        is(&nodes(&all[..1], &[], NOW)[0], Level::Warning, "connection to it on n1: smartnode doctor");
        assert!(nodes(&[], &[], NOW).is_empty());
    }

    #[test]
    fn versions_that_differ_are_told_with_their_nodes() {
        let all = [node(1, "alive", "0.3.0"), node(2, "alive", "0.2.0"), node(3, "down", "0.1.0")];
        is(&versions(&all).unwrap(), Level::Warning, "0.2.0 on n2; 0.3.0 on n1");
        is(&versions(&all[..1]).unwrap(), Level::Ok, "0.3.0");
        assert_eq!(versions(&[]), None);
    }

    #[test]
    fn an_identity_is_there_once() {
        let mut all = [node(1, "alive", "0.3.0"), node(2, "alive", "0.3.0"), node(3, "down", "0.3.0")];
        let cloned =
            json!({ "cursor": "", "at_ms": NOW, "kind": "node-cloned", "subject": "02", "message": "a copy stops" });
        let cloned: Event = serde_json::from_value(cloned).unwrap();
        is(&identities(&all, std::slice::from_ref(&cloned), NOW + 1_000)[0], Level::Warning, "a copy stops");
        assert!(identities(&all, &[cloned], 2 * NOW).is_empty(), "long ago");
        all[2].address = all[0].address.clone();
        is(&identities(&all, &[], NOW)[0], Level::Warning, "smartnode node remove n3");
    }

    #[test]
    fn what_networks_tell_is_told_once() {
        let network = |name: &str| -> Network {
            let path =
                |via: Value| json!({ "to": "n2", "way": "relayed", "via": via, "mtu": 1400, "packets": 1, "lost": 0 });
            let node = json!({ "node": "n1", "drops": {}, "paths": [path(json!("n3")), path(Value::Null)], "trouble": "a firewall" });
            let words = json!({ "tenant": "default", "name": name, "vni": 1, "subnets": [], "firewall": [], "members": [],
                "nodes": [node], "created_ms": 0, "revision": 1 });
            serde_json::from_value(words).unwrap()
        };
        let found = networks(&[network("lan"), network("wan")]);
        assert_eq!(found.len(), 2, "{found:?}");
        is(&found[0], Level::Warning, "outside: a firewall smartnode --tenant default network inspect lan");
        is(&found[1], Level::Warning, "n1 reaches n2 only through n3");
    }
}
