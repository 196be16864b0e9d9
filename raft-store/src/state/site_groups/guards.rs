//! Rejects machine and volume commands that would bypass a group's ownership.

use fabric::model::{Desired, MachineSpec, Name, ServiceChange, ServiceSpec, VolumeRecord};
use fabric::{Code, MachineId, Reason, Refusal, reason};

use super::members::template_volumes;
use super::workloads::has_one_node;
use crate::command::{Command, Phase, PolicyKind, ServiceCommand, SiteGroup, VolumeCommand};
use crate::state::{Invariant, State, Violation};

/// Why a group's machines are stopped.
pub(super) fn status(group: &SiteGroup) -> Option<Reason> {
    match group.ownership.phase {
        Phase::Primary => None,
        Phase::Stopping | Phase::Released => Some(reason!(MovingToSite, group.site)),
        Phase::Prepared | Phase::Starting => Some(reason!(MovingFromSite, group.site)),
        Phase::Standby | Phase::Deleting => Some(reason!(StandbyOfSite, group.site)),
        Phase::Unconfirmed => Some(reason!(AwaitingSite, group.site)),
    }
}

pub(super) fn linked_error(name: &Name, group: &SiteGroup) -> Refusal {
    let anchor = group.machines.first().unwrap_or(name);
    let (message, hint) = match status(group) {
        None => (reason!(HasStandby, name, group.site), reason!(DeleteStandby, anchor)),
        Some(status) if group.ownership.phase.is_transferring() => {
            (reason!(NotPrimaryHere, name, status), reason!(ListStandbys))
        }
        Some(status) => (reason!(NotPrimaryHere, name, status), reason!(PromoteStandby, anchor)),
    };
    Refusal::new(Code::InUse, message).hint(hint)
}

impl State {
    /// Fails if the volume's content belongs to another site.
    pub fn check_not_standby(&self, volume: &VolumeRecord) -> Result<(), Refusal> {
        let Some(site) = volume.options.site.as_ref().filter(|_| volume.options.is_standby()) else { return Ok(()) };
        let message = reason!(NotPrimaryHere, volume.name, reason!(StandbyOfSite, site.name));
        Err(Refusal::new(Code::InUse, message).field("volume", &volume.name).hint(reason!(ListStandbys)))
    }

    /// Checks a new or changed machine. Returns its status if it belongs to a standby.
    pub(in crate::state) fn check_site_machine(
        &self,
        (tenant, name): (&Name, &Name),
        spec: &MachineSpec,
        desired: Desired,
    ) -> Result<Option<Reason>, Refusal> {
        let mut own_status = None;
        for group in self.policies_in(PolicyKind::SiteGroup, Some(tenant)).iter().filter_map(|it| it.site_group()) {
            let service = spec.service().and_then(|it| it.parse().ok()).filter(|it| self.service(tenant, it).is_some());
            let (phase, is_member) = (group.ownership.phase, group.machines.contains(service.as_ref().unwrap_or(name)));
            if !is_member && group.machines.contains(name) {
                return Err(linked_error(name, group));
            }
            for mount in spec.options.mounts() {
                let Some(volume) = mount.volume() else { continue };
                match (is_member, group.volumes.contains(&volume)) {
                    (true, false) if !self.may_join((tenant, service.as_ref().unwrap_or(name)), group, &volume) => {
                        return Err(linked_error(name, group));
                    }
                    (false, true)
                        if phase != Phase::Primary || !(mount.read_only || self.is_site_guest(tenant, spec)) =>
                    {
                        return Err(linked_error(&volume, group));
                    }
                    _ => {}
                }
            }
            if !is_member {
                continue;
            }
            let is_allowed = phase == Phase::Primary || (phase == Phase::Standby && desired == Desired::Stopped);
            // A deleted member's name is reserved for a workload that uses the volumes again.
            let is_unrelated = self.has_site_safety()
                && phase == Phase::Primary
                && spec.options.volumes.is_empty()
                && !self.site_workloads(tenant, group).contains(service.as_ref().unwrap_or(name));
            if !is_allowed || is_unrelated || spec.pinned.is_some() {
                return Err(linked_error(name, group));
            }
            own_status = status(group);
        }
        Ok(own_status)
    }

    /// Checks an earlier template to which a service returns.
    pub(in crate::state) fn check_site_template(
        &self,
        (tenant, name): (&Name, &Name),
        template: &MachineSpec,
    ) -> Result<(), Refusal> {
        let Some(service) = self.service(tenant, name).filter(|_| self.has_site_safety()) else { return Ok(()) };
        let spec = ServiceSpec { machine: template.clone(), ..service.spec.clone() };
        match self.site_group_of(tenant, name).and_then(|record| record.site_group()) {
            Some(group) => self.check_member_spec((tenant, name), group, &spec),
            None => self.check_joining_service((tenant, name), &spec),
        }
    }

    /// Rejects a member's spec whose replicas would be refused only after the old ones have stopped.
    fn check_member_spec(
        &self,
        (tenant, name): (&Name, &Name),
        group: &SiteGroup,
        spec: &ServiceSpec,
    ) -> Result<(), Refusal> {
        self.check_site_machine((tenant, name), &spec.machine, Desired::Stopped)?;
        if !self.has_site_safety() {
            return Ok(());
        }
        let replicas = if spec.scaling.is_some() { spec.replicas.max(2) } else { spec.replicas };
        if !has_one_node(&spec.machine, replicas) {
            return Err(linked_error(name, group));
        }
        let mut volumes = template_volumes(&spec.machine, replicas);
        // After a promotion, a replica creates its own volume if the primary never had one.
        volumes.retain(|it| group.ownership.phase == Phase::Primary || self.volume_by_name(tenant, it).is_some());
        self.check_member_volumes((tenant, name), group, volumes)
    }

    /// Checks a command for a service. Returns whether the service is a standby, and so must be stopped.
    pub(in crate::state) fn check_site_service(
        &self,
        tenant: &Name,
        name: &Name,
        command: &ServiceCommand,
    ) -> Result<bool, Refusal> {
        let group = self.site_group_of(tenant, name).and_then(|record| record.site_group());
        let Some(group) = group.filter(|group| group.machines.contains(name)) else {
            if let ServiceCommand::Create(request)
            | ServiceCommand::Change { change: ServiceChange::Spec(request), .. } = command
            {
                self.check_joining_service((tenant, name), &request.spec)?;
            }
            return Ok(false);
        };
        let phase = group.ownership.phase;
        let is_allowed = match command {
            ServiceCommand::Create(request) | ServiceCommand::Change { change: ServiceChange::Spec(request), .. } => {
                self.check_member_spec((tenant, name), group, &request.spec)?;
                // A job cannot be stopped.
                request.spec.job.is_none()
            }
            ServiceCommand::Change { change: ServiceChange::Stop { .. }, .. } | ServiceCommand::Reconcile(_) => true,
            ServiceCommand::Change { .. } => phase == Phase::Primary,
            ServiceCommand::Delete { .. } => !phase.is_transferring(),
        };
        if is_allowed { Ok(phase != Phase::Primary) } else { Err(linked_error(name, group)) }
    }

    fn site_group_of_machine(&self, id: MachineId) -> Option<(&Name, &SiteGroup)> {
        let machine = self.machines.get(&id)?;
        Some((&machine.name, self.site_group_of(&machine.tenant, &machine.name)?.site_group()?))
    }

    pub(in crate::state) fn check_site_ownership(&self, command: &Command) -> Result<(), Refusal> {
        if self.policies_of(PolicyKind::SiteGroup).next().is_none() {
            return Ok(());
        }
        let (machine, needs_primary) = match command {
            Command::SetDesired { machine, desired: Desired::Deleted, .. } => (machine, false),
            Command::SetDesired { machine, desired: Desired::Running, .. } => {
                let Some(it) = self.machines.get(machine) else { return Ok(()) };
                return self.check_site_machine((&it.tenant, &it.name), &it.spec, Desired::Running).map(drop);
            }
            Command::MoveBegin { machine, .. }
            | Command::UseDisk { machine, .. }
            | Command::SetLeaseWaiver { machine, returned: None, .. } => (machine, true),
            Command::Volume(command) => return self.check_site_volume(command),
            _ => return Ok(()),
        };
        let Some((name, group)) = self.site_group_of_machine(*machine) else { return Ok(()) };
        let phase = group.ownership.phase;
        match phase.is_transferring() || (needs_primary && phase != Phase::Primary) {
            true => Err(linked_error(name, group)),
            false => Ok(()),
        }
    }

    fn check_site_volume(&self, command: &VolumeCommand) -> Result<(), Refusal> {
        let volume = match (command, command.qualified_name()) {
            // A volume without machines is not part of a transfer.
            (VolumeCommand::Delete { .. } | VolumeCommand::Create { .. }, _) => None,
            (VolumeCommand::SetPrimary { volume, .. }, _) if self.is_movable_standby(*volume) => None,
            // These change no content.
            (VolumeCommand::SetOrigin(_) | VolumeCommand::Schedule { plan: None, .. }, _) if self.has_site_safety() => {
                None
            }
            (_, Some((tenant, name))) => self.volume_by_name(tenant, name),
            (_, None) => command.volume().and_then(|id| self.volumes.get(&id)).filter(|volume| !volume.deleted),
        };
        volume.map_or(Ok(()), |volume| self.check_not_standby(volume))
    }

    /// Removes what a successful command has deleted from its group. A standby keeps the names of deleted machines,
    /// which its primary creates again. So does a primary with volumes: without its generation, a recreated machine
    /// could run at both sites. Also adds a service that has started to write to a group's volume.
    pub(in crate::state) fn prune_site_groups(&mut self, tenant: &Name) {
        for record in self.policies_in(PolicyKind::SiteGroup, Some(tenant)).into_iter().cloned().collect::<Vec<_>>() {
            let Some(mut group) = record.site_group().cloned() else { continue };
            let had_volumes = !group.volumes.is_empty();
            group.volumes.retain(|name| self.volume_by_name(tenant, name).is_some());
            let machines = self.site_workloads(tenant, &group);
            let drops_names = group.ownership.phase.is_owner() && (group.volumes.is_empty() || !self.has_site_safety());
            if machines.is_empty() && (drops_names || (had_volumes && group.volumes.is_empty())) {
                self.dissolve_site_group(tenant, &record.key, &group);
                continue;
            }
            if drops_names {
                group.machines = machines;
            }
            self.add_writing_services(tenant, &mut group);
            self.put_site_group(tenant, &record.key, group);
        }
    }

    /// The tenant in which a command may change the members of a group.
    pub(in crate::state) fn tenant_to_prune(&self, command: &Command) -> Option<Name> {
        match command {
            Command::SetDesired { machine, desired: Desired::Deleted, .. } => {
                self.policies_of(PolicyKind::SiteGroup).next()?;
                Some(self.machines.get(machine)?.tenant.clone())
            }
            Command::Service { tenant, command, .. } if matches!(**command, ServiceCommand::Delete { .. }) => {
                Some(tenant.clone())
            }
            Command::Service { tenant, command, .. } if !matches!(**command, ServiceCommand::Reconcile(_)) => {
                self.policies_of(PolicyKind::SiteGroup).next().filter(|_| self.has_site_safety())?;
                Some(tenant.clone())
            }
            Command::Volume(command) => match &**command {
                VolumeCommand::Delete { tenant, .. } => Some(tenant.clone()),
                _ => None,
            },
            _ => None,
        }
    }

    /// Part of [`State::check_invariants`].
    pub(in crate::state) fn check_site_groups(&self) -> Result<(), Violation> {
        for record in self.policies_of(PolicyKind::SiteGroup) {
            let (Some(tenant), Some(group)) = (&record.key.tenant, record.site_group()) else { continue };
            if group.ownership.phase != Phase::Primary && !self.running_workloads(tenant, group).is_empty() {
                let message = format!("group {} should run in phase {:?}", record.key.name, group.ownership.phase);
                return Err(Invariant::Policies.violated(message));
            }
        }
        Ok(())
    }
}
