//! Decides which login requirement protects a host name.
//!
//! A requirement is stored in one tenant, but another tenant may serve the host later. The requirement then still
//! applies if its author has authority over the host name.

use std::collections::BTreeSet;

use fabric::model::{Name, host_matches, is_wildcard, wildcard_of};

use super::domains::domain_hosts;
use super::{PolicyRecord, State};
use crate::command::{PolicyKey, PolicyKind};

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

    /// The key of a login requirement that applies while `serving_tenant` serves `host`. Below feature level 7, a
    /// wildcard's requirement covers only the names that have no route of their own.
    pub fn domain_login(&self, serving_tenant: &Name, host: &str) -> Option<&PolicyKey> {
        let exact = self.exact_login(serving_tenant, host);
        if exact.is_some() || (self.has_own_route(host) && !self.has_safe_defaults()) {
            return exact;
        }
        self.exact_login(serving_tenant, &wildcard_of(host)?)
    }

    /// The hosts at which these routes require a login. For a wildcard without a login, these are the names that it
    /// serves and that have one. Another site or cluster must require them before it serves the routes.
    pub fn route_logins(&self, serving_tenant: &Name, routes: &[String]) -> BTreeSet<String> {
        let mut hosts = BTreeSet::new();
        for host in domain_hosts(routes) {
            if self.domain_login(serving_tenant, &host).is_some() {
                hosts.insert(host);
            } else if is_wildcard(&host) {
                let served = self.policies_of(PolicyKind::IngressLogin).filter(|login| {
                    let name = &login.key.name;
                    host_matches(&host, name) && !self.has_own_route(name) && self.login_applies(login, serving_tenant)
                });
                hosts.extend(served.map(|login| login.key.name.clone()));
            }
        }
        hosts
    }

    /// The [logins](Self::route_logins) that linked sites must require too. None below feature level 7.
    pub fn site_logins(&self, serving_tenant: &Name, routes: &[String]) -> BTreeSet<String> {
        if self.has_safe_defaults() { self.route_logins(serving_tenant, routes) } else { BTreeSet::new() }
    }

    fn has_own_route(&self, host: &str) -> bool {
        self.index.domains.contains_key(host) || self.index.scale_to_zero.contains_key(host)
    }

    pub(crate) fn exact_login(&self, serving_tenant: &Name, host: &str) -> Option<&PolicyKey> {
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
