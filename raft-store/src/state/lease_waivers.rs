//! Lease waivers. An exclusive machine that cannot start on another node may run without a lease.
//!
//! The machine's node requests the waiver, and only that node can return it. Changes that make the machine movable are
//! accepted at any time, but have no effect on other nodes until then:
//!
//! | way to another node | guard |
//! |---|---|
//! | takeover, alone or in a group | [`State::check_no_waiver`] |
//! | a replacement, or a new machine with the same name | the deleted record stays, by the same check |
//! | restoring, moving or deleting a volume | the machine still counts as its user, even if an update detached it |
//! | a move, a release or a failed start | the owner proposes these, and stops using the waiver first |
//!
//! Removing the node by force voids its waivers.

use fabric::model::{Desired, LeaseWaiver, MachineRecord, MachineSpec, ServiceRecord, VolumeRecord};
use fabric::{Code, MachineId, NodeId, Refusal, reason};

use super::{State, check_revision};
use crate::command::Outcome;
use crate::limits::LEASE_WAIVER_LEVEL;

/// Maximum volumes that updates may detach from a machine before its node has restarted it.
const DETACHED_VOLUMES_MAX: usize = 64;

impl State {
    /// Whether the machine may be running without a lease on a node of the cluster.
    pub fn is_lease_waived(&self, machine: &MachineRecord) -> bool {
        machine.spec.options.history.lease_waiver.is_some()
            && machine.placement.is_some_and(|placement| self.nodes.contains_key(&placement.node))
    }

    /// Whether the machine is exclusive, has started, and could not fail over. A volume whose requested copy does not
    /// exist yet does not qualify, so that failover works from the moment that the copy is complete.
    pub fn qualifies_for_waiver(&self, machine: &MachineRecord) -> bool {
        let is_settled = machine.placement.is_some_and(|at| at.confirmed && at.active_move.is_none());
        let is_candidate = machine.spec.exclusive && machine.desired == Desired::Running && is_settled;
        if !is_candidate || self.settings.feature_level < LEASE_WAIVER_LEVEL {
            return false;
        }
        let is_bound =
            |member: &&MachineRecord| member.spec.pinned.is_some() || self.host_dir_nodes(member).next().is_some();
        let has_no_copy = |volume: &VolumeRecord| {
            volume.desired_copies == 0
                && volume.copies.is_empty()
                && volume.primary.is_some_and(|primary| primary.settled)
        };
        let group = self.scheduling_group(machine);
        group.machines().iter().any(is_bound) || group.volumes().any(has_no_copy)
    }

    /// Grants a waiver, or ends the one with the id `returned`. Every grant has a new id, so a delayed return cannot
    /// end a later waiver. The machine's revision stays, so that clients see no conflict.
    pub(super) fn set_lease_waiver(
        &mut self,
        actor: NodeId,
        id: MachineId,
        epoch: u64,
        returned: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let mut machine = self.owned_placement(actor, id, epoch)?.0.clone();
        if returned.is_none() && !self.qualifies_for_waiver(&machine) {
            return Err(Refusal::new(Code::NotWanted, reason!(LeaseRequired, machine.name)));
        }
        let waiver = &mut machine.spec.options.history.lease_waiver;
        match returned {
            Some(_) => waiver.take().map_or(Ok(()), |current| check_revision(returned, current.id))?,
            None => waiver.get_or_insert_default().id = self.revision(),
        }
        let revision = machine.revision;
        self.replace_machine(machine);
        Ok(Outcome::Done { revision })
    }

    /// Removes the waiver of a machine whose owner has changed.
    pub(super) fn end_lease_waiver(&mut self, id: MachineId) {
        let waived = self.machines.get(&id).filter(|machine| machine.spec.options.history.lease_waiver.is_some());
        if let Some(mut machine) = waived.cloned() {
            machine.spec.options.history.lease_waiver = None;
            self.replace_machine(machine);
        }
    }

    /// Checks that an expired lease proves that the machine has stopped.
    pub(super) fn check_no_waiver(&self, machine: &MachineRecord) -> Result<(), Refusal> {
        if self.is_lease_waived(machine) { Err(self.may_still_run_error(machine)) } else { Ok(()) }
    }

    /// Checks that a service's new machine does not replace a deleted one that is pinned elsewhere and may still run.
    /// This covers job runs and the machines of an earlier service with the same name. Replicas keep their slot.
    pub(super) fn check_predecessors(&self, service: &ServiceRecord, new: &MachineSpec) -> Result<(), Refusal> {
        let names = self.index.machine_names.get(&service.tenant).filter(|_| new.exclusive && !service.spec.every_node);
        let Some(names) = names else { return Ok(()) };
        let prefix = service.name.as_str();
        for (_, id) in names.range(service.name.clone()..).take_while(|(name, _)| name.as_str().starts_with(prefix)) {
            let old = self.machine_of(*id)?;
            let has_slot = service.spec.job.is_none() && service.members.contains_key(id);
            let is_elsewhere = old.spec.pinned.is_some() && old.spec.pinned != new.pinned;
            if old.desired != Desired::Running && old.spec.service() == new.service() && is_elsewhere && !has_slot {
                self.check_no_waiver(old)?;
            }
        }
        Ok(())
    }

    fn may_still_run_error(&self, machine: &MachineRecord) -> Refusal {
        let node = machine.placement.map(|placement| self.name_of(placement.node)).unwrap_or_default();
        Refusal::new(Code::InUse, reason!(MayStillRun, machine.name, node)).field("machine", &machine.name)
    }

    /// The warning for removing an unreachable node that has waivers. Not stored in the ledger.
    pub fn unleased_warning(&self, node: NodeId) -> Option<String> {
        let mut waived = self.machines_on(node).filter(|machine| self.is_lease_waived(machine));
        let MachineRecord { tenant, name, .. } = waived.next()?;
        let others = match waived.count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        Some(format!(
            "exclusive machine {tenant}/{name}{others} may still be running on {} without a lease; power off that \
             host before removing the node, or two instances can run at once",
            self.name_of(node)
        ))
    }

    /// Whether a deleted machine is already recorded as waiting for its node to stop it.
    pub fn waits_for_stop(&self, machine: &MachineRecord) -> bool {
        machine.desired == Desired::Deleted && machine.wait_reason.is_some() && self.is_lease_waived(machine)
    }

    /// The machine's waiver after an update to `spec`, which may detach volumes that the running process still writes.
    pub(super) fn waiver_after_update(
        &self,
        machine: &MachineRecord,
        spec: &MachineSpec,
    ) -> Result<Option<LeaseWaiver>, Refusal> {
        let current = machine.spec.options.history.lease_waiver.clone();
        let Some(mut waiver) = current.filter(|_| self.is_lease_waived(machine)) else { return Ok(None) };
        let written = machine.spec.options.mounts().filter(|mount| !mount.read_only);
        for name in written.filter_map(|mount| mount.volume()).filter(|name| !spec.options.writes_to(Some(name))) {
            // A return that is in flight does not cover this volume.
            waiver.id = self.revision();
            if !waiver.detached.contains(&name) {
                waiver.detached.push(name);
            }
        }
        if waiver.detached.len() > DETACHED_VOLUMES_MAX {
            return Err(self.may_still_run_error(machine));
        }
        Ok(Some(waiver))
    }

    /// Whether the machine writes to the volume, or may still do so without a lease.
    pub(super) fn may_write(&self, machine: &MachineRecord, volume: &VolumeRecord) -> bool {
        let options = &machine.spec.options;
        options.writes_to(Some(&volume.name))
            || (options.history.detached_volumes().contains(&volume.name) && self.is_lease_waived(machine))
    }
}
