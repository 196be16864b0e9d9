//! This node's notes about volumes, in memory: the state of their copies, which copies are arriving, which volumes are
//! being sent away, and errors of their file systems.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fabric::ids::{NodeId, VolumeId};

use super::following::Copies;

/// The notes about this node's volumes and their copies. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Copying(Arc<Mutex<CopyingState>>);

#[derive(Debug, Default)]
struct CopyingState {
    copies: BTreeMap<VolumeId, Copies>,
    /// Volumes of which copies are arriving here, each with the number of its streams.
    coming: BTreeMap<VolumeId, u32>,
    /// Errors in the file systems of volumes, in words.
    problems: BTreeMap<VolumeId, String>,
    /// Volumes that are being sent to another node, with that node.
    carried: BTreeMap<VolumeId, NodeId>,
    /// Copies that were proposed to the ledger without a known outcome.
    proposed: BTreeMap<VolumeId, BTreeSet<NodeId>>,
}

/// Marks a copy as arriving until it is dropped.
#[derive(Debug)]
pub struct Coming {
    copying: Copying,
    volume: VolumeId,
}

impl Drop for Coming {
    fn drop(&mut self) {
        let mut known = self.copying.hold();
        let left = known.coming.get(&self.volume).map_or(0, |streams| streams - 1);
        if left == 0 {
            known.coming.remove(&self.volume);
        } else {
            known.coming.insert(self.volume, left);
        }
    }
}

/// Marks a volume as being sent away until it is dropped.
#[derive(Debug)]
pub struct Carried {
    copying: Copying,
    volume: VolumeId,
}

impl Drop for Carried {
    fn drop(&mut self) {
        self.copying.hold().carried.remove(&self.volume);
    }
}

impl Copying {
    fn hold(&self) -> MutexGuard<'_, CopyingState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks a copy of this volume as arriving.
    pub fn comes(&self, volume: VolumeId) -> Coming {
        *self.hold().coming.entry(volume).or_default() += 1;
        Coming { copying: self.clone(), volume }
    }

    /// Volumes of which copies are arriving here.
    pub fn coming(&self) -> BTreeSet<VolumeId> {
        self.hold().coming.keys().copied().collect()
    }

    /// Marks a volume as being sent to another node.
    pub fn carries(&self, volume: VolumeId, to: NodeId) -> Carried {
        self.hold().carried.insert(volume, to);
        Carried { copying: self.clone(), volume }
    }

    /// The node to which a volume is being sent.
    pub fn carried_to(&self, volume: VolumeId) -> Option<NodeId> {
        self.hold().carried.get(&volume).copied()
    }

    /// The copies of a volume.
    pub fn of(&self, volume: VolumeId) -> Copies {
        self.hold().copies.get(&volume).cloned().unwrap_or_default()
    }

    /// Changes the notes about the copies of a volume.
    pub fn note<T>(&self, volume: VolumeId, note: impl FnOnce(&mut Copies) -> T) -> T {
        note(self.hold().copies.entry(volume).or_default())
    }

    /// Drops the notes about a volume that has no copies any more, or another home.
    pub fn forget(&self, volume: VolumeId) {
        self.hold().copies.remove(&volume);
        self.confirm(volume);
    }

    /// Records that the ledger may list these copies from now on.
    pub fn propose(&self, volume: VolumeId, nodes: &BTreeSet<NodeId>) {
        self.hold().proposed.entry(volume).or_default().extend(nodes);
    }

    /// Records that the local ledger replica has the latest list of copies.
    pub fn confirm(&self, volume: VolumeId) {
        self.hold().proposed.remove(&volume);
    }

    /// Copies that the ledger may list although the local replica does not show them.
    pub fn proposed(&self, volume: VolumeId) -> BTreeSet<NodeId> {
        self.hold().proposed.get(&volume).cloned().unwrap_or_default()
    }

    /// Errors in the file systems of this node's volumes, as of the last check.
    pub fn problems(&self) -> BTreeMap<VolumeId, String> {
        self.hold().problems.clone()
    }

    /// Replaces the known errors after a check of the disk. Gives the volumes that had none before.
    pub fn found(&self, problems: BTreeMap<VolumeId, String>) -> Vec<VolumeId> {
        let before = std::mem::replace(&mut self.hold().problems, problems);
        self.hold().problems.keys().filter(|volume| !before.contains_key(volume)).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_comes_until_its_last_stream_ends() {
        let (copying, volume) = (Copying::default(), VolumeId([1; 16]));
        let (first, second) = (copying.comes(volume), copying.comes(volume));
        drop(first);
        assert!(copying.coming().contains(&volume));
        drop(second);
        assert!(copying.coming().is_empty());
    }

    #[test]
    fn a_problem_is_news_once() {
        let (copying, volume) = (Copying::default(), VolumeId([1; 16]));
        let found = || copying.found([(volume, "it has errors".to_owned())].into());
        assert_eq!((found(), found()), (vec![volume], vec![]));
        copying.found(BTreeMap::new());
        assert_eq!(found(), [volume]);
    }
}
