//! The key-value stores that have opted out of a second replica's confirmation.

use fabric::model::Name;

use super::put_or_delete;
use crate::command::{Command, Policy, PolicyKey, PolicyKind};
use crate::state::State;

impl State {
    /// Whether one replica of the store may always acknowledge a write alone.
    pub fn allows_local_kv_writes(&self, tenant: &Name, store: &Name) -> bool {
        !self.has_safe_defaults() || self.policy(PolicyKind::LocalKvWrites, Some(tenant), store.as_str()).is_some()
    }
}

pub fn allow_local_writes(tenant: &Name, store: &Name, is_allowed: bool) -> Command {
    let key = PolicyKey::new(PolicyKind::LocalKvWrites, Some(tenant), store.as_str());
    put_or_delete(key, is_allowed.then_some(Policy::LocalKvWrites))
}
