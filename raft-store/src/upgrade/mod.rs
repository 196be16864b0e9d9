//! What an upgrade to [`SAFE_DEFAULTS_LEVEL`] would stop from working. No leader raises the level by itself while
//! [`State::upgrade_impacts`] lists a resource.

use crate::limits::SAFE_DEFAULTS_LEVEL;
use crate::state::{State, UpgradeImpact, conversion_impacts};

mod logins;
mod routes;

/// The tenants that use shared nodes only because their dedicated nodes were removed.
fn lost_pools(state: &State) -> Vec<UpgradeImpact> {
    let tenants = state.tenants.keys().filter(|name| state.has_lost_pool(name) && !state.requires_dedicated(name));
    tenants
        .map(|tenant| UpgradeImpact {
            resource: format!("tenant {tenant}"),
            change: "its dedicated nodes were removed, and its machines are no longer scheduled on others".to_owned(),
            hint: format!("smartnode tenant update {tenant} --require-dedicated=false"),
        })
        .collect()
}

impl State {
    /// Lists what finalizing the upgrade would stop from working. Empty once the upgrade is final.
    pub fn upgrade_impacts(&self) -> Vec<UpgradeImpact> {
        if self.has_safe_defaults() {
            return Vec::new();
        }
        let mut impacts =
            [conversion_impacts(self), logins::impacts(self), routes::impacts(self), lost_pools(self)].concat();
        impacts.sort();
        impacts
    }

    /// The highest level, up to `supported`, that the cluster reaches without an operator's confirmation.
    pub fn unconfirmed_level(&self, supported: u32) -> u32 {
        if supported >= SAFE_DEFAULTS_LEVEL && !self.upgrade_impacts().is_empty() {
            return SAFE_DEFAULTS_LEVEL - 1;
        }
        supported
    }
}
