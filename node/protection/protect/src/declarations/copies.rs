//! Plans the number of copies of each volume in a unit: what its rules ask for, as far as the nodes allow. Pure.
//!
//! The plan only sets the desired count. A volume's primary then places and syncs the copies.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{Name, Role, VolumeRecord};
use fabric::{NodeId, VolumeId};
use raft_store::command::{Command, MaintenanceCommand};
use raft_store::policies::protection::CopyGoal;
use raft_store::state::{Purpose, State};

/// The number of other nodes that can store a volume's copies.
#[derive(Debug, Clone, Copy)]
pub(super) struct Holders {
    /// Nodes that can take a new copy now.
    pub ready: u32,
    /// Includes nodes that are down, cordoned or draining.
    admitted: u32,
}

/// A volume's current count.
#[derive(Debug, Clone, Copy)]
struct Count {
    copies: u32,
    /// Whether this controller set it.
    is_managed: bool,
    /// Whether the primary is intact, so that no copy may be the last good data.
    may_lower: bool,
}

/// The count that a volume should have next. Missing nodes lower only a count that is best effort, so that the
/// cluster's default raises no alert in a cluster that has shrunk.
fn next_count(current: Count, goal: CopyGoal, holders: Holders) -> u32 {
    let limit = if goal.is_promised { goal.copies } else { goal.copies.min(holders.admitted) };
    if current.copies > limit && current.is_managed && current.may_lower {
        return limit;
    }
    current.copies.max(goal.copies.min(holders.ready))
}

/// The counts to try for a change, best first. A quota may allow only some of the new copies.
fn attempts(current: u32, next: u32) -> impl Iterator<Item = u32> {
    (next.min(current + 1)..=next).rev()
}

/// The nodes other than the primary that may store a copy, whether or not they can take one now.
fn admitted_nodes(state: &State, volume: &VolumeRecord) -> impl Iterator<Item = NodeId> {
    let admitted = state.nodes.values().filter(move |node| {
        volume.primary.is_none_or(|primary| primary.node != node.id)
            && node.role == Role::Voter
            && node.capacity.memory_bytes > 0
            && state.check_eligibility(node.id, &volume.tenant, Purpose::Storage).is_ok()
            && state.find_mismatch(node.id, &volume.options.constraints).is_none()
            && state.copy_architecture_mismatch(node.id, volume).is_none()
    });
    admitted.map(|node| node.id)
}

/// Counts up to `enough` nodes of each kind.
pub(super) fn count_holders(
    state: &State,
    volume: &VolumeRecord,
    is_up: &dyn Fn(NodeId) -> bool,
    enough: u32,
) -> Holders {
    // Without a primary, one of the nodes is still needed for that.
    let reserved = usize::from(volume.primary.is_none());
    let can_fail_over = state.failover_checker(volume);
    let ready_nodes = admitted_nodes(state, volume).filter(|node| is_up(*node) && can_fail_over(*node).is_ok());
    let ready = ready_nodes.skip(reserved).take(enough as usize).count();
    let admitted = admitted_nodes(state, volume).skip(reserved).take(enough as usize).count();
    Holders { ready: ready as u32, admitted: admitted as u32 }
}

/// The goal of each volume in a tenant. A volume that units share gets the highest one.
fn goals<'a>(state: &'a State, tenant: &Name) -> BTreeMap<VolumeId, (&'a VolumeRecord, CopyGoal)> {
    let mut goals: BTreeMap<VolumeId, (&VolumeRecord, CopyGoal)> = BTreeMap::new();
    for (unit, members) in state.units_with_members(tenant) {
        for volume in members.volumes {
            let Some(goal) = state.copy_goal(&unit, volume) else { continue };
            let (_, highest) = goals.entry(volume.id).or_insert((volume, goal));
            *highest = goal.max(*highest);
        }
    }
    goals
}

pub(super) struct CountChange {
    pub tenant: Name,
    /// Alternatives, best first.
    pub commands: Vec<Command>,
}

fn change(volume: &VolumeRecord, next: u32) -> CountChange {
    let command = |copies: u32| MaintenanceCommand::ManageCopies {
        tenant: volume.tenant.clone(),
        name: volume.name.clone(),
        copies,
        expected_revision: Some(volume.revision),
    };
    let commands = attempts(volume.desired_copies, next).map(command).map(Command::from).collect();
    CountChange { tenant: volume.tenant.clone(), commands }
}

#[derive(Default)]
pub(super) struct Plan {
    pub changes: Vec<CountChange>,
    /// Whether a volume lacks copies that a node which is down could store.
    pub is_waiting: bool,
}

pub(super) fn plan(state: &State, down: &BTreeSet<NodeId>) -> Plan {
    let mut plan = Plan::default();
    let is_up = |node: NodeId| !down.contains(&node);
    let tenants = state.tenants.keys().filter(|tenant| state.volumes_of(tenant).next().is_some());
    for (volume, goal) in tenants.flat_map(|tenant| goals(state, tenant).into_values()) {
        let is_managed = volume.options.has_managed_copies;
        let is_settled = volume.primary.is_none_or(|primary| primary.settled && !primary.lost);
        if !is_settled || (volume.desired_copies >= goal.copies && !is_managed) {
            continue;
        }
        let has_primary = volume.primary.is_none_or(|it| is_up(it.node) && state.nodes.contains_key(&it.node));
        let may_lower = has_primary && volume.damage().is_none();
        let current = Count { copies: volume.desired_copies, is_managed, may_lower };
        // The ledger keeps the last copy of a synchronous volume.
        let least = u32::from(!volume.options.replication.is_async());
        let holders = count_holders(state, volume, &is_up, goal.copies);
        let copies = next_count(current, goal, holders).max(least);
        plan.is_waiting |= copies != goal.copies && !down.is_empty();
        if copies != volume.desired_copies {
            plan.changes.push(change(volume, copies));
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANAGED: Count = Count { copies: 2, is_managed: true, may_lower: true };

    fn goal(copies: u32, is_promised: bool) -> CopyGoal {
        CopyGoal { copies, is_promised }
    }

    #[test]
    fn copies_are_added_as_nodes_become_ready() {
        for (ready, expected) in [(0, 0), (1, 1), (3, 2)] {
            let holders = Holders { ready, admitted: 3 };
            assert_eq!(next_count(Count { copies: 0, ..MANAGED }, goal(2, false), holders), expected);
        }
    }

    #[test]
    fn a_raise_falls_back_to_fewer_copies() {
        assert_eq!(attempts(1, 4).collect::<Vec<_>>(), [4, 3, 2]);
        assert_eq!(attempts(3, 1).collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn only_a_managed_count_with_an_intact_primary_is_lowered() {
        let holders = Holders { ready: 2, admitted: 2 };
        assert_eq!(next_count(MANAGED, goal(1, true), holders), 1);
        assert_eq!(next_count(Count { is_managed: false, ..MANAGED }, goal(1, true), holders), 2);
        assert_eq!(next_count(Count { may_lower: false, ..MANAGED }, goal(0, true), holders), 2);
    }

    #[test]
    fn removed_nodes_lower_only_the_default_of_the_cluster() {
        assert_eq!(next_count(MANAGED, goal(2, false), Holders { ready: 0, admitted: 2 }), 2);
        assert_eq!(next_count(MANAGED, goal(2, false), Holders { ready: 1, admitted: 1 }), 1);
        assert_eq!(next_count(MANAGED, goal(2, true), Holders { ready: 0, admitted: 0 }), 2);
    }
}
