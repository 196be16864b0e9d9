//! Moves a machine to another node. A container is down during the switch; a VM is only paused ([`live`]).
//!
//! | phase | action |
//! |---|---|
//! | `preflight` | the ledger announces the move and reserves capacity; the destination fetches the image |
//! | `sync` | the machine's data is synced repeatedly while it runs |
//! | `stop` | the machine is stopped and its last changes are sent; the destination has its disk prepared |
//! | `switch` | SWITCH is proposed |
//! | `start` | the destination owns the machine and starts it |
//!
//! The source drives the move, and only it proposes SWITCH. Any node may propose ABORT. Whichever commits first
//! decides. The source syncs a marker to disk before it stops the machine. After proposing SWITCH, it restarts the
//! machine only if the ledger decides against the move, never on a timeout or daemon restart. Bulk data goes directly
//! from source to destination. The decision is in [`verdict`]; the rest is a driver.
//!
//! Machines that share volumes move together: all are stopped for the last changes, one SWITCH covers them all, and
//! each has its own marker and staged disk.
//!
//! A power cut at any step must leave one owner with all acknowledged writes. So these must be durable:
//!
//! - Before SWITCH is proposed: the source's marker, or both nodes would run the machine; and the destination's staged
//!   layer and volumes, or it would start without the last changes.
//! - Before the machine writes: the destination's launch record and its volumes' in-use markers. Otherwise new data
//!   could be mistaken for an older copy, or for one that other nodes also have.
//! - Before the destination confirms: the adopted layer. After that, the source destroys its disk and staged layers are
//!   ignored.
//!
//! A crash between SWITCH and the confirmation may leave the layer either staged or adopted. The next start finds it in
//! both cases ([`locate_disk`]) with all its writes, so the machine need not wait for the adoption to become durable.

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

/// Of the announced moves without a driver, returns those without a marker, for which no SWITCH can have been proposed.
/// A move with a marker is settled by its own driver.
pub fn stale_reservations(reserved: Vec<marker::MarkerV1>, markers: &[marker::MarkerV1]) -> Vec<marker::MarkerV1> {
    reserved.into_iter().filter(|open| markers.iter().all(|saved| saved.machine != open.machine)).collect()
}

/// Where a machine's disk is after a move to this node that is not confirmed yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskLocation {
    /// Received from the source and ready to be adopted.
    Staged,
    /// Already adopted, or this node is the source of the move.
    InPlace,
    /// Not here, though it should be.
    Lost,
}

/// Locates the disk for a placement at `epoch`. `marker` is this node's marker of an incoming move, `ready` is whether
/// that move's layer is prepared, and `local` is the epoch of the disk in place, if any.
///
/// The destination owns the machine at the marker's epoch + 1; a disk from an earlier epoch is an old copy.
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
