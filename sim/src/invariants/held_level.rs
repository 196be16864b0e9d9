//! Invariant I40: a held feature level does not rise, and the ledger has no field that the previous release lacks.

use raft_store::limits::{FEATURE_LEVEL, MIN_LEVEL};
use raft_store::state::State;

/// The feature level of the previous release.
pub const HELD_LEVEL: u32 = MIN_LEVEL;

/// Checks a replica's state before the upgrade is finalized.
pub fn check(state: &State) -> Option<String> {
    let level = state.settings.feature_level;
    if level > HELD_LEVEL {
        return Some(format!("I40: the feature level rose to {level} before the upgrade was finalized"));
    }
    if state.exposed_keys().next().is_some() {
        return Some(format!("I40: the settings have a field that feature level {HELD_LEVEL} lacks"));
    }
    let machine = state.machines.values().find(|machine| machine.spec.options.needs_level() > HELD_LEVEL)?;
    Some(format!("I40: machine {} has fields that feature level {HELD_LEVEL} lacks", machine.name))
}

/// Checks part of I9 once all nodes are upgraded. `is_confirmed`: an operator has finalized the upgrade.
pub fn check_final(state: &State, is_confirmed: bool) -> Option<String> {
    let level = state.settings.feature_level;
    let expected = if is_confirmed { FEATURE_LEVEL } else { state.unconfirmed_level(FEATURE_LEVEL) };
    if level < expected {
        return Some(format!("I9: all nodes support feature level {expected}, but the cluster has {level}"));
    }
    if state.has_safe_defaults() { check_converted(state) } else { None }
}

/// Checks that the upgrade has left no record in its old form.
fn check_converted(state: &State) -> Option<String> {
    let mut tenants = state.tenants.keys().filter(|tenant| tenant.as_str() != "default");
    if let Some(tenant) = tenants.find(|tenant| !state.tenant_policies.contains_key(*tenant)) {
        return Some(format!("I9: tenant {tenant} has no policy after the upgrade"));
    }
    let service = state.services.values().find(|service| !service.options.loopback_routes.is_empty())?;
    Some(format!("I9: service {} still lists loopback routes after the upgrade", service.name))
}
