//! The copy sets of synchronous volumes.
//!
//! Only the primary changes a set, except that the set follows the rest of the record whenever that is stored. The
//! record then lists exactly the copies that may be promoted, so no other rule needs to know the mode.

use std::collections::BTreeMap;

use fabric::model::{
    COPY_SET_NODES_MAX, CopyChange, CopySet, CopyState, EpochOrigin, Fallback, MachineRecord, Promotion, Replication,
    StoreId, SyncState, VolumeCopy, VolumePrimary, VolumeRecord,
};
use fabric::{Code, NodeId, Refusal, VolumeId, reason};

use super::super::{State, unsettled_move};
use super::maintenance::outdated;
use super::{good_copies, volume_error};
use crate::command::{Command, ModeSwitch, Outcome, SetChange, SyncCommand, VolumeCommand};

/// Removes a node's copy from the set.
pub(super) fn remove_copy(sync: &mut SyncState, node: NodeId) {
    if sync.set.copies.remove(&node).is_some() {
        sync.set.version += 1;
    }
    sync.dropped_ms.remove(&node);
}

/// The dropped copy whose promotion a user has accepted.
fn accepted_copy(volume: &VolumeRecord, sync: &SyncState, primary: VolumePrimary) -> Option<NodeId> {
    let pending = volume.options.failover.as_deref().filter(|pending| pending.assessed_epoch == primary.epoch)?;
    let is_accepted = pending.accepted_ms >= pending.loss_ms().max(1);
    (is_accepted && sync.dropped_ms.contains_key(&pending.to)).then_some(pending.to)
}

impl State {
    pub(super) fn apply_sync(&mut self, actor: NodeId, command: &SyncCommand) -> Result<Outcome, Refusal> {
        let changed = match command {
            SyncCommand::SwitchMode(switches) => {
                switches.iter().map(|switch| self.with_switched_mode(actor, switch)).collect::<Result<_, _>>()?
            }
            SyncCommand::ChangeCopies { node, changes } => self.with_changed_copies(actor, *node, changes)?,
            &SyncCommand::Renew { volume, version } => {
                let mut volume = self.volume_of_primary(actor, volume)?.clone();
                let refusal = outdated(&volume);
                let sync = volume.options.sync.as_mut().filter(|sync| sync.set.version == version).ok_or(refusal)?;
                sync.set = sync.set.renewed(self.settings.at_ms.max(version + 1));
                vec![volume]
            }
        };
        Ok(self.put_changed_volumes(changed))
    }

    fn volume_of_primary(&self, actor: NodeId, id: VolumeId) -> Result<&VolumeRecord, Refusal> {
        let epoch = self.volumes.get(&id).and_then(|volume| volume.primary).map_or(0, |primary| primary.epoch);
        self.volume_on_primary(actor, id, epoch)
    }

    fn with_switched_mode(&self, actor: NodeId, switch: &ModeSwitch) -> Result<VolumeRecord, Refusal> {
        let mut volume = self.volume_of_primary(actor, switch.volume)?.clone();
        let primary = volume.primary.filter(|_| volume.revision == switch.revision && volume.can_switch_mode());
        let epoch = primary.ok_or_else(|| outdated(&volume))?.epoch;
        // The in-sync copies stay listed.
        if volume.options.sync.take().is_some() {
            return Ok(volume);
        }
        // Stores refuse older versions, and stamps grow faster than the versions of a set.
        let version = self.settings.at_ms.max(1);
        let fallback = Some(Fallback { store: StoreId(version), version });
        let nodes = || volume.copies.iter().map(|copy| copy.node);
        let copies = nodes().map(|node| (node, CopyState::Behind { fallback })).collect();
        let set = CopySet { version, copies, ..CopySet::new(actor, StoreId(version), false) };
        let dropped_ms = nodes().map(|node| (node, switch.synced_ms.min(self.now_ms()))).collect();
        volume.options.sync = Some(Box::new(SyncState { set, epoch, first_version: version, dropped_ms }));
        Ok(volume)
    }

    fn with_changed_copies(
        &self,
        actor: NodeId,
        node: NodeId,
        changes: &[SetChange],
    ) -> Result<Vec<VolumeRecord>, Refusal> {
        let mut changed: BTreeMap<VolumeId, VolumeRecord> = BTreeMap::new();
        for &SetChange { volume, version, change } in changes {
            let stored = self.volume_of_primary(actor, volume)?;
            let primary = stored.primary.filter(|_| stored.current_sync().is_some()).ok_or_else(|| outdated(stored))?;
            let volume = changed.entry(volume).or_insert_with(|| stored.clone());
            let sync = volume.options.sync.as_mut().ok_or_else(|| outdated(stored))?;
            match change {
                CopyChange::Add if sync.set.copies.len() >= COPY_SET_NODES_MAX => {
                    return Err(volume_error(Code::Limit, &stored.name, reason!(CopyLimit, COPY_SET_NODES_MAX)));
                }
                CopyChange::Add => drop(self.node_of(node)?),
                // The volume may still return to an earlier primary.
                CopyChange::Remove if primary.previous_node.is_some() => return Err(outdated(stored)),
                _ => {}
            }
            sync.set = sync.set.changed(version, node, change).map_err(|_| outdated(stored))?;
            if primary.settled && !primary.lost {
                // The primary is back, which outdates an assessment.
                volume.options.failover = None;
            }
        }
        Ok(changed.into_values().collect())
    }

    /// Refuses to hand a synchronous volume over to a node that may lack flushed writes.
    pub(super) fn check_in_sync(&self, volume: &VolumeRecord, to: NodeId) -> Result<(), Refusal> {
        let is_exempt =
            |it: VolumePrimary| it.node == to || (it.lost && good_copies(volume, it).any(|node| node == to));
        if !volume.primary.is_none_or(is_exempt)
            && volume.options.sync.as_ref().is_some_and(|sync| !sync.is_in_sync(to))
        {
            let message = reason!(CopyNotInSync, volume.name, self.name_of(to));
            return Err(volume_error(Code::NoMove, &volume.name, message).hint(reason!(TryAgain)));
        }
        Ok(())
    }

    /// Like [`State::check_in_sync`], for the volumes of a machine that is about to switch to its destination.
    pub(in crate::state) fn check_moving_in_sync(&self, machine: &MachineRecord) -> Result<(), Refusal> {
        let Some(moving) = machine.placement.and_then(|placement| placement.active_move) else { return Ok(()) };
        self.mounts_of(machine).try_for_each(|(_, volume)| self.check_in_sync(volume, moving.to))
    }

    /// Makes the record's new primary that of the set. Ends the set if the node's content does not come from it.
    pub(super) fn with_promoted_copy(&self, mut volume: VolumeRecord, is_planned: bool) -> VolumeRecord {
        let (Some(primary), Some(mut sync)) = (volume.primary, volume.options.sync.take()) else { return volume };
        let (old, stored) = (sync.set.primary, self.volumes.get(&volume.id));
        let is_old_intact =
            stored.is_some_and(|it| it.current_sync().is_some() && it.primary.is_some_and(|it| !it.lost));
        // Placement offers another node only if its loss was accepted, or no machine has run since it was the primary.
        let promotion = match sync.is_in_sync(primary.node) {
            true if is_planned && is_old_intact => Promotion::Planned,
            true => Promotion::Failover,
            false => Promotion::Forced,
        };
        let is_replaced = matches!(primary.origin, EpochOrigin::Volume(_));
        let Some(set) = sync.set.promoted(primary.node, promotion).ok().filter(|_| !is_replaced) else {
            return VolumeRecord { copies: Vec::new(), ..volume };
        };
        if promotion != Promotion::Forced {
            // The copy has returned since a dropped one was assessed.
            volume.options.failover.take_if(|pending| pending.assessed_epoch == sync.epoch);
        }
        (sync.set, sync.epoch) = (set, primary.epoch);
        if !is_old_intact || !self.nodes.contains_key(&old) {
            remove_copy(&mut sync, old);
        }
        volume.options.sync = Some(sync);
        volume
    }

    /// Updates a synchronous volume's set from the rest of its record, and its list of copies from the set.
    pub(super) fn with_current_set(&self, mut volume: VolumeRecord) -> VolumeRecord {
        let Some((primary, sync)) = volume.primary.zip(volume.options.sync.as_ref()).filter(|_| !volume.deleted) else {
            return volume;
        };
        let is_replaced = primary.settled && primary.epoch != sync.epoch;
        if volume.options.is_standby() || is_replaced {
            (volume.options.sync, volume.copies) = (None, Vec::new());
        } else if primary.node != sync.set.primary {
            let is_moved = |user: &MachineRecord| {
                user.placement.and_then(|at| unsettled_move(&at)) == Some((primary.node, sync.set.primary))
            };
            let is_planned = self.users_of(&volume).into_iter().any(is_moved);
            volume = self.with_promoted_copy(volume, is_planned);
        }
        let Some(mut sync) = volume.options.sync.take() else { return volume };
        let is_strict = volume.options.replication == Replication::Strict;
        if sync.set.is_strict != is_strict {
            (sync.set.is_strict, sync.set.version) = (is_strict, sync.set.version + 1);
        }
        let dropped = sync.set.copies.iter().filter(|(_, state)| state.fallback().is_some());
        let since_ms = |node: &NodeId| sync.dropped_ms.get(node).copied().unwrap_or(self.now_ms());
        sync.dropped_ms = dropped.map(|(node, _)| (*node, since_ms(node))).collect();
        let listed = sync.set.in_sync().chain(accepted_copy(&volume, &sync, primary));
        volume.copies = listed.map(|node| VolumeCopy { node, epoch: primary.epoch }).collect();
        volume.options.sync = Some(sync);
        volume
    }

    /// Audit details with the node whose copy has changed.
    pub(in crate::state) fn copy_details(&self, command: &Command) -> Option<String> {
        let Command::Volume(command) = command else { return None };
        let VolumeCommand::Sync(command) = &**command else { return None };
        let SyncCommand::ChangeCopies { node, .. } = &**command else { return None };
        Some(self.name_of(*node))
    }
}
