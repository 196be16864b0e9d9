//! In-memory replication state: copy progress, incoming copies, outgoing volumes and file system errors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::{NodeId, VolumeId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::copy_lag::CopyTracker;

/// The replication state of this node's volumes. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReplicationState(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    copies: BTreeMap<VolumeId, CopyTracker>,
    /// Number of incoming copy streams per volume.
    incoming: BTreeMap<VolumeId, u32>,
    /// File system error message per volume.
    problems: BTreeMap<VolumeId, String>,
    /// Volumes that are being sent to another node, with that node.
    outgoing: BTreeMap<VolumeId, NodeId>,
    /// The moves that this node takes part in.
    moves: BTreeSet<(VolumeId, MoveRole)>,
    /// Copies that were proposed to the ledger without a known outcome.
    proposed: BTreeMap<VolumeId, BTreeSet<NodeId>>,
    sync_signal: Arc<Notify>,
}

/// Marks a volume as receiving a copy for as long as this guard lives.
#[derive(Debug)]
pub(crate) struct IncomingGuard {
    state: ReplicationState,
    volume: VolumeId,
}

impl Drop for IncomingGuard {
    fn drop(&mut self) {
        let mut inner = self.state.lock();
        let remaining = inner.incoming.get(&self.volume).map_or(0, |streams| streams - 1);
        if remaining == 0 {
            inner.incoming.remove(&self.volume);
        } else {
            inner.incoming.insert(self.volume, remaining);
        }
    }
}

/// Marks a volume as being moved to another node for as long as this guard lives.
#[derive(Debug)]
pub(crate) struct OutgoingGuard {
    state: ReplicationState,
    volume: VolumeId,
}

impl Drop for OutgoingGuard {
    fn drop(&mut self) {
        self.state.lock().outgoing.remove(&self.volume);
    }
}

/// A node's part in a volume move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MoveRole {
    /// Runs the operation for a user's request.
    Requester,
    Primary,
}

/// Excludes other moves of a volume in the same role for as long as this guard lives.
#[derive(Debug)]
pub(crate) struct MoveGuard {
    state: ReplicationState,
    key: (VolumeId, MoveRole),
}

impl Drop for MoveGuard {
    fn drop(&mut self) {
        self.state.lock().moves.remove(&self.key);
    }
}

impl ReplicationState {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock()
    }

    /// Makes every set sync once without waiting for its interval.
    pub(crate) fn sync_signal(&self) -> Arc<Notify> {
        self.lock().sync_signal.clone()
    }

    pub(crate) fn mark_incoming(&self, volume: VolumeId) -> IncomingGuard {
        *self.lock().incoming.entry(volume).or_default() += 1;
        IncomingGuard { state: self.clone(), volume }
    }

    /// Volumes with an incoming copy.
    pub(crate) fn incoming(&self) -> BTreeSet<VolumeId> {
        self.lock().incoming.keys().copied().collect()
    }

    pub(crate) fn mark_outgoing(&self, volume: VolumeId, to: NodeId) -> OutgoingGuard {
        self.lock().outgoing.insert(volume, to);
        OutgoingGuard { state: self.clone(), volume }
    }

    /// `None` while another move of the volume has this role.
    pub(crate) fn try_begin_move(&self, volume: VolumeId, role: MoveRole) -> Option<MoveGuard> {
        let is_new = self.lock().moves.insert((volume, role));
        is_new.then(|| MoveGuard { state: self.clone(), key: (volume, role) })
    }

    /// The node to which a volume is being sent.
    pub(crate) fn outgoing_to(&self, volume: VolumeId) -> Option<NodeId> {
        self.lock().outgoing.get(&volume).copied()
    }

    pub(crate) fn copies_of(&self, volume: VolumeId) -> CopyTracker {
        self.lock().copies.get(&volume).cloned().unwrap_or_default()
    }

    pub(crate) fn update_copies<T>(&self, volume: VolumeId, change: impl FnOnce(&mut CopyTracker) -> T) -> T {
        change(self.lock().copies.entry(volume).or_default())
    }

    /// Drops the state of a volume that no longer has copies, or whose primary has moved.
    pub(crate) fn forget(&self, volume: VolumeId) {
        self.lock().copies.remove(&volume);
        self.clear_proposed(volume);
    }

    /// Records that the ledger may list these copies from now on.
    pub(crate) fn record_proposed(&self, volume: VolumeId, nodes: &BTreeSet<NodeId>) {
        self.lock().proposed.entry(volume).or_default().extend(nodes);
    }

    /// Records that the local ledger replica has the latest list of copies.
    pub(crate) fn clear_proposed(&self, volume: VolumeId) {
        self.lock().proposed.remove(&volume);
    }

    /// Copies that the ledger may list although the local replica does not show them.
    pub(crate) fn proposed_copies(&self, volume: VolumeId) -> BTreeSet<NodeId> {
        self.lock().proposed.get(&volume).cloned().unwrap_or_default()
    }

    /// Errors in the file systems of this node's volumes, as of the last check.
    pub(crate) fn problems(&self) -> BTreeMap<VolumeId, String> {
        self.lock().problems.clone()
    }

    /// Replaces the errors after a disk check. Returns the volumes that had none before.
    pub(crate) fn set_problems(&self, problems: BTreeMap<VolumeId, String>) -> Vec<VolumeId> {
        let before = std::mem::replace(&mut self.lock().problems, problems);
        self.lock().problems.keys().filter(|volume| !before.contains_key(volume)).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_is_incoming_until_its_last_stream_closes() {
        let (state, volume) = (ReplicationState::default(), VolumeId([1; 16]));
        let (first, second) = (state.mark_incoming(volume), state.mark_incoming(volume));
        drop(first);
        assert!(state.incoming().contains(&volume));
        drop(second);
        assert!(state.incoming().is_empty());
    }

    #[test]
    fn new_problem_is_reported_once() {
        let (state, volume) = (ReplicationState::default(), VolumeId([1; 16]));
        let report = || state.set_problems([(volume, "it has errors".to_owned())].into());
        assert_eq!((report(), report()), (vec![volume], vec![]));
        state.set_problems(BTreeMap::new());
        assert_eq!(report(), [volume]);
    }
}
