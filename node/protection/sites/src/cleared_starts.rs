//! The workloads that a voter has allowed to start since this daemon started.

use std::collections::BTreeSet;

use fabric::model::Name;

/// A cold start restarts this daemon too, so a voter's response holds until it exits.
#[derive(Default)]
pub(crate) struct ClearedStarts {
    /// Tenants and workloads.
    pub workloads: BTreeSet<(Name, String)>,
    /// Whether a voter has reported that no unit waits.
    pub is_unneeded: bool,
}
