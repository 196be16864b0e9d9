//! The log retention of tenants.

use fabric::model::Name;

use super::put_or_delete;
use crate::command::{Command, Policy, PolicyKey, PolicyKind};
use crate::state::State;

/// Limits on the size and the age of a tenant's stored logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    pub bytes: u64,
    pub for_ms: u64,
}

impl State {
    /// The tenant's own setting. Those of its ancestors also apply.
    pub fn log_retention(&self, tenant: &Name) -> Option<Retention> {
        let &Policy::Logs { bytes, for_ms } = self.policy(PolicyKind::Logs, Some(tenant), "")? else { return None };
        Some(Retention { bytes, for_ms })
    }
}

pub fn set(tenant: &Name, Retention { bytes, for_ms }: Retention) -> Command {
    put_or_delete(PolicyKey::new(PolicyKind::Logs, Some(tenant), ""), Some(Policy::Logs { bytes, for_ms }))
}
