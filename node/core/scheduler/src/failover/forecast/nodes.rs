//! Finds the remaining nodes that could run a machine, or the change that would provide one.

use std::sync::{Arc, PoisonError};

use fabric::NodeId;
use fabric::model::{Capacity, MachineRecord, MachineSpec};
use raft_store::state::{Ineligible, PlacementGroup};

use super::{FailoverForecast, Obstacle, Outage};
use crate::placement::{Candidate, Unschedulable, rejection_reason};

/// Maximum nodes from which an obstacle is derived.
const EXAMINED_NODES_MAX: usize = 16;

impl FailoverForecast {
    /// The live nodes that meet a group's constraints. Few lists of constraints are distinct, so each is matched once.
    pub(super) fn matching_nodes(&self, group: &PlacementGroup<'_>) -> Arc<Vec<NodeId>> {
        let all = group.machines().iter().flat_map(|member| &member.spec.options.constraints);
        let constraints: Vec<String> = all.cloned().collect();
        let mut known = self.matching.lock().unwrap_or_else(PoisonError::into_inner);
        let find = |constraints: &Vec<String>| {
            let matches = |node: &NodeId| self.state.find_mismatch(*node, constraints).is_none();
            Arc::new(self.live.iter().copied().filter(matches).collect::<Vec<NodeId>>())
        };
        known.entry(constraints).or_insert_with_key(find).clone()
    }

    /// Whether a node remains, and has the free resources for `spec` before any takeover.
    pub(super) fn has_space(&self, outage: &Outage, node: NodeId, spec: &MachineSpec) -> bool {
        let fits = |free: &Capacity| {
            spec.resources.memory_bytes <= free.memory_bytes && spec.resources.cpu_millis <= free.cpu_millis
        };
        self.free.get(&node).is_some_and(fits) && !outage.has_lost(node)
    }

    /// Why no remaining node could run a machine even if it had the volumes.
    pub(super) fn node_obstacle(
        &self,
        outage: &Outage,
        machine: &MachineRecord,
        group: &PlacementGroup<'_>,
    ) -> Option<Obstacle> {
        let (spec, matching) = (group.spec(), self.matching_nodes(group));
        let nodes = matching.iter().copied().filter(|node| self.has_space(outage, *node, &spec));
        let has_node = self.batch.any_candidate(machine, nodes, |node| rejection_reason(node, &spec).is_none());
        (!has_node).then(|| self.explain(outage, machine, group, None))
    }

    /// The obstacle that is easiest to remove on one of the `holders` of the volumes, or on any node.
    pub(super) fn explain(
        &self,
        outage: &Outage,
        machine: &MachineRecord,
        group: &PlacementGroup<'_>,
        holders: Option<&[NodeId]>,
    ) -> Obstacle {
        let sample = |nodes: &[NodeId]| -> Vec<NodeId> {
            nodes.iter().copied().filter(|node| !outage.has_lost(*node)).take(EXAMINED_NODES_MAX).collect()
        };
        let nodes = match holders {
            Some(holders) => sample(holders),
            None => [sample(&self.matching_nodes(group)), sample(&self.live)].concat(),
        };
        let mut obstacles = Vec::new();
        self.batch.any_candidate(machine, nodes.into_iter(), |node| {
            obstacles.push(self.obstacle_on(node, group));
            false
        });
        let effort = |obstacle: &Obstacle| match obstacle {
            Obstacle::Cordoned(_) | Obstacle::Unapproved(_) => 0,
            Obstacle::Capacity => 1,
            Obstacle::NoNode => 3,
            _ => 2,
        };
        obstacles.into_iter().min_by_key(effort).unwrap_or(Obstacle::NoNode)
    }

    fn obstacle_on(&self, node: &Candidate, group: &PlacementGroup<'_>) -> Obstacle {
        let (state, mut members) = (&*self.state, group.machines().iter());
        match (node.unschedulable, &node.mismatch) {
            (Some(Unschedulable::Ineligible(Ineligible::Cordoned | Ineligible::Draining)), None) => {
                Obstacle::Cordoned(node.id)
            }
            (Some(_), _) => Obstacle::NoNode,
            (None, Some(mismatch)) if mismatch.needs_approval => Obstacle::Unapproved(node.id),
            (None, Some(_)) => {
                let of_member = |it: &&MachineRecord| {
                    if state.find_mismatch(node.id, &it.spec.options.constraints).is_some() {
                        return Some(Obstacle::Constraints(it.name.clone()));
                    }
                    state.architecture_mismatch(node.id, &it.tenant, &it.spec, it.image)?;
                    let is_vm = it.spec.options.is_vm();
                    Some(if is_vm { Obstacle::Hypervisor } else { Obstacle::Architecture(it.spec.image.clone()) })
                };
                members.find_map(of_member).unwrap_or(Obstacle::Lan)
            }
            (None, None) if members.any(|it| it.spec.options.unmet_requirement(node.hypervisor.as_ref()).is_some()) => {
                Obstacle::Hypervisor
            }
            (None, None) => Obstacle::Capacity,
        }
    }
}
