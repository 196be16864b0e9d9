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
use smartnode_storage::space::{DiskSpace, marks};

/// The state of the disk space, for the rest of the node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Room {
    /// Little is left: nothing is started.
    pub full: bool,
    /// Machines that were stopped for that, until there is enough space again.
    pub held: BTreeSet<MachineId>,
    /// Machines that are kept down since they have taken too much, each with the reason.
    pub barred: BTreeMap<MachineId, String>,
}

impl Room {
    /// The state when the daemon starts, so that nothing is started on a nearly full disk before the first look.
    /// Without a reserve, the disk may have been full before: it counts as full until there is space for one.
    pub fn at_start(disk: Option<DiskSpace>, reserve: bool) -> Self {
        let before = Room { full: !reserve, ..Room::default() };
        let look = disk.map(|disk| Look { disk, reserve, stopping: false });
        Room { full: look.is_some_and(|look| is_full(&before, &look)), ..before }
    }

    /// Whether the node keeps the machine down.
    pub fn holds(&self, machine: MachineId) -> bool {
        self.held.contains(&machine) || self.barred.contains_key(&machine)
    }

    /// Why nothing new is started on the node.
    pub fn refusal(&self, node: &fabric::model::Name) -> Refusal {
        Refusal::new("disk-full", format!("the disk of {node} is nearly full"))
            .hint("delete machines that fill it, or make room in its data directory")
    }
}

/// Whether a node says by gossip that its disk is full: it has no free disk, and something else free. (One that does not
/// know its own record yet says that nothing is free.)
pub fn says_full(said: &NodeState) -> bool {
    said.capacity.disk_bytes > 0 && said.free.disk_bytes == 0 && said.free != Capacity::default()
}

/// Bytes of writable layers that are arriving at this node, and are not written yet. Several layers may arrive at once,
/// and each must leave the others their space.
#[derive(Debug, Clone, Default)]
pub struct Coming(Arc<Mutex<u64>>);

impl Coming {
    /// Makes a claim for one layer, of no bytes yet.
    pub fn claim(&self) -> Claim {
        Claim { coming: self.clone(), bytes: 0 }
    }

    fn total(&self) -> std::sync::MutexGuard<'_, u64> {
        self.0.lock().expect("no holder of this lock panics")
    }
}

/// One layer's part of [`Coming`], until this is dropped.
#[derive(Debug)]
pub struct Claim {
    coming: Coming,
    bytes: u64,
}

impl Claim {
    /// Returns how many of the disk's `spare` bytes this layer may use. Claims `needed` bytes for it if they fit, and
    /// none otherwise.
    pub fn ask(&mut self, needed: u64, spare: u64) -> u64 {
        let mut total = self.coming.total();
        let others = *total - self.bytes;
        let room = spare.saturating_sub(others);
        self.bytes = if needed <= room { needed } else { 0 };
        *total = others + self.bytes;
        room
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        *self.coming.total() -= self.bytes;
    }
}

/// Input of a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Look {
    /// The file system that machines and the node share.
    pub disk: DiskSpace,
    /// The reserve is there.
    pub reserve: bool,
    /// A machine that was stopped for lack of disk space still runs.
    pub stopping: bool,
}

/// The next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Nothing.
    Rest,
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
pub fn decide(room: &Room, look: &Look) -> Step {
    let marks = marks(look.disk.total_bytes);
    let free = look.disk.free_bytes;
    if free >= marks.high {
        let lacks_reserve = !look.reserve && marks.reserve > 0;
        return if room.full {
            Step::Resume
        } else if lacks_reserve {
            Step::Reserve
        } else {
            Step::Rest
        };
    }
    // With a reserve, the low mark counts. Without one, half of the space that it gave back may be used: below that,
    // some machine must still be writing.
    let line = if look.reserve { marks.low } else { marks.reserve / 2 };
    if free >= line || look.stopping {
        return Step::Rest;
    }
    if look.reserve && !room.held.is_empty() { Step::Release } else { Step::Stop }
}

/// Whether the disk counts as full, once the step is done.
pub fn is_full(room: &Room, look: &Look) -> bool {
    let marks = marks(look.disk.total_bytes);
    look.disk.free_bytes < if room.full { marks.high } else { marks.low }
}

/// The machine to stop: the one with the largest writable layer, if that is at least as large as the reserve.
pub fn largest(layers: &BTreeMap<MachineId, u64>, total: u64) -> Option<MachineId> {
    let worth = |bytes: u64| bytes > 0 && bytes >= marks(total).reserve;
    let found = layers.iter().filter(|(_, bytes)| worth(**bytes)).max_by_key(|(id, bytes)| (**bytes, **id));
    found.map(|(id, _)| *id)
}

/// What a tenant has on the disk of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Taker {
    /// Its share; none for a tenant without one.
    pub share_bytes: Option<u64>,
    /// Bytes of its images.
    pub image_bytes: u64,
    /// Bytes of the disks and volumes of its running machines.
    pub machines: BTreeMap<MachineId, u64>,
}

impl Taker {
    /// Whether it has more than its share.
    pub fn is_above_share(&self) -> bool {
        self.share_bytes.is_some_and(|share| self.bytes() > share)
    }

    fn bytes(&self) -> u64 {
        self.machines.values().fold(self.image_bytes, |sum, bytes| sum.saturating_add(*bytes))
    }
}

/// The tenant that pays for a full disk: the one furthest above its share, or else the one that has most.
pub fn to_blame(tenants: &[Taker]) -> Option<&Taker> {
    tenants.iter().max_by_key(|it| (it.share_bytes.map_or(0, |share| it.bytes().saturating_sub(share)), it.bytes()))
}

/// Why a machine is down, in words for users.
pub fn words(free: u64, held: bool) -> String {
    let free = human::bytes(free);
    match held {
        true => {
            format!("disk full: stopped, since its disk takes most and {free} are left; it starts when there is room")
        }
        false => format!("disk full: not started while {free} are left; it starts when there is room"),
    }
}

#[cfg(test)]
mod tests;
