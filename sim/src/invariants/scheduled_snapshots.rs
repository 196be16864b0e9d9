//! Invariant I47: a schedule keeps no more snapshots than its retention allows, and each has its data, also after a
//! failover.
//!
//! Source: docs/guides/volumes.md. The simulated schedule keeps only the last snapshots, and nothing mounts or restores one.

use fabric::model::VolumeRecord;
use fabric::{NodeId, VolumeId};
use raft_store::state::State;

/// The snapshots that a volume's schedule has finished and not deleted, each with its node.
pub fn nodes_of_finished(state: &State, volume: &VolumeRecord) -> Vec<(VolumeId, NodeId)> {
    let pending = volume.options.snapshot_schedule.as_ref().and_then(|schedule| schedule.pending);
    let is_finished = |snapshot: &&VolumeRecord| {
        let is_scheduled = snapshot.options.scheduled.as_ref().is_some_and(|mark| mark.owner == volume.id);
        is_scheduled && !snapshot.deleted && Some(snapshot.id) != pending
    };
    state.volumes.values().filter(is_finished).filter_map(|it| Some((it.id, it.primary?.node))).collect()
}

/// `has_data` has one item for each finished snapshot.
pub fn check(kept_max: u32, has_data: &[bool]) -> Option<String> {
    if has_data.len() > kept_max as usize {
        return Some(format!("I47: a schedule has {} snapshots, but may keep only {kept_max}", has_data.len()));
    }
    has_data.contains(&false).then(|| "I47: a scheduled snapshot has no data on its node".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surplus_and_empty_snapshots_are_violations() {
        assert_eq!(check(2, &[true, true]), None);
        assert!(check(2, &[true; 3]).unwrap().contains("has 3 snapshots"));
        assert!(check(2, &[true, false]).unwrap().contains("no data"));
    }
}
