//! Machine ownership: placement, confirmation, failure, release and takeover.
//!
//! Every change of owner increments the machine's epoch. A move is unsettled until the destination reports that the
//! machine runs. Until then only the source and destination have the disk, so only they can become the owner.
//! The source qualifies only until the machine may have run: see [`starts`].
//!
//! Machines that share volumes are placed together: see [`group`].

mod group;
mod starts;
pub(super) mod volume_use;

use fabric::limits::{PLACE_BATCH_MAX, PLACE_CANDIDATES_MAX};
use fabric::model::{Desired, MachineRecord, NodeRecord, Placement, PreviousOwnerV1 as Previous};
use fabric::{Code, MachineId, NodeCapacity, NodeId, REASON_CODES_LEVEL, Reason, Refusal, reason};

use super::cluster::millis;
use super::{Ineligible, PlacementGroup, Purpose, State, units};
use crate::command::{Outcome, PlaceItem, PlaceResult};
use crate::limits::BACK_OFF_MAX;

pub use group::move_id_for;
pub use starts::{may_have_run, reversible_move};

/// For an unsettled move, returns the current owner and the previous owner.
pub fn unsettled_move(placement: &Placement) -> Option<(NodeId, NodeId)> {
    placement.previous.filter(|_| !placement.needs_new_disk).map(|previous| (placement.node, previous.node))
}

/// The feature level from which the ledger records the nodes where a machine failed to start. From this level on, the
/// scheduler's wait reason also takes precedence over the ledger's.
const FAILURES_LEVEL: u32 = 4;

/// Resets the failure count and backoff. Called on an explicit start, or once the machine runs.
pub(super) fn clear_failures(machine: &mut MachineRecord) {
    (machine.failures, machine.not_before_ms) = (0, 0);
    machine.spec.options.history.failed_on.clear();
}

/// Why a machine cannot be placed on a node.
enum FitError {
    /// The node must not run the machine, regardless of resources.
    Forbidden(Reason),
    /// The node lacks resources. The fields hold its free amounts.
    Insufficient { cpu_millis: u64, memory_bytes: u64 },
}

impl State {
    /// The name of a node, even if it was removed; its short id when the name is not known.
    pub fn name_of(&self, node: NodeId) -> String {
        let former = || self.former_nodes.get(&node).map(|former| &former.name);
        let name = self.nodes.get(&node).map(|record| &record.name).or_else(former);
        name.map_or_else(|| node.short(), ToString::to_string)
    }

    /// Returns the machine and its placement. Fails unless the placement's epoch is `epoch`.
    pub(super) fn placement_in_epoch(&self, id: MachineId, epoch: u64) -> Result<(&MachineRecord, Placement), Refusal> {
        let machine = self.machine_of(id)?;
        let Some(placement) = machine.placement else {
            return Err(Refusal::new(Code::NotPlaced, reason!(NotScheduled, machine.name)).field("machine", id));
        };
        if placement.epoch != epoch {
            let owner = self.name_of(placement.node);
            let message = reason!(StaleMachineEpoch, machine.name, owner, placement.epoch);
            return Err(Refusal::new(Code::StaleEpoch, message).field("epoch", epoch));
        }
        Ok((machine, placement))
    }

    /// Like [`State::placement_in_epoch`], but also checks that `actor` is the owner.
    pub(super) fn owned_placement(
        &self,
        actor: NodeId,
        id: MachineId,
        epoch: u64,
    ) -> Result<(&MachineRecord, Placement), Refusal> {
        let (machine, placement) = self.placement_in_epoch(id, epoch)?;
        if placement.node != actor {
            let owner = self.name_of(placement.node);
            return Err(
                Refusal::new(Code::Denied, reason!(AssignedElsewhere, machine.name, owner)).field("node", actor)
            );
        }
        Ok((machine, placement))
    }

    pub(super) fn place(&mut self, items: &[PlaceItem]) -> Result<Outcome, Refusal> {
        if !(1..=PLACE_BATCH_MAX).contains(&items.len()) {
            return Err(
                Refusal::new(Code::Invalid, reason!(PlacementBatchSize, PLACE_BATCH_MAX)).field("items", items.len())
            );
        }
        items.iter().try_for_each(|item| check_candidates(&item.candidates))?;
        let items = items.iter().map(|item| self.place_one(item)).collect();
        Ok(Outcome::Placed { items })
    }

    fn place_one(&mut self, item: &PlaceItem) -> PlaceResult {
        let id = item.machine;
        let refused = |refusal| PlaceResult::Refused { machine: id, refusal };
        if let Some(placed) = self.already_placed(item) {
            return placed;
        }
        let machine = match self.check_placeable(item) {
            Ok(machine) => machine,
            Err(refusal) => return refused(refusal),
        };
        if let Some(message) = self.move_wait_reason(machine) {
            self.set_wait_reason(id, &message);
            return refused(Refusal::new(Code::Moving, message));
        }
        let group = self.scheduling_group(machine);
        let candidates = self.sort_for_spread(machine, group.nodes_with_volumes(&item.candidates));
        let found = self.first_fit(&group, &candidates, self.pending_reason(&group, item.reason.as_deref()));
        let machines = group.ids();
        match found {
            Ok(node) => self.place_together(&machines, node),
            Err(refusal) => {
                machines.iter().for_each(|machine| self.set_wait_reason(*machine, &refusal.reason()));
                refused(refusal)
            }
        }
    }

    /// Why a group without candidate nodes is pending. Prefers the scheduler's `proposed` reason, since the state only
    /// knows where the volumes are.
    fn pending_reason(&self, group: &PlacementGroup<'_>, proposed: Option<&str>) -> Option<Reason> {
        let (from_volumes, proposed) = (group.waiting_reason(), proposed.map(|text| self.proposed_reason(text)));
        if self.settings.feature_level < FAILURES_LEVEL { from_volumes.or(proposed) } else { proposed.or(from_volumes) }
    }

    fn check_placeable(&self, item: &PlaceItem) -> Result<&MachineRecord, Refusal> {
        let machine = self.machine_of(item.machine)?;
        let refuse = |code, message| Err(Refusal::new(code, message).field("machine", &machine.name));
        if let Some(placement) = machine.placement {
            let owner = self.name_of(placement.node);
            return refuse(Code::Placed, reason!(AlreadyScheduled, machine.name, owner));
        }
        if machine.epoch != item.expected_epoch {
            return refuse(Code::StaleEpoch, reason!(Rescheduled, machine.name, item.expected_epoch));
        }
        check_should_run(machine)?;
        if machine.not_before_ms > self.now_ms() {
            let wait = machine.not_before_ms - self.now_ms();
            return refuse(Code::TooEarly, reason!(StartBackoff, machine.name, wait));
        }
        Ok(machine)
    }

    /// Makes `node` the owner of the machine, in its next epoch.
    pub(super) fn change_owner(
        &mut self,
        id: MachineId,
        node: NodeId,
        previous: Option<Previous>,
        fresh: bool,
    ) -> PlaceResult {
        let placed = self.assign_to(id, node, previous, fresh);
        self.move_primaries(id, node);
        placed
    }

    /// Like [`State::change_owner`], but the caller must make `node` the volumes' primary in the same entry.
    fn assign_to(&mut self, id: MachineId, node: NodeId, previous: Option<Previous>, fresh: bool) -> PlaceResult {
        let since_ms = self.now_ms();
        let mut epoch = 0;
        let tracks_failures = self.settings.feature_level >= FAILURES_LEVEL;
        self.change_machine(id, |machine| {
            machine.epoch += 1;
            epoch = machine.epoch;
            // Keep the reason for the last start failure until the machine runs.
            machine.wait_reason = machine.wait_reason.take().filter(|_| tracks_failures && machine.failures > 0);
            machine.placement = Some(Placement {
                node,
                epoch,
                since_ms,
                confirmed: false,
                needs_new_disk: fresh,
                previous,
                active_move: None,
            });
        });
        PlaceResult::Placed { machine: id, node, epoch }
    }

    /// Records why the machine has no node. An unchanged reason is a no-op, so that retries do not bump the revision.
    pub(super) fn set_wait_reason(&mut self, id: MachineId, reason: &Reason) {
        let reason = self.encode_reason(reason);
        let is_unchanged = self.machines.get(&id).is_some_and(|m| m.wait_reason.as_deref() == Some(&reason));
        if !is_unchanged {
            self.change_machine(id, |machine| machine.wait_reason = Some(reason));
        }
    }

    /// The first candidate that may run the machines and has the resources for all of them.
    pub(super) fn first_fit(
        &self,
        group: &PlacementGroup<'_>,
        candidates: &[NodeId],
        reason: Option<Reason>,
    ) -> Result<NodeId, Refusal> {
        let mut rejections = Vec::new();
        let mut most_free: Option<(u64, u64, NodeId)> = None;
        for node in candidates {
            match self.check_fit(group, *node) {
                Ok(()) => return Ok(*node),
                Err(FitError::Forbidden(why)) => rejections.push(why),
                Err(FitError::Insufficient { cpu_millis, memory_bytes }) => {
                    let free = (memory_bytes, cpu_millis, *node);
                    if most_free.is_none_or(|best| (best.0, best.1) < (free.0, free.1)) {
                        most_free = Some(free);
                    }
                }
            }
        }
        if let Some((memory_bytes, cpu_millis, node)) = most_free {
            return Err(self.capacity_error(group, node, (cpu_millis, memory_bytes)));
        }
        let why = match (rejections.is_empty(), reason) {
            (false, _) => Reason::list(rejections),
            (true, Some(reason)) if self.settings.feature_level < REASON_CODES_LEVEL => {
                self.encode_reason(&reason).into()
            }
            (true, Some(reason)) => Reason::decode(&self.encode_reason(&reason)),
            (true, None) => reason!(NoNode),
        };
        let machine = &group.machines()[0].name;
        Err(Refusal::new(Code::NoNode, why).field("machine", machine).hint(reason!(CheckNodes)))
    }

    fn capacity_error(
        &self,
        group: &PlacementGroup<'_>,
        node: NodeId,
        (cpu_millis, memory_bytes): (u64, u64),
    ) -> Refusal {
        let (name, needs) =
            (self.name_of(node), group.total_resources(|machine| !self.index.has_claim(node, machine.id)));
        let (field, need, has) = if needs.1 > memory_bytes {
            ("memory", units::bytes(needs.1, true), units::bytes(memory_bytes, false))
        } else {
            ("cpu", units::cores(needs.0), units::cores(cpu_millis))
        };
        let has = NodeCapacity::formatted(has);
        let message = match group.describe() {
            None => reason!(NoCapacity, need, name, has),
            Some(machines) => reason!(NoGroupCapacity, need, machines, name, has),
        };
        Refusal::new(Code::Capacity, message).field(field, need).hint(reason!(AddCapacity))
    }

    fn check_fit(&self, group: &PlacementGroup<'_>, node: NodeId) -> Result<(), FitError> {
        let record = self.check_node_present(node)?;
        let forbidden = |why: Reason| Err(FitError::Forbidden(reason!(NodeState, record.name, why)));
        // Machines that share volumes belong to one tenant.
        let purpose = Purpose::Placement { now_ms: self.now_ms() };
        let eligibility = self.check_eligibility(node, &group.machines()[0].tenant, purpose);
        if let Err(reason @ (Ineligible::Draining | Ineligible::Cordoned)) = eligibility {
            return forbidden(reason.reason());
        }
        if group.machines().iter().any(|machine| machine.spec.pinned.is_some_and(|pinned| pinned != node)) {
            return forbidden(reason!(IsNotPinnedNode));
        }
        if eligibility.is_err_and(|reason| reason != Ineligible::NoCapacity) {
            return forbidden(reason!(IsOutsidePool));
        }
        if let Some(mismatch) = self.find_group_mismatch(node, group.machines()) {
            return forbidden(mismatch.reason());
        }
        self.check_free_capacity(group, node)
    }

    fn check_node_present(&self, node: NodeId) -> Result<&NodeRecord, FitError> {
        match self.nodes.get(&node) {
            None => Err(FitError::Forbidden(reason!(UnknownNode, node.short()))),
            Some(record) if self.is_absent(node) => Err(FitError::Forbidden(reason!(NodeAbsent, record.name))),
            Some(record) => Ok(record),
        }
    }

    /// Checks that the group's guaranteed resources fit on the node (invariant I4). Machines that already have a
    /// reservation there are not counted again.
    fn check_free_capacity(&self, group: &PlacementGroup<'_>, node: NodeId) -> Result<(), FitError> {
        let (free, needs) =
            (self.free_capacity(node), group.total_resources(|machine| !self.index.has_claim(node, machine.id)));
        if needs.0 <= u64::from(free.cpu_millis) && needs.1 <= free.memory_bytes {
            return Ok(());
        }
        Err(FitError::Insufficient { cpu_millis: free.cpu_millis.into(), memory_bytes: free.memory_bytes })
    }

    /// Checks that the machine may move to `node`.
    pub(super) fn check_destination(&self, machine: &MachineRecord, node: NodeId) -> Result<(), Refusal> {
        self.node_of(node)?;
        let group = self.migration_group(machine);
        for machine in group.machines() {
            let Some(pinned) = machine.spec.pinned.filter(|pinned| *pinned != node) else { continue };
            let name = self.name_of(pinned);
            return Err(Refusal::new(Code::Pinned, reason!(MachinePinned, machine.name, name))
                .field("node", self.name_of(node)));
        }
        self.check_volume_migration(machine, node)?;
        self.first_fit(&group, &[node], None).map(drop)
    }

    pub(super) fn confirm_placement(&mut self, actor: NodeId, id: MachineId, epoch: u64) -> Result<Outcome, Refusal> {
        let (machine, placement) = self.owned_placement(actor, id, epoch)?;
        let abandoned = machine.spec.options.history.abandoned_disk_in(epoch);
        if placement.confirmed && machine.failures == 0 && machine.wait_reason.is_none() && !abandoned {
            return Ok(Outcome::Done { revision: machine.revision });
        }
        self.change_machine(id, |machine| {
            clear_failures(machine);
            machine.wait_reason = None;
            machine.spec.options.history.starting_epoch = None;
            if abandoned {
                // The dead owner came back before another node could start the machine without its disk.
                machine.spec.options.history.left_disk = None;
            }
            if let Some(placement) = &mut machine.placement {
                placement.confirmed = true;
                placement.previous = None;
            }
        });
        self.settle_volumes(id);
        Ok(Outcome::Done { revision: self.revision() })
    }

    pub(super) fn machine_exited(
        &mut self,
        actor: NodeId,
        id: MachineId,
        epoch: u64,
        restarts: u64,
        code: i32,
    ) -> Result<Outcome, Refusal> {
        let (machine, _) = self.owned_placement(actor, id, epoch)?;
        check_should_run(machine)?;
        if machine.restarts != restarts {
            return Err(Refusal::new(Code::Revision, reason!(RestartPending, machine.name)).field("restarts", restarts));
        }
        self.change_machine(id, |machine| {
            machine.desired = Desired::Stopped;
            machine.exit_code = Some(code);
            machine.wait_reason = None;
        });
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Records a failed start. `keep_on_node` is set if the machine's disk is on the current owner, so that the machine
    /// would start with an empty disk anywhere else.
    pub(super) fn machine_failed(
        &mut self,
        (actor, keep_on_node): (NodeId, bool),
        id: MachineId,
        epoch: u64,
        reason: &str,
        back_off_ms: u64,
    ) -> Result<Outcome, Refusal> {
        let (machine, placement) = self.owned_placement(actor, id, epoch)?;
        let is_bound = machine.spec.pinned == Some(actor) || keep_on_node;
        // Other machines in its group may have written to the volumes since the move, so a group never moves back.
        let is_alone = self.migration_group(machine).machines().len() == 1;
        // If the machine fails during an unsettled move, return it to the previous owner, which still has the disk and
        // the reserved resources.
        let fallback = unsettled_move(&placement).map(|(_, other)| other).filter(|_| !self.has_settled_volume(machine));
        let fallback = fallback.filter(|other| is_alone && self.nodes.contains_key(other));
        self.abort_group_move(id, &placement);
        let stays = is_bound || (unsettled_move(&placement).is_some() && fallback.is_none());
        if let (Some(other), false) = (fallback, stays) {
            self.change_owner(id, other, Some(Previous { node: actor, epoch }), false);
        }
        let not_before_ms = self.now_ms().saturating_add(back_off_ms.min(millis(BACK_OFF_MAX)));
        let reason = self.encode_reason(&self.proposed_reason(reason));
        let tracks_failures = self.settings.feature_level >= FAILURES_LEVEL;
        self.change_machine(id, |machine| {
            machine.failures = machine.failures.saturating_add(1);
            machine.not_before_ms = not_before_ms;
            machine.wait_reason = Some(reason);
            match &mut machine.placement {
                Some(placement) if keep_on_node => {
                    placement.confirmed = true;
                    (placement.active_move, placement.previous) = (None, None);
                }
                Some(placement) if stays => placement.active_move = None,
                Some(_) if fallback.is_some() => {}
                _ => {
                    machine.placement = None;
                    if tracks_failures {
                        machine.spec.options.history.record_failure(actor);
                    }
                }
            }
        });
        self.record_unstarted_volumes(id, actor);
        Ok(self.owner_outcome(id))
    }

    pub(super) fn release_machine(&mut self, actor: NodeId, id: MachineId, epoch: u64) -> Result<Outcome, Refusal> {
        let (machine, placement) = self.owned_placement(actor, id, epoch)?;
        if unsettled_move(&placement).is_some() {
            return Err(unsettled_move_error(machine));
        }
        self.settle_started(id);
        self.change_machine(id, |machine| machine.placement = None);
        Ok(self.owner_outcome(id))
    }

    pub(super) fn owner_outcome(&self, id: MachineId) -> Outcome {
        let machine = self.machines.get(&id);
        Outcome::Owner {
            node: machine.and_then(|m| m.placement).map(|p| p.node),
            epoch: machine.map_or(0, |m| m.epoch),
            revision: machine.map_or(0, |m| m.revision),
        }
    }

    pub(super) fn takeover(
        &mut self,
        id: MachineId,
        epoch: u64,
        from: NodeId,
        (candidates, reason): (&[NodeId], &str),
        checked_in_term: bool,
    ) -> Result<Outcome, Refusal> {
        check_candidates(candidates)?;
        let (machine, placement) = self.owned_placement(from, id, epoch)?;
        if self.group_members(machine).len() > 1 {
            return self.take_over_group((id, from), (candidates, reason), checked_in_term);
        }
        check_should_run(machine)?;
        self.check_takeover(machine, from, checked_in_term)?;
        self.settle_started(id);
        let machine = self.machine_of(id)?;
        let result = match self.pick_new_owner(machine, &placement, (candidates, reason)) {
            Ok((node, previous, fresh)) => {
                if fresh {
                    self.record_abandoned_disk(id, &placement);
                }
                self.change_owner(id, node, Some(previous), fresh)
            }
            Err(refusal) => {
                self.set_wait_reason(id, &refusal.reason());
                PlaceResult::Refused { machine: id, refusal }
            }
        };
        Ok(Outcome::Placed { items: vec![result] })
    }

    /// Checks that a machine may be taken from an owner that was declared dead.
    pub(super) fn check_takeover(
        &self,
        machine: &MachineRecord,
        from: NodeId,
        checked_in_term: bool,
    ) -> Result<(), Refusal> {
        if self.is_leased(machine) && !checked_in_term {
            return Err(Refusal::new(Code::OtherTerm, reason!(LeaseCheckOutdated)).hint(reason!(RetryWithNewLeader)));
        }
        if self.is_absent(from) {
            return Err(Refusal::new(Code::Absent, reason!(NodeAbsent, self.name_of(from))).field("node", from));
        }
        Ok(())
    }

    /// Chooses the node that takes a machine over. Returns the new owner, the previous owner, and whether the machine
    /// starts with an empty disk.
    fn pick_new_owner(
        &self,
        machine: &MachineRecord,
        placement: &Placement,
        (candidates, reason): (&[NodeId], &str),
    ) -> Result<(NodeId, Previous, bool), Refusal> {
        let picked = match reversible_move(machine) {
            Some((_, source)) if self.nodes.contains_key(&source) => {
                self.pick_source_or_destination(machine, placement, source, candidates)
            }
            // No move to roll back: any node except the dead owner may take the machine, without its disk.
            _ => {
                self.check_abandon_disk(machine, placement)?;
                let from = placement.node;
                let others: Vec<NodeId> = candidates.iter().copied().filter(|node| *node != from).collect();
                let group = self.scheduling_group(machine);
                let others = self.sort_for_spread(machine, group.nodes_with_volumes(&others));
                // Use `reason` as the wait reason only if there are no candidates. Otherwise it describes the cause of
                // the takeover.
                let proposed = Some(reason).filter(|reason| candidates.is_empty() && !reason.is_empty());
                let why = self.pinned_reason(machine, from).or_else(|| self.pending_reason(&group, proposed));
                let node = self.first_fit(&group, &others, why)?;
                Ok((node, Previous { node: from, epoch: placement.epoch }, true))
            }
        }?;
        self.check_no_waiver(machine)?;
        Ok(picked)
    }

    /// Predicts the wait reason that a takeover with these candidates would record, so that callers can skip a takeover
    /// that changes nothing. `None` if the takeover would succeed or the machine has no owner. `reason` is the caller's
    /// explanation for an empty candidate list.
    pub fn takeover_wait_reason(&self, machine: &MachineRecord, candidates: &[NodeId], reason: &str) -> Option<String> {
        let placement = machine.placement?;
        let refusal = match self.group_members(machine).len() {
            1 => self.pick_new_owner(machine, &placement, (candidates, reason)).err()?,
            _ => self.plan_takeover(machine, placement.node, (candidates, reason)).err()?,
        };
        Some(self.encode_reason(&refusal.reason()))
    }

    /// The wait reason of a machine that is pinned to its dead owner, `from`.
    fn pinned_reason(&self, machine: &MachineRecord, from: NodeId) -> Option<Reason> {
        machine.spec.pinned.filter(|pinned| *pinned == from)?;
        Some(match self.nodes.get(&from) {
            Some(record) => reason!(PinnedNodeDown, record.name),
            None => {
                let (removed, name) = (self.name_of(from), &machine.name);
                let next = match self.settings.feature_level {
                    ..=3 => reason!(RecreateMachine),
                    _ => reason!(UnpinToReschedule, name),
                };
                reason!(PinnedNodeRemoved, removed, next)
            }
        })
    }

    /// Chooses the new owner during an unsettled move. Only the source and the destination have the disk, so only they
    /// qualify, even if they are cordoned.
    fn pick_source_or_destination(
        &self,
        machine: &MachineRecord,
        placement: &Placement,
        source: NodeId,
        candidates: &[NodeId],
    ) -> Result<(NodeId, Previous, bool), Refusal> {
        let ends = candidates.iter().copied().filter(|node| *node == source || *node == placement.node);
        for node in ends {
            if self.check_node_present(node).is_ok()
                && self.check_free_capacity(&self.solo_group(machine), node).is_ok()
            {
                let unchanged = placement.previous.filter(|_| node == placement.node);
                let previous = unchanged.unwrap_or(Previous { node: placement.node, epoch: placement.epoch });
                return Ok((node, previous, false));
            }
        }
        let (to, from) = (self.name_of(placement.node), self.name_of(source));
        Err(Refusal::new(Code::NoNode, reason!(MoveInterrupted, from, to))
            .field("machine", &machine.name)
            .hint(reason!(RestoreEitherNode, from, to)))
    }
}

/// Checks that the machine's desired state is running.
fn check_should_run(machine: &MachineRecord) -> Result<(), Refusal> {
    if machine.desired == Desired::Running {
        return Ok(());
    }
    Err(Refusal::new(Code::NotWanted, reason!(ShouldNotRun, machine.name)).field("machine", &machine.name))
}

pub(super) fn unsettled_move_error(machine: &MachineRecord) -> Refusal {
    Refusal::new(Code::Moving, reason!(MoveUnfinished, machine.name))
        .field("machine", &machine.name)
        .hint(reason!(WaitUntilRunning))
}

fn check_candidates(candidates: &[NodeId]) -> Result<(), Refusal> {
    if candidates.len() <= PLACE_CANDIDATES_MAX {
        return Ok(());
    }
    Err(Refusal::new(Code::Invalid, reason!(CandidateLimit, PLACE_CANDIDATES_MAX))
        .field("candidates", candidates.len()))
}
