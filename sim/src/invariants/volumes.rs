//! Invariant I6, for volumes: once a machine or a copy relies on a volume's data, that data is never replaced by an
//! empty volume, wherever the machine runs.
//!
//! Source: docs/guides/volumes.md. The data is identified by a content id, which is assigned at creation and preserved
//! by copies and moves. Concurrent writers are ruled out by I1, since a writer runs under its node's lease.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::VolumeRecord;
use fabric::{NodeId, VolumeId};
use raft_store::state::State;

/// The expected content id of each volume.
#[derive(Debug, Default)]
pub struct VolumeContents(BTreeMap<VolumeId, u64>);

impl VolumeContents {
    /// Records the content id that the volume must have from now on.
    pub fn pin(&mut self, volume: VolumeId, content_id: u64) {
        self.0.insert(volume, content_id);
    }

    /// Returns a violation if a machine attaches the volume with a content id other than the pinned one.
    pub fn check_attach(&self, volume: VolumeId, content_id: u64) -> Option<String> {
        let expected = *self.0.get(&volume).filter(|expected| **expected != content_id)?;
        Some(format!("I6: volume {volume:?} was attached with content {content_id}, expected {expected}"))
    }
}

/// Reports a machine whose fully replicated volumes have their copies on different nodes, so that no single node could
/// take it over.
pub fn check_colocation(state: &State, alive: impl Fn(NodeId) -> bool) -> Option<String> {
    let nodes = |volume: &VolumeRecord| volume.copies.iter().map(|copy| copy.node).collect::<BTreeSet<_>>();
    let is_replicated = |volume: &&VolumeRecord| {
        let is_complete = volume.desired_copies > 0 && volume.copies.len() == volume.desired_copies as usize;
        is_complete && volume.primary.is_some_and(|primary| primary.settled && alive(primary.node))
    };
    // Without a placed machine, the primaries themselves may be on different nodes.
    state.machines.values().filter(|machine| machine.placement.is_some()).find_map(|machine| {
        let mut volumes: Vec<&VolumeRecord> =
            state.mounts_of(machine).map(|(_, volume)| volume).filter(is_replicated).collect();
        volumes.sort_by_key(|volume| volume.copies.len());
        let pair = volumes.windows(2).find(|pair| !nodes(pair[0]).is_subset(&nodes(pair[1])))?;
        Some(format!(
            "I9: the copies of volumes {} and {} of machine {} are not colocated",
            pair[0].name, pair[1].name, machine.name
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_content_is_reported_once_pinned() {
        let (mut contents, volume) = (VolumeContents::default(), VolumeId([1; 16]));
        assert_eq!(contents.check_attach(volume, 1), None);
        contents.pin(volume, 2);
        assert_eq!(contents.check_attach(volume, 2), None);
        assert!(contents.check_attach(volume, 3).unwrap().contains("content 3"));
    }
}
