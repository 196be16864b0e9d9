//! Records when machines may have written to a volume, so that no loss is reported or retained where none did.

use fabric::model::{Desired, EpochOrigin, MAX_LOSS_LEVEL, MachineRecord, VolumeRecord, VolumeUses};
use fabric::{MachineId, NodeId, VolumeId};

use super::State;

/// Maximum unstarted epochs in a volume's record. The content of older ones is retained like any other.
const UNSTARTED_EPOCHS_MAX: usize = 32;

/// The node that may start the machine.
pub(in crate::state) fn running_node(machine: &MachineRecord) -> Option<NodeId> {
    machine.placement.filter(|_| machine.desired == Desired::Running).map(|placement| placement.node)
}

fn runs_on_primary(machine: &MachineRecord, volume: &VolumeRecord) -> bool {
    volume.primary.is_some_and(|primary| running_node(machine) == Some(primary.node))
}

impl State {
    /// Whether a machine that mounts the volume should run on its primary.
    pub fn is_volume_in_use(&self, volume: &VolumeRecord) -> bool {
        self.users_of(volume).into_iter().any(|user| runs_on_primary(user, volume))
    }

    /// The volumes that the machine keeps in use.
    pub(in crate::state) fn volumes_used_by(&self, id: MachineId) -> Vec<VolumeId> {
        let Some(machine) = self.machines.get(&id) else { return Vec::new() };
        let used = self.mounts_of(machine).filter(|(_, volume)| runs_on_primary(machine, volume));
        used.map(|(_, volume)| volume.id).collect()
    }

    /// Counts a use of each volume that only this machine keeps in use, except those in `counted`.
    pub(in crate::state) fn count_volume_uses(&mut self, id: MachineId, mut counted: Vec<VolumeId>) {
        if self.settings.feature_level < MAX_LOSS_LEVEL {
            return;
        }
        for used in self.volumes_used_by(id) {
            let Some(volume) = self.volumes.get(&used).filter(|_| !counted.contains(&used)) else { continue };
            if self.users_of(volume).into_iter().any(|user| user.id != id && runs_on_primary(user, volume)) {
                continue;
            }
            let mut volume = volume.clone();
            let count = volume.options.uses.count.wrapping_add(1);
            volume.options.uses = VolumeUses { count, since_stamp_ms: self.settings.at_ms, ..volume.options.uses };
            self.put_volume(volume);
            counted.push(used);
        }
    }

    /// Records that a machine's lease waiver, if it has one, ends with this entry. Call this before removing it.
    pub(in crate::state) fn record_unleased_writes(&mut self, id: MachineId) {
        let applies = self.settings.feature_level >= MAX_LOSS_LEVEL;
        let Some(machine) = self.machines.get(&id).filter(|_| applies) else { return };
        let Some(waiver) = &machine.spec.options.history.lease_waiver else { return };
        let mounted = self.mounts_of(machine).filter(|(mount, _)| !mount.read_only).map(|(_, volume)| volume);
        let detached = waiver.detached.iter().filter_map(|name| self.volume_by_name(&machine.tenant, name));
        // A copy that is requested later includes these writes.
        let is_copied = |volume: &&VolumeRecord| volume.desired_copies > 0 || !volume.copies.is_empty();
        let volumes: Vec<VolumeRecord> = mounted.chain(detached).filter(is_copied).cloned().collect();
        for mut volume in volumes {
            volume.options.uses.unleased_until_stamp_ms = self.settings.at_ms;
            self.put_volume(volume);
        }
    }

    /// Marks the new volumes on `node`, which has handed back a machine that never ran.
    pub(super) fn record_unstarted_volumes(&mut self, id: MachineId, node: NodeId) {
        let applies = self.settings.feature_level >= MAX_LOSS_LEVEL;
        let Some(machine) = self.machines.get(&id).filter(|it| applies && it.placement.is_none()) else { return };
        let marked = |volume: &VolumeRecord| {
            let primary = volume.primary.filter(|it| it.node == node && !it.settled)?;
            let is_unused = primary.origin == EpochOrigin::Empty && self.pinning_machine(volume).is_none();
            if !is_unused || volume.options.unstarted_epochs.contains(&primary.epoch) {
                return None;
            }
            let mut volume = volume.clone();
            volume.options.unstarted_epochs.insert(0, primary.epoch);
            volume.options.unstarted_epochs.truncate(UNSTARTED_EPOCHS_MAX);
            Some(volume)
        };
        let volumes: Vec<VolumeRecord> = self.mounts_of(machine).filter_map(|(_, volume)| marked(volume)).collect();
        volumes.into_iter().for_each(|volume| self.put_volume(volume));
    }
}
