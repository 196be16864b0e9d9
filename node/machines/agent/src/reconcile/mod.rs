//! Decides what a node does with its machines: a pure function from desired and observed state to actions.
//!
//! Each pass compares the full state, regardless of what triggered it, so normal operation, daemon restarts and crash
//! recovery share one code path. A machine is stopped or destroyed only if its ledger record requests that or names
//! another owner. If the record is missing, the node first verifies that with a linearizable read.
//!
//! When this node no longer owns a machine, it destroys the local disk only if it moved the machine away or the machine
//! is being deleted. Otherwise the disk may hold data that the new owner lacks, so it is quarantined. So is the disk of a
//! replica that its service has deleted, which no user asked for.
//!
//! Each placement of a machine has an increasing epoch, which the runtime saves in the machine's launch record. If that
//! record is damaged, the machine is neither started on that disk nor given a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::model::{Capacity, Desired, MachineRecord, MachineSpec, Placement, Restart};
use fabric::{MachineId, NodeId};
use smartnode_cluster::DiskSpaceState;
use smartnode_runtime::{INCOMING_EPOCH, Limits, ObservedMachine};

pub(crate) mod backoff;
pub(crate) mod waivers;

/// The state of a machine on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// A disk exists, but no process.
    Down,
    /// The supervisor is alive; the machine runs or waits for a restart.
    Up,
    /// The supervisor is alive and keeps the machine frozen.
    Frozen,
    /// The process exited with this code, and the restart policy does not restart it.
    Exited(i32),
    /// The machine failed to start, or was terminated by lease expiry or host shutdown.
    Failed,
    /// Killed with its supervisor or host, so the restart policy has not been applied.
    Lost,
    /// Down, and its launch record is damaged: the epoch of its disk is unknown.
    Damaged,
    /// The supervisor is alive, but the launch record is damaged, so the epoch is unknown.
    UpDamaged,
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
    pub phase: Phase,
}

/// How up to date the local ledger replica is known to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// No linearizable read has succeeded since the daemon started: the replica may be older than the stop, deletion,
    /// move or takeover of a machine.
    Unknown,
    /// Like `Unknown`, but no voter has been reachable for a while. The node uses its local replica, but starts only
    /// machines whose disk is here.
    Isolated,
    /// A linearizable read has succeeded since the daemon started.
    Current,
}

/// The desired and observed state that [`decide`] compares.
#[derive(Debug)]
pub(crate) struct Inputs<'a> {
    pub me: NodeId,
    /// Records of all machines in `locals`, and of machines that have this node as owner, former owner or move
    /// destination.
    pub records: &'a BTreeMap<MachineId, MachineRecord>,
    /// The machines that exist in the local runtime.
    pub locals: &'a BTreeMap<MachineId, LocalMachine>,
    /// Machines with an action or move in progress, which are skipped.
    pub busy: &'a BTreeSet<MachineId>,
    /// Machines without a record, as a linearizable read has confirmed.
    pub known_absent: &'a BTreeSet<MachineId>,
    /// Machines in backoff after losing their supervisor.
    pub backing_off: &'a BTreeSet<MachineId>,
    /// Machines that must wait until one of their volumes is filled from another volume.
    pub filling: &'a BTreeSet<MachineId>,
    /// The machines in `filling` that mount a volume whose content is being replaced by a restore.
    pub restoring: &'a BTreeSet<MachineId>,
    /// Machines that this node has moved away, each with the epoch of the leftover local disk. The destination has that
    /// disk's data.
    pub moved_away: &'a BTreeSet<(MachineId, u64)>,
    /// Whether the host's disk is full, and which machines are stopped for that.
    pub disk_space: &'a DiskSpaceState,
    /// The resources that the host offers to machines.
    pub offered: Capacity,
    /// Whether exclusive machines may start: this node holds a lease, and `records` is at least as recent as its grant.
    pub has_lease: bool,
    /// Exclusive machines that may start without a lease.
    pub waived: &'a BTreeSet<MachineId>,
    pub freshness: Freshness,
    /// Cluster time in Unix milliseconds, used to check the backoff of failed machines.
    pub now_ms: u64,
}

/// One idempotent step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Prepare the disk and start at this epoch.
    Start {
        machine: MachineId,
        epoch: u64,
        /// First quarantine the local disk from an earlier epoch.
        fresh_disk: bool,
    },
    /// Confirm the placement in the ledger.
    Confirm(MachineId, u64),
    /// Record in the ledger that the process has exited and must not run again on any node.
    RecordExit {
        machine: MachineId,
        /// The epoch at which it ran.
        epoch: u64,
        /// The number of requested restarts as of that run.
        restarts: u64,
        code: i32,
    },
    /// Stop and start the machine, because a restart was requested.
    Restart(MachineId),
    /// Change a running machine's limits.
    Resize(MachineId),
    /// Stop, keep the disk.
    Stop(MachineId),
    /// Stop, destroy the disk, then report that to the ledger.
    Destroy(MachineId, u64),
    /// Like `Destroy`, but quarantine the disk.
    Retire(MachineId, u64),
    /// Report to the ledger that nothing of a deleted machine is left here.
    Forget(MachineId, u64),
    /// Another node owns the machine: stop it and quarantine its disk.
    Quarantine(MachineId),
    /// Destroy the local disk of a machine that was moved away or is being deleted.
    Discard(MachineId),
    /// The machine has no record: verify that with a linearizable read.
    VerifyAbsent(MachineId),
    /// Thaw the machine, since this node has a lease again.
    Thaw(MachineId),
    Waiver(MachineId, waivers::WaiverStep),
}

impl Action {
    pub(crate) fn machine(&self) -> MachineId {
        match self {
            Action::Start { machine, .. }
            | Action::RecordExit { machine, .. }
            | Action::Confirm(machine, _)
            | Action::Restart(machine)
            | Action::Resize(machine)
            | Action::Stop(machine)
            | Action::Destroy(machine, _)
            | Action::Retire(machine, _)
            | Action::Forget(machine, _)
            | Action::Quarantine(machine)
            | Action::Discard(machine)
            | Action::VerifyAbsent(machine)
            | Action::Waiver(machine, _)
            | Action::Thaw(machine) => *machine,
        }
    }
}

/// The part of an observed machine that the decision needs.
pub fn local_machine(observed: &ObservedMachine) -> LocalMachine {
    use fabric::model::MachineState::{Exited, Failed, Frozen};
    let phase = match observed.status.state {
        _ if observed.image.is_none() && observed.is_up() => Phase::UpDamaged,
        Frozen => Phase::Frozen,
        _ if observed.image.is_none() => Phase::Damaged,
        Failed if observed.lost => Phase::Lost,
        Exited => Phase::Exited(observed.status.exit_code.unwrap_or_default()),
        Failed => Phase::Failed,
        _ if observed.is_up() => Phase::Up,
        _ => Phase::Down,
    };
    LocalMachine { epoch: observed.epoch, restarts: observed.requested_restarts, limits: observed.limits, phase }
}

pub(crate) fn decide(inputs: &Inputs<'_>) -> Vec<Action> {
    if inputs.freshness == Freshness::Unknown {
        return Vec::new();
    }
    let ids: BTreeSet<_> = inputs.records.keys().chain(inputs.locals.keys()).copied().collect();
    ids.into_iter().filter(|id| !inputs.busy.contains(id)).filter_map(|id| decide_one(inputs, id)).collect()
}

fn decide_one(inputs: &Inputs<'_>, id: MachineId) -> Option<Action> {
    let local = inputs.locals.get(&id);
    let Some(record) = inputs.records.get(&id) else {
        // Without a record, the disk is quarantined only after a linearizable read confirms the absence.
        local?;
        return Some(if inputs.known_absent.contains(&id) { Action::Quarantine(id) } else { Action::VerifyAbsent(id) });
    };
    match &record.placement {
        Some(placement) if placement.node == inputs.me => decide_owned(inputs, record, placement, local),
        Some(placement) => decide_foreign(inputs, record, placement, *local?),
        // The machine has no owner. Stop it, unless it was started here at a later epoch than the record's.
        None => (*local?).is_stale_run(record.epoch).then_some(Action::Stop(id)),
    }
}

impl LocalMachine {
    fn is_running(self) -> bool {
        matches!(self.phase, Phase::Up | Phase::Frozen | Phase::UpDamaged)
    }
    fn is_stale_run(self, epoch: u64) -> bool {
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
    if inputs.moved_away.range((id, placement.epoch)..=(id, u64::MAX)).next().is_some() {
        return None; // the ledger view predates the move away from this node
    }
    if record.desired == Desired::Deleted {
        return Some(match local {
            Some(_) if record.spec.options.history.retired => Action::Retire(id, placement.epoch),
            Some(_) => Action::Destroy(id, placement.epoch),
            None => Action::Forget(id, placement.epoch),
        });
    }
    let may_try = may_attempt_start(inputs, record);
    match (local, record.desired) {
        (Some(LocalMachine { phase: Phase::Damaged, .. }), _) => {
            // Leave the damaged disk alone, unless a move delivers the current disk. The damaged one is then outdated
            // and gets quarantined.
            let adopt = match record.desired {
                Desired::Stopped => Action::Confirm(id, placement.epoch),
                _ => Action::Start { machine: id, epoch: placement.epoch, fresh_disk: false },
            };
            (is_moved_in(inputs, placement) && !placement.needs_new_disk && may_try).then_some(adopt)
        }
        (Some(local), Desired::Stopped) if local.is_running() => Some(Action::Stop(id)),
        // A stopped machine is confirmed, too: a client may be waiting for its move or placement.
        (_, Desired::Stopped) if !placement.confirmed && may_try => Some(Action::Confirm(id, placement.epoch)),
        (_, Desired::Stopped) => None,
        // The host's disk is full, and the machine would write to it.
        (Some(local), _) if inputs.disk_space.blocks(id) => local.is_running().then_some(Action::Stop(id)),
        // An isolated node creates no new disk, because the machine may have been deleted since the ledger replica was
        // last updated.
        (None, _) if inputs.freshness == Freshness::Isolated => None,
        (None, _) => may_try.then_some(Action::Start { machine: id, epoch: placement.epoch, fresh_disk: false }),
        (Some(local), _) => decide_with_disk(inputs, record, placement, *local),
    }
}

fn has_required_lease(inputs: &Inputs<'_>, record: &MachineRecord) -> bool {
    !record.spec.exclusive || inputs.has_lease
}

/// Whether the lease, the backoff and the machine's volumes allow a start now. Does not consider the local disk.
fn may_attempt_start(inputs: &Inputs<'_>, record: &MachineRecord) -> bool {
    let may_run = has_required_lease(inputs, record) || inputs.waived.contains(&record.id);
    may_run && record.not_before_ms <= inputs.now_ms && !inputs.filling.contains(&record.id)
}

/// Whether the machine is arriving from another node, which makes any existing local disk outdated.
fn is_moved_in(inputs: &Inputs<'_>, placement: &Placement) -> bool {
    !placement.confirmed && placement.previous.is_some_and(|previous| previous.node != inputs.me)
}

/// Whether a guest in this node's memory can resume in this placement. It either arrived by live migration, or was
/// migrated away (`has_left`) and handed back before it ran on the destination.
pub(crate) fn can_resume(record: &MachineRecord, placement: &Placement, local: LocalMachine, has_left: bool) -> bool {
    let is_back = has_left && local.phase == Phase::Frozen && local.epoch + 2 == placement.epoch;
    let is_moved = !placement.needs_new_disk && !placement.confirmed && placement.previous.is_some();
    record.spec.options.is_vm() && is_moved && (is_back || (local.epoch == INCOMING_EPOCH && local.limits.is_some()))
}

/// Decides the action for a machine that should run on this node and has a local disk.
fn decide_with_disk(
    inputs: &Inputs<'_>,
    record: &MachineRecord,
    placement: &Placement,
    local: LocalMachine,
) -> Option<Action> {
    let id = record.id;
    let may_start = may_attempt_start(inputs, record) && !inputs.disk_space.full;
    let start = |clean| may_start.then_some(Action::Start { machine: id, epoch: placement.epoch, fresh_disk: clean });
    if local.phase == Phase::UpDamaged {
        // A running machine keeps running if its record is damaged.
        return is_moved_in(inputs, placement).then_some(Action::Stop(id));
    }
    if local.epoch < placement.epoch {
        return match local.is_running() {
            true if can_resume(record, placement, local, inputs.moved_away.contains(&(id, local.epoch))) => {
                // Start even if the disk is full, because the guest stays paused until it resumes here or is handed
                // back to the source.
                may_attempt_start(inputs, record).then_some(Action::Start {
                    machine: id,
                    epoch: placement.epoch,
                    fresh_disk: false,
                })
            }
            true => Some(Action::Stop(id)),
            // An isolated node creates no new disk: the machine may have been deleted.
            false if placement.needs_new_disk && inputs.freshness == Freshness::Isolated => None,
            false => start(placement.needs_new_disk),
        };
    }
    match local.phase {
        // This node missed the stop before the restore, which cannot proceed while the old run uses the volume.
        Phase::Up | Phase::Frozen if local.restarts < record.restarts && inputs.restoring.contains(&id) => {
            Some(Action::Stop(id))
        }
        Phase::Up | Phase::Frozen if local.restarts < record.restarts && !inputs.filling.contains(&id) => {
            Some(Action::Restart(id))
        }
        Phase::Down => start(false),
        Phase::Failed | Phase::Lost if restarts_after_failure(record) && !inputs.backing_off.contains(&id) => {
            start(false)
        }
        Phase::Exited(_) | Phase::Failed | Phase::Lost if local.restarts < record.restarts => start(false),
        Phase::Frozen if has_required_lease(inputs, record) && placement.active_move.is_none() => {
            Some(Action::Thaw(id))
        }
        Phase::Up | Phase::Exited(_) | Phase::Failed | Phase::Lost if !placement.confirmed => {
            Some(Action::Confirm(id, placement.epoch))
        }
        // The machine runs, but the ledger still shows it as waiting for a node. Confirming clears that.
        Phase::Up if record.wait_reason.is_some() || record.spec.options.history.abandoned_disk_in(placement.epoch) => {
            Some(Action::Confirm(id, placement.epoch))
        }
        // Resizing has the lowest priority, because lowering a memory cap keeps failing while the memory is in use.
        Phase::Up | Phase::Frozen
            if local.limits.is_some_and(|current| current != effective_limits(&record.spec, inputs.offered)) =>
        {
            Some(Action::Resize(id))
        }
        Phase::Exited(code) => {
            Some(Action::RecordExit { machine: id, epoch: local.epoch, restarts: local.restarts, code })
        }
        _ => None,
    }
}

/// A machine's effective limits. Caps that the spec omits default to the host's `offered` capacity.
pub(crate) fn effective_limits(spec: &MachineSpec, offered: Capacity) -> Limits {
    let mut resources = spec.resources;
    if spec.options.is_vm() {
        resources.burst_memory_bytes = Some(spec.vm_memory_limit_bytes());
    }
    resources.burst_cpu_millis.get_or_insert(offered.cpu_millis.max(resources.cpu_millis));
    resources.burst_memory_bytes.get_or_insert(offered.memory_bytes.max(resources.memory_bytes));
    Limits { resources, restart: spec.restart }
}

/// Whether the restart policy restarts the machine after a lost supervisor or a failed start.
fn restarts_after_failure(record: &MachineRecord) -> bool {
    record.spec.restart != Restart::Never
}

/// Machines that lost their supervisor or host and must be restarted here. After failed starts, the ledger sets the
/// backoff instead.
pub(crate) fn lost_machines(inputs: &Inputs<'_>) -> BTreeSet<MachineId> {
    let is_lost = |id: &MachineId, local: &LocalMachine| {
        let record = inputs.records.get(id).filter(|record| record.desired == Desired::Running);
        let here = |placement: Placement| placement.node == inputs.me && placement.epoch == local.epoch;
        record.is_some_and(|record| {
            (local.phase == Phase::Lost || (local.phase == Phase::Failed && record.failures == 0))
                && restarts_after_failure(record)
                && record.placement.is_some_and(here)
        })
    };
    inputs.locals.iter().filter(|(id, local)| is_lost(id, local)).map(|(id, _)| *id).collect()
}

/// Time until the first of this node's failed machines may be tried again.
pub(crate) fn next_retry_in(records: &BTreeMap<MachineId, MachineRecord>, me: NodeId, now_ms: u64) -> Option<Duration> {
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
    if placement.active_move.is_some_and(|moving| moving.to == inputs.me) {
        return None; // prepared for an incoming move, which manages it until the switch
    }
    if local.epoch >= placement.epoch {
        return None; // the ledger view predates the local placement
    }
    if local.is_running() {
        return Some(Action::Stop(id));
    }
    match placement.previous {
        // This VM was only prepared for a live migration that never completed, so it has no data to keep.
        _ if record.spec.options.is_vm() && local.epoch == INCOMING_EPOCH && local.limits.is_some() => {
            Some(Action::Discard(id))
        }
        // The new owner has not confirmed that the machine runs, so the local disk may still be the only good one.
        Some(previous) if previous.node == inputs.me && !placement.confirmed && !placement.needs_new_disk => None,
        _ if record.desired == Desired::Deleted && !record.spec.options.history.retired => Some(Action::Discard(id)),
        // This node moved the machine away, and the ledger shows that the transferred disk is still in use.
        _ if !placement.needs_new_disk && inputs.moved_away.contains(&(id, local.epoch)) => Some(Action::Discard(id)),
        _ => Some(Action::Quarantine(id)),
    }
}

#[cfg(test)]
mod tests;
