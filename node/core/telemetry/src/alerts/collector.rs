//! Collects observations from the nodes and evaluates alerts.

use std::collections::{BTreeMap, BTreeSet};

use fabric::NodeId;
use fabric::model::{MachineRecord, Name, NodeCondition, RaftRole, Role};
use raft_store::state::State;
use raft_store::voters;
use smartnode_agent::Observations;
use smartnode_api_types::backend::{Liveness, Rights};
use smartnode_api_types::types::AlertSummary;
use smartnode_cluster::{Cluster, liveness};

use super::cluster::limit_minority_alerts;
use super::machines::should_run;
use super::{AlertReport, NodeView, Observed, Quorum, evaluate};
use crate::duty::{Duty, PARTITION_TIMEOUT, leaderless_for};
use crate::handle::Telemetry;
use crate::outbox_reads;
use crate::traffic::history::failing_routes;

/// Maximum machines whose status is requested at once.
const POLLED_MACHINES_MAX: usize = 1_024;
/// Maximum alerts in one response.
const RESPONSE_ALERTS_MAX: usize = 100;

/// The result of one evaluation.
#[derive(Debug, Clone, Default)]
pub(crate) struct AlertSnapshot {
    pub report: AlertReport,
    pub observed: Observed,
    /// Live nodes that did not respond in time.
    pub unreachable: Vec<Name>,
}

/// A node's state according to membership and gossip. Sends no RPC.
fn node_view(telemetry: &Telemetry, node: NodeId) -> NodeView {
    let cluster = &telemetry.cluster;
    let (mut liveness, since_ms) = liveness(cluster, node);
    if liveness == Liveness::Unknown && !cluster.has_settled() {
        // This daemon has just started and has not contacted every node yet.
        liveness = Liveness::Suspect;
    }
    let gossiped = cluster.gossip_states().get(&node).cloned();
    let condition = match node == cluster.me() {
        true => telemetry.conditions.borrow().clone(),
        false => cluster.gossip().supplements().condition(node).cloned().unwrap_or_default(),
    };
    let nat_address = cluster.gossip().supplements().host(node).and_then(|host| Some(host.nat.as_ref()?.address.ip()));
    NodeView { liveness, since_ms, gossiped, condition, nat_address }
}

/// The machines whose status must be requested from their nodes.
fn machines_to_poll(state: &State, nodes: &BTreeMap<NodeId, NodeView>) -> Vec<MachineRecord> {
    let mut polled = Vec::new();
    for (node, view) in nodes.iter().filter(|(_, view)| matches!(view.liveness, Liveness::Alive | Liveness::Suspect)) {
        let NodeCondition { machines, omitted_machines, .. } = &view.condition;
        let mut suspects: Vec<&MachineRecord> = match *omitted_machines > 0 {
            true => state.machines_on(*node).collect(),
            false => machines.iter().filter_map(|id| state.machines.get(id)).collect(),
        };
        suspects.retain(|record| should_run(record) && record.placement.is_some_and(|at| at.node == *node));
        suspects.truncate(POLLED_MACHINES_MAX - polled.len());
        polled.extend(suspects.into_iter().cloned());
    }
    polled
}

fn observe_quorum(cluster: &Cluster, nodes: &BTreeMap<NodeId, NodeView>) -> Option<Quorum> {
    if cluster.role() == Role::Worker {
        return None;
    }
    let status = cluster.ledger().status();
    let eligible = cluster.ledger().read(|state| state.nodes.values().filter(|node| node.role == Role::Voter).count());
    let is_alive = |node: &&NodeId| {
        nodes.get(node).is_some_and(|view| matches!(view.liveness, Liveness::Alive | Liveness::Suspect))
    };
    let staleness = leaderless_for(cluster);
    Some(Quorum {
        tolerance: status.tolerance,
        message: status.tolerance_message,
        wanted: voters::target_voter_count(eligible + status.witnesses.len(), &voters::Config::default()),
        alive: status.voters.iter().chain(&status.witnesses).filter(is_alive).count(),
        leaderless_ms: (staleness > PARTITION_TIMEOUT && status.role != RaftRole::Leader)
            .then_some(staleness.as_millis() as u64),
    })
}

/// Evaluates all alerts. Only nodes that gossip a problem are queried for details, with a timeout.
pub(crate) async fn collect(telemetry: &Telemetry) -> AlertSnapshot {
    let snapshot = collect_for(telemetry, Duty::Off).await;
    if !snapshot.unreachable.is_empty() {
        smartnode_api_types::freshness::note_partial();
    }
    snapshot
}

/// Like [`collect`], but omits the alerts that a node with this duty must not publish.
pub(super) async fn collect_for(telemetry: &Telemetry, duty: Duty) -> AlertSnapshot {
    let cluster = &telemetry.cluster;
    let ids: Vec<NodeId> = cluster.ledger().read(|state| state.nodes.keys().copied().collect());
    let nodes: BTreeMap<NodeId, NodeView> = ids.into_iter().map(|node| (node, node_view(telemetry, node))).collect();
    let polled = cluster.ledger().read(|state| machines_to_poll(state, &nodes));
    let with_degraded = |(node, view): (&NodeId, &NodeView)| (!view.condition.volumes.is_empty()).then_some(*node);
    let degraded_primaries: BTreeSet<NodeId> = nodes.iter().filter_map(with_degraded).collect();
    let alive: BTreeSet<NodeId> =
        nodes.iter().filter(|(_, view)| view.liveness == Liveness::Alive).map(|(node, _)| *node).collect();
    let (Observations { statuses, unreachable }, volumes, limits, retained_checkpoints, failing_routes) = tokio::join!(
        telemetry.agent.observe(&polled),
        telemetry.volumes.degraded_on(degraded_primaries.clone()),
        Box::pin(telemetry.volumes.throttled_on(degraded_primaries)),
        Box::pin(telemetry.volumes.superseded_on(alive)),
        Box::pin(failing_routes(telemetry))
    );
    let quorum = observe_quorum(cluster, &nodes);
    // Read the ledger first: open alerts leave it only after they are in the outbox.
    let state = cluster.ledger().read(State::clone);
    let outbox = outbox_reads::summary(telemetry).await.unwrap_or_default();
    let unresponsive = unreachable.iter().filter_map(|name| state.node_by_name(name)).map(|it| it.id).collect();
    let (reported, is_partitioned) = (outbox.reported.clone().with_ledger(&state), duty == Duty::Partition);
    let observed = Observed {
        nodes,
        machines: statuses,
        volumes: volumes.problems,
        volumes_at_risk: volumes.at_risk,
        write_limits: limits,
        retained_checkpoints,
        failing_routes,
        quorum,
        unresponsive,
        reported,
        outbox,
        is_partitioned,
    };
    let now_ms = cluster.ledger().now_ms();
    let mut watchlist = telemetry.watchlist.lock();
    if cluster.role() == Role::Worker {
        // A worker's part of the ledger is small, and can change without a new index.
        watchlist.basis = None;
    }
    watchlist.update(&state, now_ms);
    let mut report = evaluate(&state, &watchlist, &observed, now_ms);
    if is_partitioned {
        limit_minority_alerts(&mut report.alerts, &state, &observed, &cluster.merge_store().replicas());
    }
    for alert in report.alerts.iter_mut().filter(|alert| alert.since_ms.is_none()) {
        alert.since_ms = observed.reported.get(&alert.key()).map(|event| event.update.since_ms.min(now_ms));
    }
    AlertSnapshot { report, observed, unreachable }
}

/// The problems that a caller with these rights may see.
pub(crate) fn visible_to(
    cluster: &Cluster,
    AlertSnapshot { mut report, unreachable, .. }: AlertSnapshot,
    rights: &Rights,
) -> AlertSummary {
    if let Rights::Tenant(root) = rights {
        cluster.ledger().read(|state| {
            let is_within = |tenant: &Name| state.is_within(tenant, root);
            report.alerts.retain(|alert| alert.tenant.as_ref().is_some_and(is_within));
            report.machines.retain(|tenant, _| is_within(tenant));
        });
    }
    let count = report.alerts.len() as u32;
    report.alerts.truncate(RESPONSE_ALERTS_MAX);
    let items = cluster
        .ledger()
        .read(|state| report.alerts.into_iter().map(|it| it.into_api(state, tenant_of(rights))).collect());
    AlertSummary { unhealthy_machines: report.machines.values().sum(), items, total_count: count, unreachable }
}

pub(crate) fn tenant_of(rights: &Rights) -> Option<&Name> {
    if let Rights::Tenant(tenant) = rights { Some(tenant) } else { None }
}
