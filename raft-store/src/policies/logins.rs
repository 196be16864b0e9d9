//! The SSO provider, and the host names at which the ingress requires a login.

use fabric::model::Name;

use super::put_or_delete;
use crate::command::{Command, Policy, PolicyKey, PolicyKind, Provider};
use crate::state::State;

fn domain_key(tenant: &Name, host: &str) -> PolicyKey {
    PolicyKey::new(PolicyKind::IngressLogin, Some(tenant), host)
}

impl State {
    /// The SSO provider.
    pub fn provider(&self) -> Option<&Provider> {
        let Policy::Provider(provider) = self.policy(PolicyKind::Provider, None, "")? else { return None };
        Some(provider)
    }

    /// The keys of all login requirements.
    pub fn domain_logins(&self) -> impl Iterator<Item = &PolicyKey> {
        self.policies_of(PolicyKind::IngressLogin).map(|record| &record.key)
    }

    /// The state as it will be once a login requirement is deleted.
    pub fn without_domain_login(mut self, tenant: &Name, host: &str) -> Self {
        self.policies.remove(&domain_key(tenant, host));
        self
    }
}

/// Sets or deletes the SSO provider.
pub fn set_provider(provider: Option<Provider>) -> Command {
    put_or_delete(PolicyKey::new(PolicyKind::Provider, None, ""), provider.map(Policy::Provider))
}

/// Makes the ingress admit only the tenant's members to a host.
pub fn require_login(tenant: &Name, host: &str) -> Command {
    put_or_delete(domain_key(tenant, host), Some(Policy::IngressLogin))
}

pub fn delete_login(tenant: &Name, host: &str) -> Command {
    put_or_delete(domain_key(tenant, host), None)
}
