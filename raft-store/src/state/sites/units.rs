//! Units that exist at two sites.
//!
//! Outside the phase `Primary`, a unit's services and jobs are stopped, and no command can start them. Services in a
//! group follow that group instead. The other services have no data, so their handover needs no prepare step.

use fabric::model::{Desired, MachineRecord, Name, ONE_SHOT_LABEL, ServiceChange, ServiceRecord};
use fabric::{Code, MachineId, NodeId, Refusal, reason};

use crate::command::{
    Actor, Ownership, Phase, Policy, PolicyKey, PolicyKind, SITE_ORIGIN_LABEL, ServiceCommand, SiteGroup, SiteUnit,
    TargetMode,
};
use crate::ownership::GENERATION_MAX;
use crate::policies::sites::{deployment_key, group_key};
use crate::policies::units::{Unit, UnitKind};
use crate::state::State;

/// A unit's next state after seeing the other site's.
fn after_observing(own: Ownership, peer: Ownership, wins_ties: bool) -> Ownership {
    let is_released = peer.phase == Phase::Released && (own.generation + 1..=GENERATION_MAX).contains(&peer.generation);
    match is_released && !own.phase.is_owner() {
        true => peer.with_phase(Phase::Primary),
        false => own.after_observing(peer, wins_ties, false),
    }
}

impl State {
    /// Whether the unit's primary is another site, or the unit is moving between sites.
    pub fn is_unit_standby(&self, unit: &Unit) -> bool {
        self.site_unit(unit).is_some_and(|it| it.value.ownership.phase != Phase::Primary)
    }

    pub fn observed_unit_ownership(&self, record: &SiteUnit, peer: Ownership) -> Ownership {
        let cluster = self.site_link(record.site.as_str()).and_then(|link| link.cluster);
        after_observing(record.ownership, peer, Some(self.settings.cluster_id) > cluster)
    }

    /// The unit's services that are in no group, in the order of their creation.
    pub fn ungrouped_services(&self, unit: &Unit) -> Vec<&ServiceRecord> {
        let is_member = |service: &&ServiceRecord| {
            self.unit_of_service(service).as_ref() == Some(unit)
                && self.site_group_of(&unit.tenant, &service.name).is_none()
        };
        let mut services: Vec<&ServiceRecord> = self.services_of(&unit.tenant).filter(is_member).collect();
        services.sort_by_key(|service| service.created_ms);
        services
    }

    /// The ungrouped services that a new primary starts. One-shot services have done their work.
    pub fn services_to_start(&self, unit: &Unit) -> Vec<Name> {
        let is_one_shot =
            |it: &ServiceRecord| it.spec.machine.labels.get(ONE_SHOT_LABEL).is_some_and(|it| it == "true");
        let services = self.ungrouped_services(unit).into_iter();
        services.filter(|it| !it.options.stopped && !is_one_shot(it)).map(|it| it.name.clone()).collect()
    }

    /// The record of an ungrouped service's unit, unless this site is the primary.
    pub fn standby_unit_of(&self, service: &ServiceRecord) -> Option<&SiteUnit> {
        self.policies_of(PolicyKind::SiteUnit).next()?;
        let record = self.site_unit(&self.unit_of_service(service)?)?.value;
        let is_held = record.ownership.phase != Phase::Primary;
        (is_held && self.site_group_of(&service.tenant, &service.name).is_none()).then_some(record)
    }

    pub(super) fn put_site_unit(&mut self, actor: &Actor, key: &PolicyKey, new: &SiteUnit) -> Result<(), Refusal> {
        let unit = key.tenant.as_ref().and_then(|tenant| Unit::parse(tenant, &key.name));
        let unit = unit.ok_or_else(|| Refusal::new(Code::Invalid, reason!(InvalidPolicy, reason!(SiteLinkNoun))))?;
        let (before, mut new) = (self.site_unit(&unit).map(|it| it.value.ownership.phase), new.clone());
        // An existing record outlives its link, so that it can be promoted by force.
        if before.is_none() {
            self.check_linked(&new.site)?;
        }
        let (was_primary, phase) = (before == Some(Phase::Primary), new.ownership.phase);
        if was_primary && phase != Phase::Primary {
            new.running = self.services_to_start(&unit);
            // A primary must always be able to step down.
            new.running.truncate(SiteUnit::WORKLOADS_MAX.saturating_sub(new.groups.len()));
        }
        self.put_policy(actor, key, &Policy::SiteUnit(Box::new(new.clone())))?;
        if before.is_some() && was_primary != (phase == Phase::Primary) {
            for name in self.ungrouped_services(&unit).iter().map(|it| it.name.clone()).collect::<Vec<_>>() {
                self.switch_service(&unit.tenant, &name, !was_primary && new.running.contains(&name));
            }
        }
        if before.is_some_and(Phase::is_owner) && !phase.is_owner() {
            self.hand_over_unit_origins(&unit, &new.site);
        }
        Ok(())
    }

    /// Rejects a command that would start a service of a standby unit, or add more services than its record can list.
    pub(in crate::state) fn check_unit_service(
        &self,
        (tenant, name): (&Name, &Name),
        command: &ServiceCommand,
    ) -> Result<(), Refusal> {
        let change = match command {
            ServiceCommand::Create(request) => return self.check_unit_size(tenant, &request.spec.machine),
            ServiceCommand::Change { change, .. } => change,
            _ => return Ok(()),
        };
        match self.service(tenant, name).and_then(|service| self.standby_unit_of(service)) {
            Some(record) if !matches!(change, ServiceChange::Spec(_) | ServiceChange::Stop { .. }) => {
                Err(Refusal::new(Code::InUse, reason!(NotPrimaryHere, name, reason!(StandbyOfSite, record.site))))
            }
            _ => Ok(()),
        }
    }

    fn check_unit_size(&self, tenant: &Name, spec: &fabric::model::MachineSpec) -> Result<(), Refusal> {
        let Some(unit) = Unit::of_spec(tenant, spec).filter(|unit| self.site_unit(unit).is_some()) else {
            return Ok(());
        };
        let count = self.services_of(tenant).filter(|it| self.unit_of_service(it).as_ref() == Some(&unit)).count();
        if count < SiteUnit::WORKLOADS_MAX {
            return Ok(());
        }
        let what = format!("service to {unit}, which has a standby");
        Err(Refusal::new(Code::Limit, reason!(PolicyLimit, what, count, SiteUnit::WORKLOADS_MAX)))
    }

    /// Stops a service that has joined a standby unit.
    pub(in crate::state) fn hold_unit_service(&mut self, tenant: &Name, name: &Name) {
        if self.service(tenant, name).is_some_and(|it| !it.options.stopped && self.standby_unit_of(it).is_some()) {
            self.switch_service(tenant, name, false);
        }
    }

    /// The key of the standby group that a project's service is in.
    pub(in crate::state) fn project_standby_key(&self, tenant: &Name, name: &Name) -> Option<PolicyKey> {
        let record = self.site_group_of(tenant, name).filter(|_| self.has_site_safety())?;
        record.site_group().filter(|group| group.ownership.phase != Phase::Primary)?;
        self.unit_of_service(self.service(tenant, name)?).filter(|unit| unit.kind == UnitKind::Project)?;
        Some(record.key.clone())
    }

    /// Marks a group as changed, since [`State::serving_site`] depends on its services.
    pub(in crate::state) fn touch_site_group(&mut self, key: &PolicyKey) {
        let revision = self.revision();
        if let Some(record) = self.policies.get_mut(key) {
            std::sync::Arc::make_mut(record).revision = revision;
        }
    }

    /// Whether a service also exists at a site because of `--sites`.
    fn is_deployed_with(&self, service: &ServiceRecord, project: &str, site: &Name) -> bool {
        let keys = [("project", project), ("service", service.name.as_str())];
        let records = keys.map(|(kind, name)| self.site_deployment(&deployment_key(&service.tenant, kind, name)));
        let mut targets = records.into_iter().flatten().flat_map(|record| &record.value.targets);
        service.spec.machine.labels.get(SITE_ORIGIN_LABEL).is_some_and(|origin| origin == site.as_str())
            || targets.any(|target| target.site == *site && target.mode == TargetMode::Copy)
    }

    /// The other site that must serve a service's requests, because it has part of the application's data.
    pub fn serving_site(&self, service: &ServiceRecord) -> Option<&Name> {
        self.policies_of(PolicyKind::SiteUnit).chain(self.policies_of(PolicyKind::SiteGroup)).next()?;
        let (unit, tenant) = (self.unit_of_service(service).filter(|_| self.has_site_safety())?, &service.tenant);
        let is_away = |group: &SiteGroup| group.ownership.phase != Phase::Primary;
        if let Some(record) = self.site_unit(&unit).map(|it| it.value) {
            let mut groups = record.groups.iter().filter_map(|name| self.site_group(&group_key(tenant, name)));
            let is_elsewhere = record.ownership.phase != Phase::Primary || groups.any(|it| is_away(it.value));
            return is_elsewhere.then_some(&record.site);
        }
        let is_member =
            |name: &Name| self.service(tenant, name).and_then(|it| self.unit_of_service(it)).as_ref() == Some(&unit);
        let groups = self.policies_in(PolicyKind::SiteGroup, Some(tenant)).into_iter().filter_map(|it| it.site_group());
        let mut away = groups.filter(|group| unit.kind == UnitKind::Project && is_away(group));
        away.find(|it| it.machines.iter().any(is_member) && self.is_deployed_with(service, &unit.name, &it.site))
            .map(|group| &group.site)
    }

    pub fn is_served_elsewhere(&self, machine: &MachineRecord) -> bool {
        self.service_of(machine.id).and_then(|service| self.serving_site(service)).is_some()
    }

    /// Checks that all services that a promotion of these units would start exist, and fit together.
    pub fn check_unit_capacity(&self, units: &[Unit]) -> Result<(), Refusal> {
        let (mut started, mut workloads) = (self.clone(), Vec::new());
        for (unit, stored) in units.iter().filter_map(|unit| Some((unit, self.site_unit(unit)?))) {
            let groups = stored.value.groups.iter().filter_map(|name| self.site_group(&group_key(&unit.tenant, name)));
            for group in groups.filter(|it| it.value.ownership.phase != Phase::Primary) {
                started.policies.remove(group.key);
                // A forced promotion leaves out a new member that has not arrived.
                let present = self.site_workloads(&unit.tenant, group.value);
                let running = group.value.running.iter().filter(|name| present.is_empty() || present.contains(name));
                workloads.extend(running.map(|name| (&unit.tenant, name)));
            }
            if stored.value.ownership.phase != Phase::Primary {
                started.policies.remove(stored.key);
                workloads.extend(stored.value.running.iter().map(|name| (&unit.tenant, name)));
            }
        }
        let mut machines = Vec::new();
        for (tenant, name) in workloads {
            machines.extend(started.try_start(tenant, name)?);
        }
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        machines.into_iter().try_for_each(|id| started.try_place(id, &nodes))
    }

    /// Starts a workload on a copy of the state, and returns its machines.
    fn try_start(&mut self, tenant: &Name, name: &Name) -> Result<Vec<MachineId>, Refusal> {
        let Some(service) = self.service(tenant, name) else {
            let missing = || Refusal::new(Code::InUse, reason!(StandbyIncomplete, name));
            let id = self.machine_by_name(tenant, name).ok_or_else(missing)?.id;
            return self.set_desired(id, Desired::Running, None, None).map(|_| vec![id]);
        };
        if service.spec.job.is_some() || service.spec.every_node {
            return Ok(Vec::new());
        }
        self.switch_service(tenant, name, true);
        self.add_missing_replicas(tenant, name)?;
        Ok(self.service(tenant, name).into_iter().flat_map(|it| it.members.keys().copied()).collect())
    }

    fn try_place(&mut self, id: MachineId, nodes: &[NodeId]) -> Result<(), Refusal> {
        // A stopped machine keeps its reservation.
        let needs_node = |it: &&MachineRecord| it.placement.is_none() && it.desired == Desired::Running;
        let Some(machine) = self.machines.get(&id).filter(needs_node) else { return Ok(()) };
        let group = self.scheduling_group(machine);
        let (node, ids) = (self.first_fit(&group, &group.nodes_with_volumes(nodes), None)?, group.ids());
        self.place_together(&ids, node);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(generation: u64, phase: Phase) -> Ownership {
        Ownership { generation, phase, attempt: 0 }
    }

    #[test]
    fn a_release_is_taken_once_and_a_newer_primary_displaces_an_older() {
        let released = state(2, Phase::Released);
        for (own, peer, next) in [
            (state(1, Phase::Standby), released, state(2, Phase::Primary)),
            (released, state(2, Phase::Primary), state(2, Phase::Standby)),
            (released, state(1, Phase::Standby), released),
            (released, state(3, Phase::Released), state(3, Phase::Primary)),
            (state(3, Phase::Standby), released, state(3, Phase::Standby)),
            (state(1, Phase::Primary), state(2, Phase::Primary), state(2, Phase::Standby)),
            (state(1, Phase::Standby), state(1, Phase::Stopping), state(1, Phase::Standby)),
            (state(1, Phase::Standby), state(u64::MAX, Phase::Released), state(1, Phase::Standby)),
        ] {
            assert_eq!(after_observing(own, peer, true), next, "{own:?} {peer:?}");
        }
    }
}
