//! The workloads of a group. Each name in [`SiteGroup::machines`] is a standalone machine or a service.
//!
//! A service is stopped and started as a whole, and each site creates its own replicas.

use std::collections::BTreeSet;

use fabric::model::{Desired, MachineRecord, MachineSpec, Name, ServiceSpec};
use fabric::{Code, Refusal, reason};

use super::{conflict, guards};
use crate::command::{Phase, SiteGroup};
use crate::state::State;
use crate::state::groups::runs_once;

impl State {
    /// The service of the replica with this name, or else the name itself.
    pub fn workload_name<'a>(&'a self, tenant: &Name, name: &'a Name) -> &'a Name {
        let service = self.machine_by_name(tenant, name).and_then(|machine| self.service_of(machine.id));
        service.map_or(name, |service| &service.name)
    }

    /// A workload's machines, except those that are being deleted.
    fn workload_machines(&self, tenant: &Name, name: &Name) -> Vec<&MachineRecord> {
        let replicas = self.service(tenant, name).into_iter().flat_map(|service| service.members.keys());
        let machines = replicas.filter_map(|id| self.machines.get(id)).chain(self.machine_by_name(tenant, name));
        machines.filter(|machine| machine.desired != Desired::Deleted).collect()
    }

    /// The group's machines and replicas that exist and are not being deleted.
    pub fn site_machines(&self, tenant: &Name, group: &SiteGroup) -> Vec<&MachineRecord> {
        group.machines.iter().flat_map(|name| self.workload_machines(tenant, name)).collect()
    }

    /// The group's workloads that exist at this site.
    pub fn site_workloads(&self, tenant: &Name, group: &SiteGroup) -> Vec<Name> {
        let exists =
            |name: &&Name| self.service(tenant, name).is_some() || !self.workload_machines(tenant, name).is_empty();
        group.machines.iter().filter(exists).cloned().collect()
    }

    /// The group's workloads that should run at this site.
    pub fn running_workloads(&self, tenant: &Name, group: &SiteGroup) -> Vec<Name> {
        let runs = |name: &&Name| {
            self.service(tenant, name).is_some_and(|service| !service.options.stopped)
                || self.workload_machines(tenant, name).iter().any(|machine| machine.desired == Desired::Running)
        };
        group.machines.iter().filter(runs).cloned().collect()
    }

    /// The machines that must change sites together with `machine`.
    fn site_partners<'a>(&'a self, machine: &'a MachineRecord) -> Vec<&'a MachineRecord> {
        let (tenant, mut partners) = (&machine.tenant, self.group_members(machine));
        if self.has_site_safety() {
            let readers = self.mounts_of(machine).flat_map(|(_, volume)| self.users_of(volume));
            let can_move = |user: &&MachineRecord| {
                user.desired != Desired::Deleted
                    && self.check_transferable(tenant, self.workload_name(tenant, &user.name)).is_ok()
            };
            partners.extend(readers.filter(can_move));
            // One-off machines and the runs of jobs stay behind.
            partners.retain(|it| !(runs_once(it) || self.service_of(it.id).is_some_and(|it| it.spec.job.is_some())));
        }
        partners
    }

    /// A workload and all that share volumes with it, then their volumes.
    pub(super) fn connected_workloads(&self, tenant: &Name, first: &Name) -> Result<(Vec<Name>, Vec<Name>), Refusal> {
        if self.service(tenant, first).is_none() && self.workload_machines(tenant, first).is_empty() {
            return Err(Refusal::new(Code::NotFound, reason!(MachineNotFound, first)));
        }
        let (mut names, mut volumes, mut next) = (vec![first.clone()], BTreeSet::new(), 0);
        while let Some(name) = names.get(next).cloned() {
            next += 1;
            self.check_transferable(tenant, &name)?;
            if let Some(other) = self.site_group_of(tenant, &name).and_then(|record| record.site_group()) {
                return Err(guards::linked_error(&name, other));
            }
            let machines = self.workload_machines(tenant, &name);
            let template = self.service(tenant, &name).map(|service| &service.spec.machine);
            let mounts = machines.iter().map(|it| &it.spec).chain(template).flat_map(|spec| spec.options.mounts());
            volumes.extend(mounts.filter_map(|mount| mount.volume()));
            for other in machines.iter().flat_map(|machine| self.site_partners(machine)) {
                let other = self.workload_name(tenant, &other.name);
                names.extend((!names.contains(other)).then(|| other.clone()));
            }
        }
        for name in &volumes {
            let volume = self.volume_by_name(tenant, name).ok_or_else(|| conflict(reason!(VolumeNotReady, name)))?;
            self.check_not_external(volume)?;
            if volume.snapshot_of.is_some() || volume.options.site.is_some() {
                return Err(conflict(reason!(SiteVolumeShared, name)));
            }
        }
        Ok((names, volumes.into_iter().collect()))
    }

    /// Whether a service's replicas could be in one group.
    pub fn can_be_grouped(spec: &ServiceSpec) -> bool {
        is_on_one_node(spec)
    }

    pub(super) fn check_transferable(&self, tenant: &Name, name: &Name) -> Result<(), Refusal> {
        let is_supported = |spec: &ServiceSpec| {
            let options = &spec.machine.options;
            is_on_one_node(spec)
                && (self.has_site_safety() || (options.writes_to(None) && !options.has_per_replica_volumes()))
        };
        if self.service(tenant, name).is_some_and(|service| !is_supported(&service.spec)) {
            return Err(conflict(reason!(SiteServiceMachine, name)).hint(reason!(DeployToSites, name)));
        }
        for machine in self.workload_machines(tenant, name) {
            if let Some(node) = machine.spec.pinned {
                return Err(Refusal::new(Code::Pinned, reason!(MachinePinned, machine.name, self.name_of(node))));
            }
        }
        Ok(())
    }

    /// Starts the workloads that should run in the group's phase, and stops the others.
    pub(super) fn switch_workloads(&mut self, tenant: &Name, group: &SiteGroup) {
        for name in &group.machines {
            let runs = group.ownership.phase == Phase::Primary && group.running.contains(name);
            self.switch_service(tenant, name, runs);
            for id in self.workload_machines(tenant, name).iter().map(|machine| machine.id).collect::<Vec<_>>() {
                // Fails only for a machine that is being deleted.
                let _ = self.set_desired(id, if runs { Desired::Running } else { Desired::Stopped }, None, None);
                match guards::status(group) {
                    Some(status) => self.set_wait_reason(id, &status),
                    None => self.change_machine(id, |machine| machine.wait_reason = None),
                }
            }
        }
    }
}

/// Whether a service always has replicas with volumes, and they stay together.
pub(super) fn is_on_one_node(spec: &ServiceSpec) -> bool {
    let is_fixed = spec.job.is_none() && !spec.every_node && spec.scaling.is_none();
    is_fixed && !spec.machine.options.volumes.is_empty() && has_one_node(&spec.machine, spec.replicas)
}

/// Whether the volumes of a template's replicas are on one node. A shared volume ties them to its own.
pub(super) fn has_one_node(template: &MachineSpec, replicas: u32) -> bool {
    let options = &template.options;
    replicas <= 1 || !options.has_per_replica_volumes() || options.mounts().any(|mount| !mount.is_per_replica())
}
