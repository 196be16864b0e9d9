//! Evicts machines from their nodes, for drains, host shutdown and load balancing.
//!
//! A few machines move at a time: enough that a large disk or a failing move does not delay the rest, and few enough
//! that each move gets a useful share of the network.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Desired, MachineRecord};
use fabric::{Code, NodeId, Reason, ReasonCode, Refusal, human};
use futures_util::stream::{self, StreamExt};
use raft_store::state::State;
use smartnode_api_types::types::MachineMove;
use smartnode_cluster::{Cluster, Progress, wait_for_ledger};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::destination::{self, find_destination};
use crate::driver::MoveParams;
use crate::errors::{is_pause_exceeded, is_start_failure};
use crate::graceful::{Pacer, Policy};
use crate::migrator::Migrator;

/// How long a move may hold the [`PlacementLock`] while waiting for its reservation to reach the ledger.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for machines that are being deleted.
const DELETION_TIMEOUT: Duration = Duration::from_secs(30);
/// Retry delays for a move whose failure may be temporary. See [`is_retryable`].
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(10)];
/// Maximum number of machines listed in an error.
const LISTED_MAX: usize = 8;

/// A machine that is to leave a node.
#[derive(Debug, Clone)]
pub(crate) struct Eviction {
    pub record: MachineRecord,
    pub from: NodeId,
    /// `None` chooses the destination when the move starts.
    pub to: Option<NodeId>,
}

/// A worker has no records of standbys, and recognizes their machines by their volumes or their status.
fn is_standby(state: &State, machine: &MachineRecord) -> bool {
    let status = machine.wait_reason.as_deref().and_then(|reason| Reason::decode(reason).code());
    let has_standby_volume = state.mounts_of(machine).any(|(_, volume)| volume.options.is_standby());
    state.is_standby(machine)
        || (machine.desired == Desired::Stopped && (has_standby_volume || status == Some(ReasonCode::StandbyOfSite)))
}

/// Groups machines that move together because they share volumes. The first of each group represents it.
pub(crate) fn migration_groups<'a>(
    state: &'a State,
    machines: impl Iterator<Item = &'a MachineRecord>,
) -> Vec<Vec<MachineRecord>> {
    let (mut visited, mut move_groups) = (BTreeSet::new(), Vec::new());
    for machine in machines {
        // A standby does not run. It moves with its volumes.
        if visited.contains(&machine.id) || is_standby(state, machine) {
            continue;
        }
        let group = state.migration_group(machine);
        visited.extend(group.ids());
        move_groups.push(group.machines().iter().map(|record| (*record).clone()).collect());
    }
    move_groups
}

/// Serializes the choice of destinations, so that each move sees the previous one's reservation.
pub(crate) type PlacementLock = Mutex<()>;

/// Like [`move_all`], but starts no more moves once `cancel` completes.
pub(crate) async fn move_all_until(
    migrator: &Arc<Migrator>,
    machines: Vec<Eviction>,
    progress: &Progress,
    cancel: impl Future<Output = ()>,
) -> Result<(), Refusal> {
    cancel_on(progress, cancel, move_all(migrator, machines, progress)).await
}

/// Runs `work` to completion. When `cancel` completes, marks `progress` as cancelled so that `work` can stop early.
pub(crate) async fn cancel_on(
    progress: &Progress,
    cancel: impl Future<Output = ()>,
    work: impl Future<Output = Result<(), Refusal>>,
) -> Result<(), Refusal> {
    let cancel = async {
        cancel.await;
        progress.cancelled.cancel();
        std::future::pending::<Infallible>().await
    };
    tokio::select! {
        biased;
        result = work => result,
        never = cancel => match never {},
    }
}

/// Like [`move_all_with`], for moves that the cluster can do without.
pub(crate) async fn move_all(
    migrator: &Arc<Migrator>,
    machines: Vec<Eviction>,
    progress: &Progress,
) -> Result<(), Refusal> {
    move_all_with(migrator, machines, Policy::optional(), progress).await
}

/// Moves the machines, a few at a time. The error lists those that did not move, or is `cancelled`.
pub(crate) async fn move_all_with(
    migrator: &Arc<Migrator>,
    machines: Vec<Eviction>,
    policy: Policy,
    progress: &Progress,
) -> Result<(), Refusal> {
    let (count, placement_lock, pacer) =
        (machines.len(), PlacementLock::default(), Pacer::new(migrator, progress, policy));
    progress.set_phase("moving", 0);
    let moves: Vec<_> =
        machines.into_iter().map(|machine| evict(migrator, machine, &placement_lock, &pacer, progress)).collect();
    let mut results = stream::iter(moves).buffer_unordered(count.max(1));
    let (mut done, mut failed) = (0, Vec::new());
    while let Some((name, result)) = results.next().await {
        done += 1;
        progress.set_phase("moving", (done * 900 / count) as u32);
        if let Err(refusal) = result {
            failed.push((name, refusal));
        }
    }
    if progress.cancelled.is_cancelled() {
        let moved = done - failed.len();
        return Err(Refusal::new(
            Code::Cancelled,
            format!("cancelled after moving {moved} of {}", human::count(count, "machine")),
        ));
    }
    if failed.is_empty() { Ok(()) } else { Err(machines_error(count, failed)) }
}

/// Returns the machine's name and the result of its move.
async fn evict(
    migrator: &Arc<Migrator>,
    machine: Eviction,
    placement_lock: &PlacementLock,
    pacer: &Pacer<'_>,
    progress: &Progress,
) -> (String, Result<(), Refusal>) {
    let (Eviction { record, from, to }, cluster) = (&machine, &migrator.cluster);
    let name = format!("{}/{}", record.tenant, record.name);
    let transfer = Box::pin(move_with_retries(migrator, &machine, pacer.is_cold(), placement_lock, progress));
    let mut result = pacer.run(record, (*from, *to), Some(transfer)).await;
    let is_deleted = |state: &State| state.machines.get(&record.id).is_some_and(|it| it.desired == Desired::Deleted);
    if result.is_ok() && cluster.ledger().read(is_deleted) && !has_left(cluster, *from, record).await {
        result = Err(Refusal::timeout("the machine to be deleted", DELETION_TIMEOUT));
    }
    if let Some(refusal) = result.as_ref().err().filter(|refusal| refusal.code != Code::Cancelled) {
        tracing::warn!(machine = %name, reason = %refusal, "failed to move a machine");
        let entry = destination::describe_move(record, cluster.node_name(*from));
        if !progress.view().moves.iter().any(|it| it.tenant == entry.tenant && it.machine == entry.machine) {
            progress.report_moves([MachineMove { reason: Some(refusal.message.clone()), ..entry }]);
        }
    }
    (name, result)
}

/// Whether a failed move may succeed later: the machine failed to start at its destination, a guest's pause took too
/// long, the previous move has not settled, or a daemon restart may have interrupted it.
fn is_retryable(refusal: &Refusal, is_peer_restarting: bool) -> bool {
    let is_interrupted = matches!(refusal.code, Code::Unreachable | Code::Timeout | Code::NotReady | Code::Transfer);
    is_start_failure(refusal)
        || is_pause_exceeded(refusal)
        || refusal.code == Code::Moving
        || (is_interrupted && is_peer_restarting)
}

/// Whether another node has announced downtime, as a daemon does before it restarts in a new role. Any node counts,
/// since an error does not identify the node that caused it.
fn is_peer_restarting(cluster: &Cluster) -> bool {
    let me = cluster.me();
    !cluster.shutdown().is_cancelled()
        && cluster.ledger().read(|state| state.nodes.values().any(|node| node.id != me && state.is_absent(node.id)))
}

async fn move_with_retries(
    migrator: &Arc<Migrator>,
    machine: &Eviction,
    cold: bool,
    placement_lock: &PlacementLock,
    progress: &Progress,
) -> Result<(), Refusal> {
    let mut result = move_one(migrator, machine, cold, placement_lock, progress).await;
    for pause in RETRY_DELAYS {
        if result.as_ref().is_err_and(|refusal| is_retryable(refusal, is_peer_restarting(&migrator.cluster))) {
            let _ = timeout(pause, progress.cancelled.cancelled()).await;
            result = move_one(migrator, machine, cold, placement_lock, progress).await;
        }
    }
    let has_failed = result.as_ref().is_err_and(|refusal| refusal.code != Code::Cancelled);
    if has_failed && has_left(&migrator.cluster, machine.from, &machine.record).await { Ok(()) } else { result }
}

/// Moves one machine as its own operation, which is cancelled with `parent`. Failures are also listed in `parent`.
pub(crate) async fn move_one(
    migrator: &Arc<Migrator>,
    machine: &Eviction,
    cold: bool,
    placement_lock: &PlacementLock,
    parent: &Progress,
) -> Result<(), Refusal> {
    let Eviction { record, from, to } = machine;
    let guard = placement_lock.lock().await;
    if parent.cancelled.is_cancelled() {
        return Err(Refusal::new(Code::Cancelled, "the move was cancelled before it started"));
    }
    // The machine may have changed while it waited.
    let current = migrator.cluster.ledger().read(|state| state.machines.get(&record.id).cloned());
    let Some(record) = &current.filter(|it| it.placement.is_some_and(|at| at.node == *from)) else { return Ok(()) };
    let chosen = match to {
        Some(to) => Ok(*to),
        None => find_destination(migrator, record, *from).await,
    };
    let to = match chosen {
        Ok(to) => to,
        // The machine has left the node meanwhile.
        Err(refusal) if refusal.code == Code::NotFound => return Ok(()),
        Err(refusal) => {
            let entry = destination::describe_move(record, migrator.cluster.node_name(*from));
            parent.report_moves([MachineMove { reason: Some(refusal.message.clone()), ..entry }]);
            return Err(refusal);
        }
    };
    let step = migrator.requests.operations().begin("move", Some(record.tenant.clone()), record.name.as_str())?;
    step.add_bytes_to(parent);
    let moved = {
        let mut moving = migrator.migrate_with(record, MoveParams { to, key: None, max_outage: None, cold }, &step);
        let is_reserved = |state: &State| {
            let placement = state.machines.get(&record.id).and_then(|record| record.placement);
            placement.is_none_or(|placement| placement.node != *from || placement.active_move.is_some())
        };
        let early = tokio::select! {
            biased;
            result = &mut moving => Some(result),
            _ = timeout(PLACEMENT_TIMEOUT, wait_for_ledger(&migrator.cluster, is_reserved)) => None,
        };
        drop(guard);
        match early {
            Some(result) => result,
            None => tokio::select! {
                biased;
                result = &mut moving => result,
                () = parent.cancelled.cancelled() => {
                    step.cancelled.cancel();
                    moving.await
                }
            },
        }
    };
    let view = step.view();
    let reason = moved.as_ref().err().map(|refusal| refusal.message.clone());
    parent.report_moves(view.moves.into_iter().map(|listed| MachineMove {
        outage_ms: view.outage_ms,
        reason: reason.clone(),
        ..listed
    }));
    match &moved {
        Ok(()) => step.succeed(),
        Err(refusal) => step.fail(refusal.clone()),
    }
    moved
}

/// Whether a machine has left the node even though its move failed. Waits for a while if the machine is being
/// deleted, or belongs to an `every_node` service that will delete it.
async fn has_left(cluster: &Cluster, node: NodeId, record: &MachineRecord) -> bool {
    let mut changed = cluster.ledger().changed();
    let desired = || {
        cluster.ledger().read(|state| {
            let now = state.machines.get(&record.id)?;
            now.placement.is_some_and(|placement| placement.node == node).then_some(now.desired)
        })
    };
    // Use the spec, since workers have no service records.
    let is_per_node = record.spec.pinned == Some(node) && record.spec.service().is_some();
    let gone = async {
        loop {
            match desired() {
                None => return true,
                Some(now) if (is_per_node || now == Desired::Deleted) && changed.changed().await.is_ok() => {}
                Some(_) => return false,
            }
        }
    };
    timeout(DELETION_TIMEOUT, gone).await.unwrap_or(false)
}

fn machines_error(total: usize, failed: Vec<(String, Refusal)>) -> Refusal {
    combine_errors(format!("failed to move {} of {}", failed.len(), human::count(total, "machine")), failed)
}

/// Combines errors into one, with the code and hint of the first.
pub(crate) fn combine_errors(summary: String, failed: Vec<(String, Refusal)>) -> Refusal {
    let mut parts: Vec<String> =
        failed.iter().take(LISTED_MAX).map(|(name, refusal)| format!("{name}: {}", refusal.message)).collect();
    if failed.len() > LISTED_MAX {
        parts.push(format!("and {} more", failed.len() - LISTED_MAX));
    }
    let message = format!("{summary}: {}", parts.join("; "));
    let first = failed.into_iter().next().map(|(_, refusal)| refusal);
    let (code, hint) = first.map_or((Code::Internal, None), |refusal| (refusal.code, refusal.hint));
    Refusal { hint, ..Refusal::new(code, message) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_moves_are_retried_only_during_a_restart() {
        for code in [Code::Unreachable, Code::Timeout, Code::NotReady, Code::Transfer] {
            let refusal = Refusal::new(code.clone(), "cause");
            assert!(is_retryable(&refusal, true) && !is_retryable(&refusal, false), "{code}");
        }
        assert!(is_retryable(&Refusal::new(Code::Moving, "cause"), false));
        assert!(!is_retryable(&Refusal::new(Code::NoNode, "cause"), true));
    }

    #[test]
    fn live_migration_that_exceeds_its_pause_is_retried() {
        assert!(is_retryable(&crate::errors::pause_exceeded(Duration::from_millis(3500)), false));
        assert!(!is_retryable(&crate::errors::not_running_yet(&"db".parse().unwrap()), false));
    }

    #[test]
    fn a_failure_names_the_machines_that_did_not_move() {
        let failure = |n: usize| {
            (format!("default/m{n}"), Refusal::new(Code::NoNode, format!("no room for {n}")).hint("make room"))
        };
        let refusal = machines_error(5, vec![failure(1), failure(4)]);
        let expected = "failed to move 2 of 5 machines: default/m1: no room for 1; default/m4: no room for 4";
        assert_eq!((&refusal.code, refusal.message.as_str()), (&Code::NoNode, expected));
        assert_eq!(refusal.hint.as_deref(), Some("make room"));
        let many = machines_error(20, (0..12).map(failure).collect());
        assert!(many.message.ends_with("and 4 more"), "{many}");
    }
}
