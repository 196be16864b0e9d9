//! Starts the standbys of units, and describes them.

use std::collections::BTreeSet;

use fabric::model::Name;
use fabric::{MoveId, random_bytes};
use raft_store::command::{Phase, SITE_ORIGIN_LABEL, SiteAction, SiteUnit, TargetMode};
use raft_store::policies::sites::{deployment_key, unit_key};
use raft_store::policies::units::Unit;
use raft_store::state::State;
use serde_json::Value;
use smartnode_api_types::backend::{Caller, Result, Rights};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops::Call;
use smartnode_api_types::types::UnitStandby;

use super::definition::workload_specs;
use super::obstacles::{check_size, obstacles, summary};
use super::plan::failback_direction;
use super::record::{SharedUnit, claim, conflict, describe};
use super::stores::unit_stores;
use crate::access::is_local_name;
use crate::grant::check_mutual;
use crate::groups::record::Group;
use crate::handle::Sites;
use crate::remote::{Remote, to_json};

/// Checks that a unit belongs to this site, and is not deployed to `site`.
fn check_is_own(state: &State, unit: &Unit, site: &Name) -> Result<()> {
    let (tenant, workloads) = (&unit.tenant, workload_specs(state, unit));
    if workloads.is_empty() {
        return Err(conflict(format!("{unit} has no services")).hint("deploy it first"));
    }
    check_size(unit, workloads.len())?;
    let mut keys = vec![deployment_key(tenant, unit.kind.as_str(), &unit.name)];
    for (name, spec) in workloads {
        let group = state.site_group_containing(tenant, name).filter(|it| !it.value.ownership.phase.is_owner());
        let owner = group.map(|it| it.value.site.as_str()).or(spec.labels.get(SITE_ORIGIN_LABEL).map(String::as_str));
        if let Some(owner) = owner {
            return Err(conflict(format!("{name} belongs to site {owner}")).hint(format!("protect {unit} there")));
        }
        keys.push(deployment_key(tenant, "service", name.as_str()));
    }
    for deployment in keys.iter().filter_map(|key| state.site_deployment(key)) {
        if deployment.value.targets.iter().any(|it| it.site == *site && it.mode != TargetMode::Export) {
            return Err(conflict(format!(
                "{} is deployed to site {site}, which cannot also be its standby",
                deployment.key.name
            ))
            .hint("remove that site first, with --sites local"));
        }
    }
    Ok(())
}

/// The groups that are no unit's parts and promise a current copy.
pub(super) fn lone_groups(state: &State) -> Vec<Group> {
    let units: Vec<SharedUnit> = state.site_units().filter_map(|unit| SharedUnit::read(state, &unit).ok()).collect();
    let is_part = |group: &Group| {
        units.iter().any(|it| it.tenant() == group.tenant() && it.record.groups.contains(&group.reference.name))
    };
    let groups = state.site_groups().filter_map(|stored| Group::read(state, stored.key).ok());
    let has_workload = |group: &Group| !state.site_workloads(group.tenant(), &group.record).is_empty();
    groups.filter(|group| group.record.interval_ms > 0 && has_workload(group) && !is_part(group)).collect()
}

/// The groups of a unit's services that are not among its parts yet.
fn unlisted_groups(state: &State, shared: &SharedUnit) -> Vec<Group> {
    let is_member = |name: &Name| {
        state.service(shared.tenant(), name).and_then(|it| state.unit_of_service(it)).as_ref() == Some(&shared.unit)
    };
    let is_listed = |name: &str| shared.record.groups.iter().any(|listed| listed.as_str() == name);
    let own =
        state.site_groups().filter(|it| it.key.tenant.as_ref() == Some(shared.tenant()) && !is_listed(&it.key.name));
    own.filter(|it| it.value.machines.iter().any(is_member)).filter_map(|it| Group::read(state, it.key).ok()).collect()
}

pub(super) fn can_access(state: &State, caller: &Caller, tenant: &Name) -> bool {
    match &caller.rights {
        Rights::Operator => true,
        Rights::Tenant(own) => state.is_within(tenant, own),
        Rights::Node(_) => false,
    }
}

fn role(phase: Phase) -> String {
    to_json(&phase).as_str().unwrap_or_default().to_owned()
}

impl Sites {
    /// Checks that a caller may keep standbys of a tenant at a site, and returns the site's name.
    pub fn check_standby_site(&self, caller: &Caller, tenant: &Name, site: &str, has_volumes: bool) -> Result<Name> {
        if self.read(|state| is_local_name(state, site)) {
            return Err(
                Failure::invalid("site", site, "another site").hint("for copies within this site, use --copies")
            );
        }
        let name = self.check_target(caller, tenant, site)?;
        self.read(|state| {
            let link = state.require_site(site)?;
            if has_volumes && !link.peer_grant.allows_volumes {
                let hint =
                    format!("an operator of {site} can run: smartnode site update {} --allow volumes", link.own_name);
                return Err(Failure::denied(format!("site {site} does not accept volumes from this site")).hint(hint));
            }
            check_mutual(state, site, tenant).map(|()| name)
        })
    }

    /// Checks that a unit has few enough services for a standby.
    pub fn check_standby_size(&self, unit: &Unit) -> Result<()> {
        check_size(unit, self.read(|state| workload_specs(state, unit).len()))
    }

    /// Names the services of a unit that cannot have a standby, if there are any.
    pub fn standby_omissions(&self, unit: &Unit) -> Option<String> {
        summary(&self.read(|state| obstacles(state, unit)))
    }

    /// Checks that this site can become the home of a unit with a standby at `site`.
    fn check_can_begin(&self, unit: &Unit, site: &Name) -> Result<()> {
        let caller = Caller::new("sites", Rights::Tenant(unit.tenant.clone()));
        let has_volumes =
            self.read(|state| workload_specs(state, unit).iter().any(|(_, it)| !it.options.volumes.is_empty()));
        self.check_standby_site(&caller, &unit.tenant, site.as_str(), has_volumes)?;
        self.read(|state| check_is_own(state, unit, site))
    }

    /// Sends a request for one of a tenant's resources to another site, on this site's own behalf.
    pub async fn call_site<O>(&self, site: &str, tenant: &Name, call: Call<O>) -> Result<Value> {
        Remote { sites: self, site, tenant }.call(call).await
    }

    /// Makes this site the home of a unit. The leader then keeps the standby as the unit's protection declares.
    pub async fn begin_unit_standby(&self, unit: &Unit, site: &Name) -> Result<()> {
        self.check_can_begin(unit, site)?;
        let record = SiteUnit {
            id: MoveId(random_bytes(&*self.cluster.seams().entropy)),
            site: site.clone(),
            is_home: true,
            ownership: self.read(|state| claim(state, 1)),
            groups: Vec::new(),
            running: Vec::new(),
            confirmed_ms: self.cluster.ledger().now_ms(),
        };
        self.submit(&unit_key(unit), SiteAction::set_unit(Some(record), 0)).await.map(drop)
    }

    /// The state of a unit's standby, as far as this site knows it. `None` if it neither has nor should have one.
    pub async fn unit_standby(&self, unit: &Unit) -> Option<UnitStandby> {
        if let Ok(shared) = self.shared_unit(unit) {
            return Some(self.unit_view(&shared).await);
        }
        let rule = self.read(|state| state.effective_protection(unit).standby)?;
        Some(UnitStandby {
            tenant: unit.tenant.to_string(),
            unit: unit.to_string(),
            site: rule.site.to_string(),
            role: role(Phase::Primary),
            every_ms: rule.every_ms,
            problem: self
                .check_can_begin(unit, &rule.site)
                .err()
                .as_ref()
                .map(describe)
                .or_else(|| self.standby_omissions(unit)),
            ..UnitStandby::default()
        })
    }

    /// Like [`Sites::unit_standby`], without the retained stores, which cost a scan of the tenant.
    pub async fn storeless_unit_standby(&self, unit: &Unit) -> Option<UnitStandby> {
        match self.shared_unit(unit) {
            Ok(shared) => Some(self.view_with_stores(&shared, BTreeSet::new()).await),
            Err(_) => self.unit_standby(unit).await,
        }
    }

    /// At the standby's site, why a forced promotion would start less than the primary runs, or an outdated version.
    pub(super) async fn standby_shortfall(&self, shared: &SharedUnit) -> Option<String> {
        if shared.phase().is_owner() {
            return None;
        }
        for group in self.read(|state| unlisted_groups(state, shared)) {
            if self.standby_age(&group).await.is_none() {
                return Some(format!("the first sync of {} has not finished", group.key.name));
            }
        }
        self.unit_sync_status(shared).await.problem
    }

    pub(super) async fn unit_view(&self, shared: &SharedUnit) -> UnitStandby {
        self.view_with_stores(shared, self.read(|state| unit_stores(state, shared))).await
    }

    async fn view_with_stores(&self, shared: &SharedUnit, stores: BTreeSet<Name>) -> UnitStandby {
        let (groups, rule) = self.read(|state| (shared.parts(state), shared.rule(state)));
        let (status, mut parts) = (self.unit_sync_status(shared).await, Vec::new());
        for group in &groups {
            parts.push(self.standby_view(group).await);
        }
        let own_age_ms = status.synced_ms.map(|at_ms| self.cluster.ledger().stamp_ms().saturating_sub(at_ms));
        let age_ms = parts.iter().fold(own_age_ms, |oldest, part| Some(oldest?.max(part.age_ms?)));
        let own_problem = self.read(|state| Some(state.site_status(&shared.key)?.problem?.0.clone()));
        let part_problem = parts.iter().find_map(|part| Some(format!("{}: {}", part.name, part.problem.as_ref()?)));
        UnitStandby {
            tenant: shared.tenant().to_string(),
            unit: shared.unit.to_string(),
            site: shared.site().to_owned(),
            role: role(if self.read(|state| shared.is_from_backup(state)) {
                Phase::Unconfirmed
            } else {
                shared.phase()
            }),
            promoted: shared.record.is_home != shared.phase().is_owner(),
            every_ms: rule.map_or(0, |rule| rule.every_ms),
            age_ms,
            parts,
            retained_stores: self.retained_stores(shared.tenant(), stores),
            problem: self.standby_shortfall(shared).await.or(own_problem).or(part_problem),
        }
    }

    /// The units and lone standbys in the caller's tenants, sorted by tenant and name.
    pub async fn unit_standbys(&self, caller: &Caller) -> Vec<UnitStandby> {
        let (units, groups) = self.read(|state| {
            let units = state.site_units().filter(|unit| can_access(state, caller, &unit.tenant));
            let groups = lone_groups(state).into_iter().filter(|group| can_access(state, caller, group.tenant()));
            (units.collect::<Vec<_>>(), groups.collect::<Vec<_>>())
        });
        let mut views = Vec::new();
        for unit in &units {
            views.extend(self.unit_standby(unit).await);
        }
        for group in &groups {
            let part = self.standby_view(group).await;
            views.push(UnitStandby {
                tenant: group.tenant().to_string(),
                unit: format!("standby/{}", part.name),
                site: part.site.clone(),
                role: part.role.clone(),
                promoted: failback_direction(self.read(|state| state.is_group_home(&group.key)), group.phase())
                    .is_some(),
                every_ms: part.every_ms,
                age_ms: part.age_ms,
                retained_stores: self.retained_group_stores(group),
                problem: part.problem.clone(),
                parts: vec![part],
            });
        }
        views.sort_by_key(|view| format!("{}/{}", view.tenant, view.unit));
        views
    }
}
