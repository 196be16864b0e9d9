//! Invariant I40: a held feature level does not rise, and the ledger has no field that the previous release lacks.

use raft_store::limits::FEATURE_LEVEL;
use raft_store::state::State;

/// The feature level of the previous release.
pub const HELD_LEVEL: u32 = FEATURE_LEVEL - 1;

/// Checks a replica's state before the upgrade is finalized.
pub fn check(state: &State) -> Option<String> {
    let level = state.settings.feature_level;
    if level > HELD_LEVEL {
        return Some(format!("I40: the feature level rose to {level} before the upgrade was finalized"));
    }
    let machine = state.machines.values().find(|machine| machine.spec.options.needs_level() > HELD_LEVEL)?;
    Some(format!("I40: machine {} has fields that feature level {HELD_LEVEL} lacks", machine.name))
}
