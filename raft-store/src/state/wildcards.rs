//! Keeps a wildcard such as `*.example.org` apart from the names that other tenants use or own, whichever came first.
//!
//! Specs contain wildcards only from feature level 5 on, so these checks reject nothing below it.

use fabric::model::{MachineSpec, Name, host_matches, is_wildcard, wildcard_of};
use fabric::{Code, MachineId, Refusal, reason};

use super::State;
use super::domains::domain_hosts;
use super::tags::Tag;
use crate::command::OwnershipProof;

/// Does not name the other tenant or its domain, which the caller may not be allowed to see.
fn overlap_error(field: &str, host: &str) -> Refusal {
    let message = if is_wildcard(host) { reason!(WildcardOverlaps, host) } else { reason!(UnderForeignWildcard, host) };
    Refusal::new(Code::Exists, message).field(field, host).hint(reason!(ChooseSubdomain))
}

fn has_wildcard(spec: &MachineSpec) -> bool {
    spec.options.domains.iter().any(|text| is_wildcard(text))
}

impl State {
    /// Whether a machine of another tenant has a wildcard that matches `host`, or a name that `host` matches.
    pub(super) fn overlaps_foreign_machine(&self, tenant: &Name, host: &str) -> bool {
        let is_foreign = |id: &MachineId| self.machines.get(id).is_some_and(|other| other.tenant != *tenant);
        if is_wildcard(host) {
            return self.index.domains.iter().any(|(used, ids)| host_matches(host, used) && ids.iter().any(is_foreign));
        }
        let holders = wildcard_of(host).and_then(|wildcard| self.index.domains.get(&wildcard));
        holders.is_some_and(|ids| ids.iter().any(is_foreign))
    }

    /// Covers services that have no machine at the moment. A tenant that already has `host` keeps it, because an
    /// automatic rollback can restore another tenant's template without any check.
    fn overlaps_foreign_service(&self, tenant: &Name, host: &str) -> bool {
        let overlaps = |spec: &MachineSpec| {
            (is_wildcard(host) || has_wildcard(spec))
                && domain_hosts(&spec.options.domains)
                    .any(|used| host_matches(host, &used) || host_matches(&used, host))
        };
        let wildcard = wildcard_of(host);
        let tags = [Tag::Host(wildcard.as_deref().unwrap_or(host)), Tag::MatchedBy(host)];
        let mut related = tags.into_iter().flat_map(|tag| self.tagged_services(tag));
        !self.index.domains.contains_key(host)
            && related.any(|service| service.tenant != *tenant && overlaps(&service.spec.machine))
            && !self.services_at(host).iter().any(|service| service.tenant == *tenant)
    }

    /// Whether a machine, service or registry of the tenant has a route at exactly `host`.
    pub fn has_route_at(&self, tenant: &Name, host: &str) -> bool {
        self.machines_at(host).any(|machine| machine.tenant == *tenant)
            || self.services_at(host).iter().any(|service| service.tenant == *tenant)
            || self.registry_host_of(tenant) == Some(host)
    }

    /// Like [`State::has_route_at`], but a wildcard also finds the names that it matches.
    pub fn has_route_matching(&self, tenant: &Name, pattern: &str) -> bool {
        let matches = |spec: &MachineSpec| domain_hosts(&spec.options.domains).any(|host| host_matches(pattern, &host));
        self.has_route_at(tenant, pattern)
            || self.registry_host_of(tenant).is_some_and(|host| host_matches(pattern, host))
            || self.tagged_services(Tag::MatchedBy(pattern)).any(|it| it.tenant == *tenant && matches(&it.spec.machine))
            || (is_wildcard(pattern)
                && self.index.domains.keys().any(|host| host_matches(pattern, host) && self.has_route_at(tenant, host)))
    }

    /// Rejects a spec whose domains overlap those that another tenant uses.
    pub(super) fn check_wildcard_use(&self, tenant: &Name, spec: &MachineSpec) -> Result<(), Refusal> {
        domain_hosts(&spec.options.domains)
            .find(|host| self.overlaps_foreign_machine(tenant, host) || self.overlaps_foreign_service(tenant, host))
            .map_or(Ok(()), |host| Err(overlap_error("domains", &host)))
    }

    /// Rejects a wildcard that matches a name that another tenant owns.
    pub(super) fn check_wildcard_owners(&self, tenant: &Name, host: &str) -> Result<(), Refusal> {
        let overlaps = is_wildcard(host)
            && self.domains.values().any(|it| host_matches(host, &it.host) && !self.is_within(tenant, &it.tenant));
        if overlaps { Err(overlap_error("domains", host)) } else { Ok(()) }
    }

    /// Rejects a claim that would give `tenant` a name that another tenant's wildcard routes.
    pub(super) fn check_claim_against_wildcards(
        &self,
        tenant: &Name,
        host: &str,
        proof: OwnershipProof,
    ) -> Result<(), Refusal> {
        let is_claimed = |wildcard: &str| {
            let is_below = wildcard.strip_suffix(host).is_some_and(|labels| labels.ends_with('.'));
            let changes_owner = || self.domain_of(wildcard).is_none_or(|owner| owner.host.len() < host.len());
            host_matches(wildcard, host) || (is_below && proof != OwnershipProof::Http && changes_owner())
        };
        let overlaps = self.exposed_specs().any(|(user, spec)| {
            has_wildcard(spec)
                && !self.is_within(user, tenant)
                && domain_hosts(&spec.options.domains).any(|used| is_wildcard(&used) && is_claimed(&used))
        });
        if overlaps { Err(overlap_error("domain", host)) } else { Ok(()) }
    }
}
