//! Decides the outcome of a move and the location of the machine's disk. No IO.
//!
//! The inputs are the ledger and the markers, which are a node's on-disk records of its moves in progress. A move ends
//! with one of two ledger commands: SWITCH (`MoveSwitch`) or ABORT (`MoveAbort`).

use fabric::model::{MachineRecord, Placement};
use fabric::{MachineId, MoveId, NodeId};
use smartnode_agent::MarkerV1;
use smartnode_runtime::ObservedMachine;

/// The ledger's decision about a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Neither SWITCH nor ABORT is committed.
    Open,
    /// The destination owns the machine.
    Switched,
    /// The source still owns the machine.
    Aborted,
}

/// The verdict on move `id`, as seen by its source `me`, which owned the machine at `epoch`. `record` must be up to
/// date.
pub(crate) fn verdict(record: Option<&MachineRecord>, me: NodeId, id: MoveId, epoch: u64) -> Verdict {
    let Some(placement) = record.and_then(|record| record.placement) else {
        return Verdict::Switched; // gone or taken away: it is not the source's any more
    };
    if (placement.node, placement.epoch) != (me, epoch) {
        return Verdict::Switched;
    }
    match placement.active_move {
        Some(moving) if moving.id == id => Verdict::Open,
        _ => Verdict::Aborted,
    }
}

/// Whether the record proves that a SWITCH moved the machine away from `me`, its owner at `epoch`. A failover also
/// records the previous owner, but does not count, because the machine gets a new disk.
pub(crate) fn was_moved_away(record: Option<&MachineRecord>, me: NodeId, epoch: u64) -> bool {
    let placement = record.and_then(|record| record.placement);
    placement.is_some_and(|placement| {
        let from_here = placement.previous.is_some_and(|previous| (previous.node, previous.epoch) == (me, epoch));
        from_here && placement.epoch == epoch + 1 && !placement.needs_new_disk
    })
}

/// Returns the moves in `reserved` that have no marker on disk. `reserved` lists the moves that are open in the ledger
/// but that no task is running. Without a marker, SWITCH cannot have been proposed, so these moves can be aborted.
/// Moves with a marker are resolved separately.
pub(crate) fn stale_reservations(reserved: Vec<MarkerV1>, markers: &[MarkerV1]) -> Vec<MarkerV1> {
    reserved.into_iter().filter(|open| markers.iter().all(|saved| saved.machine != open.machine)).collect()
}

/// Location of the disk of a machine that has moved to this node, before the placement is confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskLocation {
    /// Received from the source, but not yet installed as the machine's disk.
    Staged,
    /// Already installed as the machine's disk, or never left because this node was the source.
    InPlace,
    /// Missing from this node.
    Lost,
}

/// Locates the disk for a placement at `epoch`. `marker` is this node's marker for an incoming move, `is_staged` is
/// whether that move's disk layer is ready to install, and `disk_epoch` is the epoch of the installed disk, if any.
///
/// The destination owns the machine at the marker's epoch + 1, so a disk from an earlier epoch is outdated.
pub(crate) fn locate_disk(
    marker: Option<&MarkerV1>,
    is_staged: bool,
    disk_epoch: Option<u64>,
    epoch: u64,
) -> DiskLocation {
    match (marker, disk_epoch) {
        (Some(marker), _) if is_staged && disk_epoch.is_none_or(|disk_epoch| disk_epoch <= marker.epoch + 1) => {
            DiskLocation::Staged
        }
        (_, Some(disk_epoch)) if disk_epoch == epoch => DiskLocation::InPlace,
        // The machine came back: the destination could not start it, or died.
        (marker, Some(disk_epoch)) if marker.is_none_or(|marker| marker.epoch < disk_epoch) => DiskLocation::InPlace,
        _ => DiskLocation::Lost,
    }
}

/// Whether the local disk is from an earlier epoch, because the machine was reassigned here and is not prepared yet.
/// Such a disk must not be sent. A disk with a damaged launch record has an unknown epoch, and counts as current if
/// this node has confirmed the placement.
pub(crate) fn has_stale_disk(observed: &[ObservedMachine], machine: MachineId, placement: &Placement) -> bool {
    let is_current = |observed: &ObservedMachine| observed.image.is_none() && placement.confirmed;
    observed.iter().any(|observed| observed.id == machine && observed.epoch < placement.epoch && !is_current(observed))
}

/// Whether this node has no disk for the placement: none at all, or only an outdated one that the next start would
/// replace. A machine that was stopped before its first start on a node stays in this state.
pub(crate) fn lacks_disk(observed: &[ObservedMachine], machine: MachineId, placement: &Placement) -> bool {
    observed.iter().all(|observed| observed.id != machine)
        || (placement.needs_new_disk && has_stale_disk(observed, machine, placement))
}

#[cfg(test)]
mod tests;
