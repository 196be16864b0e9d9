//! Moves the standby of another site to another node. Its volumes move together, since they share one checkpoint.

use fabric::model::{Desired, EpochOrigin, MachineRecord, VolumePrimary, VolumeRecord};
use fabric::{Code, MachineId, NodeId, Refusal, VolumeId, reason};

use super::super::State;
use super::volume_error;
use crate::command::{Outcome, Phase, PolicyKind, SiteGroup};

impl State {
    pub fn standby_group(&self, volume: &VolumeRecord) -> Option<&SiteGroup> {
        if volume.deleted || !volume.options.is_standby() {
            return None;
        }
        let records = self.policies_in(PolicyKind::SiteGroup, Some(&volume.tenant));
        records.into_iter().filter_map(|record| record.site_group()).find(|group| group.volumes.contains(&volume.name))
    }

    pub(in crate::state) fn is_movable_standby(&self, id: VolumeId) -> bool {
        self.has_site_safety() && self.volumes.get(&id).is_some_and(|volume| volume.options.is_standby())
    }

    /// Checks that node `from` may hand over the standby that includes a volume, and returns all of its volumes.
    pub fn check_standby_move(
        &self,
        from: NodeId,
        (id, epoch): (VolumeId, u64),
        to: NodeId,
    ) -> Result<Vec<VolumeId>, Refusal> {
        let volume = self.volumes.get(&id).filter(|volume| !volume.deleted);
        let volume = volume.ok_or_else(|| Refusal::new(Code::NotFound, reason!(VolumeDeleted, id.short())))?;
        let is_current = from != to && volume.primary.is_some_and(|it| (it.node, it.epoch) == (from, epoch));
        let Some(group) = self.standby_group(volume).filter(|_| is_current) else {
            return Err(volume_error(Code::StaleEpoch, &volume.name, reason!(StaleVolumeEpoch, volume.name, epoch)));
        };
        if group.ownership.phase != Phase::Standby || group.has_diverged {
            let message = reason!(VolumeNotReady, volume.name);
            return Err(volume_error(Code::InUse, &volume.name, message).hint(reason!(ListStandbys)));
        }
        self.check_volume_node(&volume.tenant, to)?;
        self.check_site_waivers(&volume.tenant, group)?;
        let (volumes, machines) = (self.site_volumes(&volume.tenant, group), self.site_machines(&volume.tenant, group));
        for member in &volumes {
            self.check_not_clone_source(member)?;
            let mut placed = self.users_of(member).into_iter().filter(|user| user.placement.is_some());
            if let Some(user) = placed.find(|user| machines.iter().all(|machine| machine.id != user.id)) {
                let message = reason!(VolumeAlsoUsed, user.name, member.name);
                return Err(volume_error(Code::InUse, &member.name, message).hint(self.delete_hint(user)));
            }
        }
        Ok(volumes.iter().map(|member| member.id).collect())
    }

    /// The stopped machines that a move to another site has left on a node. They do not prevent its removal.
    pub(in crate::state) fn idle_standby_machines(&self, node: NodeId) -> Vec<MachineId> {
        let is_idle = |machine: &&MachineRecord| {
            let group = self.site_group_of(&machine.tenant, &machine.name).and_then(|record| record.site_group());
            self.has_site_safety()
                && group.is_some_and(|group| group.ownership.phase == Phase::Standby && !group.has_diverged)
                && machine.desired == Desired::Stopped
                && !self.is_lease_waived(machine)
        };
        self.machines_on(node).filter(is_idle).map(|machine| machine.id).collect()
    }

    /// A promotion places these machines again, like those of a new standby.
    pub(in crate::state) fn unplace_standby_machines(&mut self, machines: Vec<MachineId>) {
        for id in machines {
            let Some(placement) = self.machines.get(&id).and_then(|machine| machine.placement) else { continue };
            self.record_abandoned_disk(id, &placement);
            self.change_machine(id, |machine| machine.placement = None);
        }
    }

    /// The standby's node requests this once `to` has the checkpoint of every volume.
    pub(super) fn move_standby(&mut self, actor: NodeId, at: (VolumeId, u64), to: NodeId) -> Result<Outcome, Refusal> {
        for id in self.check_standby_move(actor, at, to)? {
            let Some(volume) = self.volumes.get(&id).cloned() else { continue };
            let machines = self.standby_group(&volume).map(|group| self.site_machines(&volume.tenant, group));
            let machines: Vec<MachineId> = machines.into_iter().flatten().map(|machine| machine.id).collect();
            self.unplace_standby_machines(machines);
            let before = volume.primary.map_or(0, |primary| primary.epoch);
            let primary = VolumePrimary {
                node: to,
                epoch: before.saturating_add(1),
                origin: EpochOrigin::Epoch(before),
                previous_node: None,
                settled: true,
                lost: false,
                since_ms: self.now_ms(),
            };
            self.put_volume(VolumeRecord { primary: Some(primary), ..volume });
        }
        Ok(Outcome::Done { revision: self.revision() })
    }
}
