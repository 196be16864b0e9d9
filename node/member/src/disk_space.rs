//! Disk space of the host: keeps machines from using up what the node itself needs.
//!
//! Machines share one file system with the node, and the kernel does not limit how much each of them writes. So the node watches
//! the free space, and keeps a reserve: a file that it can give up. When little is left:
//!
//! 1. Nothing is started here, and no scheduler places machines here. The largest machine of the tenant that is furthest
//!    above its share is stopped.
//! 2. Once that machine has ended, and cannot use the space up, the reserve is given up.
//! 3. When even the reserve shrinks, a further machine is stopped.
//!
//! All of it ends when there is enough space again. Writable layers that arrive by moves are admitted together. A move
//! is given up before its layer takes space that the node needs, and its machine stays where it was. (The ledger has
//! space of its own, in its file: `fabric::seams::real`.)
//!
//! This module decides, `smartnode_machines::room` acts, and the reconciler stops the machine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use fabric::human;
use fabric::ids::MachineId;
use fabric::model::{Capacity, NodeState};
use fabric::rpc::Refusal;
use smartnode_storage::space::{DiskSpace, watermarks};

/// The state of the disk space, for the rest of the node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskSpaceState {
    /// Little is left: nothing is started.
    pub full: bool,
    /// Machines that were stopped for that, until there is enough space again.
    pub stopped: BTreeSet<MachineId>,
    /// Machines that are kept down since they have taken too much, each with the reason.
    pub blocked: BTreeMap<MachineId, String>,
}

impl DiskSpaceState {
    /// The state when the daemon starts, so that nothing is started on a nearly full disk before the first look.
    /// Without a reserve, the disk may have been full before: it counts as full until there is space for one.
    pub fn at_start(disk: Option<DiskSpace>, has_reserve: bool) -> Self {
        let before = DiskSpaceState { full: !has_reserve, ..DiskSpaceState::default() };
        let sample = disk.map(|disk| DiskSample { disk, has_reserve, stopping: false });
        DiskSpaceState { full: sample.is_some_and(|sample| is_full(&before, &sample)), ..before }
    }

    /// Whether the node keeps the machine down.
    pub fn blocks(&self, machine: MachineId) -> bool {
        self.stopped.contains(&machine) || self.blocked.contains_key(&machine)
    }

    /// Why nothing new is started on the node.
    pub fn full_error(&self, node: &fabric::model::Name) -> Refusal {
        Refusal::new("disk-full", format!("the disk of {node} is nearly full"))
            .hint("delete machines that fill it, or make room in its data directory")
    }
}

/// Whether a node says by gossip that its disk is full: it has no free disk, and something else free. (One that does not
/// know its own record yet says that nothing is free.)
pub fn reports_full(state: &NodeState) -> bool {
    state.capacity.disk_bytes > 0 && state.free.disk_bytes == 0 && state.free != Capacity::default()
}

/// Bytes of writable layers that are arriving at this node, and are not written yet. Several layers may arrive at once,
/// and each must leave the others their space.
#[derive(Debug, Clone, Default)]
pub struct IncomingBytes(Arc<Mutex<u64>>);

impl IncomingBytes {
    /// Makes a claim for one layer, of no bytes yet.
    pub fn claim(&self) -> SpaceClaim {
        SpaceClaim { incoming: self.clone(), bytes: 0 }
    }

    fn total(&self) -> std::sync::MutexGuard<'_, u64> {
        self.0.lock().expect("no holder of this lock panics")
    }
}

/// One layer's part of [`Coming`], until this is dropped.
#[derive(Debug)]
pub struct SpaceClaim {
    incoming: IncomingBytes,
    bytes: u64,
}

impl SpaceClaim {
    /// Returns how many of the disk's `spare` bytes this layer may use. Claims `needed` bytes for it if they fit, and
    /// none otherwise.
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

/// Input of a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSample {
    /// The file system that machines and the node share.
    pub disk: DiskSpace,
    /// The reserve is there.
    pub has_reserve: bool,
    /// A machine that was stopped for lack of disk space still runs.
    pub stopping: bool,
}

/// The next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskAction {
    /// Nothing.
    Wait,
    /// There is enough space: end everything that was done for lack of it.
    Resume,
    /// There is enough space for a reserve: make it.
    Reserve,
    /// Stop the machine that is to blame. If there is none, give the reserve up.
    Stop,
    /// Give the reserve up.
    Release,
}

/// Decides the next step.
pub fn decide(state: &DiskSpaceState, sample: &DiskSample) -> DiskAction {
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
    // With a reserve, the low mark counts. Without one, half of the space that it gave back may be used: below that,
    // some machine must still be writing.
    let threshold = if sample.has_reserve { marks.low } else { marks.reserve / 2 };
    if free >= threshold || sample.stopping {
        return DiskAction::Wait;
    }
    if sample.has_reserve && !state.stopped.is_empty() { DiskAction::Release } else { DiskAction::Stop }
}

/// Whether the disk counts as full, once the step is done.
pub fn is_full(state: &DiskSpaceState, sample: &DiskSample) -> bool {
    let marks = watermarks(sample.disk.total_bytes);
    sample.disk.free_bytes < if state.full { marks.high } else { marks.low }
}

/// The machine to stop: the one with the largest writable layer, if that is at least as large as the reserve.
pub fn largest(layers: &BTreeMap<MachineId, u64>, total: u64) -> Option<MachineId> {
    let is_large = |bytes: u64| bytes > 0 && bytes >= watermarks(total).reserve;
    let found = layers.iter().filter(|(_, bytes)| is_large(**bytes)).max_by_key(|(id, bytes)| (**bytes, **id));
    found.map(|(id, _)| *id)
}

/// What a tenant has on the disk of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TenantDiskUsage {
    /// Its share; none for a tenant without one.
    pub share_bytes: Option<u64>,
    /// Bytes of its images.
    pub image_bytes: u64,
    /// Bytes of the disks and volumes of its running machines.
    pub machines: BTreeMap<MachineId, u64>,
}

impl TenantDiskUsage {
    /// Whether it has more than its share.
    pub fn is_above_share(&self) -> bool {
        self.share_bytes.is_some_and(|share| self.bytes() > share)
    }

    fn bytes(&self) -> u64 {
        self.machines.values().fold(self.image_bytes, |sum, bytes| sum.saturating_add(*bytes))
    }
}

/// The tenant that pays for a full disk: the one furthest above its share, or else the one that has most.
pub fn worst_offender(tenants: &[TenantDiskUsage]) -> Option<&TenantDiskUsage> {
    tenants.iter().max_by_key(|it| (it.share_bytes.map_or(0, |share| it.bytes().saturating_sub(share)), it.bytes()))
}

/// Why a machine is down, in words for users.
pub fn full_message(free: u64, was_stopped: bool) -> String {
    let free = human::bytes(free);
    match was_stopped {
        true => {
            format!("disk full: stopped, since its disk takes most and {free} are left; it starts when there is room")
        }
        false => format!("disk full: not started while {free} are left; it starts when there is room"),
    }
}

#[cfg(test)]
mod tests;
