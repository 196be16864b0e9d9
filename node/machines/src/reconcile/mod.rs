//! Decides what a node does about its machines: a pure function from desired and observed state to actions.
//!
//! Wake-ups carry no data: each run compares everything, so that normal operation, a restart of the daemon and the
//! recovery from a crash are one path. A machine is stopped or destroyed only on a positive record that names another
//! owner or asks for it, never because a record is absent: if there is none, the node asks the ledger first.
//!
//! The disk of a machine that this node does not own any more is destroyed only if this node itself moved the machine
//! away, or if the machine is to be deleted. Any other such disk may hold data that its machine has lost: it is kept
//! aside. A disk of unknown epoch (its launch record is damaged) is neither started nor taken for a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::ids::{MachineId, NodeId};
use fabric::model::{Capacity, Desired, MachineRecord, MachineSpec, Placement, Restart};
use smartnode_member::disk_space::DiskSpaceState;
use smartnode_runtime::{INCOMING_EPOCH, Limits};

pub mod backoff;
pub mod driver;
mod image;
pub mod locks;

/// The state of a machine on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// It has a disk here and no process.
    Down,
    /// Its supervisor lives: it runs, or waits for its next start by the restart policy.
    Up,
    /// Its supervisor lives and holds it frozen.
    Frozen,
    /// Its program has ended with this exit code, and its restart policy does not start it again.
    Exited(i32),
    /// It could not be started, or ended with its lease or its host.
    Failed,
    /// Killed with its supervisor or its host: its program has not ended by itself, so its restart policy was not
    /// applied.
    Lost,
    /// Down, and its launch record is damaged: the epoch of its disk is unknown.
    Damaged,
    /// Its supervisor lives, and its launch record is damaged: its epoch is unknown.
    Unrecorded,
}

/// A machine as the runtime found it on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalMachine {
    /// The epoch at which it was last started here.
    pub epoch: u64,
    /// The number of requested restarts as of its last start.
    pub restarts: u64,
    /// The limits in force; none when its launch record is damaged.
    pub limits: Option<Limits>,
    /// Its state.
    pub phase: Phase,
}

/// How current the ledger replica is on which this node decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// No linearizable read has succeeded since the daemon started: the replica may be older than the stop, deletion,
    /// move or takeover of a machine.
    Unknown,
    /// As `Unknown`, and no voter was reachable for a while: the node uses its local replica, but starts only machines
    /// whose disk is here.
    Isolated,
    /// A linearizable read has succeeded since the daemon started.
    Current,
}

/// Everything that the decision needs.
#[derive(Debug)]
pub struct Inputs<'a> {
    /// This node.
    pub me: NodeId,
    /// Records that name this node as owner, former owner or destination, and those of other machines that the runtime
    /// has.
    pub records: &'a BTreeMap<MachineId, MachineRecord>,
    /// The machines that the runtime has.
    pub locals: &'a BTreeMap<MachineId, LocalMachine>,
    /// Machines that an action or a move works on now: left alone.
    pub busy: &'a BTreeSet<MachineId>,
    /// Machines without a record, as a linearizable read has confirmed.
    pub known_absent: &'a BTreeSet<MachineId>,
    /// Machines that lost their supervisor and are to wait before their next start.
    pub waiting: &'a BTreeSet<MachineId>,
    /// Machines with a volume that is being filled from another one: they start after that.
    pub filling: &'a BTreeSet<MachineId>,
    /// Machines that this node itself has moved away, with the epoch of the disk that is left here: the destination has
    /// its data.
    pub moved: &'a BTreeSet<(MachineId, u64)>,
    /// Whether the host's disk is full, and which machines are stopped for that.
    pub disk_space: &'a DiskSpaceState,
    /// The resources that the host offers to machines.
    pub offered: Capacity,
    /// This node holds a lease whose revision covers the records: exclusive machines may start.
    pub leased: bool,
    /// How current the records are.
    pub view: Freshness,
    /// The cluster's time, Unix milliseconds: a machine that failed is not tried again before its back-off is over.
    pub now_ms: u64,
}

/// One step. Each is idempotent: the next run looks again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Prepare the disk and start at this epoch.
    Start {
        /// The machine.
        machine: MachineId,
        /// The epoch to start at.
        epoch: u64,
        /// First keep aside the disk that is here from an earlier epoch.
        clean: bool,
    },
    /// Tell the ledger that it runs.
    Confirm(MachineId, u64),
    /// Tell the ledger that its program has ended and is not to run again, wherever the machine goes.
    RecordExit {
        /// The machine.
        machine: MachineId,
        /// The epoch at which it ran.
        epoch: u64,
        /// The number of requested restarts as of that run.
        restarts: u64,
        /// Its exit code.
        code: i32,
    },
    /// Stop and start again, on request.
    Restart(MachineId),
    /// Change its limits while it runs.
    Resize(MachineId),
    /// Stop, keep the disk.
    Stop(MachineId),
    /// Stop, destroy the disk, then tell the ledger so.
    Destroy(MachineId, u64),
    /// The user deleted it: nothing is left here, tell the ledger.
    Forget(MachineId, u64),
    /// Another node owns it: stop it, keep its disk aside.
    Quarantine(MachineId),
    /// It was moved away and runs elsewhere, or is to be deleted: destroy the disk here.
    Discard(MachineId),
    /// No record names it: ask the ledger, linearizably.
    VerifyAbsent(MachineId),
    /// This node has a lease again: let it run.
    Thaw(MachineId),
}

/// Compares and decides.
pub fn decide(inputs: &Inputs<'_>) -> Vec<Action> {
    if inputs.view == Freshness::Unknown {
        return Vec::new();
    }
    let ids: BTreeSet<_> = inputs.records.keys().chain(inputs.locals.keys()).copied().collect();
    ids.into_iter().filter(|id| !inputs.busy.contains(id)).filter_map(|id| decide_one(inputs, id)).collect()
}

fn decide_one(inputs: &Inputs<'_>, id: MachineId) -> Option<Action> {
    let local = inputs.locals.get(&id);
    let Some(record) = inputs.records.get(&id) else {
        // No record is known. The disk is given up only once a linearizable read has found none, and is then kept aside
        // for a while.
        local?;
        return Some(if inputs.known_absent.contains(&id) { Action::Quarantine(id) } else { Action::VerifyAbsent(id) });
    };
    match &record.placement {
        Some(placement) if placement.node == inputs.me => decide_owned(inputs, record, placement, local),
        Some(placement) => decide_foreign(inputs, record, placement, *local?),
        // The machine is between two owners: the former one stops it at the record that released it.
        None => (*local?).stale(record.epoch).then_some(Action::Stop(id)),
    }
}

impl LocalMachine {
    fn is_running(self) -> bool {
        matches!(self.phase, Phase::Up | Phase::Frozen | Phase::Unrecorded)
    }
    fn stale(self, epoch: u64) -> bool {
        self.is_running() && self.epoch <= epoch
    }
}

fn decide_owned(
    inputs: &Inputs<'_>,
    record: &MachineRecord,
    placement: &Placement,
    local: Option<&LocalMachine>,
) -> Option<Action> {
    let id = record.id;
    if inputs.moved.range((id, placement.epoch)..=(id, u64::MAX)).next().is_some() {
        return None; // our view is older than the SWITCH by which it left: wait for the record
    }
    if record.desired == Desired::Deleted {
        return Some(match local {
            Some(_) => Action::Destroy(id, placement.epoch),
            None => Action::Forget(id, placement.epoch),
        });
    }
    let may_try = may_try(inputs, record);
    match (local, record.desired) {
        (Some(LocalMachine { phase: Phase::Damaged, .. }), _) => {
            // It stays as it is, unless a move brings the machine's disk: this one is an old copy then, and is kept aside.
            let adopt = match record.desired {
                Desired::Stopped => Action::Confirm(id, placement.epoch),
                _ => Action::Start { machine: id, epoch: placement.epoch, clean: false },
            };
            (is_moved_in(inputs, placement) && !placement.fresh && may_try).then_some(adopt)
        }
        (Some(local), Desired::Stopped) if local.is_running() => Some(Action::Stop(id)),
        // A stopped machine is confirmed, too: a client may be waiting for its move or placement.
        (_, Desired::Stopped) if !placement.confirmed && may_try => Some(Action::Confirm(id, placement.epoch)),
        (_, Desired::Stopped) => None,
        // The host's disk is full, and the machine would write to it.
        (Some(local), _) if inputs.disk_space.blocks(id) => local.is_running().then_some(Action::Stop(id)),
        // Its disk is not here: the machine may have been deleted, and its disk destroyed, since our replica was
        // written.
        (None, _) if inputs.view == Freshness::Isolated => None,
        (None, _) => may_try.then_some(Action::Start { machine: id, epoch: placement.epoch, clean: false }),
        (Some(local), _) => decide_with_disk(inputs, record, placement, *local),
    }
}

fn is_leased(inputs: &Inputs<'_>, record: &MachineRecord) -> bool {
    !record.spec.exclusive || inputs.leased
}

/// Whether the machine may start now, as far as that does not depend on its disk here.
fn may_try(inputs: &Inputs<'_>, record: &MachineRecord) -> bool {
    is_leased(inputs, record) && record.not_before_ms <= inputs.now_ms && !inputs.filling.contains(&record.id)
}

/// Whether a move from another node brings the machine here: a disk that is here already is an old copy then.
fn is_moved_in(inputs: &Inputs<'_>, placement: &Placement) -> bool {
    !placement.confirmed && placement.previous.is_some_and(|previous| previous.node != inputs.me)
}

/// Whether a guest that is in this node's memory goes on in this placement: a live move has brought it, or it `has_left` by one
/// and was given back before it ran there.
pub fn can_resume(record: &MachineRecord, placement: &Placement, local: LocalMachine, has_left: bool) -> bool {
    let is_back = has_left && local.phase == Phase::Frozen && local.epoch + 2 == placement.epoch;
    let is_moved = !placement.fresh && !placement.confirmed && placement.previous.is_some();
    record.spec.options.is_vm() && is_moved && (is_back || (local.epoch == INCOMING_EPOCH && local.limits.is_some()))
}

/// Decides about a machine that is to run here, and has a disk here.
fn decide_with_disk(
    inputs: &Inputs<'_>,
    record: &MachineRecord,
    placement: &Placement,
    local: LocalMachine,
) -> Option<Action> {
    let id = record.id;
    let may_start = may_try(inputs, record) && !inputs.disk_space.full;
    let start = |clean| may_start.then_some(Action::Start { machine: id, epoch: placement.epoch, clean });
    if local.phase == Phase::Unrecorded {
        // It goes on: what is not known of it is no reason to stop it.
        return is_moved_in(inputs, placement).then_some(Action::Stop(id));
    }
    if local.epoch < placement.epoch {
        return match local.is_running() {
            true if can_resume(record, placement, local, inputs.moved.contains(&(id, local.epoch))) => {
                // Even on a full disk: the guest stands until it goes on, or goes back.
                may_try(inputs, record).then_some(Action::Start { machine: id, epoch: placement.epoch, clean: false })
            }
            true => Some(Action::Stop(id)),
            // The same for the disk that it would begin with.
            false if placement.fresh && inputs.view == Freshness::Isolated => None,
            false => start(placement.fresh),
        };
    }
    match local.phase {
        Phase::Up | Phase::Frozen if local.restarts < record.restarts && !inputs.filling.contains(&id) => {
            Some(Action::Restart(id))
        }
        Phase::Down => start(false),
        Phase::Failed | Phase::Lost if restarts_when_lost(record) && !inputs.waiting.contains(&id) => start(false),
        Phase::Exited(_) | Phase::Failed | Phase::Lost if local.restarts < record.restarts => start(false),
        Phase::Frozen if is_leased(inputs, record) && placement.moving.is_none() => Some(Action::Thaw(id)),
        Phase::Up | Phase::Exited(_) | Phase::Failed | Phase::Lost if !placement.confirmed => {
            Some(Action::Confirm(id, placement.epoch))
        }
        // It runs. The ledger still says that it waits, for its absent node or for another one: the confirmation ends
        // that.
        Phase::Up if record.wait_reason.is_some() || record.spec.options.history.abandoned_disk_in(placement.epoch) => {
            Some(Action::Confirm(id, placement.epoch))
        }
        // Last, since it may be tried for long: memory that is in use is not taken away.
        Phase::Up | Phase::Frozen
            if local.limits.is_some_and(|current| current != limits(&record.spec, inputs.offered)) =>
        {
            Some(Action::Resize(id))
        }
        Phase::Exited(code) => {
            Some(Action::RecordExit { machine: id, epoch: local.epoch, restarts: local.restarts, code })
        }
        _ => None,
    }
}

/// The limits of a machine on a host that offers this capacity: a machine without a cap of its own may use all of it.
pub fn limits(spec: &MachineSpec, offered: Capacity) -> Limits {
    let mut resources = spec.resources;
    if spec.options.is_vm() {
        resources.burst_memory_bytes = Some(spec.guest_cap_bytes());
    }
    resources.burst_cpu_millis.get_or_insert(offered.cpu_millis.max(resources.cpu_millis));
    resources.burst_memory_bytes.get_or_insert(offered.memory_bytes.max(resources.memory_bytes));
    Limits { resources, restart: spec.restart }
}

/// Whether its policy wants it started again after it was killed with its supervisor, or could not be started.
fn restarts_when_lost(record: &MachineRecord) -> bool {
    record.spec.restart != Restart::Never
}

/// Machines that lost their supervisor, or ended with their host, and are to be started again here. Between failed
/// starts, the ledger sets the pause.
fn lost(inputs: &Inputs<'_>) -> BTreeSet<MachineId> {
    let is_lost = |id: &MachineId, local: &LocalMachine| {
        let record = inputs.records.get(id).filter(|record| record.desired == Desired::Running);
        let here = |placement: Placement| placement.node == inputs.me && placement.epoch == local.epoch;
        record.is_some_and(|record| {
            (local.phase == Phase::Lost || (local.phase == Phase::Failed && record.failures == 0))
                && restarts_when_lost(record)
                && record.placement.is_some_and(here)
        })
    };
    inputs.locals.iter().filter(|(id, local)| is_lost(id, local)).map(|(id, _)| *id).collect()
}

/// Time until the first of this node's failed machines may be tried again.
fn next_retry_in(records: &BTreeMap<MachineId, MachineRecord>, me: NodeId, now_ms: u64) -> Option<Duration> {
    let is_local = |record: &&MachineRecord| record.placement.is_some_and(|placement| placement.node == me);
    let left_ms = |record: &MachineRecord| record.not_before_ms.checked_sub(now_ms).filter(|left_ms| *left_ms > 0);
    records.values().filter(is_local).filter_map(left_ms).min().map(Duration::from_millis)
}

fn decide_foreign(
    inputs: &Inputs<'_>,
    record: &MachineRecord,
    placement: &Placement,
    local: LocalMachine,
) -> Option<Action> {
    let id = record.id;
    if placement.moving.is_some_and(|moving| moving.to == inputs.me) {
        return None; // prepared here, not ours yet: the move's own driver decides
    }
    if local.epoch >= placement.epoch {
        return None; // our view is older than what runs here: wait for the record
    }
    if local.is_running() {
        return Some(Action::Stop(id));
    }
    match placement.previous {
        // It has waited for a guest in vain, and has nothing of it.
        _ if record.spec.options.is_vm() && local.epoch == INCOMING_EPOCH && local.limits.is_some() => {
            Some(Action::Discard(id))
        }
        // The new owner has not confirmed that it runs: the disk here may still be the only good one.
        Some(previous) if previous.node == inputs.me && !placement.confirmed && !placement.fresh => None,
        _ if record.desired == Desired::Deleted => Some(Action::Discard(id)),
        // This node moved the machine away, and according to the ledger its disk is still in use there.
        _ if !placement.fresh && inputs.moved.contains(&(id, local.epoch)) => Some(Action::Discard(id)),
        _ => Some(Action::Quarantine(id)),
    }
}

#[cfg(test)]
mod tests;
