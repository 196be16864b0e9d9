//! Safe defaults of existing routes.

use super::{State, UpgradeImpact};

pub(super) fn impacts(_state: &State) -> Vec<UpgradeImpact> {
    Vec::new()
}

pub(super) fn convert(_state: &mut State) {}
