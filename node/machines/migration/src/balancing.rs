//! Balancing: `node balance`, and the task that balances automatically.
//!
//! Only the leader acts, and with a delay, since each move causes an outage. The imbalance must last for the configured
//! time; then a few machines move at a time. The ledger records them, so that none moves twice within an hour.

mod inputs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{MachineRecord, NodeRecord, RaftRole};
use fabric::{Code, MachineId, NodeId, Refusal};
use raft_store::command::{Command, SettingCommand};
use raft_store::state::{State, Topic};
use smartnode_api_types::types::Balancing;
use smartnode_cluster::{Cluster, Progress, has_planned_absence, wait_for_ledger};
use smartnode_scheduler::{BalanceGoal, ImbalanceTimer, LOAD_PERCENT, node_loads, plan_balance};
use smartnode_settings::limits::BALANCE_MOVES_MAX;
use tokio::time::{sleep, timeout};

use self::inputs::{Exclusion, is_pending};
use crate::eviction::{self, Eviction};
use crate::migrator::Migrator;

/// Number of checks within the configured delay.
const CHECKS_PER_DELAY: u32 = 5;
/// Bounds of the check interval. Each check queries all nodes for their usage.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Maximum plans in one run of `node balance`. Each but the last makes room for one pending machine.
const PLANS_MAX: usize = 64;
/// How long to wait for the scheduler to use the capacity that was freed for a machine.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(crate) struct Plan {
    pub moves: Vec<Eviction>,
    /// The goal of each move.
    goals: Vec<BalanceGoal>,
    /// The node loads in the first pool that has moves.
    loads: BTreeMap<NodeId, u64>,
}

impl Plan {
    /// If the plan makes room for pending machines, keeps only the moves for the first one, and returns that machine.
    fn narrow_to_first_pending(&mut self) -> Option<MachineId> {
        let machine = self.goals.iter().find_map(|goal| match goal {
            BalanceGoal::Place(machine) => Some(*machine),
            BalanceGoal::Constraints | BalanceGoal::Spread | BalanceGoal::Load => None,
        })?;
        let mut goals = self.goals.iter();
        self.moves.retain(|_| goals.next() == Some(&BalanceGoal::Place(machine)));
        self.goals.retain(|goal| *goal == BalanceGoal::Place(machine));
        Some(machine)
    }
}

/// Plans moves from the machines' guaranteed resources and reported usage. Each pool is balanced separately, since no
/// machine can move between pools.
pub(crate) async fn plan(migrator: &Migrator, is_excluded: Exclusion<'_>) -> Plan {
    // A clone is cheap, and keeps the scan from blocking writes.
    let all = migrator.cluster.ledger().read(|state| state.machines.clone());
    let records: Vec<MachineRecord> = all.values().filter(|record| record.placement.is_some()).cloned().collect();
    let machines = inputs::machine_loads(migrator, &records, is_excluded).await;
    let (pending, mut plan) = (inputs::pending_machines(migrator, is_excluded), Plan::default());
    for inventory in inputs::pools(migrator, &records) {
        if plan.moves.is_empty() {
            plan.loads = node_loads(&inventory, &machines);
        }
        for step in plan_balance(&inventory, &machines, &pending) {
            let Some(record) = records.iter().find(|record| record.id == step.machine) else { continue };
            plan.moves.push(Eviction { record: record.clone(), from: step.from, to: Some(step.to) });
            plan.goals.push(step.goal);
        }
    }
    plan
}

/// Runs `node balance`. Plans again after each pending machine, since the scheduler decides who gets freed capacity.
pub(crate) async fn balance(migrator: &Arc<Migrator>, mut current: Plan, progress: &Progress) -> Result<(), Refusal> {
    let (mut skipped, mut result) = (Vec::new(), Ok(()));
    for _ in 0..PLANS_MAX {
        let Some(machine) = current.narrow_to_first_pending() else {
            return result.and(eviction::move_all(migrator, current.moves, progress).await);
        };
        if let Err(refusal) = free_capacity(migrator, machine, current.moves, progress).await {
            if progress.cancelled.is_cancelled() {
                return Err(refusal);
            }
            skipped.push(machine);
            result = result.and(Err(refusal));
        }
        migrator.cluster.ledger().linearizable().await?;
        current = plan(migrator, &|_, machine| skipped.contains(&machine)).await;
    }
    result
}

/// Runs the moves for a pending machine in order, and waits for its placement. Returns early if any pending machine is
/// placed or deleted, since that outdates the plan.
async fn free_capacity(
    migrator: &Arc<Migrator>,
    machine: MachineId,
    moves: Vec<Eviction>,
    progress: &Progress,
) -> Result<(), Refusal> {
    let cluster = &migrator.cluster;
    let waiting: Vec<MachineId> = cluster.ledger().read(|state| {
        state.machines.values().filter(|record| is_pending(record)).map(|record| record.id).chain([machine]).collect()
    });
    let is_outdated = |state: &State| waiting.iter().any(|id| !state.machines.get(id).is_some_and(is_pending));
    for step in moves {
        if cluster.ledger().read(is_outdated) {
            return Ok(());
        }
        match eviction::move_all(migrator, vec![step], progress).await {
            Err(refusal) if progress.cancelled.is_cancelled() || !cluster.ledger().read(is_outdated) => {
                return Err(refusal);
            }
            _ => {}
        }
    }
    timeout(PLACEMENT_TIMEOUT, wait_for_ledger(cluster, is_outdated)).await.map_err(|_| {
        let name =
            cluster.ledger().read(|state| state.machines.get(&machine).map(|it| format!("{}/{}", it.tenant, it.name)));
        Refusal::new(
            Code::NoNode,
            format!("made room for machine {}, but it is still pending", name.unwrap_or_default()),
        )
        .hint("check its waiting reason, then try again: smartnode node balance")
    })
}

/// Rebalances the nodes whenever automatic balancing is enabled and this node is the leader. Returns when the node
/// stops.
pub(crate) async fn run(migrator: Arc<Migrator>) {
    migrator.cluster.unless_shutdown(balance_loop(&migrator)).await;
}

async fn balance_loop(migrator: &Arc<Migrator>) {
    let cluster = &migrator.cluster;
    let (mut changes, mut imbalance) = (cluster.ledger().watch(&[Topic::Settings]), ImbalanceTimer::default());
    loop {
        let Some(after_ms) = cluster.ledger().read(balance_delay_ms) else {
            imbalance = ImbalanceTimer::default();
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        };
        let after = Duration::from_millis(after_ms);
        if cluster.ledger().status().role != RaftRole::Leader {
            imbalance = ImbalanceTimer::default();
        } else if let Err(refusal) = balance_once(migrator, after, &mut imbalance).await {
            tracing::debug!(reason = %refusal, "failed to rebalance nodes");
        }
        sleep((after / CHECKS_PER_DELAY).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
    }
}

fn balance_delay_ms(state: &State) -> Option<u64> {
    state.settings.extension.balance_after_ms
}

/// Checks the nodes once, and moves a few machines if the nodes have been uneven for long enough.
async fn balance_once(
    migrator: &Arc<Migrator>,
    delay: Duration,
    imbalance: &mut ImbalanceTimer,
) -> Result<(), Refusal> {
    let cluster = &migrator.cluster;
    // Confirm leadership, since the local role may be stale.
    cluster.ledger().linearizable().await?;
    let now_ms = cluster.ledger().now_ms();
    let mut current = match pause_reason(cluster) {
        Some(_) => Plan::default(),
        None => plan(migrator, &|state, machine| state.in_balance_cooldown(machine, now_ms)).await,
    };
    if !imbalance.observe(!current.moves.is_empty(), cluster.clock().boottime(), delay) {
        return Ok(());
    }
    let pending = current.narrow_to_first_pending();
    let Plan { mut moves, goals, loads } = current;
    if pending.is_none() {
        moves.truncate(BALANCE_MOVES_MAX);
    }
    let reason = match goals.first() {
        Some(BalanceGoal::Place(_)) => "a pending machine needs the capacity".to_owned(),
        Some(BalanceGoal::Constraints) => "another node meets a machine's constraints better".to_owned(),
        Some(BalanceGoal::Spread) => "replicas of a service share a node or zone".to_owned(),
        Some(BalanceGoal::Load) | None => describe_imbalance(&loads, |node| cluster.node_name(node)),
    };
    let machines = moves.iter().map(|machine| machine.record.id).collect();
    let command = SettingCommand::Rebalance { machines, reason };
    // Register the operation before writing to the ledger. Otherwise a full operation registry would leave these
    // machines in their cooldown without having moved.
    let progress = migrator.requests.operations().begin("balance", None, cluster.name().as_str())?;
    let moved = match cluster.submit(Command::Setting(Box::new(command))).await {
        Ok(_) => {
            tracing::info!(name: "balanced", machines = moves.len(), "moving machines to rebalance nodes");
            let disabled = wait_for_ledger(cluster, |state| balance_delay_ms(state).is_none());
            match pending {
                Some(machine) => {
                    eviction::cancel_on(&progress, disabled, free_capacity(migrator, machine, moves, &progress)).await
                }
                None => eviction::move_all_until(migrator, moves, &progress, disabled).await,
            }
        }
        Err(refusal) => Err(refusal),
    };
    match moved {
        Ok(()) => progress.succeed(),
        Err(refusal) => progress.fail(refusal),
    }
    Ok(())
}

/// The reason for the moves: the fullest node and the emptiest.
fn describe_imbalance(loads: &BTreeMap<NodeId, u64>, name: impl Fn(NodeId) -> String) -> String {
    let by_load = || loads.iter().map(|(node, load)| (*load, *node));
    let extremes = by_load().max().into_iter().chain(by_load().min());
    let text = extremes.map(|(load, node)| format!("{} is {} % full", name(node), load / LOAD_PERCENT));
    text.collect::<Vec<_>>().join(", ")
}

fn pause_reason(cluster: &Cluster) -> Option<String> {
    let (members, now_ms) = (cluster.membership().members(), cluster.ledger().now_ms());
    let members = members.borrow();
    let is_suspect =
        |node: &NodeId| members.get(node).is_some_and(|member| member.state == fabric::MemberState::Suspect);
    cluster
        .ledger()
        .read(|state| state.nodes.values().find_map(|node| unavailable_reason(node, is_suspect(&node.id), now_ms)))
}

/// Why a node is temporarily unavailable. Balancing then pauses, since machines would have to move again when it
/// returns.
fn unavailable_reason(node: &NodeRecord, is_suspect: bool, now_ms: u64) -> Option<String> {
    let name = &node.name;
    if node.draining {
        return Some(format!("{name} is drained"));
    }
    if has_planned_absence(node, now_ms) {
        return Some(format!("{name} is offline for planned maintenance"));
    }
    is_suspect.then(|| format!("{name} is not responding"))
}

impl Migrator {
    /// The automatic balancing setting and, if balancing is paused, the reason. `None` if it is disabled.
    pub fn balancing_status(&self) -> Option<Balancing> {
        let cluster = &self.cluster;
        cluster.ledger().read(balance_delay_ms).map(|after_ms| Balancing { after_ms, paused: pause_reason(cluster) })
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::Role;

    use super::*;

    #[test]
    fn reason_names_the_fullest_and_emptiest_node() {
        let loads = [(1, 400_000), (2, 825_000), (3, 310_000)].map(|(node, load)| (NodeId([node; 32]), load));
        let text = describe_imbalance(&loads.into(), |node| format!("n{}", node.0[0]));
        assert_eq!(text, "n2 is 82 % full, n3 is 31 % full");
    }

    #[test]
    fn balancing_pauses_while_a_node_is_unavailable() {
        let node = NodeRecord {
            cordoned: true,
            absent_until_ms: Some(5),
            ..NodeRecord::new((NodeId([1; 32]), [1; 32]), "n1".parse().unwrap(), Role::Voter)
        };
        assert_eq!(unavailable_reason(&node, false, 5), None, "it takes no new machines, and is back");
        assert_eq!(unavailable_reason(&node, false, 4).unwrap(), "n1 is offline for planned maintenance");
        assert_eq!(unavailable_reason(&node, true, 5).unwrap(), "n1 is not responding");
        assert_eq!(unavailable_reason(&NodeRecord { draining: true, ..node }, false, 5).unwrap(), "n1 is drained");
    }
}
