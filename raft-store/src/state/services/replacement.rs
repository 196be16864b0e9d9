//! Predicts whether replacements can be placed before a stop-first update stops any machine.

use std::collections::BTreeMap;

use fabric::model::{Capacity, Desired, MachineRecord, RolloutState, ServiceRecord, UpdateOrder};
use fabric::{Code, MachineId, NodeId, Reason, Refusal, reason};

use crate::state::State;
use crate::state::eligibility::{ELIGIBILITY_LEVEL, Purpose};

/// A caller-supplied check for node problems that the ledger does not track, such as a full disk. Returns why the node
/// cannot run a machine.
type NodeCheck<'a> = &'a dyn Fn(NodeId) -> Option<String>;

impl State {
    /// The outdated machines that must keep running because their replacement could not be placed, each with the
    /// reason.
    pub fn blocked_replacements(
        &self,
        service: &ServiceRecord,
        check_node: NodeCheck<'_>,
    ) -> BTreeMap<MachineId, Refusal> {
        let mut blocked = BTreeMap::new();
        let is_updating = matches!(service.rollout.state, RolloutState::Running | RolloutState::RollingBack);
        let stops_first = || service.spec.update_order_with(self.has_groups()) == UpdateOrder::StopFirst;
        if !is_updating || service.spec.job.is_some() || !stops_first() {
            return blocked;
        }
        // Free capacity after the replacements so far, so that no two of them rely on the same capacity.
        let mut free = BTreeMap::new();
        for (id, member) in &service.members {
            let Some(old) = self.machines.get(id).filter(|old| old.desired == Desired::Running) else { continue };
            let Some(owner) = old.placement.map(|placement| placement.node) else { continue };
            // In a service with one machine per node, a machine on an ineligible node is removed without a replacement.
            let is_stray = member.node.is_some_and(|node| !self.is_service_node(service, node, Purpose::Running));
            let stays = member.template == service.template || service.awaits_restart(*id);
            if stays || member.drain_start_ms.is_some() || is_stray {
                continue;
            }
            let mut new = MachineRecord { spec: service.spec.machine.clone(), image: service.image, ..old.clone() };
            new.spec.pinned = member.node.or(new.spec.pinned);
            new.spec.options.resolve_replica_volumes(member);
            if let Err(refusal) = self.reserve_replacement(old, &new, owner, &mut free, check_node) {
                let message = reason!(ReplacementBlocked, old.name, refusal.reason());
                blocked.insert(*id, refusal.with_reason(message));
            }
        }
        blocked
    }

    /// Finds a node for `new`, assuming that `old` has left `owner`, and updates `free`.
    fn reserve_replacement(
        &self,
        old: &MachineRecord,
        new: &MachineRecord,
        owner: NodeId,
        free: &mut BTreeMap<NodeId, Capacity>,
        check_node: NodeCheck<'_>,
    ) -> Result<(), Refusal> {
        let (released, needed) = (old.spec.resources, new.spec.resources);
        self.check_quota(&new.tenant, &needed, Some(&released))?;
        self.check_volumes((new.id, &new.tenant), &new.spec, None)?;
        self.check_replacement_limits(old, new)?;
        let free_on = |node| free.get(&node).copied().unwrap_or_else(|| self.free_capacity(node));
        let mut vacated = free_on(owner);
        vacated.cpu_millis = vacated.cpu_millis.saturating_add(released.cpu_millis);
        vacated.memory_bytes = vacated.memory_bytes.saturating_add(released.memory_bytes);
        let remaining = |node| -> Result<Capacity, Reason> {
            self.check_eligibility(node, &new.tenant, Purpose::Failover).map_err(|why| why.reason())?;
            self.find_group_mismatch(node, &[new]).map_or(Ok(()), |it| Err(it.reason()))?;
            check_node(node).map_or(Ok(()), |reason| Err(Reason::from(reason)))?;
            let before = if node == owner { vacated } else { free_on(node) };
            let cpu_millis = before.cpu_millis.checked_sub(needed.cpu_millis).ok_or(reason!(HasNoCpu))?;
            let memory_bytes = before.memory_bytes.checked_sub(needed.memory_bytes).ok_or(reason!(HasNoMemory))?;
            Ok(Capacity { cpu_millis, memory_bytes, ..before })
        };
        // A node with a copy of the volumes qualifies too: the copy catches up once the old machine has stopped.
        let group = self.solo_group(new);
        let nodes = std::iter::once(owner).chain(self.nodes.keys().copied().filter(|node| *node != owner));
        let nodes = nodes.filter(|node| new.spec.pinned.is_none_or(|pinned| pinned == *node));
        let mut first_reason = None;
        for node in nodes.filter(|node| group.missing_volume_reason(*node, |_| true).is_none()) {
            match remaining(node) {
                Ok(left) => {
                    free.extend([(owner, vacated), (node, left)]);
                    return Ok(());
                }
                Err(reason) => _ = first_reason.get_or_insert((node, reason)),
            }
        }
        let others = match (new.spec.pinned, group.waiting_reason()) {
            (Some(_), _) => reason!(PinnedToThatNode),
            (None, Some(_)) => reason!(NoAvailableVolumeNode),
            (None, None) => reason!(NoOtherNode),
        };
        if let Some(mismatch) = self.architecture_mismatch(owner, &new.tenant, &new.spec, new.image)
            && new.spec.pinned.is_none_or(|pinned| pinned == owner)
        {
            let (others, hint) = self.explain_foreign_image(old, new, others);
            let message = reason!(NoReplacementNode, self.name_of(owner), mismatch.reason(), others);
            return Err(Refusal::new(Code::NoNode, message).hint(hint));
        }
        let message = match &first_reason {
            Some((node, reason)) => reason!(NoReplacementNode, self.name_of(*node), reason, others),
            None => reason!(NoEligibleVolumeNode),
        };
        let cordoned = first_reason.and_then(|(node, _)| self.nodes.get(&node)).filter(|node| node.cordoned);
        Err(Refusal::new(Code::NoNode, message).hint(match cordoned {
            Some(node) => reason!(UncordonNode, node.name),
            None => reason!(MoveWithVolumes, old.name),
        }))
    }

    /// For a replacement that the old machine's node cannot run: why no other node can, and the hint. `others` is the
    /// reason if no cordon is involved.
    fn explain_foreign_image(&self, old: &MachineRecord, new: &MachineRecord, others: Reason) -> (Reason, Reason) {
        let group = self.solo_group(new);
        let mut cordoned = self.nodes.values().filter(|node| node.cordoned && self.is_matching_node(node.id, new));
        match cordoned.find(|node| group.missing_volume_reason(node.id, |_| true).is_none()) {
            Some(node) => {
                (reason!(NodeState, "a matching node", reason!(IsCordoned)), reason!(UncordonNode, node.name))
            }
            None => (others, self.new_image_hint(old, new)),
        }
    }

    /// Refuses a new template whose machines could not be placed.
    pub(super) fn check_replacements(&self, before: &ServiceRecord, after: &ServiceRecord) -> Result<(), Refusal> {
        // An every-node service would lose all of its machines at once.
        let constraints = &after.spec.machine.options.constraints;
        let has_node = |service: &ServiceRecord| {
            self.nodes.keys().any(|node| self.is_service_node(service, *node, Purpose::Running))
        };
        let unmet = || match constraints.is_empty() {
            false => Some(reason!(RequiredConstraint, constraints.join(" and "))),
            true => self.nodes.keys().find_map(|node| {
                Some(self.architecture_mismatch(*node, &after.tenant, &after.spec.machine, after.image)?.requirement)
            }),
        };
        if after.spec.every_node
            && has_node(before)
            && !has_node(after)
            && let Some(requirement) = unmet()
        {
            let message = reason!(NoMatchingNode, requirement);
            return Err(Refusal::new(Code::NoNode, message).hint(reason!(CheckNodes)));
        }
        // Skip the check when scaling down, which frees capacity and may remove the blocked machines. The controller
        // checks the remaining ones later.
        let scales_down = !after.spec.every_node && after.members.len() > after.replicas() as usize;
        if self.settings.feature_level < ELIGIBILITY_LEVEL || after.template == before.template || scales_down {
            return Ok(());
        }
        self.blocked_replacements(after, &|_| None).into_values().next().map_or(Ok(()), Err)
    }
}
