//! The credentials of tenants for image registries.

use fabric::model::Name;

use super::{Stored, put_or_delete, stored};
use crate::command::{Command, Policy, PolicyKey, PolicyKind};
use crate::state::{PolicyRecord, State};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryLogin {
    pub user: String,
    /// The password, encrypted with a key derived from the CA key.
    pub sealed: Vec<u8>,
    /// Whether the credentials may be sent without TLS.
    pub plain_http: bool,
}

/// `registry` is a host name with an optional port.
pub fn login_key(tenant: &Name, registry: &str) -> PolicyKey {
    PolicyKey::new(PolicyKind::RegistryLogin, Some(tenant), &registry.to_ascii_lowercase())
}

fn read(record: &PolicyRecord) -> Option<Stored<'_, RegistryLogin>> {
    let Policy::RegistryLogin { user, sealed, plain_http } = record.policy.clone() else { return None };
    Some(stored(record, RegistryLogin { user, sealed, plain_http }))
}

impl State {
    pub fn registry_login(&self, key: &PolicyKey) -> Option<RegistryLogin> {
        Some(read(self.policies.get(key)?)?.value)
    }

    /// A tenant's logins, sorted by registry.
    pub fn registry_logins_of(&self, tenant: &Name) -> Vec<Stored<'_, RegistryLogin>> {
        self.policies_in(PolicyKind::RegistryLogin, Some(tenant)).into_iter().filter_map(|it| read(it)).collect()
    }
}

/// Sets or deletes a login.
pub fn set_login(key: PolicyKey, login: Option<RegistryLogin>) -> Command {
    let policy =
        login.map(|RegistryLogin { user, sealed, plain_http }| Policy::RegistryLogin { user, sealed, plain_http });
    put_or_delete(key, policy)
}
