//! Keeps machines from exhausting the disk space that the node itself needs.
//!
//! Machines share one file system with the node, without kernel quotas. So the node monitors free space and keeps a
//! preallocated reserve file that it can delete. When space runs low:
//!
//! 1. No machine is started or scheduled here. The largest machine of the tenant furthest above its disk share is
//!    stopped.
//! 2. The reserve is released, but only after that machine has exited and can no longer fill the freed space.
//! 3. If free space keeps shrinking, another machine is stopped.
//!
//! These measures end once there is enough space again. The ledger separately preallocates space in its own file.
//!
//! Machines that are moving to this node share one budget for their writable layers. A move that would exceed it is
//! aborted, and the machine stays on its source node.
//!
//! This module only makes the decisions. `smartnode_agent::disk_space` applies them, and the reconciler stops the
//! machine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::model::{Capacity, NodeState};
use fabric::{Code, MachineId, NodeCapacity, Refusal};
use parking_lot::Mutex;
use smartnode_data_io::space::{DiskSpace, watermarks};

/// The disk space state, published to the rest of the node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskSpaceState {
    /// Space is low, so no machine is started.
    pub full: bool,
    /// Machines stopped for lack of space, until there is enough again.
    pub stopped: BTreeSet<MachineId>,
    /// Machines that may not run because they exceed a tenant limit, each with the reason.
    pub blocked: BTreeMap<MachineId, String>,
}

impl DiskSpaceState {
    /// The state before the first poll, so that no machine starts on a nearly full disk. A missing reserve file
    /// suggests that the disk was full before the restart, so it then counts as full until free space reaches the high
    /// watermark.
    pub fn at_start(disk: Option<DiskSpace>, has_reserve: bool) -> Self {
        let before = DiskSpaceState { full: !has_reserve, ..DiskSpaceState::default() };
        let sample = disk.map(|disk| DiskSample { disk, has_reserve, stopping: false });
        DiskSpaceState { full: sample.is_some_and(|sample| is_disk_full(&before, &sample)), ..before }
    }

    /// Whether the machine is prevented from running, by low disk space or by a tenant limit.
    pub fn blocks(&self, machine: MachineId) -> bool {
        self.stopped.contains(&machine) || self.blocked.contains_key(&machine)
    }

    /// The error for a start on a node with a full disk.
    pub fn full_error(&self, node: &fabric::model::Name) -> Refusal {
        Refusal::new(Code::DiskFull, format!("disk on {node} is nearly full"))
            .hint("delete machines with large disks, or free up space in the node's data directory")
    }
}

/// Whether a node's gossip shows a full disk. Zero for all free resources does not count: a node reports that until it
/// has read its own ledger record.
pub fn reports_disk_full(state: &NodeState) -> bool {
    state.capacity.disk_bytes > 0 && state.free.disk_bytes == 0 && state.free != Capacity::default()
}

/// Total bytes that incoming migrations have yet to write, so that concurrent migrations do not count on the same free
/// space.
#[derive(Debug, Clone, Default)]
pub struct IncomingBytes(Arc<Mutex<u64>>);

impl IncomingBytes {
    /// Creates an empty claim for one layer.
    pub fn claim(&self) -> SpaceClaim {
        SpaceClaim { incoming: self.clone(), bytes: 0 }
    }

    fn total(&self) -> parking_lot::MutexGuard<'_, u64> {
        self.0.lock()
    }
}

/// One layer's share of [`IncomingBytes`], released on drop.
#[derive(Debug)]
pub struct SpaceClaim {
    incoming: IncomingBytes,
    bytes: u64,
}

impl SpaceClaim {
    /// Sets this claim to `needed` bytes if they fit, and to zero otherwise. Returns the bytes available to this claim:
    /// `spare` minus all other claims.
    pub fn try_reserve(&mut self, needed: u64, spare: u64) -> u64 {
        let mut total = self.incoming.total();
        let others = *total - self.bytes;
        let available = spare.saturating_sub(others);
        self.bytes = if needed <= available { needed } else { 0 };
        *total = others + self.bytes;
        available
    }
}

impl Drop for SpaceClaim {
    fn drop(&mut self) {
        *self.incoming.total() -= self.bytes;
    }
}

/// The input of [`decide_disk_action`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSample {
    /// The file system that machines and the node share.
    pub disk: DiskSpace,
    pub has_reserve: bool,
    /// Whether a machine that is being stopped for lack of disk space has not exited yet.
    pub stopping: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskAction {
    Wait,
    /// There is enough space again: lift all restrictions.
    Resume,
    /// Allocate the reserve.
    Reserve,
    /// Stop the machine that is filling the disk. If there is no such machine, release the reserve.
    Stop,
    /// Release the reserve.
    Release,
}

pub fn decide_disk_action(state: &DiskSpaceState, sample: &DiskSample) -> DiskAction {
    let marks = watermarks(sample.disk.total_bytes);
    let free = sample.disk.free_bytes;
    if free >= marks.high {
        let lacks_reserve = !sample.has_reserve && marks.reserve > 0;
        return if state.full {
            DiskAction::Resume
        } else if lacks_reserve {
            DiskAction::Reserve
        } else {
            DiskAction::Wait
        };
    }
    // While the reserve file exists, act below the low watermark. After its release, act once half of the released
    // space is gone, which means that some machine is still writing.
    let threshold = if sample.has_reserve { marks.low } else { marks.reserve / 2 };
    if free >= threshold || sample.stopping {
        return DiskAction::Wait;
    }
    if sample.has_reserve && !state.stopped.is_empty() { DiskAction::Release } else { DiskAction::Stop }
}

/// Whether the disk counts as full: from falling below the low watermark until it reaches the high one again.
pub fn is_disk_full(state: &DiskSpaceState, sample: &DiskSample) -> bool {
    let marks = watermarks(sample.disk.total_bytes);
    sample.disk.free_bytes < if state.full { marks.high } else { marks.low }
}

/// The machine to stop: the one with the largest writable layer, if that is at least as large as the reserve.
pub fn machine_to_stop_for_space(layers: &BTreeMap<MachineId, u64>, total: u64) -> Option<MachineId> {
    let is_large = |bytes: u64| bytes > 0 && bytes >= watermarks(total).reserve;
    let found = layers.iter().filter(|(_, bytes)| is_large(**bytes)).max_by_key(|(id, bytes)| (**bytes, **id));
    found.map(|(id, _)| *id)
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TenantDiskUsage {
    /// `None` if the tenant has no disk share.
    pub share_bytes: Option<u64>,
    pub image_bytes: u64,
    /// Disk and volume bytes of each running machine.
    pub machines: BTreeMap<MachineId, u64>,
}

impl TenantDiskUsage {
    pub fn is_above_share(&self) -> bool {
        self.share_bytes.is_some_and(|share| self.bytes() > share)
    }

    fn bytes(&self) -> u64 {
        self.machines.values().fold(self.image_bytes, |sum, bytes| sum.saturating_add(*bytes))
    }
}

/// The tenant held responsible for a full disk: the one furthest above its share, or else the largest user.
pub fn worst_disk_offender(tenants: &[TenantDiskUsage]) -> Option<&TenantDiskUsage> {
    tenants.iter().max_by_key(|it| (it.share_bytes.map_or(0, |share| it.bytes().saturating_sub(share)), it.bytes()))
}

/// The user-facing reason why a machine is down.
pub fn disk_full_message(free: u64, was_stopped: bool) -> String {
    let free = NodeCapacity::bytes(free);
    match was_stopped {
        true => fabric::reason!(DiskFullStopped, free).to_string(),
        false => fabric::reason!(DiskFullNotStarted, free).to_string(),
    }
}

#[cfg(test)]
mod tests;
