//! Nodes.

use std::collections::BTreeMap;

use fabric::model;
use serde::{Deserialize, Serialize};

use crate::backend::views::{self, NodeView};

/// Maximum number of items in a summary of lost data.
const SUMMARY_ITEMS_MAX: usize = 20;

/// The data that is lost with removed nodes. Each item is a description, such as `image shop/web`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DataLoss {
    /// Data that no remaining live node has.
    pub lost: Vec<String>,
    /// Data that may have existed only on the removed nodes.
    pub possibly_lost: Vec<String>,
    /// Data that must first be copied to another node. Set only by a dry run without `force`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to_hand_over: Vec<String>,
}

impl DataLoss {
    pub fn is_empty(&self) -> bool {
        self.lost.is_empty() && self.possibly_lost.is_empty()
    }

    /// `a, b and 3 more`.
    pub fn summarize(items: &[String]) -> String {
        match items.split_at(items.len().min(SUMMARY_ITEMS_MAX)) {
            (listed, []) => listed.join(", "),
            (listed, more) => format!("{} and {} more", listed.join(", "), more.len()),
        }
    }

    /// One clause for each list that has items.
    pub fn describe(&self) -> Vec<String> {
        let lists = [("lost the only copy of", &self.lost), ("may have lost", &self.possibly_lost)];
        let lists = lists.into_iter().filter(|(_, items)| !items.is_empty());
        lists.map(|(verb, items)| format!("{verb} {}", Self::summarize(items))).collect()
    }
}

/// The role with which a node joined.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// May vote, act as a standby and hold the CA key.
    #[default]
    Voter,
    /// Runs machines and never votes.
    Worker,
    /// Runs no machines and cannot read the ledger. Provides the third vote for two voters.
    Witness,
}

/// A node's liveness according to gossip membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Liveness {
    /// Responding.
    Alive,
    /// Has not responded for a while.
    Suspect,
    /// Considered dead.
    Down,
    /// Not seen since the responding node started.
    Unknown,
}

/// A node's Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RaftRole {
    /// The leader.
    Leader,
    /// A voting follower.
    Voter,
    /// A non-voting follower.
    Standby,
    /// Not a member of the Raft group.
    Spare,
}

/// Cores, memory and disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Capacity {
    /// Thousandths of a core.
    pub cpu_millis: u32,
    /// Bytes of memory.
    pub memory_bytes: u64,
    /// Bytes of disk.
    pub disk_bytes: u64,
}

/// A host's pressure stall information (PSI). Each field is the percentage of the last ten seconds in which some task
/// was stalled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Pressure {
    /// Stalled on CPU, including tasks throttled by their machine's cap.
    pub cpu_percent: u8,
    /// Stalled on memory.
    pub memory_percent: u8,
    /// Stalled on disk I/O.
    pub io_percent: u8,
}

/// A node's latest gossiped state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeGossip {
    /// The node's smartnode version.
    pub version: String,
    /// Memory currently available on the host.
    pub memory_available_bytes: u64,
    /// Runnable tasks, in thousandths per core.
    pub load_millis: u32,
    /// Pressure stall information. Absent if the kernel does not provide it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pressure: Option<Pressure>,
    /// Machine counts by state, in this order: running, frozen, stopped, failed.
    pub machines_by_state: [u32; 4],
    /// Number of local images, capped at 64.
    pub images: u32,
    /// Raft role.
    pub raft: RaftRole,
    /// Kernel release, if reported.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kernel: String,
    /// Whether host package updates require a reboot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboot_due: bool,
    /// The hypervisor, such as `KVM, QEMU 7.2, UEFI, GenuineIntel ...`. Absent if the node does not run virtual
    /// machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hypervisor: Option<String>,
    /// Public source address, if the node is behind NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_address: Option<String>,
}

/// A node behind NAT, and how it is reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BehindNat {
    /// Node name.
    pub node: String,
    /// Public source address.
    pub public_address: String,
    /// The nodes that relay traffic for this node. This node keeps a connection open to each of them.
    pub anchors: Vec<String>,
    /// Up to four peers that are not directly reachable, each mapped to its relay.
    pub relayed: BTreeMap<String, String>,
}

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Node {
    /// Node id.
    pub id: String,
    /// Node name.
    pub name: String,
    /// The role with which the node joined.
    pub role: Role,
    /// Failure domain. Empty if not set.
    pub zone: String,
    /// Labels set by operators.
    pub labels: BTreeMap<String, String>,
    /// Last known listen address, as `ip:port`.
    pub address: String,
    /// Liveness.
    pub liveness: Liveness,
    /// When liveness last changed.
    pub liveness_since_ms: u64,
    /// Why the node is marked suspect although it still sends gossip. No new machines are scheduled on such a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "trouble")]
    pub problem: Option<String>,
    /// Whether the node is excluded from scheduling.
    pub cordoned: bool,
    /// Machines are being moved away.
    pub draining: bool,
    /// End of the planned downtime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absent_until_ms: Option<u64>,
    /// Total capacity.
    pub capacity: Capacity,
    /// Capacity not guaranteed to machines.
    pub free: Capacity,
    /// Number of machines on the node.
    pub machines: u32,
    /// Up to 64 volumes, as `tenant/name`, whose only good copy is on this node and would be lost with it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_copies: Vec<String>,
    /// The longest planned downtime after which each volume in use, as `tenant/name`, still fails over automatically.
    /// Lists the 64 shortest.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub max_absence_ms: BTreeMap<String, u64>,
    /// The tenant to which the node is dedicated. Workers do not report this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedicated_to: Option<String>,
    /// The effect of removing the node, if it is a tenant's last dedicated node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removal_warning: Option<String>,
    /// A promotion or demotion is in progress.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub changing_role: bool,
    /// `zone` and `labels.KEY` for each value that no operator has approved. Workers do not report this.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unapproved: Vec<String>,
    /// The HTTP port and the HTTPS port of the node's ingress, if it has one. Workers may not report this.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ingress_ports: Vec<u16>,
    /// CPU architecture: `amd64` or `arm64`. Absent until the node has reported it, and in responses from a worker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
    /// Latest gossiped state. Absent if none was received.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gossip: Option<NodeGossip>,
    /// When the node joined the cluster.
    pub admitted_ms: u64,
    /// Revision, as in the ETag.
    pub revision: u64,
}

/// Promotes or demotes a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetNodeRole {
    /// `voter` or `worker`.
    pub role: Role,
}

/// An operator's changes to a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct UpdateNode {
    /// The new failure domain. An empty string removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Labels to add or replace.
    pub labels: BTreeMap<String, String>,
    /// Keys of the labels to remove.
    pub remove_labels: Vec<String>,
    /// Approve and lock the zone and all labels, so that required constraints can match them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub approve: bool,
}

convert_variants!(Role => model::Role, and back: Voter, Worker, Witness);

convert_variants!(model::RaftRole => RaftRole: Leader, Voter, Standby, Spare);

convert_variants!(views::Liveness => Liveness: Alive, Suspect, Down, Unknown);

impl From<model::Capacity> for Capacity {
    fn from(capacity: model::Capacity) -> Self {
        Capacity {
            cpu_millis: capacity.cpu_millis,
            memory_bytes: capacity.memory_bytes,
            disk_bytes: capacity.disk_bytes,
        }
    }
}

impl From<model::Pressure> for Pressure {
    fn from(pressure: model::Pressure) -> Self {
        Pressure {
            cpu_percent: pressure.cpu_percent,
            memory_percent: pressure.memory_percent,
            io_percent: pressure.io_percent,
        }
    }
}

impl From<NodeView> for Node {
    fn from(view: NodeView) -> Self {
        let record = view.record;
        // A node gossips port 0 while no other node can open a connection to it.
        let unreachable = view.state.as_ref().filter(|state| state.address.port() == 0);
        let problem = unreachable.map(|_| format!("unreachable from other nodes at {} (UDP)", record.address));
        Node {
            id: record.id.to_string(),
            name: record.name.to_string(),
            role: if view.is_witness { Role::Witness } else { record.role.into() },
            zone: record.zone,
            labels: record.labels,
            address: record.address,
            liveness: view.liveness.into(),
            liveness_since_ms: view.liveness_since_ms,
            problem,
            cordoned: record.cordoned,
            draining: record.draining,
            absent_until_ms: record.absent_until_ms,
            capacity: record.capacity.into(),
            free: view.free.into(),
            machines: view.machine_count,
            last_copies: view.last_copies,
            dedicated_to: view.dedicated_to.map(String::from),
            max_absence_ms: view.max_absence_ms.into_iter().collect(),
            removal_warning: view.removal_warning,
            changing_role: view.changing_role,
            unapproved: view.unapproved,
            ingress_ports: view.ingress_ports,
            architecture: view.architecture,
            gossip: view.state.map(|state| NodeGossip {
                version: state.version,
                memory_available_bytes: state.memory_available_bytes,
                load_millis: state.load_millis,
                pressure: view.pressure.map(Into::into),
                machines_by_state: state.machine_counts,
                images: state.images.len() as u32,
                raft: state.raft_role.into(),
                kernel: view.host.kernel,
                reboot_due: view.host.is_reboot_due,
                hypervisor: view.host.hypervisor.map(|it| it.to_string()),
                public_address: view.host.nat.map(|nat| nat.address.to_string()),
            }),
            admitted_ms: record.admitted_ms,
            revision: record.revision,
        }
    }
}
