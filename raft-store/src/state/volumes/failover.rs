//! Bounded failovers. A voter records what the best copy lacks, and promotes it only if the volume allows that loss.
//!
//! Until the new primary commits to its copy with `Resume`, the old primary can take the placement group back with
//! `Cancel`. No machine starts before `Resume`, so the order of these two entries decides. The loss is recorded in the
//! entry that settles the new primary.

use std::collections::BTreeSet;

use fabric::model::{
    Desired, MAX_LOSS_LEVEL, MachineRecord, Name, PendingFailover, PreviousOwnerV1 as Previous, Role, VolumeRecord,
    VolumeRepair,
};
use fabric::{Code, MachineId, NodeId, Reason, Refusal, VolumeId, reason};

use super::super::{Purpose, State, check_revision, may_have_run, unsettled_move};
use super::{next_primary, volume_error};
use crate::command::{FailoverCommand, Outcome};

/// A failover to a copy of unknown age.
fn unassessed(from: NodeId, to: NodeId, until_ms: u64) -> PendingFailover {
    PendingFailover { assessed_epoch: 0, resumed_epoch: None, from, to, synced_ms: 0, until_ms, accepted_ms: 0 }
}

/// Refuses an assessment of an outdated record, which may miss a later period of writes. Voters assess concurrently, so
/// one is accepted if its loss ends no earlier than the one on record.
fn check_assessment(volume: &VolumeRecord, epoch: u64, revision: u64, until_ms: u64) -> Result<(), Refusal> {
    let recorded = volume.options.failover.as_ref().filter(|pending| pending.assessed_epoch == epoch);
    if recorded.is_some_and(|pending| pending.until_ms <= until_ms) {
        return Ok(());
    }
    check_revision(Some(revision), volume.revision)
}

impl State {
    pub(super) fn apply_failover(&mut self, actor: NodeId, command: &FailoverCommand) -> Result<Outcome, Refusal> {
        let changed = match command {
            FailoverCommand::Configure { request, max_loss } => {
                self.configure_volume(request)?;
                let mut volume = self.require_volume(&request.tenant, &request.name, None)?.clone();
                volume.options.max_loss = *max_loss;
                vec![volume]
            }
            FailoverCommand::AcceptLoss { tenant, name, expected_revision } => {
                self.with_accepted_loss(tenant, name, *expected_revision)?
            }
            FailoverCommand::Acknowledge { tenant, name, epoch } => {
                let mut volume = self.require_volume(tenant, name, None)?.clone();
                volume.options.losses.iter_mut().for_each(|loss| loss.is_acknowledged |= loss.epoch <= *epoch);
                vec![volume]
            }
            &FailoverCommand::Assess { volume, epoch, revision, to, synced_ms, until_ms } => {
                self.check_voter_report(actor)?;
                let mut volume = self.volume_in_epoch(volume, Some(epoch))?.clone();
                // Such a volume is about to settle where it is, which makes its copies obsolete.
                let is_unsettled = volume.primary.is_some_and(|primary| !primary.settled && !primary.lost);
                if is_unsettled && self.users_of(&volume).into_iter().any(may_have_run) {
                    return Ok(Outcome::Done { revision: volume.revision });
                }
                // The promotion of a dropped copy always has to be accepted.
                let until_ms =
                    if volume.options.sync.is_some() { until_ms.max(synced_ms.saturating_add(1)) } else { until_ms };
                check_assessment(&volume, epoch, revision, until_ms)?;
                let (earlier, from) = (volume.options.failover.as_deref(), self.last_writer(&volume).unwrap_or(to));
                let (resumed_epoch, accepted_ms) = earlier.map_or((None, 0), |it| (it.resumed_epoch, it.accepted_ms));
                let pending = PendingFailover {
                    assessed_epoch: epoch,
                    resumed_epoch,
                    from,
                    to,
                    synced_ms,
                    until_ms,
                    accepted_ms,
                };
                volume.options.failover = Some(Box::new(pending));
                vec![volume]
            }
            &FailoverCommand::Cancel { volume, epoch } => return self.cancel_failover(actor, volume, epoch),
            &FailoverCommand::Retained { volume, epoch, retained } => {
                self.check_voter_report(actor)?;
                let mut volume = self.volume_in_epoch(volume, None)?.clone();
                volume.options.losses.iter_mut().filter(|it| it.epoch == epoch).for_each(|it| it.retained = retained);
                vec![volume]
            }
        };
        Ok(self.put_changed_volumes(changed))
    }

    pub(super) fn check_voter_report(&self, actor: NodeId) -> Result<(), Refusal> {
        match self.node_of(actor)? {
            node if node.role == Role::Voter => Ok(()),
            node => Err(Refusal::new(Code::Denied, reason!(WorkerDenied, node.name))),
        }
    }

    pub(super) fn volume_in_epoch(&self, id: VolumeId, epoch: Option<u64>) -> Result<&VolumeRecord, Refusal> {
        let volume = self.volumes.get(&id).filter(|volume| !volume.deleted);
        let volume = volume.ok_or_else(|| Refusal::new(Code::NotFound, reason!(VolumeDeleted, id.short())))?;
        match epoch.filter(|epoch| volume.primary.is_none_or(|primary| primary.epoch != *epoch)) {
            Some(epoch) => {
                Err(volume_error(Code::StaleEpoch, &volume.name, reason!(StaleVolumeEpoch, volume.name, epoch)))
            }
            None => Ok(volume),
        }
    }

    /// The node on which the volume was last writable.
    pub fn last_writer(&self, volume: &VolumeRecord) -> Option<NodeId> {
        let primary = volume.primary?;
        let recorded = volume.options.failover.as_ref().filter(|_| !primary.settled).map(|pending| pending.from);
        Some(primary.previous_node.or(recorded).unwrap_or(primary.node))
    }

    /// The failover that is blocked or in progress. The record outlasts its copy's node, since it has the end of the loss.
    pub fn pending_failover(&self, volume: &VolumeRecord) -> Option<PendingFailover> {
        let pending = *volume.options.failover.as_deref()?;
        self.nodes.contains_key(&pending.to).then_some(pending)
    }

    /// The volumes in use on `node` that fail over automatically, each with the longest planned downtime that allows it.
    pub fn absence_limits_ms(&self, node: NodeId) -> impl Iterator<Item = (&VolumeRecord, u64)> + '_ {
        let is_bounded = self.settings.feature_level >= MAX_LOSS_LEVEL;
        self.volumes_on(node).filter_map(move |volume| {
            let max_ms = volume.max_loss_ms().filter(|max_ms| is_bounded && *max_ms > 0)?;
            let applies = volume.primary?.node == node && !volume.copies.is_empty() && self.is_volume_in_use(volume);
            applies.then_some((volume, max_ms.saturating_sub(volume.interval_ms)))
        })
    }

    /// Why the volume's machines wait, if its failover is blocked.
    pub fn blocked_failover_reason(&self, volume: &VolumeRecord) -> Option<Reason> {
        let pending = volume.blocked_failover()?;
        let (from, seconds) = (self.name_of(pending.from), pending.loss_ms().div_ceil(1000));
        Some(match volume.options.sync {
            Some(_) => reason!(SyncFailoverBlocked, volume.name, from, seconds),
            None => reason!(FailoverBlocked, volume.name, from, seconds),
        })
    }

    fn with_accepted_loss(
        &self,
        tenant: &Name,
        name: &Name,
        expected: Option<u64>,
    ) -> Result<Vec<VolumeRecord>, Refusal> {
        let volume = self.require_volume(tenant, name, expected)?;
        if volume.blocked_failover().is_none() {
            let message = match volume.options.failover.is_some() && volume.copies.is_empty() {
                true => reason!(FailoverWithoutCopy, name),
                false => reason!(FailoverNotBlocked, name),
            };
            return Err(volume_error(Code::InUse, name, message).hint(reason!(InspectVolume, name)));
        }
        let accept = |volume: &VolumeRecord| {
            let pending = volume.blocked_failover()?;
            let mut volume = volume.clone();
            volume.options.failover = Some(Box::new(PendingFailover { accepted_ms: pending.loss_ms(), ..pending }));
            Some(volume)
        };
        Ok(std::iter::once(volume).chain(self.sibling_volumes(volume)).filter_map(accept).collect())
    }

    /// An unused volume with `to` as its primary, after a voter has declared the old primary dead.
    ///
    /// A returning primary may clear the assessment while the promotion is in flight. The loss is then recorded here,
    /// at its upper bound, so that it is still reported. `Resume` narrows it to the age of the copy.
    pub(super) fn failed_over(&self, volume: &VolumeRecord, to: NodeId) -> VolumeRecord {
        let mut moved = self.handed_over(volume, to);
        if let Some(from) = self.last_writer(volume).filter(|_| self.is_unassessed_copy(volume, to)) {
            moved.options.failover = Some(Box::new(unassessed(from, to, self.now_ms())));
            // A return to the last writer loses nothing.
            moved.options.failover = moved.promoted_failover().map(Box::new);
        }
        moved
    }

    /// Whether `node` has a copy whose promotion needs an assessment, and none is on record.
    fn is_unassessed_copy(&self, volume: &VolumeRecord, node: NodeId) -> bool {
        let is_requested = |member: &VolumeRecord| member.repair() == Some(VolumeRepair::FromCopy);
        self.settings.feature_level >= MAX_LOSS_LEVEL
            && volume.snapshot_of.is_none()
            && volume.options.failover.is_none()
            && volume.options.sync.is_none()
            && volume.copies.iter().any(|copy| copy.node == node)
            && !std::iter::once(volume).chain(self.sibling_volumes(volume)).any(is_requested)
    }

    /// Commits the new primary to its copy, which was last synced at `synced_ms`.
    pub(super) fn resume_from_copy(
        &mut self,
        actor: NodeId,
        (id, epoch): (VolumeId, u64),
        synced_ms: u64,
    ) -> Result<Outcome, Refusal> {
        let mut volume = self.volume_on_primary(actor, id, epoch)?.clone();
        if let Some(pending) = volume.promoted_failover().or_else(|| self.unassessed_takeover(&volume)) {
            // The copy's daemon may have restarted since the assessment, without its latest confirmation.
            let synced_ms = if pending.to == actor { synced_ms.max(pending.synced_ms) } else { synced_ms };
            let resumed = PendingFailover { resumed_epoch: Some(epoch), to: actor, synced_ms, ..pending };
            volume.options.failover = Some(Box::new(resumed));
        }
        Ok(self.put_changed_volumes(vec![volume]))
    }

    /// A takeover has no assessment on record if the primary cancelled it just before, or the feature level has risen.
    fn unassessed_takeover(&self, volume: &VolumeRecord) -> Option<PendingFailover> {
        let applies = self.settings.feature_level >= MAX_LOSS_LEVEL && volume.snapshot_of.is_none();
        let primary = volume.primary.filter(|_| applies && volume.options.sync.is_none())?;
        let from = primary.previous_node.filter(|from| *from != primary.node)?;
        let mut placements = self.users_of(volume).into_iter().filter_map(|user| user.placement);
        placements.find(|at| at.needs_new_disk && at.previous.is_some_and(|previous| previous.node == from))?;
        Some(unassessed(from, primary.node, primary.since_ms))
    }

    /// Whether `node`, the old primary, can still cancel the volume's failover.
    pub fn can_cancel_failover(&self, volume: &VolumeRecord, node: NodeId) -> bool {
        let is_primary = volume.primary.is_some_and(|it| it.node == node && it.settled && !it.lost);
        let is_unused = volume.promoted_failover().zip(volume.primary).is_some_and(|(pending, primary)| {
            primary.previous_node == Some(node) && pending.resumed_epoch != Some(primary.epoch)
        });
        !volume.deleted && volume.options.failover.is_some() && (is_primary || is_unused)
    }

    fn cancel_failover(&mut self, actor: NodeId, id: VolumeId, epoch: u64) -> Result<Outcome, Refusal> {
        let mut volume = self.volume_in_epoch(id, Some(epoch))?.clone();
        let too_late = volume_error(Code::InUse, &volume.name, reason!(FailoverCommitted, volume.name));
        if !self.can_cancel_failover(&volume, actor) {
            return Err(too_late);
        }
        if volume.promoted_failover().is_none() {
            self.invalidate_placement_proposals(&volume);
            volume.options.failover = None;
            return Ok(self.put_changed_volumes(vec![volume]));
        }
        if self.pinning_machine(&volume).is_none() {
            let returned = self.returned_volumes(&volume, actor).ok_or(too_late)?;
            return Ok(self.put_changed_volumes(returned));
        }
        // A volume follows its last writer.
        for (machine, previous) in self.returning_machines(&volume, actor).ok_or(too_late)? {
            self.change_owner(machine, actor, Some(previous), true);
        }
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Raises the epochs of the unscheduled machines in a volume's placement group. A proposal that relied on a
    /// cancelled assessment would otherwise promote a copy with no record of the loss. The ledger cannot tell that
    /// from a planned placement on a current copy, which has no assessment either.
    fn invalidate_placement_proposals(&mut self, volume: &VolumeRecord) {
        let members = self.users_of(volume).into_iter().flat_map(|user| self.group_members(user));
        let waiting = members.filter(|member| member.placement.is_none() && member.desired == Desired::Running);
        let waiting: BTreeSet<MachineId> = waiting.map(|member| member.id).collect();
        for id in waiting {
            self.change_machine(id, |machine| machine.epoch += 1);
        }
    }

    /// An unused volume and its placement group, with `node` as their primary again.
    fn returned_volumes(&self, volume: &VolumeRecord, node: NodeId) -> Option<Vec<VolumeRecord>> {
        self.check_eligibility(node, &volume.tenant, Purpose::Running).ok()?;
        let returned = |member: &VolumeRecord| {
            let primary = Some(next_primary(member.primary, node, self.now_ms()));
            let can_return = self.can_cancel_failover(member, node) && self.pinning_machine(member).is_none();
            can_return.then(|| VolumeRecord { primary, ..member.clone() })
        };
        std::iter::once(volume).chain(self.sibling_volumes(volume)).map(returned).collect()
    }

    /// The machines that return to `node` with a volume. `None` if one may have started, or the node cannot run them.
    fn returning_machines(&self, volume: &VolumeRecord, node: NodeId) -> Option<Vec<(MachineId, Previous)>> {
        let group = self.migration_group(self.pinning_machine(volume)?);
        let (ids, free) = (group.ids(), self.free_capacity(node));
        let is_included = |user: &&MachineRecord| user.placement.is_none() || ids.contains(&user.id);
        let can_return = |member: &VolumeRecord| {
            let is_unchanged =
                member.snapshot_of.is_some() && member.primary.is_some_and(|it| it.previous_node == Some(node));
            (is_unchanged || self.can_cancel_failover(member, node)) && self.users_of(member).iter().all(is_included)
        };
        let (cpu_millis, memory_bytes) = group.total_resources(|_| true);
        // A cordon does not prevent the return, since the machines would have stayed on the node.
        let fits = cpu_millis <= u64::from(free.cpu_millis)
            && memory_bytes <= free.memory_bytes
            && self.check_eligibility(node, &volume.tenant, Purpose::Running).is_ok()
            && self.find_group_mismatch(node, group.machines()).is_none();
        if !fits || !group.volumes().all(|member| member.options.outside.is_some() || can_return(member)) {
            return None;
        }
        let previous = |machine: &&MachineRecord| {
            let at = machine
                .placement
                .filter(|at| !at.confirmed && at.active_move.is_none() && unsettled_move(at).is_none())?;
            let is_free =
                machine.spec.pinned.is_none_or(|it| it == node) && self.check_host_dirs(machine, node).is_ok();
            (is_free && !may_have_run(machine)).then_some((machine.id, Previous { node: at.node, epoch: at.epoch }))
        };
        group.machines().iter().map(previous).collect()
    }
}
