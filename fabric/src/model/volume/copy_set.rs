//! The copies of a synchronous volume, and the rules for changing them.
//!
//! A flush waits for every joining and in-sync copy. Only an in-sync copy is known to have all flushed writes, so only
//! such a copy can be promoted without loss. Every change increments the version and requires the previous one. When a
//! primary drops a copy that is being promoted, exactly one of the two succeeds.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::NodeId;

/// Identifies a volume's files on one node. It changes when they are lost or recreated.
#[derive(
    rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize,
)]
pub struct StoreId(pub u64);

/// The content that a copy had when it was dropped. The copy keeps it until it is in sync again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fallback {
    pub store: StoreId,
    /// The version of the set that dropped the copy.
    pub version: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyState {
    /// Flushes do not wait for the copy. `fallback` is `None` if it has never been in sync.
    Behind {
        fallback: Option<Fallback>,
    },
    /// Flushes wait for the copy, but it may lack earlier ones.
    Joining {
        store: StoreId,
        fallback: Option<Fallback>,
    },
    InSync {
        store: StoreId,
    },
}

impl CopyState {
    /// The store that flushes wait for.
    pub fn awaited_store(self) -> Option<StoreId> {
        match self {
            CopyState::Behind { .. } => None,
            CopyState::Joining { store, .. } | CopyState::InSync { store } => Some(store),
        }
    }

    pub fn fallback(self) -> Option<Fallback> {
        match self {
            CopyState::Behind { fallback } | CopyState::Joining { fallback, .. } => fallback,
            CopyState::InSync { .. } => None,
        }
    }

    pub fn is_in_sync(self) -> bool {
        matches!(self, CopyState::InSync { .. })
    }

    fn dropped_in(self, version: u64) -> CopyState {
        match self {
            CopyState::InSync { store } => CopyState::Behind { fallback: Some(Fallback { store, version }) },
            other => CopyState::Behind { fallback: other.fallback() },
        }
    }
}

/// A change that the primary requests for one copy.
#[derive(
    rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum CopyChange {
    /// Adds a copy, which starts behind.
    Add,
    /// Makes flushes wait for a copy that is behind.
    Await(StoreId),
    /// Marks a joining copy as in sync.
    Admit,
    /// Stops waiting for a copy.
    Drop,
    /// Removes a copy that is behind.
    Remove,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Promotion {
    /// The old primary stays in sync.
    Planned,
    /// The old primary is dropped.
    Failover,
    /// Promotes the fallback of a copy that is not in sync, and so loses flushed writes. Drops all other copies.
    Forced,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum CopySetError {
    #[error("the copies have changed since version {expected}")]
    Outdated { expected: u64 },
    #[error("the copy's state does not allow this change")]
    WrongState,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopySet {
    pub version: u64,
    /// Whether flushes block while no copy is in sync.
    pub is_strict: bool,
    pub primary: NodeId,
    pub primary_store: StoreId,
    /// After a forced promotion, the version of the fallback that the primary starts from.
    pub restored_fallback: Option<u64>,
    pub copies: BTreeMap<NodeId, CopyState>,
}

impl CopySet {
    /// A set without copies.
    pub fn new(primary: NodeId, primary_store: StoreId, is_strict: bool) -> Self {
        CopySet { version: 1, is_strict, primary, primary_store, restored_fallback: None, copies: BTreeMap::new() }
    }

    /// The nodes, other than the primary, that have all flushed writes.
    pub fn in_sync(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.copies.iter().filter(|(_, state)| state.is_in_sync()).map(|(node, _)| *node)
    }

    /// The set after a change that was decided on version `expected`.
    pub fn changed(&self, expected: u64, node: NodeId, change: CopyChange) -> Result<CopySet, CopySetError> {
        if expected != self.version {
            return Err(CopySetError::Outdated { expected });
        }
        let mut next = CopySet { version: self.version + 1, ..self.clone() };
        let state = match (change, next.copies.remove(&node)) {
            (CopyChange::Add, None) if node != self.primary => CopyState::Behind { fallback: None },
            (CopyChange::Await(store), Some(CopyState::Behind { fallback })) => CopyState::Joining { store, fallback },
            (CopyChange::Admit, Some(CopyState::Joining { store, .. })) => CopyState::InSync { store },
            (CopyChange::Drop, Some(state)) => state.dropped_in(next.version),
            (CopyChange::Remove, Some(CopyState::Behind { .. })) => return Ok(next),
            _ => return Err(CopySetError::WrongState),
        };
        next.copies.insert(node, state);
        Ok(next)
    }

    /// The set with all copies dropped in `version`, which must be higher than the current one.
    pub fn renewed(&self, version: u64) -> CopySet {
        let copies = self.copies.iter().map(|(node, state)| (*node, state.dropped_in(version))).collect();
        CopySet { version, copies, ..self.clone() }
    }

    /// The set after `node` has become the primary.
    pub fn promoted(&self, node: NodeId, promotion: Promotion) -> Result<CopySet, CopySetError> {
        let (version, mut copies, is_forced) = (self.version + 1, self.copies.clone(), promotion == Promotion::Forced);
        let state = copies.remove(&node).ok_or(CopySetError::WrongState)?;
        let (primary_store, restored_fallback) = match (state, state.fallback()) {
            (CopyState::InSync { store }, _) => (store, None),
            (_, Some(fallback)) if is_forced => (fallback.store, Some(fallback.version)),
            _ => return Err(CopySetError::WrongState),
        };
        for state in copies.values_mut().filter(|state| is_forced || !state.is_in_sync()) {
            *state = state.dropped_in(version);
        }
        let old_primary = CopyState::InSync { store: self.primary_store };
        let old_primary = match (promotion, self.restored_fallback) {
            (Promotion::Planned, _) => old_primary,
            // A primary that has never started still has to restore that fallback.
            (_, restored) => old_primary.dropped_in(restored.unwrap_or(version)),
        };
        copies.insert(self.primary, old_primary);
        Ok(CopySet { version, is_strict: self.is_strict, primary: node, primary_store, restored_fallback, copies })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRIMARY: NodeId = NodeId([1; 32]);
    const COPY: NodeId = NodeId([2; 32]);

    fn after(changes: &[CopyChange]) -> CopySet {
        let start = CopySet::new(PRIMARY, StoreId(1), false);
        changes.iter().fold(start, |set, change| set.changed(set.version, COPY, *change).unwrap())
    }

    const JOIN: [CopyChange; 3] = [CopyChange::Add, CopyChange::Await(StoreId(2)), CopyChange::Admit];

    #[test]
    fn only_one_of_a_drop_and_a_promotion_succeeds() {
        let set = after(&JOIN);
        let promoted = set.promoted(COPY, Promotion::Failover).unwrap();
        let refused = promoted.changed(set.version, COPY, CopyChange::Drop);
        assert_eq!(refused, Err(CopySetError::Outdated { expected: set.version }));
        let dropped = set.changed(set.version, COPY, CopyChange::Drop).unwrap();
        assert_eq!(dropped.promoted(COPY, Promotion::Failover), Err(CopySetError::WrongState));
        assert_eq!(dropped.promoted(COPY, Promotion::Forced).unwrap().restored_fallback, Some(dropped.version));
    }

    #[test]
    fn copy_that_was_never_in_sync_cannot_be_forced() {
        assert_eq!(after(&JOIN[..2]).promoted(COPY, Promotion::Forced), Err(CopySetError::WrongState));
    }
}
