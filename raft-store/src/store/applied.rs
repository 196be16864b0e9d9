//! The ledger state together with its position in the log.

use super::result_cache::ResultCache;
use crate::state::State;
use crate::types::{LogId, StoredMembership};

const FORMER_MEMBERSHIPS_MAX: usize = 32;

/// The data that `apply` changes and that a snapshot contains.
#[derive(Debug, Default)]
pub(crate) struct AppliedState {
    pub(crate) state: State,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
    /// The memberships that directly preceded `membership`, oldest first. Not included in snapshots.
    pub(crate) former_memberships: Vec<StoredMembership>,
    /// Not included in snapshots.
    pub(crate) results: ResultCache,
}

impl AppliedState {
    pub(crate) fn set_membership(&mut self, membership: StoredMembership) {
        self.former_memberships.push(std::mem::replace(&mut self.membership, membership));
        if self.former_memberships.len() > FORMER_MEMBERSHIPS_MAX {
            self.former_memberships.remove(0);
        }
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |id| id.index)
    }

    /// The (cluster epoch, log index) of this state. A greater value means a newer state.
    pub(crate) fn position(&self) -> (u64, u64) {
        (self.state.settings.epoch, self.applied_index())
    }
}
