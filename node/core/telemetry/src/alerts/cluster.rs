//! Alerts for nodes that are down or low on resources, missing voters and cluster backups.

use std::time::Duration;

use fabric::model::{NodeRecord, NodeState, backup_warning};
use fabric::{NodeId, human};
use raft_store::state::State;
use smartnode_api_types::backend::Liveness;
use smartnode_api_types::types::{AlertKind, VOTERS_ALERT};
use smartnode_cluster::{has_planned_absence, reports_disk_full, reports_unreachable};

use super::{Alert, NodeView, Observed, Quorum, tenant_command};

/// Runnable tasks per core, in thousandths, at which a host counts as overloaded.
const OVERLOAD_MILLIS: u32 = 3_000;
/// A host is low on memory when less than this percentage of its capacity is available.
const LOW_MEMORY_PERCENT: u64 = 5;

fn cluster_alert(name: &str, code: &'static str, reason: String, hint: &str) -> Alert {
    let (name, hint) = (name.to_owned(), hint.to_owned());
    Alert { kind: AlertKind::Cluster, tenant: None, name, code, reason, since_ms: None, hint }
}

/// Problems with voters and with the connection to a leader.
pub(crate) fn quorum_alerts(observed: &Observed) -> Vec<Alert> {
    let Some(Quorum { tolerance, message, wanted, alive, leaderless_ms: cut_off_ms }) = &observed.quorum else {
        return Vec::new();
    };
    let mut alerts = Vec::new();
    if tolerance.is_none() {
        alerts.push(cluster_alert(VOTERS_ALERT, "writes-stopped", message.clone(), "smartnode doctor"));
    } else if alive < wanted {
        let reason = format!("{alive}/{wanted} available; {message}");
        alerts.push(cluster_alert(VOTERS_ALERT, "voters", reason, "smartnode node list"));
    }
    // Sinks receive `no-leader` instead, which names the node.
    if let Some(ms) = cut_off_ms.filter(|_| !observed.is_partitioned) {
        let age = human::duration(Duration::from_millis(ms));
        let message = format!("no contact with a leader for {age}; this node's view of machines and services is stale");
        alerts.push(cluster_alert("ledger", "cut-off", message, "smartnode doctor"));
    }
    alerts
}

/// A node without a quorum that cannot reach most nodes is probably cut off itself. It reports only `replicas` as down,
/// so that one unplugged voter does not send an alert for every node.
pub(super) fn limit_minority_alerts(alerts: &mut Vec<Alert>, state: &State, observed: &Observed, replicas: &[NodeId]) {
    if 2 * observed.nodes.keys().filter(|node| observed.is_down(**node)).count() > observed.nodes.len() {
        let names: Vec<String> = replicas.iter().map(|node| state.name_of(*node)).collect();
        alerts
            .retain(|alert| alert.kind != AlertKind::Node || alert.code != "node-down" || names.contains(&alert.name));
    }
}

/// Returns an alert if the cluster's own backups are late or have failed.
pub(crate) fn backup_alert(state: &State, now_ms: u64) -> Option<Alert> {
    let reason = backup_warning(state.backup_schedule()?, now_ms)?;
    Some(cluster_alert("backup", "backup", reason, "smartnode backup --schedule"))
}

/// The resource that a node reports being low on, if any.
pub fn resource_pressure(gossiped: &NodeState) -> Option<(&'static str, String)> {
    if reports_disk_full(gossiped) {
        return Some(("disk", "disk nearly full; machines cannot start on this node".to_owned()));
    }
    let (left, offered) = (gossiped.memory_available_bytes, gossiped.capacity.memory_bytes);
    // Zero means that the host does not report its available memory.
    if left > 0 && left < offered / 100 * LOW_MEMORY_PERCENT {
        return Some(("memory", format!("low on memory: {} available", human::bytes(left))));
    }
    let tasks = f64::from(gossiped.load_millis) / 1000.0;
    (gossiped.load_millis >= OVERLOAD_MILLIS).then(|| ("overload", format!("overloaded: load is {tasks:.1} per core")))
}

/// Problems of a live node: code, reason and hint.
fn node_problems(name: &str, view: &NodeView, now_ms: u64) -> Vec<(&'static str, String, String)> {
    let mut alerts = Vec::new();
    let on_node = |command: &str| format!("on {name}: {command}");
    if let Some(gossiped) = &view.gossiped {
        if reports_unreachable(gossiped) {
            let message = "unreachable: other nodes cannot connect to this node".to_owned();
            alerts.push(("unreached", message, on_node("smartnode doctor")));
        }
        alerts.extend(resource_pressure(gossiped).map(|(code, reason)| {
            let hint = match code {
                "disk" => on_node("du -xhd1 /var/lib/smartnode | sort -h"),
                _ => format!("smartnode node inspect {name}"),
            };
            (code, reason, hint)
        }));
    }
    if let Some(ahead_ms) = view.condition.clock_ahead_ms {
        let side = if ahead_ms > 0 { "ahead of" } else { "behind" };
        let skew = human::duration(Duration::from_millis(ahead_ms.unsigned_abs()));
        alerts.push(("clock", format!("clock is {skew} {side} cluster time"), on_node("timedatectl set-ntp true")));
    }
    if view.condition.has_invalid_acme_config {
        let message = "failed to load the file of --acme-config; certificate orders may fail".to_owned();
        alerts.push(("acme-config", message, on_node("smartnode events | grep acme-config-invalid")));
    }
    if let Some(ends_ms) = view.condition.certificate_expiry_ms {
        let message = match ends_ms.checked_sub(now_ms) {
            Some(left) => format!("certificate expires in {}", human::duration(Duration::from_millis(left))),
            None => "certificate has expired".to_owned(),
        };
        alerts.push(("certificate", format!("{message} and has not been renewed"), on_node("smartnode doctor")));
    }
    alerts
}

/// Code, reason and hint for the first ingress port that is closed unintentionally.
fn ingress_problem(state: &State, name: &str, view: &NodeView) -> Option<(&'static str, String, String)> {
    let port = view.condition.closed_ingress_ports.iter().copied().find(|port| !state.is_ingress_replaced(*port))?;
    let (cause, hint) = match state.tcp_port_publisher(port) {
        Some(machine) => {
            let inspect = tenant_command(&machine.tenant, &format!("machine inspect {}", machine.name));
            let hint = format!("replace the published port with --domain or x-domains; see: {inspect}");
            (format!("machine {}/{} publishes it", machine.tenant, machine.name), hint)
        }
        None => ("another process may be using it".to_owned(), format!("on {name}: ss -ltnp sport = :{port}")),
    };
    Some(("ingress-closed", format!("ingress port {port} is closed: {cause}"), hint))
}

fn down_reason(record: &NodeRecord, view: &NodeView, observed: &Observed) -> String {
    let Some(public) = view.nat_address else { return format!("down, not responding at {}", record.address) };
    let mut neighbours = observed.nodes.iter().filter(|(_, other)| other.nat_address == Some(public));
    let (count, reason) = (neighbours.clone().count(), format!("down, last seen behind NAT at {public}"));
    match count > 1 && neighbours.all(|(node, _)| observed.is_down(*node)) {
        true => format!("{reason}; all {count} nodes at that address are down, so check their internet connection"),
        false => reason,
    }
}

fn node_alerts(state: &State, record: &NodeRecord, view: &NodeView, observed: &Observed, now_ms: u64) -> Vec<Alert> {
    let name = record.name.to_string();
    let alert = |code, reason, since_ms, hint| Alert {
        kind: AlertKind::Node,
        tenant: None,
        name: name.clone(),
        code,
        reason,
        since_ms,
        hint,
    };
    if matches!(view.liveness, Liveness::Down | Liveness::Unknown) {
        if has_planned_absence(record, now_ms) {
            return Vec::new();
        }
        let hint = format!(
            "on {name}: smartnode start --detach; if it is already running, on {name}: smartnode status; if the host \
             is permanently lost: smartnode node remove {name}"
        );
        let message = down_reason(record, view, observed);
        return vec![alert("node-down", message, Some(view.since_ms), hint)];
    }
    let mut problems = node_problems(&name, view, now_ms);
    // A worker may lack the record of a machine that replaces the ingress on purpose.
    if observed.quorum.is_some() {
        problems.extend(ingress_problem(state, &name, view));
    }
    problems.into_iter().map(|(code, reason, hint)| alert(code, reason, None, hint)).collect()
}

/// Returns the alerts for all nodes. Planned downtime raises no alert.
pub(crate) fn all_node_alerts(state: &State, observed: &Observed, now_ms: u64) -> Vec<Alert> {
    let view = state.nodes.values().filter_map(|record| Some((record, observed.nodes.get(&record.id)?)));
    view.flat_map(|(record, view)| node_alerts(state, record, view, observed, now_ms)).collect()
}
