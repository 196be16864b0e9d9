//! Ownership of machines: placement, confirmation, failure, release and takeover.
//!
//! Every change of owner gives the machine its next epoch. A move is unsettled until the destination has reported that
//! the machine runs. Until then the machine's disk is only on the two ends of the move, so only these two can become
//! its owner.
//!
//! Machines that share volumes get a node together: see [`together`].

mod together;

use fabric::ids::{MachineId, NodeId};
use fabric::limits::{PLACE_BATCH_MAX, PLACE_CANDIDATES_MAX};
use fabric::model::{Desired, MachineRecord, NodeRecord, Placement, PreviousV1 as Previous};
use fabric::rpc::Refusal;

use super::cluster::millis;
use super::{Company, Ineligible, Purpose, State, clip, words};
use crate::codes;
use crate::command::{Outcome, PlaceItem, PlaceResult};
use crate::limits::{BACK_OFF_MAX, REASON_BYTES_MAX};

pub use together::move_id_for;

/// The two ends of an unsettled move: (owner, other end).
pub fn unsettled(placement: &Placement) -> Option<(NodeId, NodeId)> {
    placement.previous.filter(|_| !placement.fresh).map(|previous| (placement.node, previous.node))
}

/// From this feature level on, the ledger notes the nodes where a machine failed to start, and prefers the reason given
/// by the node that proposes the placement.
const FAILURES_LEVEL: u32 = 4;

/// Clears earlier failures, because the user has asked again or the machine runs.
pub(super) fn forget_failures(machine: &mut MachineRecord) {
    (machine.failures, machine.not_before_ms) = (0, 0);
    machine.spec.options.history.failed_on.clear();
}

/// Why a node cannot get a machine.
enum Unfit {
    /// It must not run the machine, whatever resources it has.
    Barred(String),
    /// It has too few resources.
    Short { cpu_millis: u64, memory_bytes: u64 },
}

impl State {
    /// The name of a node, even if it was removed; its short id when the name is not known.
    pub fn name_of(&self, node: NodeId) -> String {
        let former = || self.former_nodes.get(&node).map(|former| &former.name);
        let name = self.nodes.get(&node).map(|record| &record.name).or_else(former);
        name.map_or_else(|| node.short(), ToString::to_string)
    }

    /// The machine with its placement, if that has this epoch.
    pub(super) fn placement_in(&self, id: MachineId, epoch: u64) -> Result<(&MachineRecord, Placement), Refusal> {
        let machine = self.machine_of(id)?;
        let Some(placement) = machine.placement else {
            return Err(
                Refusal::new(codes::NOT_PLACED, format!("machine {} has no owner", machine.name)).field("machine", id)
            );
        };
        if placement.epoch != epoch {
            let owner = self.name_of(placement.node);
            let message = format!("machine {} is owned by {owner} in epoch {}", machine.name, placement.epoch);
            return Err(Refusal::new(codes::STALE_EPOCH, message).field("epoch", epoch));
        }
        Ok((machine, placement))
    }

    /// The same, if `actor` is the owner.
    pub(super) fn owned_placement(
        &self,
        actor: NodeId,
        id: MachineId,
        epoch: u64,
    ) -> Result<(&MachineRecord, Placement), Refusal> {
        let (machine, placement) = self.placement_in(id, epoch)?;
        if placement.node != actor {
            let owner = self.name_of(placement.node);
            return Err(Refusal::new(codes::DENIED, format!("machine {} is owned by {owner}", machine.name))
                .field("node", actor));
        }
        Ok((machine, placement))
    }

    pub(super) fn place(&mut self, items: &[PlaceItem]) -> Result<Outcome, Refusal> {
        if !(1..=PLACE_BATCH_MAX).contains(&items.len()) {
            return Err(Refusal::new(codes::INVALID, format!("a batch has 1 to {PLACE_BATCH_MAX} machines"))
                .field("items", items.len()));
        }
        items.iter().try_for_each(|item| check_candidates(&item.candidates))?;
        let items = items.iter().map(|item| self.place_one(item)).collect();
        Ok(Outcome::Placed { items })
    }

    fn place_one(&mut self, item: &PlaceItem) -> PlaceResult {
        let id = item.machine;
        let refused = |refusal| PlaceResult::Refused { machine: id, refusal };
        if let Some(placed) = self.placed_along(item) {
            return placed;
        }
        let machine = match self.placeable(item) {
            Ok(machine) => machine,
            Err(refusal) => return refused(refusal),
        };
        if let Some(words) = self.waits_for_move(machine) {
            self.set_waiting(id, &words);
            return refused(Refusal::new(codes::MOVING, words));
        }
        let company = self.placed_with(machine);
        let near = self.spread(machine, company.near(&item.candidates));
        let found = self.first_fit(&company, &near, self.what_for(&company, item.reason.as_deref()).as_deref());
        let machines = company.ids();
        match found {
            Ok(node) => self.place_together(&machines, node),
            Err(refusal) => {
                machines.iter().for_each(|machine| self.set_waiting(*machine, &refusal.message));
                refused(refusal)
            }
        }
    }

    /// Why machines without candidates wait. The node that proposes the placement knows more reasons than the state,
    /// which only knows the nodes with the machines' volumes.
    fn what_for(&self, company: &Company<'_>, told: Option<&str>) -> Option<String> {
        let (bound, told) = (company.bound(), told.map(str::to_owned));
        if self.settings.feature_level < FAILURES_LEVEL { bound.or(told) } else { told.or(bound) }
    }

    fn placeable(&self, item: &PlaceItem) -> Result<&MachineRecord, Refusal> {
        let machine = self.machine_of(item.machine)?;
        let refuse = |code, message| Err(Refusal::new(code, message).field("machine", &machine.name));
        if let Some(placement) = machine.placement {
            let owner = self.name_of(placement.node);
            return refuse(codes::PLACED, format!("machine {} is placed on {owner}", machine.name));
        }
        if machine.epoch != item.expected_epoch {
            return refuse(
                codes::STALE_EPOCH,
                format!("machine {} is past epoch {}", machine.name, item.expected_epoch),
            );
        }
        wanted(machine)?;
        if machine.not_before_ms > self.now_ms() {
            let wait = machine.not_before_ms - self.now_ms();
            return refuse(codes::TOO_EARLY, format!("machine {} is tried again in {wait} ms", machine.name));
        }
        Ok(machine)
    }

    /// Makes `node` the owner of the machine, in its next epoch.
    pub(super) fn hand_over(
        &mut self,
        id: MachineId,
        node: NodeId,
        previous: Option<Previous>,
        fresh: bool,
    ) -> PlaceResult {
        let placed = self.assign_to(id, node, previous, fresh);
        self.bring_volumes(id, node);
        placed
    }

    /// The same without the machine's volumes, whose home must become `node` in the same entry.
    fn assign_to(&mut self, id: MachineId, node: NodeId, previous: Option<Previous>, fresh: bool) -> PlaceResult {
        let since_ms = self.now_ms();
        let mut epoch = 0;
        let is_noted = self.settings.feature_level >= FAILURES_LEVEL;
        self.change_machine(id, |machine| {
            machine.epoch += 1;
            epoch = machine.epoch;
            // The reason of its last failure is kept until the machine runs.
            machine.waiting = machine.waiting.take().filter(|_| is_noted && machine.failures > 0);
            machine.placement =
                Some(Placement { node, epoch, since_ms, confirmed: false, fresh, previous, moving: None });
        });
        PlaceResult::Placed { machine: id, node, epoch }
    }

    /// Tells the user why the machine has no node. If the text is the same, nothing changes, so that repeated attempts
    /// do not raise the revision.
    fn set_waiting(&mut self, id: MachineId, reason: &str) {
        let reason = clip(reason, REASON_BYTES_MAX);
        let known = self.machines.get(&id).is_some_and(|m| m.waiting.as_deref() == Some(&reason));
        if !known {
            self.change_machine(id, |machine| machine.waiting = Some(reason));
        }
    }

    /// The first candidate that may run the machines and has the resources for all of them.
    fn first_fit(&self, company: &Company<'_>, candidates: &[NodeId], reason: Option<&str>) -> Result<NodeId, Refusal> {
        let mut barred = Vec::new();
        let mut freest: Option<(u64, u64, NodeId)> = None;
        for node in candidates {
            match self.check_fit(company, *node) {
                Ok(()) => return Ok(*node),
                Err(Unfit::Barred(why)) => barred.push(why),
                Err(Unfit::Short { cpu_millis, memory_bytes }) => {
                    let this = (memory_bytes, cpu_millis, *node);
                    if freest.is_none_or(|best| (best.0, best.1) < (this.0, this.1)) {
                        freest = Some(this);
                    }
                }
            }
        }
        if let Some((memory_bytes, cpu_millis, node)) = freest {
            return Err(self.too_large(company, node, (cpu_millis, memory_bytes)));
        }
        let why = match (barred.is_empty(), reason) {
            (false, _) => barred.join(", "),
            (true, Some(reason)) => clip(reason, REASON_BYTES_MAX),
            (true, None) => "no node can take it".into(),
        };
        let machine = &company.machines()[0].name;
        Err(Refusal::new(codes::NO_NODE, why).field("machine", machine).hint("`smartnode node list` shows why"))
    }

    fn too_large(&self, company: &Company<'_>, node: NodeId, (cpu_millis, memory_bytes): (u64, u64)) -> Refusal {
        let (name, needs) = (self.name_of(node), company.needs(|machine| !self.index.holds(node, machine.id)));
        let (field, need, has) = if needs.1 > memory_bytes {
            ("memory", words::bytes(needs.1, true), words::bytes(memory_bytes, false))
        } else {
            ("cpu", words::cores(needs.0), words::cores(cpu_millis))
        };
        let message = match company.words() {
            None => format!("needs {need} guaranteed, the freest node {name} has {has}"),
            Some(machines) => format!("needs {need} for {machines}; the freest node {name} has {has}"),
        };
        Refusal::new(codes::CAPACITY, message).field(field, need).hint("ask for less, delete machines or add a node")
    }

    fn check_fit(&self, company: &Company<'_>, node: NodeId) -> Result<(), Unfit> {
        let record = self.check_present(node)?;
        let barred = |why: &str| Err(Unfit::Barred(format!("{} {why}", record.name)));
        // Machines that share volumes belong to one tenant.
        let purpose = Purpose::Placement { now_ms: self.now_ms() };
        let eligibility = self.eligibility(node, &company.machines()[0].tenant, purpose);
        if let Err(reason @ (Ineligible::Draining | Ineligible::Cordoned)) = eligibility {
            return barred(&reason.to_string());
        }
        if company.machines().iter().any(|machine| machine.spec.pinned.is_some_and(|pinned| pinned != node)) {
            return barred("is not the node that it is pinned to");
        }
        if eligibility.is_err_and(|reason| reason != Ineligible::NoCapacity) {
            return barred("is not for the machines of this tenant");
        }
        self.check_room(company, node)
    }

    fn check_present(&self, node: NodeId) -> Result<&NodeRecord, Unfit> {
        match self.nodes.get(&node) {
            None => Err(Unfit::Barred(format!("{} is not in the cluster", node.short()))),
            Some(record) if self.is_absent(node) => Err(Unfit::Barred(format!("{} is absent as planned", record.name))),
            Some(record) => Ok(record),
        }
    }

    /// I4: guarantees stay within the declared capacity. A machine that already has a claim on the node needs no
    /// further resources.
    fn check_room(&self, company: &Company<'_>, node: NodeId) -> Result<(), Unfit> {
        let (free, needs) = (self.free(node), company.needs(|machine| !self.index.holds(node, machine.id)));
        if needs.0 <= u64::from(free.cpu_millis) && needs.1 <= free.memory_bytes {
            return Ok(());
        }
        Err(Unfit::Short { cpu_millis: free.cpu_millis.into(), memory_bytes: free.memory_bytes })
    }

    /// Checks that the machine may move to `node`. The refusal is in words for people.
    pub(super) fn check_destination(&self, machine: &MachineRecord, node: NodeId) -> Result<(), Refusal> {
        self.node_of(node)?;
        let company = self.moved_with(machine);
        for machine in company.machines() {
            let Some(pinned) = machine.spec.pinned.filter(|pinned| *pinned != node) else { continue };
            let name = self.name_of(pinned);
            return Err(Refusal::new(codes::PINNED, format!("machine {} is pinned to {name}", machine.name))
                .field("node", self.name_of(node)));
        }
        self.check_travel(machine, node)?;
        self.first_fit(&company, &[node], None).map(drop)
    }

    pub(super) fn confirm(&mut self, actor: NodeId, id: MachineId, epoch: u64) -> Result<Outcome, Refusal> {
        let (machine, placement) = self.owned_placement(actor, id, epoch)?;
        let abandoned = machine.spec.options.history.leaves(epoch);
        if placement.confirmed && machine.failures == 0 && machine.waiting.is_none() && !abandoned {
            return Ok(Outcome::Done { revision: machine.revision });
        }
        self.change_machine(id, |machine| {
            forget_failures(machine);
            machine.waiting = None;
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

    pub(super) fn ended(
        &mut self,
        actor: NodeId,
        id: MachineId,
        epoch: u64,
        restarts: u64,
        code: i32,
    ) -> Result<Outcome, Refusal> {
        let (machine, _) = self.owned_placement(actor, id, epoch)?;
        wanted(machine)?;
        if machine.restarts != restarts {
            return Err(Refusal::new(codes::REVISION, format!("machine {} is to be started again", machine.name))
                .field("restarts", restarts));
        }
        self.change_machine(id, |machine| {
            machine.desired = Desired::Stopped;
            machine.ended = Some(code);
            machine.waiting = None;
        });
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// `here` means that the machine's disk is on the owner. On any other node the machine would begin with an empty
    /// disk.
    pub(super) fn failed(
        &mut self,
        (actor, here): (NodeId, bool),
        id: MachineId,
        epoch: u64,
        reason: &str,
        back_off_ms: u64,
    ) -> Result<Outcome, Refusal> {
        let (machine, placement) = self.owned_placement(actor, id, epoch)?;
        let bound = machine.spec.pinned == Some(actor) || here;
        // Machines that came here with it may have written to their volumes since, so none of them goes back.
        let is_alone = self.moved_with(machine).machines().len() == 1;
        // A move that failed at one end goes back to the other, which still has the disk and the reserved resources.
        let back = unsettled(&placement).map(|(_, other)| other);
        let back = back.filter(|other| is_alone && self.nodes.contains_key(other));
        self.call_off_others(id, &placement);
        let stays = bound || (unsettled(&placement).is_some() && back.is_none());
        if let (Some(other), false) = (back, stays) {
            self.hand_over(id, other, Some(Previous { node: actor, epoch }), false);
        }
        let not_before_ms = self.now_ms().saturating_add(back_off_ms.min(millis(BACK_OFF_MAX)));
        let reason = clip(reason, REASON_BYTES_MAX);
        let is_noted = self.settings.feature_level >= FAILURES_LEVEL;
        self.change_machine(id, |machine| {
            machine.failures = machine.failures.saturating_add(1);
            machine.not_before_ms = not_before_ms;
            machine.waiting = Some(reason);
            match &mut machine.placement {
                Some(placement) if here => {
                    placement.confirmed = true;
                    (placement.moving, placement.previous) = (None, None);
                }
                Some(placement) if stays => placement.moving = None,
                Some(_) if back.is_some() => {}
                _ => {
                    machine.placement = None;
                    if is_noted {
                        machine.spec.options.history.note_failure(actor);
                    }
                }
            }
        });
        Ok(self.owner_of(id))
    }

    pub(super) fn release(&mut self, actor: NodeId, id: MachineId, epoch: u64) -> Result<Outcome, Refusal> {
        let (machine, placement) = self.owned_placement(actor, id, epoch)?;
        if unsettled(&placement).is_some() {
            return Err(not_settled(machine));
        }
        self.change_machine(id, |machine| machine.placement = None);
        Ok(self.owner_of(id))
    }

    pub(super) fn owner_of(&self, id: MachineId) -> Outcome {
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
        judged_in_this_term: bool,
    ) -> Result<Outcome, Refusal> {
        check_candidates(candidates)?;
        let (machine, placement) = self.owned_placement(from, id, epoch)?;
        if self.group(machine).len() > 1 {
            return self.take_together((id, from), (candidates, reason), judged_in_this_term);
        }
        wanted(machine)?;
        self.may_take(machine, from, judged_in_this_term)?;
        let result = match self.successor(machine, &placement, (candidates, reason)) {
            Ok((node, previous, fresh)) => {
                if fresh {
                    self.note_left_disk(id, &placement);
                }
                self.hand_over(id, node, Some(previous), fresh)
            }
            Err(refusal) => {
                self.set_waiting(id, &refusal.message);
                PlaceResult::Refused { machine: id, refusal }
            }
        };
        Ok(Outcome::Placed { items: vec![result] })
    }

    /// Checks that a machine may be taken from an owner that was judged dead.
    pub(super) fn may_take(
        &self,
        machine: &MachineRecord,
        from: NodeId,
        judged_in_this_term: bool,
    ) -> Result<(), Refusal> {
        if self.is_leased(machine) && !judged_in_this_term {
            return Err(Refusal::new(codes::OTHER_TERM, "the lease was judged by the leader of another term")
                .hint("ask again: the leader of now judges anew"));
        }
        if self.is_absent(from) {
            return Err(
                Refusal::new(codes::ABSENT, format!("{} is absent as planned", self.name_of(from))).field("node", from)
            );
        }
        Ok(())
    }

    /// The node that gets the machine by a takeover, the former owner, and whether the machine begins with a new disk.
    fn successor(
        &self,
        machine: &MachineRecord,
        placement: &Placement,
        (candidates, reason): (&[NodeId], &str),
    ) -> Result<(NodeId, Previous, bool), Refusal> {
        match unsettled(placement) {
            Some((_, source)) if self.nodes.contains_key(&source) => {
                self.either_end(machine, placement, source, candidates)
            }
            // Any node except the dead owner, which has the disk.
            _ => {
                self.may_leave_disk(machine, placement)?;
                let from = placement.node;
                let others: Vec<NodeId> = candidates.iter().copied().filter(|node| *node != from).collect();
                let company = self.placed_with(machine);
                let others = self.spread(machine, company.near(&others));
                // When there are candidates, `reason` only says why the machine is taken over.
                let told = Some(reason).filter(|reason| candidates.is_empty() && !reason.is_empty());
                let bound = self.bound_to(machine, from).or_else(|| self.what_for(&company, told));
                let node = self.first_fit(&company, &others, bound.as_deref())?;
                Ok((node, Previous { node: from, epoch: placement.epoch }, true))
            }
        }
    }

    /// The reason that a takeover with these candidates would tell the user because it finds no node; none when it
    /// finds one, or the machine has no owner. `reason` says why there are no candidates. If the record already has the
    /// same text, a takeover would only write another entry.
    pub fn takeover_waits(&self, machine: &MachineRecord, candidates: &[NodeId], reason: &str) -> Option<String> {
        let placement = machine.placement?;
        let refusal = match self.group(machine).len() {
            1 => self.successor(machine, &placement, (candidates, reason)).err()?,
            _ => self.succession(machine, placement.node, (candidates, reason)).err()?,
        };
        Some(clip(&refusal.message, REASON_BYTES_MAX))
    }

    /// Why a machine can run only on the owner from which it is being taken.
    fn bound_to(&self, machine: &MachineRecord, from: NodeId) -> Option<String> {
        machine.spec.pinned.filter(|pinned| *pinned == from)?;
        Some(match self.nodes.get(&from) {
            Some(record) => format!("pinned to {}, which does not answer: it runs again when {0} is back", record.name),
            None => {
                let (gone, name) = (self.name_of(from), &machine.name);
                let next = match self.settings.feature_level {
                    ..=3 => "delete it and make it anew".to_owned(),
                    _ => format!("smartnode machine update {name} --node none lets it run elsewhere"),
                };
                format!("pinned to {gone}, which was removed from the cluster: {next}")
            }
        })
    }

    /// Until the destination of a move has started the machine, only the destination or the source can become its
    /// owner. Cordons do not matter, since the disk is there.
    fn either_end(
        &self,
        machine: &MachineRecord,
        placement: &Placement,
        source: NodeId,
        candidates: &[NodeId],
    ) -> Result<(NodeId, Previous, bool), Refusal> {
        let ends = candidates.iter().copied().filter(|node| *node == source || *node == placement.node);
        for node in ends {
            if self.check_present(node).is_ok() && self.check_room(&self.alone(machine), node).is_ok() {
                let kept = placement.previous.filter(|_| node == placement.node);
                let previous = kept.unwrap_or(Previous { node: placement.node, epoch: placement.epoch });
                return Ok((node, previous, false));
            }
        }
        let (to, from) = (self.name_of(placement.node), self.name_of(source));
        Err(Refusal::new(codes::NO_NODE, format!("its move from {from} to {to} is not settled: waiting for either"))
            .field("machine", &machine.name)
            .hint(format!("bring {from} or {to} back")))
    }
}

/// Checks that a machine is to run. Other machines need no owner.
fn wanted(machine: &MachineRecord) -> Result<(), Refusal> {
    if machine.desired == Desired::Running {
        return Ok(());
    }
    Err(Refusal::new(codes::NOT_WANTED, format!("machine {} is not to run", machine.name))
        .field("machine", &machine.name))
}

pub(super) fn not_settled(machine: &MachineRecord) -> Refusal {
    Refusal::new(codes::MOVING, format!("the last move of machine {} is not settled yet", machine.name))
        .field("machine", &machine.name)
        .hint("wait until it runs")
}

fn check_candidates(candidates: &[NodeId]) -> Result<(), Refusal> {
    if candidates.len() <= PLACE_CANDIDATES_MAX {
        return Ok(());
    }
    Err(Refusal::new(codes::INVALID, format!("a machine has at most {PLACE_CANDIDATES_MAX} candidates"))
        .field("candidates", candidates.len()))
}
