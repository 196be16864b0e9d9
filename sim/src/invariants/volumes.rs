//! I6, for volumes: once a machine or a copy relies on a content, it is never replaced by an empty one, wherever the
//! machine goes.
//!
//! Source: docs/volumes.md. A content is identified by when it was created, as an empty one; copies and moves preserve
//! that. I1 implies that only one machine writes to it, since a writer runs under its node's lease.

use std::collections::{BTreeMap, BTreeSet};

use fabric::ids::{NodeId, VolumeId};
use fabric::model::VolumeRecord;
use raft_store::state::State;

/// The content that belongs to each volume.
#[derive(Debug, Default)]
pub struct Contents(BTreeMap<VolumeId, u64>);

impl Contents {
    /// Notes that the volume keeps this content from now on.
    pub fn relied(&mut self, volume: VolumeId, made: u64) {
        self.0.insert(volume, made);
    }

    /// Describes the violation when a machine attaches a volume with this content.
    pub fn given(&self, volume: VolumeId, made: u64) -> Option<String> {
        let known = *self.0.get(&volume).filter(|known| **known != made)?;
        Some(format!("I6: a machine is given volume {volume:?} with content {made}, and {known} is its own"))
    }
}

/// Describes a machine whose volumes have their copies on different nodes although all copies are complete: no single
/// node could then continue the machine.
pub fn apart(state: &State, alive: impl Fn(NodeId) -> bool) -> Option<String> {
    let nodes = |volume: &VolumeRecord| volume.copies.iter().map(|copy| copy.node).collect::<BTreeSet<_>>();
    let follows = |volume: &&VolumeRecord| {
        let is_complete = volume.copies_wanted > 0 && volume.copies.len() == volume.copies_wanted as usize;
        is_complete && volume.home.is_some_and(|home| home.settled && alive(home.node))
    };
    // Without a placed machine, the primaries themselves may be on different nodes.
    state.machines.values().filter(|machine| machine.placement.is_some()).find_map(|machine| {
        let mut volumes: Vec<&VolumeRecord> =
            state.mounts_of(machine).map(|(_, volume)| volume).filter(follows).collect();
        volumes.sort_by_key(|volume| volume.copies.len());
        let two = volumes.windows(2).find(|two| !nodes(two[0]).is_subset(&nodes(two[1])))?;
        Some(format!("I9: the copies of {} and {}, which {} uses, are apart", two[0].name, two[1].name, machine.name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_content_is_noticed_once_one_was_relied_on() {
        let (mut contents, volume) = (Contents::default(), VolumeId([1; 16]));
        assert_eq!(contents.given(volume, 1), None);
        contents.relied(volume, 2);
        assert_eq!(contents.given(volume, 2), None);
        assert!(contents.given(volume, 3).unwrap().contains("content 3"));
    }
}
