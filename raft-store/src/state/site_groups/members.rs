//! Adds volumes and workloads to a group whose primary is here. Needs feature level 6.
//!
//! A member may mount a further volume at once. The volume joins only when it has content on the group's node, so a
//! machine that fails to start does not hold up the syncs of the other volumes.

use std::collections::BTreeSet;

use fabric::model::{
    Desired, GROUP_MACHINES_MAX, MachineRecord, MachineSpec, Name, Restart, ServiceMember, ServiceSpec, VolumeRecord,
};
use fabric::{MachineId, Refusal, reason};

use super::workloads::is_on_one_node;
use super::{SITE_GROUP_VOLUMES_MAX, conflict, guards, limit_error};
use crate::command::{Phase, PolicyKind, SiteGroup};
use crate::state::State;

/// The volumes that the replicas of a template mount. Any count above the limit of a group is refused anyway.
pub(super) fn template_volumes(template: &MachineSpec, replicas: u32) -> BTreeSet<Name> {
    let mut names = BTreeSet::new();
    for number in 1..=replicas.clamp(1, SITE_GROUP_VOLUMES_MAX as u32 + 1) {
        let mut options = template.options.clone();
        let member = ServiceMember { number, template: 0, node: None, run_number: 0, drain_start_ms: None };
        options.resolve_replica_volumes(&member);
        names.extend(options.mounts().filter_map(|mount| mount.volume()));
    }
    names
}

/// One of the group's volumes that a spec writes to.
fn written_volume<'a>(spec: &MachineSpec, group: &'a SiteGroup) -> Option<&'a Name> {
    group.volumes.iter().find(|name| spec.options.writes_to(Some(name)))
}

impl State {
    /// Whether a machine may write to a group's volumes without being a member: one that is never restarted, such as
    /// that of `run --like`, or the run of a job. It stays at its site.
    pub(super) fn is_site_guest(&self, tenant: &Name, spec: &MachineSpec) -> bool {
        let is_job = |name: &str| {
            name.parse().ok().and_then(|name| self.service(tenant, &name)).is_some_and(|it| it.spec.job.is_some())
        };
        self.has_site_safety() && spec.service().map_or(spec.restart == Restart::Never, is_job)
    }

    /// Whether the group's `workload` may mount a volume that is not in the group. The volume need not exist.
    pub(super) fn may_join(&self, (tenant, workload): (&Name, &Name), group: &SiteGroup, name: &Name) -> bool {
        let is_allowed = |user: &&MachineRecord| {
            let owner = self.workload_name(tenant, &user.name);
            owner == workload
                || group.machines.contains(owner)
                || user.desired == Desired::Deleted
                || !user.spec.options.writes_to(Some(name))
                || self.is_site_guest(tenant, &user.spec)
        };
        let is_free = |volume: &VolumeRecord| {
            let is_ordinary = volume.options.outside.is_none() && volume.snapshot_of.is_none();
            is_ordinary && volume.options.site.is_none() && self.users_of(volume).iter().all(is_allowed)
        };
        self.has_site_safety()
            && group.ownership.phase == Phase::Primary
            && self.volume_by_name(tenant, name).is_none_or(is_free)
    }

    /// Checks the volumes that a member would mount.
    pub(super) fn check_member_volumes(
        &self,
        (tenant, workload): (&Name, &Name),
        group: &SiteGroup,
        mut names: BTreeSet<Name>,
    ) -> Result<(), Refusal> {
        names.retain(|name| !group.volumes.contains(name));
        if !names.iter().all(|name| self.may_join((tenant, workload), group, name)) {
            return Err(guards::linked_error(workload, group));
        }
        if group.volumes.len() + names.len() > SITE_GROUP_VOLUMES_MAX { Err(limit_error()) } else { Ok(()) }
    }

    /// The volumes that the group's workloads mount, and that have not joined it yet.
    pub fn pending_site_volumes(&self, tenant: &Name, group: &SiteGroup) -> BTreeSet<Name> {
        let templates = group.machines.iter().filter_map(|name| self.service(tenant, name)).map(|it| &it.spec.machine);
        let specs = self.site_machines(tenant, group).into_iter().map(|machine| &machine.spec).chain(templates);
        let names = specs.flat_map(|spec| spec.options.mounts()).filter_map(|mount| mount.volume());
        names.filter(|name| !group.volumes.contains(name)).collect()
    }

    /// The pending volumes that can join the group now.
    pub fn joining_site_volumes(&self, tenant: &Name, group: &SiteGroup) -> Vec<Name> {
        let (Some(member), Ok(node)) = (group.machines.first(), self.site_group_node(tenant, group)) else {
            return Vec::new();
        };
        let is_ready = |name: &Name| {
            let primary = self.volume_by_name(tenant, name).and_then(|volume| volume.primary);
            primary.is_some_and(|it| it.settled && !it.lost && Some(it.node) == node)
                && self.may_join((tenant, member), group, name)
        };
        let free_slots = SITE_GROUP_VOLUMES_MAX.saturating_sub(group.volumes.len());
        self.pending_site_volumes(tenant, group).into_iter().filter(is_ready).take(free_slots).collect()
    }

    pub(super) fn add_joining_volumes(&self, tenant: &Name, group: &mut SiteGroup) {
        let joining = self.joining_site_volumes(tenant, group);
        group.volumes.extend(joining);
        group.volumes.sort();
    }

    /// The name of the group whose primary is here, and one of whose volumes a workload mounts.
    pub fn site_group_sharing(&self, tenant: &Name, workload: &Name) -> Option<&str> {
        let template = self.service(tenant, workload).map(|service| &service.spec.machine);
        let spec = template.or_else(|| Some(&self.machine_by_name(tenant, workload)?.spec))?;
        let shares = |group: &SiteGroup| {
            let mut names = spec.options.mounts().filter_map(|mount| mount.volume());
            group.ownership.phase == Phase::Primary && names.any(|name| group.volumes.contains(&name))
        };
        let mut records = self.policies_in(PolicyKind::SiteGroup, Some(tenant)).into_iter();
        let record = records.find(|record| record.site_group().is_some_and(shares))?;
        self.has_site_safety().then_some(record.key.name.as_str())
    }

    /// Adds a workload that shares one of the group's volumes.
    pub(super) fn add_member_workload(&self, tenant: &Name, group: &mut SiteGroup, name: &Name) -> Result<(), Refusal> {
        self.check_transferable(tenant, name)?;
        if let Some(other) = self.site_group_of(tenant, name).and_then(|record| record.site_group()) {
            return Err(guards::linked_error(name, other));
        }
        if group.machines.len() >= GROUP_MACHINES_MAX {
            return Err(limit_error());
        }
        let of_service = self.service(tenant, name).map(|it| template_volumes(&it.spec.machine, it.spec.replicas));
        let of_machine = || Some(template_volumes(&self.machine_by_name(tenant, name)?.spec, 1));
        self.check_member_volumes((tenant, name), group, of_service.or_else(of_machine).unwrap_or_default())?;
        group.machines.push(name.clone());
        Ok(())
    }

    /// Checks the spec of a service outside any group. If it writes to a group's volume, it must be able to join.
    pub(super) fn check_joining_service(
        &self,
        (tenant, name): (&Name, &Name),
        spec: &ServiceSpec,
    ) -> Result<(), Refusal> {
        if !self.has_site_safety() || spec.job.is_some() {
            return Ok(());
        }
        for group in self.policies_in(PolicyKind::SiteGroup, Some(tenant)).iter().filter_map(|it| it.site_group()) {
            let Some(volume) = written_volume(&spec.machine, group) else { continue };
            if group.ownership.phase != Phase::Primary || spec.machine.pinned.is_some() {
                return Err(guards::linked_error(volume, group));
            }
            if !is_on_one_node(spec) {
                return Err(conflict(reason!(SiteServiceMachine, name)).hint(reason!(ListStandbys)));
            }
            if group.machines.len() >= GROUP_MACHINES_MAX {
                return Err(limit_error());
            }
            self.check_member_volumes((tenant, name), group, template_volumes(&spec.machine, spec.replicas))?;
        }
        Ok(())
    }

    /// Adds the services that write to the group's volumes.
    pub(super) fn add_writing_services(&self, tenant: &Name, group: &mut SiteGroup) {
        if !self.has_site_safety() || group.ownership.phase != Phase::Primary {
            return;
        }
        for service in self.services_of(tenant) {
            if !group.machines.contains(&service.name) && written_volume(&service.spec.machine, group).is_some() {
                // A job stays outside, and so does a service from before feature level 6 that cannot join.
                let _ = self.add_member_workload(tenant, group, &service.name);
            }
        }
    }

    /// Stops the other machines that use the volumes of a group that is no longer the primary. Readers stop only once
    /// the content belongs to the other site, since nothing starts them again.
    pub(super) fn stop_site_outsiders(&mut self, tenant: &Name, group: &SiteGroup) {
        let mut outsiders = BTreeSet::<MachineId>::new();
        for volume in self.site_volumes(tenant, group) {
            let must_stop = |user: &&MachineRecord| {
                let is_active = user.desired == Desired::Running && user.exit_code.is_none();
                is_active
                    && (group.ownership.phase == Phase::Standby || user.spec.options.writes_to(Some(&volume.name)))
            };
            outsiders.extend(self.users_of(volume).into_iter().filter(must_stop).map(|user| user.id));
        }
        for id in outsiders {
            // Fails only for a machine that is being deleted.
            let _ = self.set_desired(id, Desired::Stopped, None, None);
            guards::status(group).iter().for_each(|status| self.set_wait_reason(id, status));
        }
    }
}
