//! Parameters and views that the JSON types are built from. They have their own module to avoid an import cycle, since
//! the other modules here use the JSON types.

use fabric::model::{
    AccessRole, Capacity, Desired, Labels, MachineRecord, MachineSpec, MachineState, MachineStatus, Name, NodeRecord,
    NodeState, Pressure, RaftRole, Role,
};
use fabric::{ClusterId, IdempotencyKey, NodeId, OperationId, Refusal, TokenId};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::failure::Failure;
use crate::types::{AlertSummary, Balancing, ByteProgress, MachineMove, VolumeMove, Voter};

pub type Result<T> = std::result::Result<T, Failure>;

const FOLLOWER_SUBJECT_PREFIX: &str = "git ";

/// The resources that a caller may access. Its role determines the allowed actions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rights {
    /// All resources in the cluster.
    Operator,
    /// The resources of one tenant and its descendants.
    Tenant(Name),
    /// The root user on a worker, who may read cluster state but change only that node.
    Node(NodeId),
}

/// The caller of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// For the audit trail: `root@n1`, `member acme/anna`, `token acme/0a1b2c3d4e5f6071`.
    pub subject: String,
    pub rights: Rights,
    pub role: AccessRole,
    /// Restricts the caller to these services. Empty means no restriction.
    pub services: Vec<Name>,
    /// The API token used, if any.
    pub token: Option<TokenId>,
    /// The address from which the token was presented.
    pub client_ip: Option<std::net::IpAddr>,
    /// Whether only a worker, which has passed the connection, vouches for `client_ip`.
    pub is_ip_unverified: bool,
    /// The browser session, if any.
    pub session: Option<SessionId>,
    /// Set when the caller is the node that executes a deployment. The ledger uses it to reject writes after another
    /// node has taken over the deployment.
    pub fence: Option<Fence>,
}

/// A deployment and the fencing token of its executor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence {
    pub tenant: Name,
    /// True if `name` is an app, false if it is a project.
    pub is_app: bool,
    pub name: String,
    pub operation_id: OperationId,
    /// Increases whenever another node takes over the deployment.
    pub fencing_token: u64,
}

/// Identifies a browser session: the hash of its secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub [u8; 32]);

impl Caller {
    /// A caller with the default role for `rights`: member in a tenant, otherwise operator.
    pub fn new(subject: impl Into<String>, rights: Rights) -> Self {
        let role = if matches!(rights, Rights::Tenant(_)) { AccessRole::Member } else { AccessRole::Operator };
        Caller {
            subject: subject.into(),
            rights,
            role,
            services: Vec::new(),
            token: None,
            client_ip: None,
            is_ip_unverified: false,
            session: None,
            fence: None,
        }
    }

    /// The follower of a git source, which is a member of its tenant.
    pub fn follower(tenant: &Name, source: &str) -> Self {
        Caller::new(format!("{FOLLOWER_SUBJECT_PREFIX}{tenant}/{source}"), Rights::Tenant(tenant.clone()))
    }

    /// The tenant and name of the git source, if the caller is its follower.
    pub fn git_source(&self) -> Option<(&Name, &str)> {
        let Rights::Tenant(tenant) = &self.rights else { return None };
        Some((tenant, self.subject.strip_prefix(FOLLOWER_SUBJECT_PREFIX)?.split_once('/')?.1))
    }
}

/// Names that must be redacted from responses to a tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HiddenNames {
    /// Names, ids and addresses of nodes.
    pub nodes: Vec<String>,
    pub ancestors: Vec<Name>,
}

/// Options of a read.
#[derive(Debug, Clone)]
pub struct Read {
    pub caller: Caller,
    /// Whether the response must reflect every write acknowledged before the request. Otherwise it may be
    /// `staleness_ms` old.
    pub linearizable: bool,
}

/// Options of a write.
#[derive(Debug, Clone)]
pub struct Write {
    pub caller: Caller,
    /// A request that repeats an earlier key is not executed again, and returns the original outcome.
    pub idempotency: Option<IdempotencyKey>,
    /// The revision that the object must have (`If-Match`). A mismatch fails with `revision`.
    pub if_revision: Option<u64>,
    /// Validate and respond as usual, but change nothing.
    pub dry_run: bool,
}

/// Pagination and filters of a list request.
#[derive(Debug, Clone, Default)]
pub struct Query {
    /// Cursor: only items with a greater key (name, or id for tokens and operations) are returned.
    pub after: Option<String>,
    /// Maximum number of items, from 1 to `API_LIST_MAX`.
    pub limit: usize,
    /// Required labels as (key, value). A value of `None` matches any value.
    pub labels: Vec<(String, Option<String>)>,
    /// Only machines in this observed state.
    pub state: Option<MachineState>,
    /// Only items owned by the node with this name or id.
    pub node: Option<String>,
    /// Leaves the member lists of networks empty.
    pub omits_members: bool,
    /// Skips started services without a rollout, and jobs without an active run.
    pub omits_steady: bool,
}

impl Query {
    /// The last key of the previous page; empty for the first page.
    pub fn cursor(&self) -> &str {
        self.after.as_deref().unwrap_or_default()
    }

    /// Whether an item with this key comes after the previous page.
    pub fn is_after_cursor(&self, key: &str) -> bool {
        self.after.as_deref().is_none_or(|after| key > after)
    }

    /// Whether these labels match the filter.
    pub fn matches_labels(&self, labels: &Labels) -> bool {
        self.labels.iter().all(|(key, value)| {
            let actual = labels.get(key);
            actual.is_some() && value.as_ref().is_none_or(|value| actual == Some(value))
        })
    }
}

/// One page of a list, sorted by key.
#[derive(Debug, Clone)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// Whether more pages follow.
    pub has_more: bool,
    /// Maximum age of the data.
    pub staleness_ms: u64,
    /// Nodes that did not report their status.
    pub unreachable: Vec<Name>,
    /// True if items may be missing because the responding node is a worker, which stores only its own records.
    pub partial: bool,
}

/// A single item with its freshness.
#[derive(Debug, Clone)]
pub struct One<T> {
    pub item: T,
    /// Maximum age of the data.
    pub staleness_ms: u64,
    /// Nodes that did not report their status.
    pub unreachable: Vec<Name>,
}

/// A node's liveness according to membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    Alive,
    /// Has not responded for a while.
    Suspect,
    /// Considered dead.
    Down,
    /// Never seen since this node started.
    Unknown,
}

/// A node's record and observed state.
#[derive(Debug, Clone)]
pub struct NodeView {
    pub record: NodeRecord,
    pub liveness: Liveness,
    /// When the liveness last changed, in Unix milliseconds.
    pub liveness_since_ms: u64,
    /// The node's gossiped state.
    pub state: Option<NodeState>,
    /// The host's gossiped pressure stall information.
    pub pressure: Option<Pressure>,
    /// The host's gossiped facts.
    pub host: fabric::model::HostFacts,
    pub is_witness: bool,
    /// Capacity that the ledger has not reserved for machines.
    pub free: Capacity,
    /// Number of machines placed on the node.
    pub machine_count: u32,
    /// Volumes whose only good copy is on this node, as `tenant/name`.
    pub last_copies: Vec<String>,
    /// The tenant to which the node is dedicated.
    pub dedicated_to: Option<Name>,
    /// Set if this is a tenant's last dedicated node.
    pub removal_warning: Option<String>,
    /// By volume, the longest planned downtime that still allows an automatic failover.
    pub max_absence_ms: Vec<(String, u64)>,
    /// A promotion or demotion is in progress.
    pub changing_role: bool,
    /// The declared zone and labels that no operator has approved.
    pub unapproved: Vec<String>,
    pub ingress_ports: Vec<u16>,
    pub architecture: Option<String>,
}

/// A machine: record, owner, observed status.
#[derive(Debug, Clone)]
pub struct MachineView {
    pub record: MachineRecord,
    /// Name of the owner.
    pub node: Option<Name>,
    /// Name of the node that the machine is pinned to.
    pub pinned_node: Option<Name>,
    /// Name of the destination of a move under way.
    pub moving_to: Option<Name>,
    /// The registry reference of a pulled or imported image.
    pub image_reference: Option<String>,
    /// The status reported by the owner. `None` if there is no owner or it did not respond.
    pub status: Option<MachineStatus>,
    /// The machine cannot start until an operator adds a package, module or device that `record.wait_reason` names.
    pub lacks_requirement: bool,
    /// The machine should run, but an exhausted budget keeps it stopped.
    pub is_over_budget: bool,
    /// The start waits for the verification of a volume, whose progress is in `record.wait_reason`.
    pub awaits_verification: bool,
}

/// The status of this node and its view of the cluster.
#[derive(Debug, Clone)]
pub struct StatusView {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub name: Name,
    /// The node's advertised address.
    pub address: String,
    /// The role with which the node was admitted.
    pub role: Role,
    pub raft: RaftRole,
    /// The current leader, if known.
    pub leader: Option<Name>,
    /// Raft's term.
    pub term: u64,
    /// The last applied log index.
    pub applied_index: u64,
    /// Cluster epoch.
    pub epoch: u64,
    /// How many more voters can fail before writes stop.
    pub fault_tolerance: u32,
    /// Explains `fault_tolerance` and recommends an action.
    pub tolerance_message: String,
    /// Nodes that are down and present a certificate from a CA that this node does not trust.
    pub untrusted_nodes: Vec<String>,
    /// Fingerprint of this node's CA, if the voters no longer use it.
    pub retired_ca: Option<String>,
    pub voters: Vec<Voter>,
    pub standbys: Vec<Name>,
    /// Live nodes behind NAT.
    pub behind_nat: Vec<crate::types::BehindNat>,
    /// Admitted nodes by liveness: alive, suspect, down (and unknown).
    pub node_counts: [u32; 3],
    /// Machine counts: total, and without an owner node.
    pub machine_counts: [u32; 2],
    /// The active alerts.
    pub alerts: AlertSummary,
    /// Why no machine can run on this node, with advice.
    pub no_machines_reason: Option<String>,
    /// The state of automatic balancing. `None` if it is disabled.
    pub balancing: Option<Balancing>,
    pub blocked_drains: Vec<crate::types::BlockedDrain>,
    /// Feature level of the cluster.
    pub feature_level: u32,
    /// `None` if this node lacks that part of the ledger.
    pub feature_level_held: Option<bool>,
    pub upgrade_impacts: Vec<crate::types::UpgradeImpact>,
    /// When this daemon started, Unix milliseconds.
    pub started_ms: u64,
    /// Maximum age of the data.
    pub staleness_ms: u64,
}

#[derive(Debug, Clone)]
pub struct NewMachine {
    pub name: Name,
    /// The spec, with its pinned node already resolved to a node id.
    pub spec: MachineSpec,
    /// The initial desired state.
    pub desired: Desired,
}

/// Parameters for a join token.
#[derive(Debug, Clone)]
pub struct NewToken {
    /// The role given to admitted nodes.
    pub role: Role,
    pub ttl_ms: u64,
    /// Number of nodes that may join with the token.
    pub uses: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationState {
    Running,
    Done,
    /// The operation's `error` has the reason.
    Failed,
    Cancelled,
}

/// A long-running operation that a client can follow.
#[derive(Debug, Clone)]
pub struct OperationView {
    pub id: OperationId,
    /// The operation type, such as `move` or `drain`.
    pub kind: String,
    /// The subject's tenant. `None` for cluster operations.
    pub tenant: Option<Name>,
    /// The name of the affected resource.
    pub subject: String,
    pub state: OperationState,
    /// The current phase, such as `preflight` or `sync`.
    pub phase: String,
    /// 0 to 1000.
    pub progress_permille: u32,
    /// Set during a long transfer.
    pub progress: Option<ByteProgress>,
    /// Predicted outage of a move.
    pub predicted_outage_ms: Option<u64>,
    /// Measured outage of a move.
    pub outage_ms: Option<u64>,
    /// The machines being moved.
    pub moves: Vec<MachineMove>,
    /// The volumes being moved without a machine.
    pub volumes: Vec<VolumeMove>,
    /// Progress messages for the user.
    pub notes: Vec<String>,
    /// The project or app version being deployed.
    pub version: Option<u64>,
    /// Unix milliseconds.
    pub created_ms: u64,
    /// Unix milliseconds.
    pub updated_ms: u64,
    pub error: Option<Refusal>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventView {
    /// The alert that fired or resolved.
    pub alert: Option<crate::types::AlertIdentity>,
    /// Resumes the stream after this event, on any node. At most 80 bytes, without whitespace.
    pub cursor: String,
    /// Unix milliseconds.
    pub at_ms: u64,
    /// The raw ledger timestamp. Use this rather than `at_ms` to compare with a tenant's creation time.
    pub stamp_ms: u64,
    /// Stable, in kebab-case: `machine-created`, `node-down`.
    pub kind: String,
    /// The subject's tenant. `None` for cluster events.
    pub tenant: Option<Name>,
    /// The name of the affected resource.
    pub subject: String,
    /// The caller that caused it; none for an event that only this node observed.
    pub actor: Option<String>,
    /// Human-readable.
    pub message: String,
}

/// The selection of lines from a log.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogQuery {
    /// Only this many of the last lines. `None` means all retained lines.
    pub tail: Option<usize>,
    /// Keep streaming new lines, across restarts and moves, while the machine's desired state is running.
    pub follow: bool,
    /// Inclusive, in Unix milliseconds.
    pub since_ms: Option<u64>,
    /// Exclusive, in Unix milliseconds.
    pub until_ms: Option<u64>,
}

/// A two-way byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}
/// A boxed two-way byte stream.
pub type Duplex = Box<dyn ByteStream>;

/// Published ports of a machine that nodes failed to open.
#[derive(Debug, Clone)]
pub struct ClosedPorts {
    pub reason: String,
    /// True if every node failed to open at least one of the ports.
    pub everywhere: bool,
}
