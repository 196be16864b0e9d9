//! Finds a volume's good copies, also in a worker's part of the ledger.

use std::collections::BTreeSet;

use fabric::NodeId;
use fabric::model::{Role, VolumeRecord};
use raft_store::state::State;

/// The nodes with a good copy of a volume, in the ledger of a node with this role. A worker has no records of other
/// nodes, so [`State::nodes_with_good_copy`] omits another node's primary there.
pub fn volume_holders(state: &State, volume: &VolumeRecord, role: Role) -> BTreeSet<NodeId> {
    let mut holders = state.nodes_with_good_copy(volume);
    if let Some(primary) = volume.primary.filter(|_| role != Role::Voter && !holders.is_empty()) {
        holders.extend(volume.copies.iter().filter(|copy| copy.epoch == primary.epoch).map(|copy| copy.node));
        holders.extend((!primary.lost && volume.damage().is_none()).then_some(primary.node));
    }
    holders
}
