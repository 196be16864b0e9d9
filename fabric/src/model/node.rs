//! Nodes, as the ledger and gossip describe them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use rkyv::{Archive, Deserialize, Serialize};

use super::Name;
use crate::ids::{Digest, MachineId, NodeId, VolumeId};
use crate::records;

/// Sorted labels of a node or machine.
pub type Labels = BTreeMap<String, String>;

/// The role granted by a join token.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// May become a Raft voter or standby and hold the CA key. Root's local API socket on this node has operator
    /// rights.
    Voter,
    /// Runs machines and never votes. Root's local API socket on this node only has the rights of the node itself.
    Worker,
    /// Only used in join tokens. A witness joins as a worker and runs no machines. It votes in Raft, but cannot read
    /// the log entries.
    Witness,
}

/// Resources that a node offers to machines, excluding those reserved for the host.
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize,
)]
pub struct CapacityV1 {
    /// Thousandths of a core.
    pub cpu_millis: u32,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
}
pub type Capacity = CapacityV1;

/// A node admitted to the cluster.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NodeRecordV1 {
    /// blake3 of `public_key`.
    pub id: NodeId,
    /// Unique in the cluster.
    pub name: Name,
    /// Raw Ed25519 public key.
    pub public_key: [u8; 32],
    pub role: Role,
    /// Failure domain; empty if not configured.
    pub zone: String,
    /// Operator's labels.
    pub labels: Labels,
    /// Resources that the node has declared.
    pub capacity: Capacity,
    /// Last known `ip:port` of the node.
    pub address: String,
    /// The node gets no new machines.
    pub cordoned: bool,
    /// The node's machines are being moved away.
    pub draining: bool,
    /// End of a planned absence such as a reboot, Unix milliseconds. Until then the node's leases last longer and its
    /// machines are not rescheduled.
    pub absent_until_ms: Option<u64>,
    /// When it was admitted, Unix milliseconds.
    pub admitted_ms: u64,
    /// Ledger index of the last change.
    pub revision: u64,
}
pub type NodeRecord = NodeRecordV1;

impl NodeRecordV1 {
    /// Creates a record with default values. The ledger sets the admission time.
    pub fn new((id, public_key): (NodeId, [u8; 32]), name: Name, role: Role) -> Self {
        NodeRecordV1 {
            id,
            name,
            public_key,
            role,
            zone: String::new(),
            labels: Labels::new(),
            capacity: Capacity::default(),
            address: String::new(),
            cordoned: false,
            draining: false,
            absent_until_ms: None,
            admitted_ms: 0,
            revision: 0,
        }
    }
}

/// Proof that a node was removed. Signed by the cluster CA, so it can be verified during a partition.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct TombstoneV1 {
    /// The removed node.
    pub node: NodeId,
    /// When the node was removed, Unix milliseconds.
    pub removed_ms: u64,
    /// blake3 of the CA certificate (DER) to which the signing key belongs.
    pub ca: Digest,
    /// Ed25519 over `"smartnode tombstone v1" || node || removed_ms (u64 little endian)`.
    pub signature: Vec<u8>,
}
pub type Tombstone = TombstoneV1;

/// A node's self-reported Raft role. Only a hint for routing requests.
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum RaftRole {
    Leader,
    /// A voter that does not lead.
    Voter,
    /// A learner: it follows the log without a vote.
    Standby,
    /// Not a member of the Raft group.
    #[default]
    Spare,
}

/// The kernel's pressure stall information (PSI). Each field is the percentage of the last ten seconds in which at
/// least one task was stalled.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// Waiting for CPU time. This includes tasks that are held back by the CPU cap of their own machine.
    pub cpu_percent: u8,
    /// Waiting for memory.
    pub memory_percent: u8,
    /// Waiting for disks.
    pub io_percent: u8,
}

/// Problems that a node reports about itself; empty when healthy. Details can be requested from the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeCondition {
    /// Machines that are meant to run on this node but are unhealthy.
    pub machines: BTreeSet<MachineId>,
    /// Number of unhealthy machines omitted from `machines`.
    pub omitted_machines: u32,
    /// Volumes that have their primary on this node and lagging copies on other nodes.
    pub volumes: BTreeSet<VolumeId>,
    /// Clock offset relative to other nodes, in milliseconds; `None` while within tolerance.
    pub clock_ahead_ms: Option<i64>,
    /// Certificate expiry, Unix milliseconds; `None` unless renewal is overdue.
    pub certificate_expiry_ms: Option<u64>,
    /// Ingress ports on which the node fails to listen.
    pub closed_ingress_ports: Vec<u16>,
    /// The node fails to load the file of `--acme-config`.
    pub has_invalid_acme_config: bool,
}

/// How a node behind NAT is reached.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NatInfo {
    /// The source address observed by other nodes.
    pub address: SocketAddr,
    /// Nodes that relay traffic to this node, at most `ANCHORS_MAX`.
    pub anchors: Vec<NodeId>,
    /// Peers that are not directly reachable, each with its relay; at most `RELAYED_REPORTED_MAX`.
    pub relayed: Vec<(NodeId, NodeId)>,
}

/// Information that a node reports about its host.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct HostFacts {
    /// The running kernel's release; empty if unknown.
    pub kernel: String,
    /// Installed packages require a reboot.
    pub is_reboot_due: bool,
    /// Set if the node is behind NAT.
    pub nat: Option<NatInfo>,
    /// Set if the host can run virtual machines.
    pub hypervisor: Option<super::Hypervisor>,
}

/// The state that a node gossips about itself. Limited to `GOSSIP_STATE_BYTES_MAX`, including framing and signature.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NodeStateV1 {
    pub node: NodeId,
    /// Increases with every published state, across restarts. States with a lower number are rejected.
    pub sequence: u64,
    /// The listen address.
    pub address: SocketAddr,
    /// The host's addresses, at most `HOST_ADDRESSES_MAX`. Machines are blocked from reaching them.
    pub host_addresses: Vec<IpAddr>,
    /// The node's smartnode version.
    pub version: String,
    /// Total resources that the node offers to machines.
    pub capacity: Capacity,
    /// Resources that are not guaranteed to any machine.
    pub free: Capacity,
    /// Memory that is actually available now, in bytes.
    pub memory_available_bytes: u64,
    /// Load: runnable tasks, in thousandths per core.
    pub load_millis: u32,
    /// Number of machines in each state: running, frozen, stopped, failed.
    pub machine_counts: [u32; 4],
    /// Digests of the most recent images stored on the node.
    pub images: Vec<Digest>,
    pub raft_role: RaftRole,
    /// The current leader, as far as the node knows.
    pub leader: Option<NodeId>,
    /// (cluster epoch, index) up to which the node has applied the ledger.
    pub applied: (u64, u64),
    /// Digest of the node's tombstone set. A peer whose digest differs fetches the set.
    pub tombstones_digest: Digest,
}
pub type NodeState = NodeStateV1;

records!(NodeRecordV1 = (10, 1), TombstoneV1 = (11, 1), NodeStateV1 = (12, 1));
