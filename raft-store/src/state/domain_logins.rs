//! Decides which login requirement protects a host name.
//!
//! A requirement is stored in one tenant, but another tenant may serve the host later. The requirement then still
//! applies if its author has authority over the host name.

use std::collections::BTreeSet;

use fabric::model::{Name, wildcard_of};

use super::{PolicyRecord, State};
use crate::command::{PolicyKey, PolicyKind};

/// Below this feature level, some ingress nodes enforce only the requirements of the serving tenant itself.
pub const INHERITED_LOGIN_LEVEL: u32 = 5;

impl State {
    /// The tenants whose machines or services use a host name, directly or by a wildcard.
    pub fn tenants_serving(&self, host: &str) -> BTreeSet<Name> {
        let (wildcard, mut tenants) = (wildcard_of(host), BTreeSet::new());
        for used in wildcard.as_deref().into_iter().chain([host]) {
            tenants.extend(self.machines_at(used).map(|machine| machine.tenant.clone()));
            tenants.extend(self.services_at(used).iter().map(|service| service.tenant.clone()));
        }
        tenants
    }

    /// The key of a login requirement that applies while `serving_tenant` serves `host`. A wildcard's requirement
    /// covers the names that have no route of their own.
    pub fn domain_login(&self, serving_tenant: &Name, host: &str) -> Option<&PolicyKey> {
        let has_route = self.index.domains.contains_key(host) || self.index.scale_to_zero.contains_key(host);
        let wildcard = wildcard_of(host).filter(|_| !has_route);
        self.exact_login(serving_tenant, host).or_else(|| self.exact_login(serving_tenant, &wildcard?))
    }

    fn exact_login(&self, serving_tenant: &Name, host: &str) -> Option<&PolicyKey> {
        let own = self.policies.get(&PolicyKey::new(PolicyKind::IngressLogin, Some(serving_tenant), host));
        let mut candidates = own.into_iter().chain(self.policies_of(PolicyKind::IngressLogin));
        candidates
            .find(|login| login.key.name == host && self.login_applies(login, serving_tenant))
            .map(|login| &login.key)
    }

    /// Whether `login` is enforced for `serving_tenant`. It must have been set by an operator, or belong to the serving
    /// tenant, one of its ancestors, or the domain owner's subtree.
    pub(crate) fn login_applies(&self, login: &PolicyRecord, serving_tenant: &Name) -> bool {
        let Some(tenant) = &login.key.tenant else { return false };
        login.set_by.is_none()
            || self.is_within(serving_tenant, tenant)
            || self.domain_of(&login.key.name).is_some_and(|owner| self.is_within(tenant, &owner.tenant))
    }
}
