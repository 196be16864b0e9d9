//! The cluster as a whole: status, version, operations.

use fabric::model::Name;
use serde::{Deserialize, Serialize};

use super::{MachineMove, Problem, RaftRole, Role, VolumeMove};
use crate::backend::views::{self, OperationView, StatusView};
use crate::failure::Failure;

/// Which program this is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Version {
    /// Its version.
    pub version: String,
    /// Version of this API.
    pub api: String,
    /// Newest wire protocol that it speaks.
    pub protocol: u16,
}

impl Version {
    /// Of this program.
    pub fn current() -> Self {
        Version { version: env!("CARGO_PKG_VERSION").into(), api: "v1".into(), protocol: fabric::wire::PROTOCOL }
    }
}

/// A voter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Voter {
    /// Its name.
    pub name: String,
    /// Membership believes it alive.
    pub alive: bool,
}

/// How many of something, by liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct NodeCounts {
    /// They answer.
    pub alive: u32,
    /// They have not answered for a while.
    pub suspect: u32,
    /// They are taken for dead, or have not been seen.
    pub down: u32,
}

/// How many machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct MachineCounts {
    /// In the ledger.
    pub total: u32,
    /// Without an owner.
    pub waiting: u32,
    /// Not well: they crash, do not start, or their node is down. `troubles` names some of them.
    #[serde(default)]
    #[serde(rename = "unwell")]
    pub unhealthy: u32,
}

/// What a trouble is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(test, schema(as = TroubleKind))]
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
    /// Something that only a later version of the program knows.
    #[serde(other)]
    Other,
}

impl AlertKind {
    /// All that there are, the most urgent first.
    pub const ALL: [AlertKind; 7] = [
        AlertKind::Cluster,
        AlertKind::Node,
        AlertKind::Machine,
        AlertKind::Service,
        AlertKind::Volume,
        AlertKind::Certificate,
        AlertKind::Tenant,
    ];

    /// As it is written in JSON, in events and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            AlertKind::Cluster => "cluster",
            AlertKind::Node => "node",
            AlertKind::Machine => "machine",
            AlertKind::Service => "service",
            AlertKind::Volume => "volume",
            AlertKind::Certificate => "certificate",
            AlertKind::Tenant => "tenant",
            AlertKind::Other => "other",
        }
    }
}

/// Something that is not as it should be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = Trouble))]
pub struct Alert {
    /// What it is about.
    pub kind: AlertKind,
    /// Its name; what belongs to a tenant has that before it, as in `default/db`.
    pub name: String,
    /// What is wrong, in one sentence.
    pub reason: String,
    /// What is wrong in a word that stays the same, such as `node-down`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub code: String,
    /// Since when, Unix milliseconds; absent while that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// The next command to type, or what else helps.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub next: String,
}

/// The troubles of the whole cluster, or of one tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AlertSummary {
    /// How many machines are not well, those of services among them.
    pub machines: u32,
    /// The troubles, the most urgent first, up to a bound.
    pub items: Vec<Alert>,
    /// How many there are in all.
    pub count: u32,
    /// Nodes that are alive, but did not report the state of their machines and volumes in time.
    pub unreachable: Vec<Name>,
}

/// When the cluster is to balance its nodes itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BalanceNodes {
    /// Once they have been uneven for so long, milliseconds; absent: never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_ms: Option<u64>,
}

/// The cluster balances its nodes itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Balancing {
    /// Once they have been uneven for so long, milliseconds.
    pub after_ms: u64,
    /// Why it does not at present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<String>,
}

/// The node that was asked, and the cluster as it sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Status {
    /// What the loss of nodes would do, and what to do about it.
    pub summary: String,
    /// Live voters that may be lost before writes stop.
    pub tolerance: u32,
    /// Writes are possible now, as far as this node knows.
    pub writable: bool,
    /// The cluster.
    pub cluster: String,
    /// Id of the node that was asked.
    pub node_id: String,
    /// Its name.
    pub node: String,
    /// Version of its program.
    pub version: String,
    /// Where peers reach it.
    pub address: String,
    /// What it was admitted as.
    pub role: Role,
    /// Its part in Raft.
    pub raft: RaftRole,
    /// Name of the leader it knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// Raft's term.
    pub term: u64,
    /// Index of the ledger that it has applied.
    pub applied: u64,
    /// Cluster epoch.
    pub epoch: u64,
    /// The voters.
    pub voters: Vec<Voter>,
    /// The standbys.
    pub standbys: Vec<String>,
    /// Living nodes behind NAT.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub behind_nat: Vec<super::BehindNat>,
    /// Admitted nodes.
    pub nodes: NodeCounts,
    /// Machines.
    pub machines: MachineCounts,
    /// Those of `unwell` that are about machines and nodes, for clients that know no others.
    #[serde(default)]
    #[serde(rename = "troubles")]
    pub legacy_alerts: Vec<Alert>,
    /// What is not as it should be, the most urgent first: at most 100.
    #[serde(default)]
    #[serde(rename = "unwell")]
    pub alerts: Vec<Alert>,
    /// How much is not as it should be in all.
    #[serde(default)]
    #[serde(rename = "unwell_count")]
    pub alert_count: u32,
    /// Why no machine can run on this node, with what to do about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_machines: Option<String>,
    /// Whether the cluster balances its nodes itself; absent: only when somebody asks for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancing: Option<Balancing>,
    /// Feature level of the cluster.
    pub feature_level: u32,
    /// When this daemon started.
    pub started_ms: u64,
    /// How old the answer may be.
    pub staleness_ms: u64,
    /// Nodes that are alive and did not say in time whether what they have is well.
    pub unreachable: Vec<String>,
}

impl Status {
    /// All troubles. Nodes of earlier versions report them only in `troubles`.
    pub fn all_alerts(&self) -> &[Alert] {
        if self.alerts.is_empty() { &self.legacy_alerts } else { &self.alerts }
    }
}

/// The first sentence of the status: the ledger's, on the effect of losing voters, unless there is no leader although a
/// majority is alive.
fn summary(tolerance: String, writable: bool, voters: &[Voter]) -> String {
    let alive = voters.iter().filter(|voter| voter.alive).count();
    if writable || alive < voters.len() / 2 + 1 { tolerance } else { "no leader: writes wait for an election".into() }
}

impl From<StatusView> for Status {
    fn from(view: StatusView) -> Self {
        let writable = view.leader.is_some();
        let voters: Vec<Voter> =
            view.voters.iter().map(|voter| Voter { name: voter.name.to_string(), alive: voter.alive }).collect();
        Status {
            // A spare may not know the leader yet; that is no reason for alarm.
            summary: summary(view.tolerance_message, writable || view.raft == fabric::model::RaftRole::Spare, &voters),
            tolerance: view.tolerance,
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
            applied: view.applied,
            epoch: view.epoch,
            voters,
            standbys: view.standbys.iter().map(ToString::to_string).collect(),
            behind_nat: view.behind_nat,
            nodes: NodeCounts { alive: view.nodes[0], suspect: view.nodes[1], down: view.nodes[2] },
            machines: MachineCounts {
                total: view.machines[0],
                waiting: view.machines[1],
                unhealthy: view.alerts.machines,
            },
            legacy_alerts: legacy_alerts(&view.alerts.items),
            alerts: view.alerts.items,
            alert_count: view.alerts.count,
            no_machines: view.no_machines,
            balancing: view.balancing,
            feature_level: view.feature_level,
            started_ms: view.started_ms,
            staleness_ms: view.staleness_ms,
            unreachable: view.alerts.unreachable.iter().map(ToString::to_string).collect(),
        }
    }
}

/// The troubles of a few machines and a few nodes: clients of version 0.3 cannot read other kinds.
fn legacy_alerts(all: &[Alert]) -> Vec<Alert> {
    const PER_KIND_MAX: usize = 5;
    let of_kind = |kind| all.iter().filter(move |alert| alert.kind == kind).take(PER_KIND_MAX);
    of_kind(AlertKind::Machine).chain(of_kind(AlertKind::Node)).cloned().collect()
}

/// Where long work is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum OperationState {
    /// Under way.
    Running,
    /// Done.
    Done,
    /// Failed; `error` says why.
    Failed,
    /// Cancelled.
    Cancelled,
}

/// Long work that a client may follow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Operation {
    /// Its id.
    pub id: String,
    /// `move`, `drain`, `relocate`, `balance`, `leave`, `restore`, `move-volume`, `restore-volume`, `follow` (machines move to volumes that their node
    /// has lost).
    pub kind: String,
    /// Tenant of what it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Name of what it is about.
    pub subject: String,
    /// Where it is.
    pub state: OperationState,
    /// Its present phase. A move's are `preflight`, `sync` (the machine runs), `stop`, `switch` (from then on it is the
    /// destination's) and `start`.
    pub phase: String,
    /// 0 to 1000.
    pub progress_permille: u32,
    /// Predicted outage of a move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predicted_outage_ms: Option<u64>,
    /// Measured outage of a move, once the machine runs at its destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_ms: Option<u64>,
    /// The machines that it moves: those that a dry run would, otherwise those whose moves have begun.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<MachineMove>,
    /// The volumes that it moves though no machine uses them, each once it has come or stays.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeMove>,
    /// What it has done and found so far, for people.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The version of a project or an app that it brings about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// When it began.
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
    /// The view that it was made from, for a node that passes on another node's answer; none when its id or tenant is
    /// invalid.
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

/// The daemon is to stop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct StopNode {
    /// Announced absence: leases are extended and takeovers held back for this long.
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

/// This node is to leave the cluster for good.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LeaveCluster {
    /// Delete its data, too.
    #[serde(default)]
    pub purge: bool,
    /// Leave also where machines or the last good copies of volumes cannot move: they end with the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

#[cfg(test)]
mod tests {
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
            predicted_outage_ms: Some(40),
            outage_ms: None,
            moves: vec![MachineMove { machine: "web".into(), to: Some("n2".into()), ..MachineMove::default() }],
            volumes: vec![VolumeMove { volume: "data".into(), to: Some("n3".into()), ..VolumeMove::default() }],
            created_ms: 1,
            updated_ms: 2,
            error: Some(Problem::from(&Failure::new("capacity", "n2 is full"))),
        };
        assert_eq!(operation.clone().into_view().map(Operation::from), Some(operation.clone()));
        assert!(Operation { id: "x".into(), ..operation }.into_view().is_none());
    }

    #[test]
    fn summary_reports_fault_tolerance_or_missing_leader() {
        let tolerance = || "any one of n1, n2 and n3 may fail".to_owned();
        assert_eq!(summary(tolerance(), true, &voters(&[true; 3])), tolerance());
        assert_eq!(summary(tolerance(), false, &voters(&[true; 3])), "no leader: writes wait for an election");
        let stopped = || "writes have stopped".to_owned();
        assert_eq!(summary(stopped(), false, &voters(&[true, false, false])), stopped());
    }
}
