//! The hold on the feature level. While it exists, no leader raises the level, so nodes can return to their previous
//! version.
//!
//! Version 0.5 must be able to read the hold, and to set it before a cluster's only node is upgraded. The hold is
//! therefore stored as a cluster-wide alert mute whose name selects no alert.

use super::mutes::{self, Mute};
use crate::command::{Command, PolicyKey, PolicyKind};
use crate::state::State;

/// The name of the mute.
pub const MUTE_NAME: &str = "upgrade-hold";
/// The start of the year 9000.
const NEVER_MS: u64 = 221_845_392_000_000;

impl State {
    /// Whether the feature level is held. Always false on a worker, which has no policies.
    pub fn is_level_held(&self) -> bool {
        self.mute(None, MUTE_NAME).is_some()
    }

    /// Whether the hold was set as an ordinary mute, which another mute would remove after its expiry.
    pub(crate) fn has_expiring_level_hold(&self) -> bool {
        self.mute(None, MUTE_NAME).is_some_and(|mute| mute.value.until_ms < NEVER_MS)
    }

    /// Ends the hold in a restored cluster. Version 0.5 would ignore its backup lineage and its paused site links, and
    /// prune the original cluster's backups.
    pub(crate) fn remove_level_hold(&mut self) {
        self.policies.remove(&PolicyKey::new(PolicyKind::Mute, None, MUTE_NAME));
    }
}

/// Holds the feature level until [`release`].
pub fn hold() -> Command {
    mutes::set(None, MUTE_NAME, Some(Mute { until_ms: NEVER_MS, reason: "holds the feature level".into() }))
}

pub fn release() -> Command {
    mutes::set(None, MUTE_NAME, None)
}
