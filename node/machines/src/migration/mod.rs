//! Moves a machine to another node. A container is down while it switches over; a virtual machine is only paused ([`live`]).
//!
//! | phase | what happens |
//! |---|---|
//! | `preflight` | the ledger announces the move and reserves room; the destination fetches the image |
//! | `sync` | the machine's data is sent in rounds, while it runs |
//! | `stop` | it is stopped, and its last changes are sent: the destination has its disk prepared |
//! | `switch` | SWITCH is proposed |
//! | `start` | the destination owns the machine and starts it |
//!
//! The source drives the move, and it alone proposes SWITCH. Any node may propose ABORT. Whichever of the two is
//! committed first decides. Before the source stops the machine, it syncs a marker to disk. Once it has proposed
//! SWITCH, it starts the machine again only when the ledger has decided against the move, never on a time-out or a
//! restart of the daemon. Bulk data goes from source to destination, never through the leader. The decision is in
//! [`verdict`]; the rest is a driver.
//!
//! Machines that share volumes move together: all are stopped for the last changes, one SWITCH decides about all, and
//! each has a marker and a staged disk of its own.
//!
//! A power cut at any step must leave one owner with everything that the machine was told is written. So these are on
//! disk in time:
//!
//! - Before SWITCH is proposed: the source's marker, or the source would run the machine beside the destination; and
//!   the staged layer and volumes at the destination, or the machine would start there without its last changes.
//! - Before the machine's program writes: the destination's launch record, and notes that its volumes are in use.
//!   Without them, what it writes would pass for an older copy, or for one that other nodes have, too.
//! - Before the destination confirms: the layer in its place. After the confirmation the source destroys its disk, and
//!   staged layers are not looked for any more.
//!
//! Between SWITCH and the confirmation, a crash may leave the layer staged or in its place, depending on what the file
//! system has kept. The next start finds it in either ([`disk`]), with everything that was written to it. So the
//! program need not wait until the layer's place is on disk.

pub mod balancing;
pub mod batch;
pub mod destination;
pub mod driver;
mod errors;
mod group;
pub mod idempotency;
pub mod incoming;
pub mod live;
pub mod live_incoming;
pub mod marker;
pub mod outage;
mod payload;

use fabric::ids::{MoveId, NodeId};
use fabric::model::MachineRecord;

/// The ledger's decision about a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Neither SWITCH nor ABORT is committed.
    Open,
    /// The destination owns the machine.
    Switched,
    /// The source keeps it.
    Aborted,
}

/// Reads the verdict on the move `id` of the source `me`, which owned the machine at `epoch`, from a record that is known
/// to be current.
pub fn verdict(record: Option<&MachineRecord>, me: NodeId, id: MoveId, epoch: u64) -> Verdict {
    let Some(placement) = record.and_then(|record| record.placement) else {
        return Verdict::Switched; // gone or taken away: it is not the source's any more
    };
    if (placement.node, placement.epoch) != (me, epoch) {
        return Verdict::Switched;
    }
    match placement.moving {
        Some(moving) if moving.id == id => Verdict::Open,
        _ => Verdict::Aborted,
    }
}

/// Whether the record proves that the machine was moved away by the SWITCH of the source `me`, which owned it at
/// `epoch` and had announced a move. (A takeover also names the former owner, but the machine gets a new disk.)
pub(crate) fn moved_away(record: Option<&MachineRecord>, me: NodeId, epoch: u64) -> bool {
    let placement = record.and_then(|record| record.placement);
    placement.is_some_and(|placement| {
        let from_here = placement.previous.is_some_and(|previous| (previous.node, previous.epoch) == (me, epoch));
        from_here && placement.epoch == epoch + 1 && !placement.fresh
    })
}

/// Filters moves that the ledger has announced for this node's machines and that no task here drives: gives those that
/// no note names. No SWITCH can have been proposed for them. A move with a note is settled by its own driver.
pub fn stale_reservations(reserved: Vec<marker::MarkerV1>, markers: &[marker::MarkerV1]) -> Vec<marker::MarkerV1> {
    reserved.into_iter().filter(|open| markers.iter().all(|saved| saved.machine != open.machine)).collect()
}

/// Where a machine's disk is after a move to this node that is not confirmed yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskLocation {
    /// Staged: the source has sent it, and it becomes the machine's disk now.
    Staged,
    /// In its place: it was adopted before, or this node is the source of the move.
    InPlace,
    /// Not here, though it should be.
    Lost,
}

/// Finds the disk for a placement at `epoch`. `note` is this node's note of a move that brings the machine, `ready` says
/// whether that move's layer is prepared, `local` is the epoch of the disk that is in place, if one is.
///
/// A move's destination owns the machine at the note's epoch + 1; a disk in place of an earlier epoch is an old copy.
pub fn locate_disk(marker: Option<&marker::MarkerV1>, ready: bool, local: Option<u64>, epoch: u64) -> DiskLocation {
    match (marker, local) {
        (Some(marker), _) if ready && local.is_none_or(|local| local <= marker.epoch + 1) => DiskLocation::Staged,
        (_, Some(local)) if local == epoch => DiskLocation::InPlace,
        // The machine came back: the destination could not start it, or died.
        (marker, Some(local)) if marker.is_none_or(|marker| marker.epoch < local) => DiskLocation::InPlace,
        _ => DiskLocation::Lost,
    }
}

#[cfg(test)]
mod tests;
