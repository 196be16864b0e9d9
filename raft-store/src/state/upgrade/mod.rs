//! The conversion of existing resources to the safe defaults of [`SAFE_DEFAULTS_LEVEL`].
//!
//! The conversion runs inside the entry that raises the level, so a held upgrade changes nothing.

use super::State;
use crate::limits::SAFE_DEFAULTS_LEVEL;

mod apps;
mod backup_pause;
mod certificates;
mod health_gate;
mod level_hold;
mod machines;
mod ports;
mod tenants;
mod vpn_clients;

/// Something that works now, and stops working when the upgrade is finalized.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpgradeImpact {
    /// The kind and full name, such as `app shop/web`.
    pub resource: String,
    /// The change, such as `port 8080 closes`.
    pub change: String,
    /// How to keep the resource working. Pasting a command from it must change nothing else, in any directory.
    pub hint: String,
}

/// Lists what the conversions would stop from working.
pub(crate) fn conversion_impacts(state: &State) -> Vec<UpgradeImpact> {
    // The upgrade extends the logins of wildcards and of the sources of previews, which closes further ports.
    let mut upgraded = state.clone();
    upgraded.settings.feature_level = SAFE_DEFAULTS_LEVEL;
    upgraded.inherit_logins();
    let mut impacts = apps::impacts(state, &upgraded);
    impacts.extend(ports::impacts(&upgraded));
    impacts.extend(health_gate::impacts(state));
    impacts.extend(tenants::impacts(state));
    impacts.extend(vpn_clients::impacts(state));
    impacts
}

impl State {
    /// Whether the safe defaults of version 0.7 apply.
    pub fn has_safe_defaults(&self) -> bool {
        self.settings.feature_level >= SAFE_DEFAULTS_LEVEL
    }

    /// Converts existing resources. Called once, when the level has just reached [`SAFE_DEFAULTS_LEVEL`].
    pub(super) fn convert_to_safe_defaults(&mut self) {
        backup_pause::convert(self);
        level_hold::convert(self);
        apps::convert(self);
        ports::convert(self);
        machines::convert(self);
        certificates::convert(self);
        health_gate::convert(self);
        tenants::convert(self);
        vpn_clients::convert(self);
        self.drop_loopback_routes();
    }
}
