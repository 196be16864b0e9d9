//! Gives each volume of a unit the number of copies that its rules ask for, as far as nodes and quota allow.
//!
//! The controller only sets the desired count. A volume's primary then places and syncs the copies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Name, Role, VolumeRecord};
use fabric::{Code, NodeId, VolumeId};
use raft_store::command::{Command, MaintenanceCommand};
use raft_store::policies::protection::CopyGoal;
use raft_store::policies::units::Unit;
use raft_store::state::{Purpose, State, Topic};
use smartnode_api_types::backend::{Liveness, Result, Write};
use smartnode_api_types::failure::Class;
use smartnode_cluster::liveness;
use tokio::time::{Instant, sleep};

use super::replication::{self, ModeChange};
use crate::handle::Protect;

/// Liveness is not in the ledger, so it is polled while a volume waits for a node. Failed writes are retried as often.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// The pause after a pass, as a multiple of the time that planning took.
const PAUSE_FACTOR: u32 = 20;

/// The number of other nodes that can store a volume's copies.
#[derive(Debug, Clone, Copy)]
struct Holders {
    /// Nodes that can take a new copy now.
    ready: u32,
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
    match current.copies > limit && current.is_managed && current.may_lower {
        true => limit,
        false => current.copies.max(goal.copies.min(holders.ready)),
    }
}

/// The counts to try for a change, best first. A quota may allow only some of the new copies.
fn attempts(current: u32, next: u32) -> impl Iterator<Item = u32> {
    (next.min(current + 1)..=next).rev()
}

/// Counts up to `enough` nodes of each kind.
fn count_holders(state: &State, volume: &VolumeRecord, is_up: &dyn Fn(NodeId) -> bool, enough: u32) -> Holders {
    let is_allowed = |node: NodeId, purpose| state.check_eligibility(node, &volume.tenant, purpose).is_ok();
    let admitted = || {
        let others = state.nodes.values().filter(|node| volume.primary.is_none_or(|primary| primary.node != node.id));
        others.filter(|node| node.role == Role::Voter && node.capacity.memory_bytes > 0).map(|node| node.id).filter(
            |node| {
                is_allowed(*node, Purpose::Storage)
                    && state.find_mismatch(*node, &volume.options.constraints).is_none()
                    && state.copy_architecture_mismatch(*node, volume).is_none()
            },
        )
    };
    let can_fail_over = state.failover_checker(volume);
    let ready = admitted().filter(|node| is_up(*node) && can_fail_over(*node).is_ok());
    // Without a primary, one of the nodes is still needed for that.
    let reserved = usize::from(volume.primary.is_none());
    let count = |nodes: &mut dyn Iterator<Item = NodeId>| nodes.skip(reserved).take(enough as usize).count() as u32;
    Holders { ready: count(&mut { ready }), admitted: count(&mut admitted()) }
}

/// Names a volume for which too few nodes can store the copies that a declaration asks for.
pub(super) fn shortage_note(state: &State, unit: &Unit, copies: u32) -> Option<String> {
    let volumes = state.unit_members(unit).volumes.into_iter().filter(|it| it.options.outside.is_none());
    let mut lacking = volumes.filter(|it| it.desired_copies < copies);
    let volume = lacking.find(|it| count_holders(state, it, &|_| true, copies).ready < copies)?;
    Some(format!("too few nodes can store the copies of volume {}; it gets them when that changes", volume.name))
}

/// Names the quota that prevents the copies that a declaration asks for.
pub(super) fn quota_note(protect: &Protect, unit: &Unit, copies: u32) -> Option<String> {
    let (requests, tenant) = (&protect.parts.requests, &unit.tenant);
    let actor = requests.actor(&protect.controller_caller(tenant)).ok()?;
    let name = protect.read(|state| {
        let lacking = state.unit_members(unit).volumes.into_iter().filter(|it| it.desired_copies < copies);
        lacking.max_by_key(|it| it.size_bytes).map(|it| it.name.clone())
    })?;
    let command = MaintenanceCommand::ManageCopies {
        tenant: tenant.clone(),
        name: name.clone(),
        copies,
        expected_revision: None,
    };
    let refusal = requests.dry_run_command(actor, command.into()).err()?.refusal;
    (refusal.code == Code::Quota)
        .then(|| format!("volume {name} gets its copies once the quota allows: {}", refusal.message))
}

/// The goal of each volume in a tenant. A volume that units share gets the highest one.
fn goals<'a>(state: &'a State, tenant: &Name) -> BTreeMap<VolumeId, (&'a VolumeRecord, CopyGoal)> {
    let mut goals: BTreeMap<VolumeId, (&VolumeRecord, CopyGoal)> = BTreeMap::new();
    for (unit, members) in state.units_with_members(tenant) {
        for volume in members.volumes {
            let Some(goal) = state.copy_goal(&unit, volume) else { continue };
            let highest = &mut goals.entry(volume.id).or_insert((volume, goal)).1;
            *highest = goal.max(*highest);
        }
    }
    goals
}

#[derive(Default)]
struct Plan {
    /// Each has alternative commands, best first.
    changes: Vec<(Name, Vec<Command>)>,
    /// Whether a volume lacks copies that a node which is down could store.
    is_waiting: bool,
}

fn plan(state: &State, down: &BTreeSet<NodeId>) -> Plan {
    let (mut plan, is_up) = (Plan::default(), |node: NodeId| !down.contains(&node));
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
        let copies = next_count(current, goal, count_holders(state, volume, &is_up, goal.copies)).max(least);
        plan.is_waiting |= copies != goal.copies && !down.is_empty();
        if copies != volume.desired_copies {
            let command = |copies| {
                let (tenant, name) = (volume.tenant.clone(), volume.name.clone());
                MaintenanceCommand::ManageCopies { tenant, name, copies, expected_revision: Some(volume.revision) }
            };
            let commands = attempts(volume.desired_copies, copies).map(command).map(Command::from);
            plan.changes.push((volume.tenant.clone(), commands.collect()));
        }
    }
    plan
}

/// Writes the first command that passes a dry run, so that an exhausted quota does not fill the audit log.
async fn submit(protect: &Protect, tenant: &Name, commands: Vec<Command>) -> Result<()> {
    let (requests, caller) = (&protect.parts.requests, protect.controller_caller(tenant));
    let actor = requests.actor(&caller)?;
    let passes = |command: &Command| requests.dry_run_command(actor.clone(), command.clone()).is_ok();
    let Some(command) = commands.into_iter().find(passes) else { return Ok(()) };
    requests.write(&Write { caller, idempotency: None, if_revision: None, dry_run: false }, command).await.map(drop)
}

/// Returns whether a change must be retried.
async fn submit_modes(protect: &Protect, changes: Vec<ModeChange>) -> bool {
    let (mut has_hosts, mut is_waiting) = (BTreeMap::<Vec<String>, bool>::new(), false);
    for ModeChange { tenant, constraints, command } in changes {
        // A declaration may be older than the volume, or come from another site.
        if let Some(constraints) = constraints {
            if !has_hosts.contains_key(&constraints) {
                let is_ok = protect.check_sync_hosts(&constraints).await.is_ok();
                has_hosts.insert(constraints.clone(), is_ok);
            }
            if !has_hosts[&constraints] {
                is_waiting = true;
                continue;
            }
        }
        if let Err(failure) = submit(protect, &tenant, vec![command]).await {
            tracing::debug!(%tenant, reason = %failure.refusal, "failed to set a volume's replication mode");
            is_waiting = true;
            if matches!(failure.class, Class::Timeout | Class::Unreachable) {
                break;
            }
        }
        tokio::task::yield_now().await;
    }
    is_waiting
}

pub(crate) async fn run(protect: &Arc<Protect>) {
    let topics = [Topic::Policies, Topic::Volumes, Topic::Machines, Topic::Nodes, Topic::Tenants];
    let mut ledger = protect.cluster.ledger().watch(&topics);
    loop {
        ledger.mark_unchanged();
        let started = Instant::now();
        let (Plan { changes, mut is_waiting }, modes) = {
            let state = protect.read(State::clone);
            let is_down = |node: &NodeId| liveness(&protect.cluster, *node).0 != Liveness::Alive;
            (plan(&state, &state.nodes.keys().copied().filter(is_down).collect()), replication::plan(&state))
        };
        let pause = PAUSE_MIN.max(started.elapsed() * PAUSE_FACTOR);
        for (tenant, commands) in changes {
            if let Err(failure) = submit(protect, &tenant, commands).await {
                tracing::debug!(%tenant, reason = %failure.refusal, "failed to set the number of a volume's copies");
                is_waiting = true;
                if matches!(failure.class, Class::Timeout | Class::Unreachable) {
                    break;
                }
            }
            tokio::task::yield_now().await;
        }
        is_waiting |= submit_modes(protect, modes).await;
        sleep(pause).await;
        tokio::select! {
            biased;
            changed = ledger.changed() => if changed.is_err() { std::future::pending::<()>().await },
            () = sleep(RETRY_INTERVAL), if is_waiting => {}
        }
    }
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
