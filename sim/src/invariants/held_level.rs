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
    let machines = state.machines.values().filter(|machine| {
        let options = &machine.spec.options;
        options.needs_level() > HELD_LEVEL
            || options.history.starting_epoch.is_some()
            || !options.history.loopback_routes.is_empty()
    });
    let volumes = state.volumes.values().filter(|volume| {
        let options = &volume.options;
        options.failover.is_some()
            || options.uses != Default::default()
            || !options.losses.is_empty()
            || !options.unstarted_epochs.is_empty()
    });
    let machines = machines.map(|machine| format!("machine {}", machine.name));
    let record = machines.chain(volumes.map(|volume| format!("volume {}", volume.name))).next()?;
    Some(format!("I40: {record} has fields that feature level {HELD_LEVEL} lacks"))
}
