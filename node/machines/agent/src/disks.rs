//! Lists, deletes and restores quarantined disks, which are machine disks that are no longer used but are kept for
//! recovery.
//!
//! The node that receives a restore request first moves the machine to the node that stores the disk. That node stops
//! the machine and swaps the two disks atomically. The reconciler then restarts the machine. Both disks survive an
//! interruption at any step.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::MachineRecord;
use fabric::{Code, MachineId, NodeId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use raft_store::command::{Actor, Command};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Cluster, Progress, Starting, decode_message, require_started, require_voter, wait_for_ledger};
use smartnode_runtime::{QuarantinedDisk, RuntimeError};

use crate::agent::Agent;
use crate::garbage_collection::driver::quarantine_time;

/// Lists a node's quarantined disks.
pub(crate) const LIST_DISKS: RpcKind = 310;
/// Restores a quarantined disk to a machine on the same node.
pub(crate) const RESTORE: RpcKind = 311;
/// Deletes a quarantined disk.
pub(crate) const DELETE: RpcKind = 312;

/// Stop grace period of a machine whose disk is swapped.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How long a restore waits for the machine to start. The user may have just created the machine in order to restore
/// the disk to it.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of the restore RPC. It is long because every file on a large disk may need a `chown`.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);

/// The response to `LIST_DISKS`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct DisksV1 {
    pub disks: Vec<QuarantinedDisk>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct RestoreRequestV1 {
    pub disk: String,
    pub machine: MachineId,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct DeleteRequestV1 {
    pub disk: String,
}

records!(DisksV1 = (380, 1), RestoreRequestV1 = (381, 1), DeleteRequestV1 = (382, 1));

/// Registers the disk RPC handlers.
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Agent>) {
    router.on_with(LIST_DISKS, starting, |handle, peer, _| serve_list(handle, peer));
    router.on_with(RESTORE, starting, serve_restore);
    router.on_with(DELETE, starting, serve_delete);
}

async fn serve_list(starting: Starting<Agent>, peer: Peer) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let disks = require_started(&starting)?.runtime.quarantined_disks().await?;
    Ok(wire::encode(&DisksV1 { disks }))
}

async fn serve_restore(starting: Starting<Agent>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let request: RestoreRequestV1 = decode_message(&body)?;
    restore_local(require_started(&starting)?, request).await.map(|()| Vec::new())
}

async fn serve_delete(starting: Starting<Agent>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let request: DeleteRequestV1 = decode_message(&body)?;
    require_started(&starting)?.runtime.delete_disk(&request.disk).await?;
    tracing::info!(disk = %request.disk, by = %peer.id.short(), "deleted a quarantined disk");
    Ok(Vec::new())
}

/// Restores a quarantined disk to a machine on behalf of `actor`.
///
/// # Errors
/// On failure the machine keeps its current disk, but may have moved to the other node.
pub(crate) async fn restore(
    agent: &Arc<Agent>,
    actor: Actor,
    record: &MachineRecord,
    (node, disk): (NodeId, String),
    progress: &Progress,
) -> Result<(), Refusal> {
    let cluster = &agent.cluster;
    let record = &wait_settled(cluster, record, progress).await?;
    if record.placement.is_none_or(|placement| placement.node != node) {
        progress.set_phase(&format!("moving {} to {}", record.name, cluster.node_name(node)), 100);
        move_to_disk(agent, record, node, progress).await?;
    }
    if progress.cancelled.is_cancelled() {
        return Err(Refusal::new(Code::Cancelled, "the restore was cancelled before the machine's disk was replaced"));
    }
    progress.set_phase("swapping disks", 700);
    let request = RestoreRequestV1 { disk, machine: record.id };
    if node == cluster.me() {
        restore_local(agent.clone(), request).await?;
    } else {
        cluster.call(node, RESTORE, wire::encode(&request), RESTORE_TIMEOUT).await?;
    }
    // Record that the machine has its own disk again. The audit log then shows who restored it.
    let command = Command::UseDisk { machine: record.id, restore: true, expected_revision: None };
    if let Err(error) = cluster.ledger().write(actor, None, command).await {
        tracing::warn!(machine = %record.name, %error, "failed to record the disk restore in the ledger");
    }
    Ok(())
}

/// Whether the machine's node has confirmed it, and no move is under way.
fn has_settled(record: &MachineRecord) -> bool {
    record.placement.is_some_and(|at| at.confirmed && at.active_move.is_none())
}

/// Waits until [`has_settled`] is true for the machine, and returns the current record.
async fn wait_settled(
    cluster: &Cluster,
    record: &MachineRecord,
    progress: &Progress,
) -> Result<MachineRecord, Refusal> {
    let name = &record.name;
    progress.set_phase(&format!("waiting for machine {name} to start"), 20);
    tokio::select! {
        biased;
        () = wait_for_ledger(cluster, |state| state.machines.get(&record.id).is_none_or(has_settled)) => {}
        () = progress.cancelled.cancelled() => {}
        () = tokio::time::sleep(START_TIMEOUT) => {}
    }
    let current = cluster.ledger().read(|state| state.machines.get(&record.id).cloned());
    let current = current.ok_or_else(|| Refusal::new(Code::NotFound, format!("machine {name} was deleted")))?;
    if has_settled(&current) {
        return Ok(current);
    }
    let why = current.wait_message().map_or_else(String::new, |why| format!(": {why}"));
    Err(Refusal::new(Code::NotPlaced, format!("machine {name} is still starting or moving{why}"))
        .hint("try again when the machine is running"))
}

/// Moves a machine with its current disk to the node that has the disk to restore.
async fn move_to_disk(agent: &Agent, record: &MachineRecord, to: NodeId, parent: &Progress) -> Result<(), Refusal> {
    let migration = agent.migration()?;
    let step = agent.requests.operations().begin("move", Some(record.tenant.clone()), record.name.as_str())?;
    let moved = migration.move_to(record, to, &step);
    let moved = tokio::select! {
        biased;
        () = parent.cancelled.cancelled() => Err(Refusal::new(Code::Cancelled, "the disk restore was cancelled")),
        moved = moved => moved,
    };
    match &moved {
        Ok(()) => step.succeed(),
        Err(refusal) => step.fail(refusal.clone()),
    }
    moved
}

/// Restores a local quarantined disk to a local machine. Completes even if the caller is cancelled.
async fn restore_local(agent: Arc<Agent>, request: RestoreRequestV1) -> Result<(), Refusal> {
    let exchanged = tokio::spawn(async move { swap_disks(&agent, &request).await }).await;
    exchanged.unwrap_or_else(|error| {
        Err(Refusal::internal(format!("failed to replace the machine's disk with the quarantined disk: {error}")))
    })
}

async fn swap_disks(agent: &Agent, RestoreRequestV1 { disk, machine }: &RestoreRequestV1) -> Result<(), Refusal> {
    // Until this is dropped, nothing else starts or moves the machine.
    let Some(_lock) = agent.locks.wait_for_move_lock(*machine, START_TIMEOUT).await else {
        return Err(Refusal::new(Code::Moving, "the machine is being moved or started").hint("try again in a moment"));
    };
    let (cluster, runtime) = (&agent.cluster, &agent.runtime);
    // The local ledger replica may not yet show that the machine has left this node.
    cluster.ledger().linearizable().await?;
    let found = cluster.ledger().read(|state| state.machines.get(machine).cloned());
    let is_here = |record: &MachineRecord| {
        has_settled(record) && record.placement.is_some_and(|placement| placement.node == cluster.me())
    };
    let Some(record) = found.filter(is_here) else {
        let message = format!("the machine has not started on {} yet, or has moved to another node", cluster.name());
        return Err(Refusal::new(Code::NotPlaced, message).hint("try again when the machine is running"));
    };
    let launch = agent.build_launch(&record, record.epoch).await?;
    match runtime.stop(record.id, STOP_GRACE_PERIOD).await {
        Ok(()) | Err(RuntimeError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }
    runtime.restore_disk(disk, &launch, quarantine_time(cluster)).await?;
    tracing::info!(machine = %record.name, %disk, "restored a quarantined disk");
    Ok(())
}
