//! Garbage collection, after a start and at intervals: layers that were staged for moves, notes about moves, images
//! that no record names, and leftovers of machines after a crash (the runtime's own sweep).
//!
//! It never decides that a machine may go: `reconcile` does, on a positive record, and this comes after it. Nothing is
//! removed because of an outdated ledger replica: a linearizable read must have succeeded first. A worker's own replica
//! is enough to judge its moves; about images it asks a voter.

use fabric::ids::NodeId;
use fabric::model::MachineRecord;

use crate::migration::marker::MarkerV1;

pub mod driver;

/// Whether this node, the destination of a noted move, may still need the layer that the move brings: the move is open,
/// or it is decided and neither end has confirmed yet that the machine runs.
pub fn is_needed(marker: &MarkerV1, record: Option<&MachineRecord>, me: NodeId) -> bool {
    let Some(placement) = record.and_then(|record| record.placement) else { return false };
    let open = placement.moving.is_some_and(|moving| moving.id == marker.id);
    let unconfirmed = placement.previous.filter(|_| !placement.confirmed && !placement.fresh);
    open || unconfirmed.is_some_and(|previous| placement.node == me || previous.node == me)
}

#[cfg(test)]
mod tests;
