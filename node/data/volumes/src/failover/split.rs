//! Detects placement groups whose volumes have different primaries.
//!
//! Unused volumes move one at a time, and take their latest writes along. The copies of the other volumes may be from
//! an earlier instant, so a failover that loses any write would roll back only part of the group.

use fabric::model::{EpochOrigin, VolumeRecord};
use fabric::{NodeId, Reason};
use raft_store::state::State;

use crate::sets::members_of;

/// The node that has the volume, and the node whose syncs produced its copies. They differ until a move has settled.
fn location(state: &State, volume: &VolumeRecord) -> Option<(NodeId, NodeId)> {
    let primary = volume.primary.filter(|primary| primary.settled || primary.origin != EpochOrigin::Empty)?;
    Some((primary.node, state.last_writer(volume)?))
}

/// A volume that must stay consistent with `volume`, but is not synced together with it.
fn separated_peer<'a>(state: &'a State, volume: &'a VolumeRecord) -> Option<&'a VolumeRecord> {
    let own = location(state, volume)?;
    let is_written = |member: &VolumeRecord| {
        state.users_of(member).iter().any(|user| user.spec.options.writes_to(Some(&member.name)))
    };
    let peers: Vec<&VolumeRecord> = if is_written(volume) {
        members_of(state, volume).into_iter().filter(|member| is_written(member)).collect()
    } else {
        // A former peer that another machine uses has diverged already.
        state.former_peers(volume).into_iter().filter(|peer| state.users_of(peer).is_empty()).collect()
    };
    peers.into_iter().find(|peer| location(state, peer).is_some_and(|other| other != own))
}

/// Why the volume may fail over only to a copy with every write. `None` if its primary cannot return with the data.
pub(super) fn waiting_reason(state: &State, volume: &VolumeRecord) -> Option<Reason> {
    let primary = volume.primary.filter(|primary| !primary.lost && state.nodes.contains_key(&primary.node))?;
    let (name, peer, node) = (&volume.name, &separated_peer(state, volume)?.name, state.name_of(primary.node));
    Some(Reason::from(format!(
        "waiting for {node}: the copies of volume {name} may be from a different point in time than volume {peer}; \
         to use them anyway, run `smartnode node remove {node}`"
    )))
}

#[cfg(test)]
mod tests {
    use fabric::model::VolumePrimary;
    use smartnode_cluster::fixtures;

    use super::*;

    fn volume(name: &str, node: u8, moving_from: Option<u8>) -> VolumeRecord {
        let primary = VolumePrimary {
            node: NodeId([node; 32]),
            epoch: 2,
            origin: EpochOrigin::Epoch(1),
            previous_node: moving_from.map(|from| NodeId([from; 32])),
            settled: moving_from.is_none(),
            lost: false,
            since_ms: 0,
        };
        fixtures::volume(name, Some(primary))
    }

    fn is_split(mut data: VolumeRecord, mut wal: VolumeRecord) -> bool {
        (data.options.written_with, wal.options.written_with) = (vec![wal.id], vec![data.id]);
        let mut state = State::default();
        for member in [data, wal.clone()] {
            state.volumes.insert(member.id, member);
        }
        separated_peer(&state, &wal).is_some()
    }

    #[test]
    fn group_is_split_from_its_first_move_until_its_last_has_settled() {
        assert!(!is_split(volume("data", 1, None), volume("wal", 1, None)));
        assert!(is_split(volume("data", 2, Some(1)), volume("wal", 1, None)));
        assert!(is_split(volume("data", 2, None), volume("wal", 1, None)));
        assert!(is_split(volume("data", 2, None), volume("wal", 2, Some(1))));
        assert!(!is_split(volume("data", 2, None), volume("wal", 2, None)));
    }

    #[test]
    fn group_that_moves_together_is_not_split() {
        assert!(!is_split(volume("data", 2, Some(1)), volume("wal", 2, Some(1))));
    }
}
