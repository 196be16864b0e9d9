//! Parameters that the admin port passes to a node, and plain views that the node answers with. They are apart from the
//! traits of a node, since the traits name JSON types and these are made from the views.

use fabric::ids::{ClusterId, IdempotencyKey, NodeId, OperationId, TokenId};
use fabric::model::{
    AccessRole, Capacity, Desired, Labels, MachineRecord, MachineSpec, MachineState, MachineStatus, Name, NodeRecord,
    NodeState, Pressure, RaftRole, Role,
};
use fabric::rpc::Refusal;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::failure::Failure;
use crate::types::{AlertSummary, Balancing, MachineMove, VolumeMove};

/// The outcome of everything here.
pub type Result<T> = std::result::Result<T, Failure>;

/// Whose things a caller may deal with. What it may do with them follows from its role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rights {
    /// Everything.
    Operator,
    /// Everything of one tenant and the tenants below it.
    Tenant(Name),
    /// Reads of the cluster, and writes about this node alone: root on a worker.
    Node(NodeId),
}

/// The caller of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// For the audit trail: `root@n1`, `member acme/anna`, `token acme/0a1b2c3d4e5f6071`.
    pub subject: String,
    /// Whose things it may deal with.
    pub rights: Rights,
    /// What it may do with them.
    pub role: AccessRole,
    /// The only services that it may deal with; empty when there is no such limit.
    pub services: Vec<Name>,
    /// The token that it has shown, if that is one of the ledger's.
    pub token: Option<TokenId>,
    /// The address from which it has shown that token.
    pub from: Option<std::net::IpAddr>,
    /// The session of its browser.
    pub session: Option<SessionId>,
}

/// Names a session of a browser: the hash of its secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub(crate) [u8; 32]);

impl Caller {
    /// A caller who may do everything with what its rights are for.
    pub fn new(subject: impl Into<String>, rights: Rights) -> Self {
        let role = if matches!(rights, Rights::Tenant(_)) { AccessRole::Member } else { AccessRole::Operator };
        Caller { subject: subject.into(), rights, role, services: Vec::new(), token: None, from: None, session: None }
    }
}

/// Names that no answer to a tenant may have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HiddenNames {
    /// Names, ids and addresses of nodes.
    pub nodes: Vec<String>,
    /// Tenants above.
    pub ancestors: Vec<Name>,
}

/// Options of a read.
#[derive(Debug, Clone)]
pub struct Read {
    /// The caller of a request.
    pub caller: Caller,
    /// The answer reflects every write acknowledged before the request; otherwise it may be `staleness_ms` old.
    pub linearizable: bool,
}

/// Options of a write.
#[derive(Debug, Clone)]
pub struct Write {
    /// The caller of a request.
    pub caller: Caller,
    /// A request with a known key is not done again: its first outcome is the answer.
    pub idempotency: Option<IdempotencyKey>,
    /// The revision that the object must have (`If-Match`), else `revision`.
    pub if_revision: Option<u64>,
    /// Check everything and answer as if it were done, but change nothing.
    pub dry_run: bool,
}

/// The page of a list that a client asks for, and its filters.
#[derive(Debug, Clone, Default)]
pub struct Query {
    /// Items whose key (name, or id for tokens and operations) is greater.
    pub after: Option<String>,
    /// At most this many, 1 to `API_LIST_MAX`.
    pub limit: usize,
    /// Labels that an item must have; a value of none means any value.
    pub labels: Vec<(String, Option<String>)>,
    /// Observed state of machines.
    pub state: Option<MachineState>,
    /// Name or id of the owning node.
    pub node: Option<String>,
}

impl Query {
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

/// A part of a list, in the order of its keys.
#[derive(Debug, Clone)]
pub struct Page<T> {
    /// The items.
    pub items: Vec<T>,
    /// There are further ones.
    pub more: bool,
    /// How old the answer may be.
    pub staleness_ms: u64,
    /// Nodes that did not report what they observe.
    pub unreachable: Vec<Name>,
    /// This node is a worker: it knows only the items that concern itself, so others may be missing.
    pub partial: bool,
}

/// One thing, and how old the answer may be.
#[derive(Debug, Clone)]
pub struct One<T> {
    /// The thing itself.
    pub item: T,
    /// How old the answer may be.
    pub staleness_ms: u64,
    /// Nodes that did not report what they observe.
    pub unreachable: Vec<Name>,
}

/// Whether membership believes a node alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// It answers.
    Alive,
    /// It has not answered for a while.
    Suspect,
    /// It is taken for dead.
    Down,
    /// Never seen since this node started.
    Unknown,
}

/// A node, as this one sees it.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// Its record in the ledger.
    pub record: NodeRecord,
    /// Its liveness, by membership.
    pub liveness: Liveness,
    /// Since when, Unix milliseconds.
    pub liveness_since_ms: u64,
    /// The state that it gossips.
    pub state: Option<NodeState>,
    /// How much the tasks of its host wait, by gossip, too.
    pub pressure: Option<Pressure>,
    /// Facts of its host, by gossip.
    pub host: fabric::model::HostFacts,
    /// It was admitted as a witness.
    pub is_witness: bool,
    /// Capacity that is not guaranteed to machines, by the ledger.
    pub free: Capacity,
    /// Machines placed there.
    pub machines: u32,
    /// Volumes whose only good copy it has, as `tenant/name`.
    pub last_copies: Vec<String>,
    /// The tenant to which the node is dedicated.
    pub dedicated_to: Option<Name>,
    /// Set if this is a tenant's last dedicated node.
    pub removal_warning: Option<String>,
}

/// A machine: record, owner, observed status.
#[derive(Debug, Clone)]
pub struct MachineView {
    /// Its record in the ledger.
    pub record: MachineRecord,
    /// Name of the owner.
    pub node: Option<Name>,
    /// Name of a pinned node.
    pub pinned: Option<Name>,
    /// Name of the destination of a move under way.
    pub moving_to: Option<Name>,
    /// Name of its image in a registry, for one that was pulled or imported.
    pub image_reference: Option<String>,
    /// The status that the owner observes; none when the machine has no owner or the owner did not answer.
    pub status: Option<MachineStatus>,
}

/// A voter, as `status` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VoterView {
    /// Its name.
    pub name: Name,
    /// Membership believes it alive.
    pub alive: bool,
}

/// This node and the cluster as it sees it.
#[derive(Debug, Clone)]
pub struct StatusView {
    /// The cluster.
    pub cluster: ClusterId,
    /// This node.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    /// The address at which peers reach it.
    pub address: String,
    /// The role that it was admitted with.
    pub role: Role,
    /// Its part in Raft.
    pub raft: RaftRole,
    /// The leader, as far as it knows.
    pub leader: Option<Name>,
    /// Raft's term.
    pub term: u64,
    /// Index that it has applied.
    pub applied: u64,
    /// Cluster epoch.
    pub epoch: u64,
    /// Voters that may be lost before writes stop, counting only live ones.
    pub tolerance: u32,
    /// The same as a sentence for people, with advice.
    pub tolerance_message: String,
    /// The voters.
    pub voters: Vec<VoterView>,
    /// The standbys.
    pub standbys: Vec<Name>,
    /// Living nodes behind NAT.
    pub behind_nat: Vec<crate::types::BehindNat>,
    /// Admitted nodes by liveness: alive, suspect, down (and unknown).
    pub nodes: [u32; 3],
    /// Machines in the ledger, and those without an owner.
    pub machines: [u32; 2],
    /// All troubles that are known now.
    pub alerts: AlertSummary,
    /// Why no machine can run on this node, with advice.
    pub no_machines: Option<String>,
    /// Whether the cluster balances its nodes itself.
    pub balancing: Option<Balancing>,
    /// Feature level of the cluster.
    pub feature_level: u32,
    /// When this daemon started, Unix milliseconds.
    pub started_ms: u64,
    /// How old the answer may be.
    pub staleness_ms: u64,
}

/// A machine to be made.
#[derive(Debug, Clone)]
pub struct NewMachine {
    /// Its name.
    pub name: Name,
    /// Its spec; `pinned` is already resolved.
    pub spec: MachineSpec,
    /// State to begin with.
    pub desired: Desired,
}

/// A token to be made.
#[derive(Debug, Clone)]
pub struct NewToken {
    /// The role that it admits nodes with.
    pub role: Role,
    /// Valid this long.
    pub ttl_ms: u64,
    /// Admits this many nodes.
    pub uses: u32,
}

/// A new token: the only time its secret is seen.
#[derive(Debug, Clone)]
pub struct IssuedJoinToken {
    /// Its public half.
    pub view: TokenView,
    /// The whole token.
    pub token: String,
    /// Addresses of up to three peers for the join command.
    pub peers: Vec<String>,
}

/// A token, without its secret.
#[derive(Debug, Clone)]
pub struct TokenView {
    /// Its id.
    pub id: TokenId,
    /// The role that it admits nodes with.
    pub role: Role,
    /// When it expires, Unix milliseconds.
    pub expires_ms: u64,
    /// Admissions left.
    pub uses_left: u32,
    /// When it was made, Unix milliseconds.
    pub created_ms: u64,
}

/// The state of long work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
#[derive(Debug, Clone)]
pub struct OperationView {
    /// Its id.
    pub id: OperationId,
    /// `move`, `drain`.
    pub kind: String,
    /// Tenant of what it is about; none for the cluster's own.
    pub tenant: Option<Name>,
    /// Name of what it is about.
    pub subject: String,
    /// Its state.
    pub state: OperationState,
    /// Its present phase: `preflight`, `sync`, ...
    pub phase: String,
    /// 0 to 1000.
    pub progress_permille: u32,
    /// Predicted outage of a move.
    pub predicted_outage_ms: Option<u64>,
    /// Measured outage of a move.
    pub outage_ms: Option<u64>,
    /// The machines that it moves.
    pub moves: Vec<MachineMove>,
    /// The volumes that it moves without a machine.
    pub volumes: Vec<VolumeMove>,
    /// What it has done and found so far, for people.
    pub notes: Vec<String>,
    /// The version of a project or an app that it brings about.
    pub version: Option<u64>,
    /// When it began, Unix milliseconds.
    pub created_ms: u64,
    /// When it last changed, Unix milliseconds.
    pub updated_ms: u64,
    /// Why it failed.
    pub error: Option<Refusal>,
}

/// Something that happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventView {
    /// Resume after this event with it, on any node; without spaces or line ends, at most 80 bytes.
    pub cursor: String,
    /// When, Unix milliseconds.
    pub at_ms: u64,
    /// The same as a ledger stamp, which can be compared with the creation of a tenant.
    pub stamp_ms: u64,
    /// Stable, in kebab-case: `machine-created`, `node-down`.
    pub kind: String,
    /// Tenant of what it is about; none for the cluster's own.
    pub tenant: Option<Name>,
    /// Name of what it is about.
    pub subject: String,
    /// The caller that caused it; none for an event that only this node observed.
    pub actor: Option<String>,
    /// For people.
    pub message: String,
}

/// A line that a machine printed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// When, Unix milliseconds; 0 when unknown.
    pub at_ms: u64,
    /// It came from standard error.
    pub stderr: bool,
    /// The line without its end.
    pub text: String,
    /// The line is very long, and goes on in the next one from the same output.
    pub continues: bool,
}

/// The selection of lines from a log.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogQuery {
    /// The last this many; none means all that is kept.
    pub tail: Option<usize>,
    /// Go on with new lines, also after restarts and moves, until the machine is to be down.
    pub follow: bool,
    /// None from before this time, Unix milliseconds.
    pub since_ms: Option<u64>,
    /// None from this time on.
    pub until_ms: Option<u64>,
}

/// A program to run inside a machine. Empty fields are taken from the machine's own program.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecQuery {
    /// Program and arguments, not empty.
    pub argv: Vec<String>,
    /// Standard input is sent; otherwise it is empty.
    pub stdin: bool,
    /// Variables in addition to the machine's.
    pub env: Vec<(String, String)>,
    /// `USER` or `USER:GROUP`, names or numbers.
    pub user: String,
    /// Directory in which it starts.
    pub workdir: String,
    /// The size of its terminal at first: lines, and characters of a line; none for no terminal.
    pub terminal: Option<(u16, u16)>,
}

/// Files to copy, as a tar archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyQuery {
    /// Their path in the machine, as source or destination.
    pub path: String,
    /// Into the machine, and not out of it.
    pub into: bool,
    /// Out of it: a symbolic link at `path` is followed, not copied.
    pub follow: bool,
    /// Into it: below `path` the archive's names are kept.
    pub unpack: bool,
    /// Into it: files keep their owners.
    pub owners: bool,
}

/// A two-way byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}
/// A boxed two-way byte stream.
pub type Duplex = Box<dyn ByteStream>;
