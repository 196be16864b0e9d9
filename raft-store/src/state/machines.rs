//! Machine lifecycle commands: creation, desired state, labels, restarts and removal.

use fabric::limits::{MACHINES_MAX, MACHINES_MAX_LEVEL_4};
use fabric::model::{Desired, MachineRecord, MachineSpec, Name};
use fabric::{Code, Digest, MachineId, NodeId, Refusal, reason};

use super::nodes::patch_labels;
use super::placement::clear_failures;
use super::routes::RouteChange;
use super::volumes::with_required_lease;
use super::{State, check_name, check_revision};
use crate::command::{LabelPatch, Outcome};

/// Whether a new machine must fit its tenant's CPU, memory and machine quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QuotaCheck {
    Enforce,
    Skip,
}

pub(super) fn machine_not_found(id: MachineId) -> Refusal {
    Refusal::new(Code::NotFound, reason!(MachineNotFound, id.short())).field("machine", id).hint(reason!(ListMachines))
}

/// Checks that a machine is marked for deletion, so that its record may be removed.
pub(super) fn check_deleted(machine: &MachineRecord) -> Result<(), Refusal> {
    if machine.desired == Desired::Deleted {
        return Ok(());
    }
    Err(Refusal::new(Code::NotDeleted, reason!(MachineNotDeleted, machine.name)).field("machine", machine.id))
}

impl State {
    pub(super) fn machine_of(&self, id: MachineId) -> Result<&MachineRecord, Refusal> {
        self.machines.get(&id).ok_or_else(|| machine_not_found(id))
    }

    /// The machine, unless it is being deleted.
    pub(super) fn live_machine(&self, id: MachineId, expected: Option<u64>) -> Result<&MachineRecord, Refusal> {
        let machine = self.machine_of(id)?;
        check_revision(expected, machine.revision)?;
        if machine.desired == Desired::Deleted {
            return Err(
                Refusal::new(Code::Deleted, reason!(MachineDeleting, machine.name)).field("machine", &machine.name)
            );
        }
        Ok(machine)
    }

    pub(super) fn create_machine(
        &mut self,
        id: MachineId,
        tenant: &Name,
        name: &Name,
        spec: &MachineSpec,
        desired: Desired,
    ) -> Result<Outcome, Refusal> {
        check_name("name", name)?;
        if desired == Desired::Deleted {
            return Err(Refusal::new(Code::Invalid, reason!(InvalidInitialState)).field("desired", "deleted"));
        }
        self.tenant_of(tenant)?;
        fabric::model::check_spec(spec)?;
        if self.machine_by_name(tenant, name).is_some() || self.machines.contains_key(&id) {
            return Err(Refusal::new(Code::Exists, reason!(MachineExists, tenant, name))
                .field("name", name)
                .hint(reason!(RenameOrDelete)));
        }
        // This check needs no feature level of its own: no services exist below level 3, so older binaries get the same
        // result.
        if spec.service().is_none() {
            self.check_no_service(tenant, name)?;
        }
        self.check_ingress_ports(None, spec)?;
        let image = self.runnable_image(tenant, &spec.image)?;
        self.check_ingress_routes(RouteChange { tenant, name, spec })?;
        let spec = self.pin_secret_versions(tenant, spec)?;
        self.add_machine((id, tenant, name), &spec, image, desired, QuotaCheck::Enforce)
    }

    /// Adds a machine. Its name, spec and image must have been checked.
    pub(super) fn add_machine(
        &mut self,
        (id, tenant, name): (MachineId, &Name, &Name),
        spec: &MachineSpec,
        image: Digest,
        desired: Desired,
        quota: QuotaCheck,
    ) -> Result<Outcome, Refusal> {
        if let Some(node) = spec.pinned {
            self.node_of(node)?;
        }
        let limit = if self.has_large_tables() { MACHINES_MAX } else { MACHINES_MAX_LEVEL_4 };
        if self.machines.len() >= limit {
            return Err(Refusal::new(Code::Limit, reason!(MachineLimit, limit)));
        }
        if quota == QuotaCheck::Enforce {
            self.check_quota(tenant, &spec.resources, None)?;
        }
        self.check_legacy_machine_limits(tenant, spec)?;
        self.check_ports(id, tenant, spec)?;
        let standby_status = self.check_site_machine((tenant, name), spec, desired)?;
        self.check_volumes((id, tenant), spec, None)?;
        let record = MachineRecord::new(
            (id, tenant.clone(), name.clone()),
            with_required_lease(spec.clone()),
            image,
            self.now_ms(),
        );
        self.check_group(&record)?;
        let assigned = self.assign_addresses(id, tenant, spec)?;
        let revision = self.revision();
        let interfaces = self.commit_addresses(assigned);
        self.create_missing_volumes(id, tenant, spec);
        self.insert_machine(MachineRecord { interfaces, desired, revision, ..record });
        standby_status.iter().for_each(|status| self.set_wait_reason(id, status));
        Ok(Outcome::Created { id, revision })
    }

    pub(super) fn set_desired(
        &mut self,
        id: MachineId,
        desired: Desired,
        exited_run: Option<u64>,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let machine = self.machine_of(id)?;
        let needs_new_run = desired == Desired::Running && exited_run == Some(machine.restarts);
        let killed_run = exited_run.filter(|_| desired == Desired::Stopped).map(|run| run.min(machine.restarts));
        let is_killed = killed_run > machine.spec.options.history.killed_run;
        if desired == machine.desired && !needs_new_run && !is_killed {
            check_revision(expected, machine.revision)?;
            return Ok(Outcome::Done { revision: machine.revision });
        }
        let machine = self.live_machine(id, expected)?;
        let owner = machine.placement.map(|p| p.node);
        if desired == Desired::Deleted && owner.is_none_or(|node| !self.nodes.contains_key(&node)) {
            // No node holds the machine, so there is no cleanup to wait for.
            self.delete_machine(id);
            return Ok(Outcome::Removed);
        }
        self.change_machine(id, |machine| {
            machine.desired = desired;
            if is_killed {
                machine.spec.options.history.killed_run = killed_run;
            }
            machine.wait_reason = None;
            if desired == Desired::Running {
                // An explicit start resets the failure backoff and replaces a run that has exited.
                clear_failures(machine);
                machine.restarts += 1;
                machine.exit_code = None;
            }
            if let (Desired::Deleted, Some(placement)) = (desired, &mut machine.placement) {
                // Deletion aborts a move in progress. As with `MoveAbort`, a later `MoveSwitch` is rejected.
                placement.active_move = None;
            }
        });
        Ok(Outcome::Done { revision: self.revision() })
    }

    pub(super) fn update_labels(
        &mut self,
        id: MachineId,
        patch: &LabelPatch,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let machine = self.live_machine(id, expected)?;
        let labels = patch_labels(&machine.spec.labels, patch)?;
        // A label change can take the machine out of its service, and it may then no longer share the service's ports.
        if machine.spec.ports().next().is_some() || !machine.spec.options.domains.is_empty() {
            self.check_ports(id, &machine.tenant, &MachineSpec { labels: labels.clone(), ..machine.spec.clone() })?;
        }
        let revision = self.revision();
        match self.machines.get_mut(&id) {
            Some(machine) if machine.spec.labels != labels => {
                self.index.tags.index_machine(machine, false);
                machine.spec.labels = labels;
                self.index.tags.index_machine(machine, true);
                machine.revision = revision;
                Ok(Outcome::Done { revision })
            }
            Some(machine) => Ok(Outcome::Done { revision: machine.revision }),
            None => Err(machine_not_found(id)),
        }
    }

    pub(super) fn restart_machine(&mut self, id: MachineId, expected: Option<u64>) -> Result<Outcome, Refusal> {
        let machine = self.live_machine(id, expected)?;
        if machine.desired != Desired::Running {
            return Err(Refusal::new(Code::NotWanted, reason!(MachineStopped, machine.name))
                .field("machine", &machine.name)
                .hint(reason!(StartMachine, machine.name)));
        }
        self.change_machine(id, |machine| {
            machine.restarts += 1;
            // An explicit restart resets the failure backoff, like a start.
            clear_failures(machine);
        });
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Predicts the state after all pending machine deletions have completed. `None` if no deletion is pending.
    pub fn after_deletions(&self) -> Option<State> {
        let mut after = (!self.index.deleting.is_empty()).then(|| self.clone())?;
        self.index.deleting.iter().for_each(|machine| after.delete_machine(*machine));
        after.update_tallies(self);
        Some(after)
    }

    pub fn without_machine(&self, machine: MachineId) -> State {
        let mut after = self.clone();
        after.delete_machine(machine);
        after.update_tallies(self);
        after
    }

    pub(super) fn forget_machine(&mut self, actor: NodeId, id: MachineId, epoch: u64) -> Result<Outcome, Refusal> {
        let Some(machine) = self.machines.get(&id) else { return Ok(Outcome::Removed) };
        check_deleted(machine)?;
        if machine.placement.is_some() {
            self.owned_placement(actor, id, epoch)?;
        }
        self.delete_machine(id);
        Ok(Outcome::Removed)
    }
}
