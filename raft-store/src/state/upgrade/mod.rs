//! The conversion of existing resources to the safe defaults of [`SAFE_DEFAULTS_LEVEL`], and its impact.
//!
//! The conversion runs inside the entry that raises the level, so a held upgrade changes nothing. No leader raises the
//! level by itself while [`State::upgrade_impacts`] lists a resource.

use super::State;
use crate::limits::SAFE_DEFAULTS_LEVEL;

mod apps;
mod logins;
mod machines;
mod routes;

/// Something that works now, and stops working when the upgrade is finalized.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpgradeImpact {
    /// The kind and full name, such as `app shop/web`.
    pub resource: String,
    /// The change, such as `port 8080 closes`.
    pub change: String,
    /// A command that keeps the resource working.
    pub hint: String,
}

impl State {
    /// Lists what finalizing the upgrade would stop from working. Empty once the upgrade is final.
    pub fn upgrade_impacts(&self) -> Vec<UpgradeImpact> {
        if self.has_safe_defaults() {
            return Vec::new();
        }
        let mut impacts =
            [apps::impacts(self), logins::impacts(self), machines::impacts(self), routes::impacts(self)].concat();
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

    /// Whether the safe defaults of version 0.7 apply.
    pub fn has_safe_defaults(&self) -> bool {
        self.settings.feature_level >= SAFE_DEFAULTS_LEVEL
    }

    /// Converts existing resources. Called once, when the level has just reached [`SAFE_DEFAULTS_LEVEL`].
    pub(super) fn convert_to_safe_defaults(&mut self) {
        apps::convert(self);
        machines::convert(self);
    }
}
