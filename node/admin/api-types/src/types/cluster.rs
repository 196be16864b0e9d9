//! The cluster as a whole: status, version, operations.

use std::collections::BTreeMap;

use fabric::model::Name;
use serde::{Deserialize, Serialize};

use super::{ByteProgress, MachineMove, Problem, RaftRole, Role, VolumeMove};
use crate::backend::views::{self, OperationView, StatusView};
use crate::failure::Failure;

/// Version information of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Version {
    /// The smartnode version.
    pub version: String,
    /// Version of this API.
    pub api: String,
    /// Newest supported wire protocol.
    pub protocol: u16,
}

impl Version {
    pub fn current() -> Self {
        Version { version: env!("CARGO_PKG_VERSION").into(), api: "v1".into(), protocol: fabric::wire::PROTOCOL }
    }
}

/// A voter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Voter {
    /// Node name.
    pub name: String,
    /// Whether gossip membership reports the node as alive.
    pub alive: bool,
}

/// Node counts by liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeCounts {
    /// Nodes that respond.
    pub alive: u32,
    /// Nodes that have not responded for a while.
    pub suspect: u32,
    /// Nodes that are considered dead or have not been seen.
    pub down: u32,
}

/// Machine counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MachineCounts {
    /// Machines in the ledger.
    pub total: u32,
    /// Machines without a node.
    pub waiting: u32,
    /// Unhealthy machines: crashing, failing to start, or on a node that is down.
    #[serde(default)]
    #[serde(rename = "unwell")]
    pub unhealthy: u32,
}

/// The kind of resource that an alert concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", schema(as = TroubleKind))]
pub enum AlertKind {
    /// A machine.
    Machine,
    /// A node.
    Node,
    /// The cluster as a whole.
    Cluster,
    /// A service or a job.
    Service,
    /// A volume, its copies or its backups.
    Volume,
    /// The certificate of a domain.
    Certificate,
    /// A port or a domain of a tenant.
    Tenant,
    /// A Compose project.
    Project,
    /// An ingress route.
    Route,
    /// A kind added in a later version.
    #[serde(other)]
    Other,
}

impl AlertKind {
    /// All known kinds, most urgent first.
    pub const ALL: [AlertKind; 9] = [
        AlertKind::Cluster,
        AlertKind::Node,
        AlertKind::Machine,
        AlertKind::Service,
        AlertKind::Project,
        AlertKind::Route,
        AlertKind::Volume,
        AlertKind::Certificate,
        AlertKind::Tenant,
    ];

    /// The name used in JSON, events and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            AlertKind::Cluster => "cluster",
            AlertKind::Node => "node",
            AlertKind::Machine => "machine",
            AlertKind::Service => "service",
            AlertKind::Volume => "volume",
            AlertKind::Certificate => "certificate",
            AlertKind::Tenant => "tenant",
            AlertKind::Project => "project",
            AlertKind::Route => "route",
            AlertKind::Other => "other",
        }
    }
}

/// Released text: must not change. The phase of an operation that has reported no progress yet, which clients recognize
/// and hide.
pub const INITIAL_PHASE: &str = "begun";
/// Released text: must not change. The name of the alert about missing voters. Clients match on the name because older
/// nodes send no alert codes.
pub const VOTERS_ALERT: &str = "voters";

/// The urgency of an alert. It depends only on the alert's code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Something is down, or data is lost.
    Critical,
    /// Something is degraded or at risk.
    #[serde(other)]
    Warning,
}

impl Severity {
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
        }
    }
}

/// Identifies the alert of an event. The values are the same when it fires and when it resolves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AlertIdentity {
    /// Unique among active alerts, such as `node/n1:node-down`.
    pub key: String,
    /// The problem, such as `node-down`.
    pub code: String,
    /// Urgency.
    pub severity: Severity,
    /// The resource's `kind` and `name`, and its `tenant` if it has one.
    pub labels: BTreeMap<String, String>,
    /// When the problem started.
    pub since_ms: u64,
}

/// An active alert.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Trouble))]
pub struct Alert {
    /// Unique among active alerts, such as `node/n1:node-down`. Events have the same key.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// Urgency.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub severity: Option<Severity>,
    /// The resource's `kind` and `name`, and its `tenant` if it has one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Whether the alert can be closed by acknowledging it. True for alerts about past failures.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_acknowledge: bool,
    /// The kind of the affected resource.
    pub kind: AlertKind,
    /// Resource name, prefixed with its tenant if it has one, as in `default/db`.
    pub name: String,
    /// The problem, in one sentence.
    pub reason: String,
    /// A stable code for the problem, such as `node-down`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub code: String,
    /// Start time in Unix milliseconds, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// A suggested command or other remedy.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub next: String,
}

/// The alerts of the cluster or of one tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AlertSummary {
    /// Number of unhealthy machines, including service machines.
    pub unhealthy_machines: u32,
    /// The alerts, most urgent first, truncated to a limit.
    pub items: Vec<Alert>,
    /// Total number of alerts.
    pub total_count: u32,
    /// Nodes that are alive, but did not report the state of their machines and volumes in time.
    pub unreachable: Vec<Name>,
}

/// A request to configure automatic balancing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BalanceNodes {
    /// Balance after the load has been uneven for this many milliseconds. Absent disables it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_ms: Option<u64>,
}

/// The state of automatic balancing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Balancing {
    /// Balancing starts after the load has been uneven for this many milliseconds.
    pub after_ms: u64,
    /// Why balancing is paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<String>,
}

/// The responding node and its view of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Status {
    /// A summary of the cluster's fault tolerance, with a recommended action.
    pub summary: String,
    /// How many more voters can fail before writes stop.
    pub tolerance: u32,
    /// Whether the cluster accepts writes, according to this node.
    pub writable: bool,
    /// Cluster id.
    pub cluster: String,
    /// Id of the responding node.
    pub node_id: String,
    /// Node name.
    pub node: String,
    /// The node's smartnode version.
    pub version: String,
    /// The node's peer address.
    pub address: String,
    /// The role with which the node joined.
    pub role: Role,
    /// The node's Raft role.
    pub raft: RaftRole,
    /// Name of the leader, according to this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// Raft's term.
    pub term: u64,
    /// Last applied ledger index.
    pub applied: u64,
    /// Cluster epoch.
    pub epoch: u64,
    /// The voters.
    pub voters: Vec<Voter>,
    /// The standbys.
    pub standbys: Vec<String>,
    /// Live nodes behind NAT.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub behind_nat: Vec<super::BehindNat>,
    /// Admitted nodes.
    pub nodes: NodeCounts,
    /// Machines.
    pub machines: MachineCounts,
    /// Active alerts, most urgent first, at most 100.
    #[serde(default)]
    #[serde(rename = "unwell")]
    pub alerts: Vec<Alert>,
    /// Total number of alerts.
    #[serde(default)]
    #[serde(rename = "unwell_count")]
    pub alert_count: u32,
    /// Why no machine can run on this node, with what to do about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_machines: Option<String>,
    /// Automatic balancing. Absent if it is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancing: Option<Balancing>,
    /// The reasons why draining nodes still have machines, at most 20.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked_drains: Vec<BlockedDrain>,
    /// Nodes that are down and present a certificate from a CA that this node does not trust.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub untrusted_nodes: Vec<String>,
    /// Fingerprint of this node's CA, if the voters no longer use it. The node must rejoin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retired_ca: Option<String>,
    /// Feature level of the cluster.
    pub feature_level: u32,
    /// Whether an operator holds the feature level. Absent on workers and witnesses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level_held: Option<bool>,
    /// What stops working when the upgrade is finalized. While this list has entries, the upgrade waits for an operator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upgrade_impacts: Vec<UpgradeImpact>,
    /// When this daemon started.
    pub started_ms: u64,
    /// Maximum age of this data.
    pub staleness_ms: u64,
    /// Live nodes that did not report the health of their resources in time.
    pub unreachable: Vec<String>,
}

/// Something that works now, and stops working when the upgrade is finalized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpgradeImpact {
    /// The resource's kind and full name.
    pub resource: String,
    /// What changes.
    pub change: String,
    /// How to keep the resource working.
    pub hint: String,
}

/// One reason why a drain cannot finish.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BlockedDrain {
    /// Name of the draining node.
    pub node: String,
    /// The cause.
    pub reason: String,
}

/// The steps by which a node that has missed the retirement of a CA rejoins, with its identity and data.
pub const REJOIN_STEPS: &str = "stop its daemon, delete node.crt in its data directory, and run `smartnode join PEER \
                                --token TOKEN` with a token from `smartnode token create` on a voter";

impl Status {
    /// Whether `summary` already reports the problem of `alert`.
    pub fn summary_covers(&self, alert: &Alert) -> bool {
        let is_electing = is_electing(self.writable || self.raft == RaftRole::Spare, &self.voters);
        alert.kind == AlertKind::Cluster && alert.name == VOTERS_ALERT && !is_electing
    }
}

fn is_electing(writable: bool, voters: &[Voter]) -> bool {
    !writable && voters.iter().filter(|voter| voter.alive).count() > voters.len() / 2
}

/// The status headline: the ledger's fault tolerance message, unless a majority is alive but has no leader.
fn status_summary(tolerance: String, writable: bool, voters: &[Voter]) -> String {
    if is_electing(writable, voters) { "no leader: writes are paused until one is elected".into() } else { tolerance }
}

impl From<StatusView> for Status {
    fn from(view: StatusView) -> Self {
        let writable = view.leader.is_some();
        Status {
            // A spare (a node outside Raft) may not have learned the leader yet, so do not report a missing leader.
            summary: status_summary(
                view.tolerance_message,
                writable || view.raft == fabric::model::RaftRole::Spare,
                &view.voters,
            ),
            tolerance: view.fault_tolerance,
            writable,
            cluster: view.cluster.to_string(),
            node_id: view.node.to_string(),
            node: view.name.to_string(),
            version: env!("CARGO_PKG_VERSION").into(),
            address: view.address,
            role: view.role.into(),
            raft: view.raft.into(),
            leader: view.leader.map(|name| name.to_string()),
            term: view.term,
            applied: view.applied_index,
            epoch: view.epoch,
            voters: view.voters,
            standbys: view.standbys.iter().map(ToString::to_string).collect(),
            behind_nat: view.behind_nat,
            nodes: NodeCounts { alive: view.node_counts[0], suspect: view.node_counts[1], down: view.node_counts[2] },
            machines: MachineCounts {
                total: view.machine_counts[0],
                waiting: view.machine_counts[1],
                unhealthy: view.alerts.unhealthy_machines,
            },
            alerts: view.alerts.items,
            alert_count: view.alerts.total_count,
            no_machines: view.no_machines_reason,
            balancing: view.balancing,
            blocked_drains: view.blocked_drains,
            untrusted_nodes: view.untrusted_nodes,
            retired_ca: view.retired_ca,
            feature_level: view.feature_level,
            feature_level_held: view.feature_level_held,
            upgrade_impacts: view.upgrade_impacts,
            started_ms: view.started_ms,
            staleness_ms: view.staleness_ms,
            unreachable: view.alerts.unreachable.iter().map(ToString::to_string).collect(),
        }
    }
}

/// The state of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum OperationState {
    /// In progress.
    Running,
    /// Done.
    Done,
    /// Failed; see `error`.
    Failed,
    /// Cancelled.
    Cancelled,
}

/// A long-running operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Operation {
    /// Operation id.
    pub id: String,
    /// One of `move`, `drain`, `relocate`, `balance`, `leave`, `restore`, `move-volume`, `restore-volume` or `follow`.
    /// A `follow` operation moves machines to another copy of a volume that their node has lost.
    pub kind: String,
    /// Tenant of the target resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Name of the target resource.
    pub subject: String,
    /// Current state.
    pub state: OperationState,
    /// Current phase. For a move: `preflight`, `sync` (the machine still runs), `stop`, `switch` (the destination takes
    /// ownership) and `start`.
    pub phase: String,
    /// 0 to 1000.
    pub progress_permille: u32,
    /// Bytes, rate and time left, once the current phase has transferred data for two seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<ByteProgress>,
    /// Predicted outage of a move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predicted_outage_ms: Option<u64>,
    /// Measured outage of a move, once the machine runs at its destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_ms: Option<u64>,
    /// Machine moves that have started or, in a dry run, are planned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<MachineMove>,
    /// Moves of volumes that no machine uses. Each is listed once it has completed or failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeMove>,
    /// Human-readable progress notes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The project or app version being deployed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// Start time.
    pub created_ms: u64,
    /// When it last changed.
    pub updated_ms: u64,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<Problem>,
}

impl From<OperationView> for Operation {
    fn from(view: OperationView) -> Self {
        Operation {
            id: view.id.to_string(),
            kind: view.kind,
            tenant: view.tenant.map(|tenant| tenant.to_string()),
            subject: view.subject,
            state: match view.state {
                views::OperationState::Running => OperationState::Running,
                views::OperationState::Done => OperationState::Done,
                views::OperationState::Failed => OperationState::Failed,
                views::OperationState::Cancelled => OperationState::Cancelled,
            },
            phase: view.phase,
            progress_permille: view.progress_permille,
            progress: view.progress,
            predicted_outage_ms: view.predicted_outage_ms,
            outage_ms: view.outage_ms,
            moves: view.moves,
            volumes: view.volumes,
            notes: view.notes,
            version: view.version,
            created_ms: view.created_ms,
            updated_ms: view.updated_ms,
            error: view.error.map(|refusal| Problem::from(&Failure::from(refusal))),
        }
    }
}

impl Operation {
    /// Converts back to a view, for forwarding another node's response. Returns `None` if the id or tenant is invalid.
    pub fn into_view(self) -> Option<OperationView> {
        Some(OperationView {
            id: self.id.parse().ok()?,
            kind: self.kind,
            tenant: self.tenant.map(|tenant| tenant.parse()).transpose().ok()?,
            subject: self.subject,
            state: match self.state {
                OperationState::Running => views::OperationState::Running,
                OperationState::Done => views::OperationState::Done,
                OperationState::Failed => views::OperationState::Failed,
                OperationState::Cancelled => views::OperationState::Cancelled,
            },
            phase: self.phase,
            progress_permille: self.progress_permille,
            progress: self.progress,
            predicted_outage_ms: self.predicted_outage_ms,
            outage_ms: self.outage_ms,
            moves: self.moves,
            volumes: self.volumes,
            notes: self.notes,
            version: self.version,
            created_ms: self.created_ms,
            updated_ms: self.updated_ms,
            error: self.error.map(|problem| *Failure::from(problem).refusal),
        })
    }
}

/// A request to stop the daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct StopNode {
    /// Planned downtime. Leases are extended and failovers are delayed for this long.
    #[serde(default = "absence_ms")]
    pub absence_ms: u64,
}

fn absence_ms() -> u64 {
    fabric::limits::ABSENCE_DEFAULT.as_millis() as u64
}

impl Default for StopNode {
    fn default() -> Self {
        StopNode { absence_ms: absence_ms() }
    }
}

/// A request for this node to leave the cluster permanently.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LeaveCluster {
    /// Also delete the node's data.
    #[serde(default)]
    pub purge: bool,
    /// Leave even if machines or the last copies of data cannot be moved. They are lost with the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

#[cfg(test)]
mod tests {
    use fabric::Code;

    use super::*;

    fn voters(alive: &[bool]) -> Vec<Voter> {
        alive.iter().zip(1..).map(|(alive, n)| Voter { name: format!("n{n}"), alive: *alive }).collect()
    }

    #[test]
    fn operation_round_trips_through_its_view() {
        let operation = Operation {
            notes: vec![],
            version: None,
            id: "09".repeat(16),
            kind: "move".into(),
            tenant: Some("acme".into()),
            subject: "web".into(),
            state: OperationState::Failed,
            phase: "sync".into(),
            progress_permille: 300,
            progress: Some(ByteProgress { done_bytes: 3, total_bytes: 10, ..ByteProgress::default() }),
            predicted_outage_ms: Some(40),
            outage_ms: None,
            moves: vec![MachineMove { machine: "web".into(), to: Some("n2".into()), ..MachineMove::default() }],
            volumes: vec![VolumeMove { volume: "data".into(), to: Some("n3".into()), ..VolumeMove::default() }],
            created_ms: 1,
            updated_ms: 2,
            error: Some(Problem::from(&Failure::new(Code::Capacity, "n2 is full"))),
        };
        assert_eq!(operation.clone().into_view().map(Operation::from), Some(operation.clone()));
        assert!(Operation { id: "x".into(), ..operation }.into_view().is_none());
    }

    #[test]
    fn summary_reports_fault_tolerance_or_missing_leader() {
        let tolerance = || "any one of n1, n2 and n3 may fail".to_owned();
        assert_eq!(status_summary(tolerance(), true, &voters(&[true; 3])), tolerance());
        assert_eq!(
            status_summary(tolerance(), false, &voters(&[true; 3])),
            "no leader: writes are paused until one is elected"
        );
        let stopped = || "writes have stopped".to_owned();
        assert_eq!(status_summary(stopped(), false, &voters(&[true, false, false])), stopped());
    }
}
