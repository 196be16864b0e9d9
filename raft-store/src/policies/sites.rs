//! Links to other sites, and the groups, deployments and routes that use them.

use fabric::model::Name;

use super::units::Unit;
use super::{Stored, stored, wrap};
use crate::command::{
    Command, Policy, PolicyCommand, PolicyKey, PolicyKind, SiteAction, SiteDeployment, SiteGroup, SiteLink, SiteUnit,
};
use crate::state::{PolicyRecord, State};

/// Marks a scheduled job that runs at another site. It is created stopped, and can be started if that site is lost.
pub const SPARE_JOB_LABEL: &str = "spare-schedule";

pub fn link_key(site: &str) -> PolicyKey {
    PolicyKey::new(PolicyKind::SiteLink, None, site)
}

pub fn group_key(tenant: &Name, name: &Name) -> PolicyKey {
    PolicyKey::new(PolicyKind::SiteGroup, Some(tenant), name.as_str())
}

pub fn deployment_key(tenant: &Name, kind: &str, name: &str) -> PolicyKey {
    PolicyKey::new(PolicyKind::SiteDeployment, Some(tenant), &format!("{kind}/{name}"))
}

pub fn unit_key(unit: &Unit) -> PolicyKey {
    PolicyKey::new(PolicyKind::SiteUnit, Some(&unit.tenant), &unit.to_string())
}

pub fn route_key(tenant: &Name, host: &str) -> PolicyKey {
    PolicyKey::new(PolicyKind::SiteRoute, Some(tenant), host)
}

fn read_link(record: &PolicyRecord) -> Option<Stored<'_, &SiteLink>> {
    Some(stored(record, record.site_link()?))
}

fn read_group(record: &PolicyRecord) -> Option<Stored<'_, &SiteGroup>> {
    Some(stored(record, record.site_group()?))
}

fn read_deployment(record: &PolicyRecord) -> Option<Stored<'_, &SiteDeployment>> {
    Some(stored(record, record.site_deployment()?))
}

fn read_unit(record: &PolicyRecord) -> Option<Stored<'_, &SiteUnit>> {
    let Policy::SiteUnit(unit) = &record.policy else { return None };
    Some(stored(record, &**unit))
}

impl State {
    pub fn site_unit(&self, unit: &Unit) -> Option<Stored<'_, &SiteUnit>> {
        read_unit(self.policies.get(&unit_key(unit))?)
    }

    /// The units of all tenants that exist at two sites.
    pub fn site_units(&self) -> impl Iterator<Item = Unit> + '_ {
        self.policies_of(PolicyKind::SiteUnit).filter_map(|it| Unit::parse(it.key.tenant.as_ref()?, &it.key.name))
    }

    pub fn stored_site_link(&self, site: &str) -> Option<Stored<'_, &SiteLink>> {
        read_link(self.policies.get(&link_key(site))?)
    }

    /// All links and invitations.
    pub fn stored_site_links(&self) -> impl Iterator<Item = Stored<'_, &SiteLink>> {
        self.policies_of(PolicyKind::SiteLink).filter_map(|record| read_link(record))
    }

    pub fn site_group(&self, key: &PolicyKey) -> Option<Stored<'_, &SiteGroup>> {
        read_group(self.policies.get(key)?)
    }

    /// The group that contains a machine or service.
    pub fn site_group_containing(&self, tenant: &Name, name: &Name) -> Option<Stored<'_, &SiteGroup>> {
        read_group(self.site_group_of(tenant, name)?)
    }

    pub fn site_groups(&self) -> impl Iterator<Item = Stored<'_, &SiteGroup>> {
        self.policies_of(PolicyKind::SiteGroup).filter_map(|record| read_group(record))
    }

    pub fn site_deployment(&self, key: &PolicyKey) -> Option<Stored<'_, &SiteDeployment>> {
        read_deployment(self.policies.get(key)?)
    }

    pub fn site_deployments(&self) -> impl Iterator<Item = Stored<'_, &SiteDeployment>> {
        self.policies_of(PolicyKind::SiteDeployment).filter_map(|record| read_deployment(record))
    }

    /// The other sites of each domain.
    pub fn site_routes(&self) -> impl Iterator<Item = Stored<'_, &[Name]>> {
        self.policies_of(PolicyKind::SiteRoute).filter_map(|record| match &record.policy {
            Policy::SiteRoute(sites) => Some(stored(record, sites.as_slice())),
            _ => None,
        })
    }

    /// The status and the revision of a link, group, deployment or route.
    pub fn site_status(&self, key: &PolicyKey) -> Option<Stored<'_, ()>> {
        Some(stored(self.policies.get(key)?, ()))
    }
}

/// Each action applies only if the record has `revision`, which is 0 if there is none.
impl SiteAction {
    /// Replaces or deletes a link.
    pub fn set_link(link: Option<SiteLink>, revision: u64) -> Self {
        SiteAction::Set { policy: link.map(|link| Policy::SiteLink(Box::new(link))), revision }
    }

    /// Deletes the record if the deployment has no targets.
    pub fn set_deployment(deployment: SiteDeployment, revision: u64) -> Self {
        let policy = (!deployment.targets.is_empty()).then(|| Policy::SiteDeployment(Box::new(deployment)));
        SiteAction::Set { policy, revision }
    }

    /// Replaces or deletes a unit's record. A change of its phase starts or stops its services.
    pub fn set_unit(unit: Option<SiteUnit>, revision: u64) -> Self {
        SiteAction::Set { policy: unit.map(|unit| Policy::SiteUnit(Box::new(unit))), revision }
    }

    /// Deletes the record if there are no sites.
    pub fn set_route(sites: Vec<Name>, revision: u64) -> Self {
        SiteAction::Set { policy: (!sites.is_empty()).then_some(Policy::SiteRoute(sites)), revision }
    }
}

pub fn site_command(key: &PolicyKey, action: SiteAction) -> Command {
    wrap(PolicyCommand::Site { key: key.clone(), action: Box::new(action) })
}
