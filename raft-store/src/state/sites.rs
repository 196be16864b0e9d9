//! Links to other sites, and the deployments and routes that use them. Groups are in [`super::site_groups`].

pub(super) mod proxies;
mod units;

use fabric::model::{Domain, MachineRecord, Name, ServiceRecord};
use fabric::{Code, Refusal, reason};

use super::{PolicyRecord, State};
use crate::command::{
    Actor, Phase, Policy, PolicyKey, PolicyKind, SiteAction, SiteDeployment, SiteGroup, SiteLink, TargetMode,
};

/// Separates a route's options from its sites in an [`crate::feed::IngressView`]. No option can contain it.
pub const ROUTE_SITES_SEPARATOR: char = '\n';
/// Marks a site that shares a route's requests with the local machines, instead of being their fallback.
pub const ROUTE_SITE_ACTIVE: char = '+';
/// Listed among a route's sites while its project needs a primary that is unreachable. The health URL then fails.
pub const ROUTE_LACKS_PRIMARY: &str = "!";

impl PolicyRecord {
    pub(crate) fn site_link(&self) -> Option<&SiteLink> {
        if let Policy::SiteLink(link) = &self.policy { Some(link) } else { None }
    }

    pub(crate) fn site_group(&self) -> Option<&SiteGroup> {
        if let Policy::SiteGroup(group) = &self.policy { Some(group) } else { None }
    }

    pub(crate) fn site_deployment(&self) -> Option<&SiteDeployment> {
        if let Policy::SiteDeployment(deployment) = &self.policy { Some(deployment) } else { None }
    }
}

impl State {
    pub fn site_link(&self, site: &str) -> Option<&SiteLink> {
        self.policies.get(&PolicyKey::new(PolicyKind::SiteLink, None, site))?.site_link()
    }

    /// All links and invitations, by the peer's name.
    pub fn site_links(&self) -> impl Iterator<Item = (&str, &SiteLink)> + '_ {
        self.policies_of(PolicyKind::SiteLink).filter_map(|it| Some((it.key.name.as_str(), it.site_link()?)))
    }

    pub(super) fn has_site_records(&self) -> bool {
        let kinds = [PolicyKind::SiteLink, PolicyKind::SiteGroup, PolicyKind::SiteOrigin, PolicyKind::SiteUnit];
        kinds.into_iter().any(|kind| self.policies_of(kind).next().is_some())
    }

    /// A tenant's ancestors from the top level down, then the tenant. Empty if it does not exist.
    pub fn tenant_path(&self, tenant: &Name) -> Vec<Name> {
        self.self_and_ancestors(tenant).into_iter().rev().filter(|name| self.tenants.contains_key(name)).collect()
    }

    /// Fails unless the invitation to `site` has been used.
    pub fn require_site(&self, site: &str) -> Result<&SiteLink, Refusal> {
        let link = self.site_link(site).filter(|link| link.cluster.is_some());
        link.ok_or_else(|| Refusal::new(Code::NotFound, reason!(SiteNotLinked, site)).hint(reason!(ListSites)))
    }

    pub(super) fn apply_site(&mut self, actor: &Actor, key: &PolicyKey, action: &SiteAction) -> Result<(), Refusal> {
        let invalid = || Err(Refusal::new(Code::Invalid, reason!(InvalidPolicy, reason!(SiteLinkNoun))));
        if let SiteAction::Claim(change) = action {
            return self.change_link_claims(key, *change);
        }
        let SiteAction::Set { policy, revision } = action else {
            let Some(tenant) = key.tenant.as_ref().filter(|_| key.kind == PolicyKind::SiteGroup) else {
                return invalid();
            };
            return self.apply_site_group(actor, (tenant, key), action);
        };
        use PolicyKind as Kind;
        if !matches!(key.kind, Kind::SiteLink | Kind::SiteDeployment | Kind::SiteRoute | Kind::SiteUnit) {
            return invalid();
        }
        super::check_revision(Some(*revision), self.policies.get(key).map_or(0, |record| record.revision))?;
        let Some(policy) = policy else {
            self.policies.remove(key);
            if key.kind == PolicyKind::SiteLink {
                self.forget_site(&key.name);
            }
            return Ok(());
        };
        match policy {
            Policy::SiteUnit(unit) => return self.put_site_unit(actor, key, unit),
            Policy::SiteLink(link) => self.check_link(&key.name, link)?,
            Policy::SiteDeployment(it) => it.targets.iter().try_for_each(|it| self.check_linked(&it.site))?,
            Policy::SiteRoute(sites) => sites.iter().try_for_each(|site| self.check_linked(site))?,
            _ => {}
        }
        self.put_policy(actor, key, policy)
    }

    pub(super) fn check_linked(&self, site: &Name) -> Result<(), Refusal> {
        self.require_site(site.as_str()).map(drop)
    }

    /// Each name must identify one cluster, and each cluster may have one link.
    fn check_link(&self, name: &str, link: &SiteLink) -> Result<(), Refusal> {
        link.grant.tenants.iter().try_for_each(|tenant| self.tenant_of(tenant).map(drop))?;
        if link.cluster == Some(self.settings.cluster_id) {
            return Err(Refusal::new(Code::Invalid, reason!(SiteIsSelf)));
        }
        let taken =
            |name: &str| Err(Refusal::new(Code::Exists, reason!(SiteNameTaken, name)).hint(reason!(RenameSite)));
        if link.cluster.is_some() && link.own_name.as_str() == name {
            return taken(name);
        }
        for (other_name, other) in self.site_links().filter(|(other, _)| *other != name) {
            if other.cluster.is_some() && other.own_name.as_str() == name {
                return taken(name);
            }
            if link.cluster.is_some() && link.own_name.as_str() == other_name {
                return taken(other_name);
            }
            if other.id == link.id || (link.cluster.is_some() && other.cluster == link.cluster) {
                return Err(Refusal::new(Code::Exists, reason!(SiteAlreadyLinked, other_name)));
            }
        }
        Ok(())
    }

    /// Removes an unlinked site from deployments and routes. Groups stay, so that no standby starts by accident.
    fn forget_site(&mut self, site: &str) {
        self.settings.extension.link_claims.remove(site);
        for kind in [PolicyKind::SiteDeployment, PolicyKind::SiteRoute] {
            self.edit_policies(kind, |policy| match policy {
                Policy::SiteDeployment(deployment) => {
                    deployment.targets.retain(|target| target.site.as_str() != site);
                    !deployment.targets.is_empty()
                }
                Policy::SiteRoute(sites) => {
                    sites.retain(|other| other.as_str() != site);
                    !sites.is_empty()
                }
                _ => true,
            });
        }
    }

    /// Keeps a later tenant with the same name from inheriting a grant.
    pub(super) fn remove_site_grants(&mut self, tenant: &Name) {
        self.edit_policies(PolicyKind::SiteLink, |policy| {
            if let Policy::SiteLink(link) = policy {
                link.grant.tenants.retain(|granted| granted != tenant);
            }
            true
        });
    }

    /// Changes all policies of a kind, and removes those for which `edit` returns false.
    fn edit_policies(&mut self, kind: PolicyKind, edit: impl Fn(&mut Policy) -> bool) {
        for record in self.policies_of(kind).cloned().collect::<Vec<_>>() {
            let mut policy = record.policy.clone();
            if !edit(&mut policy) {
                self.policies.remove(&record.key);
            } else if policy != record.policy {
                let changed = PolicyRecord { policy, revision: self.revision(), ..PolicyRecord::clone(&record) };
                self.policies.insert(record.key.clone(), changed.into());
            }
        }
    }

    /// The sites to which a domain falls back, in order.
    pub fn fallback_sites(&self, tenant: &Name, host: &str) -> &[Name] {
        match self.policy(PolicyKind::SiteRoute, Some(tenant), host) {
            Some(Policy::SiteRoute(sites)) => sites,
            _ => &[],
        }
    }

    pub(crate) fn has_fallback_sites(&self, service: &ServiceRecord) -> bool {
        let mut domains = service.spec.machine.options.domains.iter().filter_map(|text| Domain::parse(text));
        domains.any(|it| {
            !self.fallback_sites(&service.tenant, &it.host).is_empty() || self.serving_site(service).is_some()
        })
    }

    /// Appends the other sites that serve a route to its options: the site that has taken over the machine, the one
    /// that runs its service's overflow, and the domain's fallbacks. `owner` is the service of a route without a machine.
    pub(crate) fn add_route_sites(
        &self,
        (tenant, host): (&Name, &str),
        machine: Option<&MachineRecord>,
        owner: Option<&ServiceRecord>,
        out: &mut String,
    ) {
        if self.site_links().next().is_none() {
            return;
        }
        let group = machine.and_then(|machine| self.site_group_of(tenant, &machine.name)?.site_group());
        let group = group.filter(|group| matches!(group.ownership.phase, Phase::Released | Phase::Standby));
        let service = machine.and_then(|machine| self.service_of(machine.id));
        let key =
            service.map(|it| PolicyKey::new(PolicyKind::SiteDeployment, Some(tenant), &format!("service/{}", it.name)));
        let deployment = key.and_then(|key| self.policies.get(&key)?.site_deployment());
        let targets = deployment.into_iter().flat_map(|deployment| &deployment.targets);
        let overflow = targets.filter(|it| it.mode == TargetMode::Overflow && it.replicas > 0 && it.error.is_none());
        let mut sites: Vec<String> = overflow.map(|target| format!("{ROUTE_SITE_ACTIVE}{}", target.site)).collect();
        let primary = group.map(|group| &group.site).or_else(|| self.serving_site(service.or(owner)?));
        sites.extend(primary.into_iter().chain(self.fallback_sites(tenant, host)).map(Name::to_string));
        if service.or(owner).is_some_and(|service| self.lacks_primary(service)) {
            sites.push(ROUTE_LACKS_PRIMARY.to_owned());
        }
        if !sites.is_empty() {
            out.push(ROUTE_SITES_SEPARATOR);
            out.push_str(&sites.join(" "));
        }
    }
}
