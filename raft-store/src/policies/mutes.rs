//! Alert mutes. The name of a mute selects its alerts.

use fabric::model::Name;

use super::{Stored, put_or_delete, stored};
use crate::command::{Command, Policy, PolicyKey, PolicyKind};
use crate::state::{PolicyRecord, State};

/// Suppresses new alerts until a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mute {
    pub until_ms: u64,
    pub reason: String,
}

fn read(record: &PolicyRecord) -> Option<Stored<'_, Mute>> {
    if record.key.is_reserved() {
        return None;
    }
    let Policy::Mute { until_ms, reason } = &record.policy else { return None };
    Some(stored(record, Mute { until_ms: *until_ms, reason: reason.clone() }))
}

impl State {
    /// A mute, which may have expired.
    pub fn mute(&self, tenant: Option<&Name>, name: &str) -> Option<Stored<'_, Mute>> {
        read(self.policies.get(&PolicyKey::new(PolicyKind::Mute, tenant, name))?)
    }

    /// All mutes, including expired ones.
    pub fn mutes(&self) -> impl Iterator<Item = Stored<'_, Mute>> {
        self.policies_of(PolicyKind::Mute).filter_map(|record| read(record))
    }
}

/// Sets or deletes a mute. A name from a user must pass [`State::check_mute_name`].
pub fn set(tenant: Option<&Name>, name: &str, mute: Option<Mute>) -> Command {
    let policy = mute.map(|Mute { until_ms, reason }| Policy::Mute { until_ms, reason });
    put_or_delete(PolicyKey::new(PolicyKind::Mute, tenant, name), policy)
}
