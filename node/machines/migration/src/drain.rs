//! Drains a node: moves its machines away, then its remaining volumes, and copies the data that only it has.
//! A relocation moves only the machines and volumes that are on nodes their tenant may not use.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Desired, MachineRecord};
use fabric::{Code, NodeId, Refusal, human};
use raft_store::state::State;
use smartnode_cluster::{Cluster, Progress, wait_for_ledger};
use smartnode_volumes::Selection;
use tokio_util::sync::CancellationToken;

use crate::eviction::{Eviction, cancel_on, combine_errors, migration_groups, move_all_with};
use crate::graceful::{Pacer, Policy};
use crate::migrator::Migrator;

const ARRIVAL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Moves all machines and remaining volumes off a node, unless the drain is cancelled. `begin_index` is the drain's
/// ledger index.
///
/// # Errors
/// Lists the machines and volumes that did not move, or `cancelled`.
pub(crate) async fn drain(
    migrator: &Arc<Migrator>,
    node: NodeId,
    begin_index: u64,
    policy: Policy,
    progress: &Progress,
) -> Result<(), Refusal> {
    let keep_pinned = policy.options.keep_pinned;
    let stays = |state: &State, machine: &MachineRecord| keep_pinned && is_pinned(state, machine);
    let machines = plan_evictions(&migrator.cluster, node, |state, machine| !stays(state, machine));
    let undrained = async {
        if !migrator.cluster.wait_for_index(begin_index).await {
            std::future::pending::<()>().await;
        }
        wait_for_ledger(&migrator.cluster, |state| state.nodes.get(&node).is_none_or(|node| !node.draining)).await;
    };
    let machines_done = CancellationToken::new();
    let move_machines = async {
        let _done = machines_done.clone().drop_guard();
        let mut moved = move_all_with(migrator, machines, policy, progress).await;
        wait_for_arrivals(&migrator.cluster, node, progress).await;
        // A second pass finds the arrivals, and the rest of any placement group whose first machine was deleted.
        let others =
            plan_evictions(&migrator.cluster, node, |state, it| it.desired != Desired::Deleted && !stays(state, it));
        if moved.is_ok() && !others.is_empty() {
            moved = move_all_with(migrator, others, policy, progress).await;
        }
        moved
    };
    let work = async {
        let pacer = Pacer::new(migrator, progress, policy);
        let (moved, ()) =
            tokio::join!(move_machines, migrator.volumes.evacuate_on_demand(node, progress, &machines_done));
        if progress.cancelled.is_cancelled() {
            return moved.and_then(|()| interrupted_result(&migrator.cluster, node, progress));
        }
        for Eviction { record, .. } in plan_evictions(&migrator.cluster, node, stays) {
            pacer.run(&record, (node, None), None).await?;
            if migrator
                .cluster
                .ledger()
                .read(|state| state.machines.get(&record.id).is_some_and(|it| it.desired != Desired::Deleted))
            {
                progress.add_note(format!("machine {}/{} is pinned and stays on the node", record.tenant, record.name));
            }
        }
        let mut failed_volumes = migrator.volumes.evacuate(node, Selection::All, progress).await?;
        failed_volumes.retain(|(_, refusal)| !keep_pinned || refusal.code != Code::Pinned);
        drain_result(moved, failed_volumes)?;
        if !policy.options.force {
            crate::sync_copies::wait_for_replacements(&migrator.cluster, node, progress).await;
        }
        copy_data(&migrator.cluster, node, policy.options.force, progress).await
    };
    cancel_on(progress, undrained, work).await
}

/// The result of a drain that ends early, after its machines have moved. A waiting `leave` removes the node as soon as
/// it is empty, which is not a cancellation.
fn interrupted_result(cluster: &Cluster, node: NodeId, progress: &Progress) -> Result<(), Refusal> {
    let has_left = |state: &State| state.nodes.get(&node).is_none() && state.volumes_on(node).next().is_none();
    if !cluster.ledger().read(has_left) {
        return Err(Refusal::new(Code::Cancelled, "the drain was cancelled"));
    }
    progress.add_note("the node was removed from the cluster after its machines had moved".to_owned());
    Ok(())
}

async fn copy_data(cluster: &Cluster, node: NodeId, force: bool, progress: &Progress) -> Result<(), Refusal> {
    progress.set_phase("copying data", 900);
    match progress.cancelled.run_until_cancelled(cluster.hand_over_drained(node, force)).await {
        None => interrupted_result(cluster, node, progress),
        Some(Err(refusal)) if force => {
            progress.add_note(refusal.message);
            Ok(())
        }
        Some(result) => result,
    }
}

/// Whether the machine, or one that shares its volumes, is pinned.
pub(crate) fn is_pinned(state: &State, machine: &MachineRecord) -> bool {
    state.migration_group(machine).machines().iter().any(|member| member.spec.pinned.is_some())
}

/// Waits for moves to this node that started before it was cordoned.
async fn wait_for_arrivals(cluster: &Cluster, node: NodeId, progress: &Progress) {
    let is_arriving = |it: &&MachineRecord| it.placement.and_then(|at| at.active_move).is_some_and(|it| it.to == node);
    let arriving =
        |state: &State| state.machines_reserved_on(node).find(is_arriving).map(|machine| machine.name.clone());
    while let Some(name) = cluster.ledger().read(arriving).filter(|_| !progress.cancelled.is_cancelled()) {
        progress.set_phase(&format!("waiting: {name} is still moving to this node"), 900);
        tokio::time::sleep(ARRIVAL_POLL_INTERVAL).await;
    }
}

/// Moves the misplaced machines and volumes of these nodes into their tenants' pools.
///
/// # Errors
/// As [`drain`].
pub(crate) async fn relocate(migrator: &Arc<Migrator>, nodes: &[NodeId], progress: &Progress) -> Result<(), Refusal> {
    let (mut machines, mut failed_volumes) = (Vec::new(), Vec::new());
    for &from in nodes {
        let groups = migrator.cluster.ledger().read(|state| migration_groups(state, state.misplaced_machines(from)));
        let first = groups.into_iter().filter_map(|group| group.into_iter().next());
        machines.extend(first.map(|record| Eviction { record, from, to: None }));
    }
    let moved = move_all_with(migrator, machines, Policy::forced(None, None), progress).await;
    for &node in nodes {
        failed_volumes.extend(migrator.volumes.evacuate(node, Selection::Misplaced, progress).await?);
    }
    if progress.cancelled.is_cancelled() {
        return moved.and(Err(Refusal::new(Code::Cancelled, "the relocation was cancelled")));
    }
    drain_result(moved, failed_volumes)
}

/// One eviction per move group, for the node's machines that match `filter`.
fn plan_evictions(cluster: &Cluster, node: NodeId, filter: impl Fn(&State, &MachineRecord) -> bool) -> Vec<Eviction> {
    let groups = cluster.ledger().read(|state| {
        let machines = state.machines_on(node).filter(|machine| filter(state, machine));
        migration_groups(state, machines)
    });
    let first = groups.into_iter().filter_map(|group| group.into_iter().next());
    first.map(|record| Eviction { record, from: node, to: None }).collect()
}

/// Combines the results of a drain into one error that lists all machines and volumes that failed to move.
fn drain_result(moved: Result<(), Refusal>, failed_volumes: Vec<(String, Refusal)>) -> Result<(), Refusal> {
    let Some(volumes) = (!failed_volumes.is_empty()).then(|| volumes_error(failed_volumes)) else { return moved };
    match moved {
        Ok(()) => Err(volumes),
        Err(machines) => {
            let message = format!("{}. {}", machines.message, volumes.message);
            Err(Refusal { message, hint: machines.hint.clone().or(volumes.hint), ..machines })
        }
    }
}

/// Combines the errors of volumes that did not move and would be lost with their node.
fn volumes_error(failed: Vec<(String, Refusal)>) -> Refusal {
    combine_errors(format!("failed to move {}", human::count(failed.len(), "volume")), failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_drain_names_machines_and_volumes() {
        let volume = ("default/data".to_owned(), Refusal::new(Code::NoNode, "no other node can take it"));
        assert_eq!(drain_result(Ok(()), vec![]), Ok(()));
        let alone = drain_result(Ok(()), vec![volume.clone()]).unwrap_err();
        assert_eq!(alone.message, "failed to move 1 volume: default/data: no other node can take it");
        let machines = Refusal::new(Code::NoNode, "1 of 5 machines did not move");
        let combined = drain_result(Err(machines), vec![volume]).unwrap_err();
        assert!(
            combined.message.contains("1 of 5 machines") && combined.message.ends_with(&alone.message),
            "{combined}"
        );
    }
}
