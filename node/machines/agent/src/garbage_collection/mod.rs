//! Periodically removes disk layers and markers left by aborted moves, unreferenced images, and data left by crashes.
//!
//! Machines are deleted only by `reconcile`, based on an explicit record. Removal requires a successful linearizable
//! read, so a stale ledger replica is harmless. A worker checks moves against its own replica, and queries a voter
//! about images.

use fabric::NodeId;
use fabric::model::MachineRecord;

use crate::move_markers::MarkerV1;

pub(crate) mod driver;

/// Whether this node may still need the disk layer that it received in a move. True while the move is in progress, and
/// after its commit until a node confirms that the machine runs.
pub(crate) fn is_layer_needed(marker: &MarkerV1, record: Option<&MachineRecord>, me: NodeId) -> bool {
    let Some(placement) = record.and_then(|record| record.placement) else { return false };
    let open = placement.active_move.is_some_and(|moving| moving.id == marker.id);
    let unconfirmed = placement.previous.filter(|_| !placement.confirmed && !placement.needs_new_disk);
    open || unconfirmed.is_some_and(|previous| placement.node == me || previous.node == me)
}

#[cfg(test)]
mod tests;
