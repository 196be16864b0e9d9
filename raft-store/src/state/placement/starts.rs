//! The point after which a placement is no longer rolled back.
//!
//! An owner confirms a placement once the machine runs, which is too late to protect the machine's first writes. It
//! therefore commits `Starting` beforehand. From then on, only the owner can hand the machine back, by reporting that
//! the process never ran. The volumes stay unsettled to allow that. Every other command that takes the machine from its
//! node or its volumes settles them first, so that older data cannot replace them.

use fabric::model::{EpochOrigin, MachineRecord, VolumePrimary, VolumeRecord};
use fabric::{MachineId, NodeId, Refusal};

use super::{State, unsettled_move};
use crate::command::Outcome;
use crate::limits::STARTING_LEVEL;

/// Whether the owner has announced the machine's start, but has not confirmed that it runs.
pub fn may_have_run(machine: &MachineRecord) -> bool {
    let announced = machine.spec.options.history.starting_epoch;
    machine.placement.is_some_and(|placement| announced == Some(placement.epoch))
}

/// Like [`unsettled_move`], but only while a return to the previous owner loses no writes.
pub fn reversible_move(machine: &MachineRecord) -> Option<(NodeId, NodeId)> {
    unsettled_move(&machine.placement?).filter(|_| !may_have_run(machine))
}

impl State {
    /// Whether the owner must commit `Starting` before the machine runs.
    pub fn must_announce_start(&self, machine: &MachineRecord) -> bool {
        let Some(placement) = machine.placement.filter(|placement| !placement.confirmed) else { return false };
        let has_older_data = unsettled_move(&placement).is_some() || machine.spec.options.writes_to(None);
        has_older_data && self.settings.feature_level >= STARTING_LEVEL
    }

    pub(in crate::state) fn record_start(
        &mut self,
        actor: NodeId,
        id: MachineId,
        epoch: u64,
    ) -> Result<Outcome, Refusal> {
        let (machine, placement) = self.owned_placement(actor, id, epoch)?;
        if placement.confirmed || may_have_run(machine) {
            return Ok(Outcome::Done { revision: machine.revision });
        }
        self.change_machine(id, |machine| machine.spec.options.history.starting_epoch = Some(epoch));
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Settles the volumes of each machine that may have run in the placement group of `id`.
    pub(in crate::state) fn settle_started(&mut self, id: MachineId) {
        let Some(machine) = self.machines.get(&id) else { return };
        let started = self.group_members(machine).into_iter().filter(|member| self.must_keep_writes(member));
        for member in started.map(|member| member.id).collect::<Vec<_>>() {
            self.settle_volumes(member);
        }
    }

    /// Whether a volume has moved or failed over, and [`Self::settle_started`] would drop its older copies. They are
    /// still listed, but cannot replace the primary if its node fails.
    pub(in crate::state) fn has_obsolete_copies(&self, volume: &VolumeRecord) -> bool {
        let is_new = |primary: &VolumePrimary| !primary.settled && matches!(primary.origin, EpochOrigin::Epoch(_));
        let Some(primary) = volume.primary.filter(is_new) else { return false };
        self.users_of(volume).into_iter().any(|user| {
            user.placement.is_some_and(|at| at.node == primary.node && primary.since_ms <= at.since_ms)
                && self.must_keep_writes(user)
        })
    }

    /// Whether the machine may have run, and no repair of a damaged volume needs the older copies.
    fn must_keep_writes(&self, machine: &MachineRecord) -> bool {
        may_have_run(machine) && self.mounts_of(machine).all(|(_, volume)| self.awaiting_repair(volume).is_none())
    }

    /// Whether a volume that the machine writes to has settled, which makes the data on a move's source obsolete.
    pub(super) fn has_settled_volume(&self, machine: &MachineRecord) -> bool {
        let is_settled = |primary: VolumePrimary| primary.settled;
        self.settings.feature_level >= STARTING_LEVEL
            && self.mounts_of(machine).any(|(mount, volume)| !mount.read_only && volume.primary.is_some_and(is_settled))
    }
}
