//! Balances the load of the nodes: the plan of `node balance`, and the task that does it automatically.
//!
//! Only the leader acts, and not at once, since each move costs an outage: the nodes have to be uneven for as long as
//! operators have set, and then a few machines move at a time. The ledger records them, so that none moves twice within
//! an hour.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::ids::{MachineId, NodeId};
use fabric::membership;
use fabric::model::{MachineRecord, NodeRecord, RaftRole};
use fabric::rpc::Refusal;
use raft_store::command::{Command, SettingAsk};
use raft_store::state::{Purpose, State};
use smartnode_api::types::Balancing;
use smartnode_member::cluster::{Cluster, until};
use smartnode_member::owners::is_absent;
use smartnode_member::schedule::balance::{self, PERCENT, Uneven, Weight};
use smartnode_settings::limits::BALANCE_MOVES_MAX;
use tokio::time::sleep;

use super::many::{self, Leaving};
use crate::context::Context;
use crate::observed::observe;

/// Number of checks within the time for which the nodes have to be uneven.
const LOOKS: u32 = 5;
/// Shortest and longest pause between two checks: each asks all nodes what their machines use.
const LOOK_MIN: Duration = Duration::from_secs(1);
const LOOK_MAX: Duration = Duration::from_secs(60);

/// Plans the moves that balance the nodes, by the guarantees in the ledger and the usage that owners report; also gives
/// the node loads of the first uneven pool. Machines for which `stay` is true do not move.
///
/// The shared nodes and each tenant's dedicated nodes are separate pools, since no machine can move between them.
pub async fn plan(
    context: &Context,
    stay: impl Fn(&State, MachineId) -> bool,
) -> (Vec<Leaving>, BTreeMap<NodeId, u64>) {
    let cluster = &context.cluster;
    let placed = |state: &State| -> Vec<MachineRecord> {
        state.machines.values().filter(|record| record.placement.is_some()).cloned().collect()
    };
    let records = cluster.ledger.read(placed);
    let statuses = observe(cluster, &context.hosting, &records).await.statuses;
    let now_ms = cluster.now_ms();
    // One machine per pool, whose inventory lists that pool's nodes as open.
    let pools: BTreeMap<_, &MachineRecord> = cluster.ledger.read(|state| {
        let members = records.iter().filter(|record| is_in_pool(state, record));
        members.filter_map(|record| Some((state.dedicated_to(record.placement?.node).cloned(), record))).collect()
    });
    let weights: Vec<Weight> = cluster.ledger.read(|state| {
        let weigh = |record: &MachineRecord| {
            let weight = Weight::of(record, statuses.get(&record.id), now_ms)?;
            // A machine whose volume another machine uses cannot move: it would be planned again and again, and refused
            // each time.
            let is_held = state.check_travel(record, NodeId::default()).is_err();
            Some(Weight {
                fixed: weight.fixed || is_held || !is_in_pool(state, record) || stay(state, record.id),
                ..weight
            })
        };
        let parties = many::parties(state, records.iter());
        parties.iter().filter_map(|party| balance::together(party.iter().filter_map(&weigh))).collect()
    });
    let (mut steps, mut loads) = (Vec::new(), BTreeMap::new());
    for inventory in pools.into_values().map(|member| cluster.inventory(member)) {
        if steps.is_empty() {
            loads = balance::loads(&inventory, &weights);
        }
        steps.extend(balance::balance(&inventory, &weights));
    }
    let mut records: BTreeMap<MachineId, MachineRecord> =
        records.into_iter().map(|record| (record.id, record)).collect();
    let leaving = steps.into_iter().filter_map(|step| {
        let record = records.remove(&step.machine)?;
        Some(Leaving { record, from: step.from, to: Some(step.to) })
    });
    (leaving.collect(), loads)
}

/// Whether a machine is in its tenant's pool. A machine that was placed before a dedication may not be.
fn is_in_pool(state: &State, machine: &MachineRecord) -> bool {
    machine.placement.is_some_and(|at| state.eligibility(at.node, &machine.tenant, Purpose::Primary).is_ok())
}

/// Balances the nodes while operators have enabled that, and this node is the leader. Returns when the node stops.
pub async fn run(context: Arc<Context>) {
    tokio::select! {
        biased;
        () = context.cluster.shutdown.cancelled() => {}
        () = watch(&context) => {}
    }
}

async fn watch(context: &Arc<Context>) {
    let cluster = &context.cluster;
    let (mut news, mut uneven) = (cluster.ledger.changed(), Uneven::default());
    loop {
        let Some(after_ms) = cluster.ledger.read(after_ms) else {
            uneven = Uneven::default();
            if news.changed().await.is_err() {
                return;
            }
            continue;
        };
        let after = Duration::from_millis(after_ms);
        if cluster.ledger.status().part != RaftRole::Leader {
            uneven = Uneven::default();
        } else if let Err(refusal) = round(context, after, &mut uneven).await {
            tracing::debug!(reason = %refusal, "the nodes stay as they are");
        }
        sleep((after / LOOKS).clamp(LOOK_MIN, LOOK_MAX)).await;
    }
}

fn after_ms(state: &State) -> Option<u64> {
    state.settings.later.balance_after_ms
}

/// Checks the nodes once, and moves a few machines if the nodes have been uneven for long enough.
async fn round(context: &Arc<Context>, after: Duration, uneven: &mut Uneven) -> Result<(), Refusal> {
    let cluster = &context.cluster;
    // A leader that was deposed may not know it yet.
    cluster.ledger.linearizable().await?;
    let now_ms = cluster.ledger.now_ms();
    let (mut moves, loads) = match paused(cluster) {
        Some(_) => (Vec::new(), BTreeMap::new()),
        None => plan(context, |state, machine| state.is_balanced(machine, now_ms)).await,
    };
    if !uneven.lasts(!moves.is_empty(), cluster.clock.boottime(), after) {
        return Ok(());
    }
    moves.truncate(BALANCE_MOVES_MAX);
    let machines = moves.iter().map(|machine| machine.record.id).collect();
    let ask = SettingAsk::Rebalance { machines, reason: reason(&loads, |node| cluster.node_name(node)) };
    // Registered before the ledger records the moves: if the registry is full, these machines can still move later.
    let progress = context.operations.begin("balance", None, cluster.name.as_str())?;
    let moved = match cluster.submit(Command::Setting(Box::new(ask))).await {
        Ok(_) => {
            tracing::info!(machines = moves.len(), "machines move to even out the nodes");
            let is_over = until(cluster, |state| after_ms(state).is_none());
            many::all_unless(context, moves, &progress, is_over).await
        }
        Err(refusal) => Err(refusal),
    };
    match moved {
        Ok(()) => progress.done(),
        Err(refusal) => progress.failed(refusal),
    }
    Ok(())
}

/// The reason for the moves: the fullest node and the emptiest.
fn reason(loads: &BTreeMap<NodeId, u64>, name: impl Fn(NodeId) -> String) -> String {
    let by_load = || loads.iter().map(|(node, load)| (*load, *node));
    let ends = by_load().max().into_iter().chain(by_load().min());
    let words = ends.map(|(load, node)| format!("{} is {} % full", name(node), load / PERCENT));
    words.collect::<Vec<_>>().join(", ")
}

/// The setting for automatic balancing, with the reason if it is paused now; none while it is off.
pub fn shown(cluster: &Cluster) -> Option<Balancing> {
    cluster.ledger.read(after_ms).map(|after_ms| Balancing { after_ms, paused: paused(cluster) })
}

fn paused(cluster: &Cluster) -> Option<String> {
    let (members, now_ms) = (cluster.membership.members(), cluster.ledger.now_ms());
    let members = members.borrow();
    let is_suspect = |node: &NodeId| members.get(node).is_some_and(|member| member.state == membership::State::Suspect);
    cluster.ledger.read(|state| state.nodes.values().find_map(|node| out_of_use(node, is_suspect(&node.id), now_ms)))
}

/// Why a node is out of use for a while. Balancing pauses then: machines would have to move again when the node is
/// back.
fn out_of_use(node: &NodeRecord, is_suspect: bool, now_ms: u64) -> Option<String> {
    let name = &node.name;
    if node.draining {
        return Some(format!("{name} is drained"));
    }
    if is_absent(node, now_ms) {
        return Some(format!("{name} is absent for a while"));
    }
    is_suspect.then(|| format!("{name} does not answer"))
}

#[cfg(test)]
mod tests {
    use fabric::model::{Capacity, Labels, Role};

    use super::*;

    #[test]
    fn the_fullest_node_and_the_emptiest_are_the_reason() {
        let loads = [(1, 400_000), (2, 825_000), (3, 310_000)].map(|(node, load)| (NodeId([node; 32]), load));
        let words = reason(&loads.into(), |node| format!("n{}", node.0[0]));
        assert_eq!(words, "n2 is 82 % full, n3 is 31 % full");
    }

    #[test]
    fn nothing_moves_while_a_node_is_out_of_use() {
        let node = NodeRecord {
            id: NodeId([1; 32]),
            name: "n1".parse().unwrap(),
            public_key: [1; 32],
            role: Role::Voter,
            zone: String::new(),
            labels: Labels::new(),
            capacity: Capacity::default(),
            address: String::new(),
            cordoned: true,
            draining: false,
            absent_until_ms: Some(5),
            admitted_ms: 0,
            revision: 0,
        };
        assert_eq!(out_of_use(&node, false, 5), None, "it takes no new machines, and is back");
        assert_eq!(out_of_use(&node, false, 4).unwrap(), "n1 is absent for a while");
        assert_eq!(out_of_use(&node, true, 5).unwrap(), "n1 does not answer");
        assert_eq!(out_of_use(&NodeRecord { draining: true, ..node }, false, 5).unwrap(), "n1 is drained");
    }
}
