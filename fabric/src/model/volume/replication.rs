//! A volume's replication mode, and its state while it is synchronous.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{CopySet, CopyState, EpochOrigin, StoreId, VOLUME_COPIES_MAX, VolumeRecord};
use crate::ids::NodeId;

/// The feature level of synchronous volumes.
pub const SYNC_VOLUMES_LEVEL: u32 = 6;
/// Includes copies that are being replaced, and the destination of a move.
pub const COPY_SET_NODES_MAX: usize = 2 * VOLUME_COPIES_MAX as usize + 1;

#[derive(
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum ReplicationV1 {
    /// The copies are updated at an interval.
    #[default]
    Async,
    /// A flush waits for the in-sync copies, if there are any.
    Sync,
    /// Like `Sync`, but flushes block while no copy is in sync.
    Strict,
}

pub type Replication = ReplicationV1;

impl ReplicationV1 {
    pub fn is_async(&self) -> bool {
        *self == Self::Async
    }
}

impl fmt::Display for ReplicationV1 {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Async => "async",
            Self::Sync => "sync",
            Self::Strict => "strict",
        })
    }
}

/// Exists while a volume is replicated synchronously. A change of mode takes effect once no machine has it mounted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncState {
    pub set: CopySet,
    /// The epoch of the set's content. A restore starts a later one, and ends the set once it is complete.
    pub epoch: u64,
    /// Higher than the versions of the volume's earlier sets.
    pub first_version: u64,
    /// For each copy with a fallback, the cluster time up to which that has all flushed writes.
    pub dropped_ms: BTreeMap<NodeId, u64>,
}

impl SyncState {
    /// The store that the set relies on at a node.
    pub fn store_of(&self, node: NodeId) -> Option<StoreId> {
        if node == self.set.primary {
            return Some(self.set.primary_store);
        }
        let state = self.set.copies.get(&node)?;
        state.awaited_store().or(state.fallback().map(|fallback| fallback.store))
    }

    pub fn is_in_sync(&self, node: NodeId) -> bool {
        self.set.copies.get(&node).copied().is_some_and(CopyState::is_in_sync)
    }
}

impl VolumeRecord {
    /// The mode that the volume's current writes have.
    pub fn active_replication(&self) -> Replication {
        match &self.options.sync {
            None => Replication::Async,
            Some(sync) if sync.set.is_strict => Replication::Strict,
            Some(_) => Replication::Sync,
        }
    }

    /// Whether the configured mode needs a different data path than the active one.
    pub fn is_switching_mode(&self) -> bool {
        let is_local = !self.deleted && !self.options.is_standby();
        is_local && self.options.replication.is_async() == self.options.sync.is_some()
    }

    /// Whether the mode may switch once the volume is unmounted. An unsettled volume may still return to older content.
    pub fn can_switch_mode(&self) -> bool {
        let is_stable = self.primary.is_some_and(|it| !it.lost && (it.settled || it.origin == EpochOrigin::Empty));
        self.is_switching_mode() && is_stable && self.options.failover.is_none() && self.damage().is_none()
    }

    /// The synchronous state, unless a restore is replacing the content.
    pub fn current_sync(&self) -> Option<&SyncState> {
        let epoch = self.primary.filter(|_| !self.deleted)?.epoch;
        self.options.sync.as_deref().filter(|sync| sync.epoch == epoch)
    }

    /// The nodes with a listed copy, or with any synchronous one. A node may appear twice.
    pub fn copy_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        let members = self.options.sync.iter().flat_map(|sync| sync.set.copies.keys().copied());
        self.copies.iter().map(|copy| copy.node).chain(members)
    }

    /// The nodes whose synchronous copy has fallen behind, but can return to its last consistent content.
    pub fn dropped_copies(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.options.sync.iter().flat_map(|sync| sync.dropped_ms.keys().copied())
    }
}
