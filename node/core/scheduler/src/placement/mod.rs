//! The scheduler: a pure function that filters and then scores an inventory of nodes for a spec.
//!
//! The node that receives a request schedules it, but only proposes candidates. The ledger picks the first that still
//! fits when it applies the command, so concurrent schedulers cannot overcommit a node.

pub(crate) mod balance;
pub(crate) mod constraints;
mod image;
pub(crate) mod inventory;
pub(crate) mod preflight;

use std::collections::BTreeMap;

use fabric::limits::PLACE_CANDIDATES_MAX;
use fabric::model::{Capacity, Hypervisor, MachineSpec, Name, Pressure};
use fabric::{MachineId, NodeCapacity, NodeId, Reason, human, reason};
use raft_store::state::{Ineligible, Mismatch};
use thiserror::Error;

pub use image::ImageFit;

/// Pressure counts in steps of this many percent, so that small changes do not affect placement.
const PRESSURE_STEP: u8 = 20;
/// Score penalty per pressure step. Full pressure costs as much as a quarter of the node's capacity.
const PRESSURE_STEP_POINTS: i64 = 50;

/// The maximum number of nodes that a refusal names.
const NAMED_NODES_MAX: usize = 3;

/// Why a node accepts no new machines from a tenant. The message is phrased to follow the node's name.
#[derive(Debug, Error, Clone, Copy, PartialEq, Eq)]
#[error("{}", self.reason())]
pub enum Unschedulable {
    /// The ledger excludes the node.
    Ineligible(Ineligible),
    /// The node reports that no peer can connect to it.
    NoInbound,
    /// The node only votes.
    Witness,
}

impl Unschedulable {
    pub fn reason(&self) -> Reason {
        match self {
            Self::Ineligible(why) => why.reason(),
            Self::NoInbound => reason!(HasNoInbound),
            Self::Witness => reason!(IsWitness),
        }
    }
}

/// A node as the scheduler sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub id: NodeId,
    pub name: Name,
    /// Failure domain.
    pub zone: String,
    /// A requirement of the machine that the node does not meet.
    pub mismatch: Option<Mismatch>,
    /// Number of the machine's preferred constraints that the node does not meet.
    pub missed_preferences: usize,
    /// Resources offered to machines.
    pub capacity: Capacity,
    /// Resources not guaranteed to any machine, according to the ledger.
    pub free: Capacity,
    /// Whether the membership protocol reports the node as alive.
    pub alive: bool,
    /// The node gossips that its disk is nearly full.
    pub disk_full: bool,
    /// Set if the node takes no new machines of the tenant.
    pub unschedulable: Option<Unschedulable>,
    /// The node's binary is older than the cluster's feature level.
    pub outdated: bool,
    /// VM support, from gossip.
    pub hypervisor: Option<Hypervisor>,
    pub has_image: bool,
    /// Whether the machine's image fits on the node's disk, estimated from gossip.
    pub image_fit: ImageFit,
    /// How recently the machine failed to start there. Higher is more recent; 0 is never.
    pub failure_rank: usize,
    /// The node has copies of the machine's volumes, so little data has to be sent.
    pub has_copies: bool,
    /// The load average per core, in thousandths. Comes from gossip, so it is only a hint.
    pub load_millis: u32,
    /// Pressure stall information, a hint from gossip. Zero if unknown.
    pub pressure: Pressure,
    /// Unused memory, a hint from gossip.
    pub available_bytes: Option<u64>,
    /// Number of the same service's machines on this node, used for spreading.
    pub siblings: u32,
    /// Number of the same service's machines in the node's zone. Set by [`count_zone_siblings`].
    pub zone_siblings: u32,
}

/// Nodes by id.
pub type Inventory = BTreeMap<NodeId, Candidate>;

/// Why no node can take a machine.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[error("{}", self.reason())]
pub enum ScheduleError {
    /// The pinned node cannot take the machine.
    Pinned {
        /// The node's name or short id.
        node: String,
        why: Reason,
    },
    /// No node is schedulable.
    Unschedulable {
        /// The reasons of the first few nodes.
        reasons: Reason,
    },
    /// No schedulable node is able to run machines.
    NoRuntime { nodes: Vec<String> },
    /// Every node with enough capacity has some other obstacle.
    Obstructed {
        /// One reason per node.
        why: Vec<Reason>,
    },
    /// No node has the memory.
    Memory {
        need: String,
        /// The node with most free memory.
        node: Name,
        have: NodeCapacity,
    },
    /// No node has the CPU.
    Cpu {
        need: String,
        /// The node with most free CPU.
        node: Name,
        have: NodeCapacity,
    },
    /// No node has enough of a resource for a whole placement group.
    Shared {
        /// The group's total requirement.
        need: String,
        /// The machines: `3 machines that share the volume uploads`.
        machines: String,
        /// The node with most of the resource free.
        node: Name,
        have: NodeCapacity,
    },
    /// Each resource is free on some node, but not all on one.
    NoSingleNode { cpu: String, memory: String },
}

impl ScheduleError {
    pub fn reason(&self) -> Reason {
        match self {
            Self::Pinned { node, why } => reason!(PinnedNodeUnfit, node, why),
            Self::Unschedulable { reasons } => reason!(NoSchedulableNode, reasons),
            Self::NoRuntime { nodes } => reason!(NoRuntime, nodes.join(", ")),
            Self::Obstructed { why } => Reason::list(why.clone()),
            Self::Memory { need, node, have } | Self::Cpu { need, node, have } => reason!(NoCapacity, need, node, have),
            Self::Shared { need, machines, node, have } => reason!(NoGroupCapacity, need, machines, node, have),
            Self::NoSingleNode { cpu, memory } => reason!(NoSingleNode, cpu, memory),
        }
    }

    /// Rephrases a resource error for a placement group; see [`ScheduleError::Shared`].
    pub fn for_group(self, machines: Option<&str>) -> Self {
        match (self, machines) {
            (ScheduleError::Memory { need, node, have } | ScheduleError::Cpu { need, node, have }, Some(machines)) => {
                ScheduleError::Shared { need, machines: machines.to_owned(), node, have }
            }
            (reason, _) => reason,
        }
    }
}

/// Counts the service's machines on the live nodes of each zone. Nodes without a zone form one zone, so a cluster
/// without zones is spread only by node. Call this before filtering the inventory.
pub fn count_zone_siblings(inventory: &mut Inventory) {
    let mut zones: Vec<(String, u32)> = Vec::new();
    for node in inventory.values().filter(|node| node.alive && node.siblings > 0) {
        match zones.iter_mut().find(|(zone, _)| *zone == node.zone) {
            Some((_, count)) => *count += node.siblings,
            None => zones.push((node.zone.clone(), node.siblings)),
        }
    }
    for node in inventory.values_mut() {
        node.zone_siblings = zones.iter().find(|(zone, _)| *zone == node.zone).map_or(0, |(_, count)| *count);
    }
}

/// Ranks the nodes that can run the machine, best first, and returns at most [`PLACE_CANDIDATES_MAX`].
///
/// Nodes where the machine failed to start come last. Before them come nodes that lack KVM for a VM, or may lack disk
/// space for the image. The rest are ordered by preferred constraints, then by
/// the number of the service's machines in the zone, then on the node, and
/// then by `score`, because spreading over failure domains matters more than free capacity.
pub fn rank_nodes(machine: MachineId, spec: &MachineSpec, inventory: &Inventory) -> Result<Vec<NodeId>, ScheduleError> {
    if let Some(pinned) = spec.pinned {
        return match inventory.get(&pinned) {
            None => Err(ScheduleError::Pinned { node: pinned.short(), why: reason!(ThatNodeRemoved) }),
            Some(node) => match hard_rejection_reason(node, spec) {
                Some(why) => Err(ScheduleError::Pinned { node: node.name.to_string(), why }),
                None => Ok(vec![pinned]),
            },
        };
    }
    let rank = |node: &Candidate| {
        let emulates = spec.options.is_vm() && !node.hypervisor.as_ref().is_some_and(|it| it.has_kvm);
        let penalties = (node.failure_rank, emulates, node.image_fit.is_scarce(), node.missed_preferences);
        let siblings = (node.zone_siblings, node.siblings);
        (penalties, siblings, std::cmp::Reverse(score(node, spec)))
    };
    let rank_unless = |blocker: fn(&Candidate, &MachineSpec) -> Option<Reason>| {
        let mut best: Vec<(_, [u8; 32], NodeId)> = Vec::new();
        for node in inventory.values() {
            let key = rank(node);
            // Most nodes rank too low to be worth a check or a hash.
            if best.get(PLACE_CANDIDATES_MAX - 1).is_some_and(|last| key.cmp(&last.0).is_gt())
                || blocker(node, spec).is_some()
            {
                continue;
            }
            let entry = (key, tie_break(machine, node.id), node.id);
            best.insert(best.partition_point(|other| entry.cmp(other).is_gt()), entry);
            best.truncate(PLACE_CANDIDATES_MAX);
        }
        best
    };
    let mut ranked = rank_unless(rejection_reason);
    if ranked.is_empty() {
        ranked = rank_unless(hard_rejection_reason);
    }
    if ranked.is_empty() {
        return Err(explain_no_fit(spec, inventory));
    }
    Ok(ranked.into_iter().map(|(.., id)| id).collect())
}

fn fits(node: &Candidate, spec: &MachineSpec) -> bool {
    spec.resources.memory_bytes <= node.free.memory_bytes && spec.resources.cpu_millis <= node.free.cpu_millis
}

/// Like [`rejection_reason`], but an image that seems too large counts only after the machine has failed to start on
/// the node. The size estimate may be too high, since files may be sparse.
fn hard_rejection_reason(node: &Candidate, spec: &MachineSpec) -> Option<Reason> {
    let image_fit = if node.failure_rank == 0 { ImageFit::Enough } else { node.image_fit };
    rejection_reason(&Candidate { image_fit, ..node.clone() }, spec)
}

/// Why a node cannot take the machine, phrased to follow the node's name.
pub fn rejection_reason(node: &Candidate, spec: &MachineSpec) -> Option<Reason> {
    if !node.alive {
        Some(reason!(ThatNodeUnreachable))
    } else if let Some(reason) = node.unschedulable {
        Some(reason!(ThatNodeState, reason.reason()))
    } else if let Some(mismatch) = &node.mismatch {
        Some(reason!(ThatNodeState, mismatch.reason()))
    } else if let Some(why) = missing_feature(node, spec).or_else(|| disk_or_version_problem(node)) {
        Some(why)
    } else if !fits(node, spec) {
        Some(reason!(
            ThatNodeFull,
            NodeCapacity::cpu(node.free.cpu_millis.into()),
            NodeCapacity::bytes(node.free.memory_bytes),
            human::cpu(spec.resources.cpu_millis.into()),
            human::bytes(spec.resources.memory_bytes)
        ))
    } else {
        None
    }
}

/// The VM support that a node lacks.
fn missing_feature(node: &Candidate, spec: &MachineSpec) -> Option<Reason> {
    spec.options.unmet_requirement(node.hypervisor.as_ref()).map(|lack| reason!(NodeState, node.name, lack))
}

/// An obstacle other than CPU or memory.
fn disk_or_version_problem(node: &Candidate) -> Option<Reason> {
    if node.outdated {
        return Some(reason!(NodeOutdated, node.name));
    }
    match node.image_fit {
        _ if node.disk_full => Some(reason!(NodeDiskFull, node.name)),
        ImageFit::TooLarge { needed } => Some(image::too_large_message(&node.name, needed)),
        ImageFit::Enough | ImageFit::Scarce => None,
    }
}

/// Scores a node with enough capacity; higher is better. The base is the share of CPU or memory, whichever is smaller,
/// that would remain free (0 to 1000). Memory used beyond guarantees does not count as free, although it is
/// reclaimable.
///
/// Load and pressure lower the score, and having the image raises it. Having copies of the machine's volumes outweighs
/// everything else, since sending a volume may take hours.
fn score(node: &Candidate, spec: &MachineSpec) -> i64 {
    let free_share =
        |free: u64, need: u64, all: u64| ((free.saturating_sub(need)) as f64 / all.max(1) as f64 * 1000.0) as i64;
    let unused = node.available_bytes.map_or(node.free.memory_bytes, |bytes| bytes.min(node.free.memory_bytes));
    let memory = free_share(unused, spec.resources.memory_bytes, node.capacity.memory_bytes);
    let cpu =
        free_share(node.free.cpu_millis.into(), spec.resources.cpu_millis.into(), u64::from(node.capacity.cpu_millis));
    let load = i64::from(node.load_millis.min(4000)) / 20;
    let image = if node.has_image { 150 } else { 0 };
    let copies = if node.has_copies { 2000 } else { 0 };
    memory.min(cpu) + image + copies - load - i64::from(pressure_steps(node)) * PRESSURE_STEP_POINTS
}

/// The pressure of the node's most contended resource, in steps.
fn pressure_steps(node: &Candidate) -> u8 {
    let Pressure { cpu_percent, memory_percent, io_percent } = node.pressure;
    // Count CPU pressure only if the load average is also high. Pressure includes tasks throttled by their machine's
    // CPU limit, even while cores are idle.
    let cpu_percent = if node.load_millis > 1000 { cpu_percent } else { 0 };
    cpu_percent.max(memory_percent).max(io_percent) / PRESSURE_STEP
}

/// Rendezvous hash: equal nodes share machines evenly, and every scheduler breaks the tie alike.
fn tie_break(machine: MachineId, node: NodeId) -> [u8; 32] {
    *blake3::Hasher::new().update(&machine.0).update(&node.0).finalize().as_bytes()
}

/// Lists why nodes are unusable. Nodes outside the tenant's pool come last, since they need no repair.
fn unschedulable_reasons(inventory: &Inventory) -> Reason {
    let (mut reasons, mut outside_pool) = (Vec::new(), Vec::new());
    for Candidate { name, unschedulable: closed, .. } in inventory.values() {
        match closed {
            Some(Unschedulable::Ineligible(reason @ (Ineligible::OtherTenant | Ineligible::NotDedicated))) => {
                outside_pool.push(reason!(NodeState, name, reason.reason()));
            }
            Some(reason) => reasons.push(reason!(NodeState, name, reason.reason())),
            None => reasons.push(reason!(NodeUnreachable, name)),
        }
    }
    reasons.sort_by_key(Reason::to_string);
    outside_pool.sort_by_key(Reason::to_string);
    reasons.append(&mut outside_pool);
    match reasons.len() {
        0 => reason!(NoCandidates),
        1..=NAMED_NODES_MAX => Reason::list(reasons),
        count => reason!(AndMore, Reason::list(reasons[..NAMED_NODES_MAX].to_vec()), count - NAMED_NODES_MAX),
    }
}

/// Names the requirements that exclude all available nodes, but no node, since tenants read the result.
fn explain_mismatches(mismatches: &[&Mismatch]) -> Reason {
    if let Some(mismatch) = mismatches.iter().find(|mismatch| mismatch.needs_approval) {
        return reason!(NoApprovedNode, mismatch.requirement);
    }
    let mut requirements: Vec<Reason> = mismatches.iter().map(|mismatch| mismatch.requirement.clone()).collect();
    requirements.sort_by_key(Reason::to_string);
    requirements.dedup();
    reason!(NoMatchingNode, Reason::list(requirements))
}

/// Reports that a node meets the requirements, but is closed by an operator. Like [`explain_mismatches`], names no node.
fn explain_closed_match(alive: &[&Candidate]) -> Option<Reason> {
    let has_match = |why: &Ineligible| {
        alive.iter().any(|node| node.mismatch.is_none() && node.unschedulable == Some(Unschedulable::Ineligible(*why)))
    };
    let why = [Ineligible::Cordoned, Ineligible::Draining].into_iter().find(has_match)?;
    // A code of its own would need a feature level.
    Some(reason!(NodeState, "but a matching node", why.reason()))
}

fn explain_no_fit(spec: &MachineSpec, inventory: &Inventory) -> ScheduleError {
    let alive: Vec<_> = inventory.values().filter(|node| node.alive).collect();
    let mut schedulable: Vec<_> = alive.iter().filter(|node| node.unschedulable.is_none()).collect();
    let mismatches: Vec<&Mismatch> = schedulable.iter().filter_map(|node| node.mismatch.as_ref()).collect();
    schedulable.retain(|node| node.mismatch.is_none());
    if schedulable.is_empty() && !mismatches.is_empty() {
        let why = std::iter::once(explain_mismatches(&mismatches)).chain(explain_closed_match(&alive)).collect();
        return ScheduleError::Obstructed { why };
    }
    let Some(most_memory) = schedulable.iter().max_by_key(|node| (node.free.memory_bytes, node.id)) else {
        return ScheduleError::Unschedulable { reasons: unschedulable_reasons(inventory) };
    };
    if schedulable.iter().all(|node| node.capacity == Capacity::default()) {
        return ScheduleError::NoRuntime {
            nodes: schedulable.iter().take(3).map(|node| node.name.to_string()).collect(),
        };
    }
    let obstructed: Vec<Reason> = schedulable
        .iter()
        .filter(|node| fits(node, spec))
        .filter_map(|node| missing_feature(node, spec).or_else(|| disk_or_version_problem(node)))
        .take(3)
        .collect();
    if !obstructed.is_empty() {
        return ScheduleError::Obstructed { why: obstructed };
    }
    let most_cpu = schedulable.iter().max_by_key(|node| (node.free.cpu_millis, node.id)).unwrap_or(most_memory);
    let memory = human::bytes(spec.resources.memory_bytes);
    let cpu = human::cpu(spec.resources.cpu_millis.into());
    if most_memory.free.memory_bytes < spec.resources.memory_bytes {
        ScheduleError::Memory {
            need: memory,
            node: most_memory.name.clone(),
            have: NodeCapacity::bytes(most_memory.free.memory_bytes),
        }
    } else if most_cpu.free.cpu_millis < spec.resources.cpu_millis {
        ScheduleError::Cpu {
            need: cpu,
            node: most_cpu.name.clone(),
            have: NodeCapacity::cpu(most_cpu.free.cpu_millis.into()),
        }
    } else {
        ScheduleError::NoSingleNode { cpu, memory }
    }
}

#[cfg(test)]
mod tests;
