//! Moves an unused volume to another node, for drains and on request.
//!
//! The primary transfers the volume as it would for a machine move, then makes the destination the new primary. If the
//! primary is unavailable, a node with a good copy is promoted instead. The former primary retains its unsynced writes
//! when it returns.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{EpochOrigin, Role, VolumeRecord};
use fabric::{Code, ConnectionClass, NodeId, Refusal, RpcKind, StreamRequest, VolumeId, records, wire};
use raft_store::command::{Command, VolumeCommand};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{
    Cluster, Starting, accept_or_refuse, decode_message, read_frame, require_started, require_voter, wait_for_ledger,
};
use smartnode_volume_store::transfer::SendError;
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

use crate::activity::verification::blocking_progress;
use crate::handover::standbys::{self, StandbyMoveV1};
use crate::lookup::local_primary;
use crate::manager::VolumeManager;
use crate::replication::{MoveGuard, MoveRole};
use crate::{final_sync, machine_move};

/// Requests that a volume's primary move it to another node.
pub(crate) const MOVE_VOLUME: RpcKind = 368;
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the new primary may take to confirm the volume.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A new primary that first verifies or fills its content extends the timeout at this rate.
const VERIFY_BYTES_PER_SECOND: u64 = 50 << 20;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeMoveRequestV1 {
    pub volume: VolumeId,
    /// The primary's epoch.
    pub epoch: u64,
    pub to: NodeId,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumeMoveResponseV1 {
    /// Why the volume did not move; none if it did.
    pub refusal: Option<Refusal>,
}

records!(VolumeMoveRequestV1 = (533, 1), VolumeMoveResponseV1 = (534, 1));

fn set_primary_command(params: VolumeMoveRequestV1) -> Command {
    let VolumeMoveRequestV1 { volume, epoch, to } = params;
    Command::Volume(Box::new(VolumeCommand::SetPrimary { volume, epoch, to }))
}

/// Fails if a moved or promoted volume cannot settle until a volume of its placement group is repaired.
fn check_can_settle(state: &State, id: VolumeId) -> Result<(), Refusal> {
    let is_arriving = |volume: &&VolumeRecord| {
        volume.primary.is_some_and(|primary| !primary.settled && matches!(primary.origin, EpochOrigin::Epoch(_)))
    };
    let Some(volume) = state.volumes.get(&id).filter(is_arriving) else { return Ok(()) };
    let mut group = std::iter::once(volume).chain(state.sibling_volumes(volume));
    let damaged = group.find(|member| member.damage().is_some() && member.repair().is_none());
    let Some(VolumeRecord { tenant, name, .. }) = damaged else { return Ok(()) };
    Err(Refusal::new(Code::Damaged, format!("volume {name} is damaged"))
        .hint(format!("smartnode --tenant {tenant} volume repair {name}")))
}

/// The time that a volume may take to settle. It depends on the size only if all data is read first.
fn settle_timeout(volume: &VolumeRecord) -> Duration {
    let is_filling = volume.primary.is_some_and(|it| !it.settled && matches!(it.origin, EpochOrigin::Volume(_)));
    let reads_all = is_filling || volume.options.verify_first;
    SETTLE_TIMEOUT + Duration::from_secs(if reads_all { volume.size_bytes / VERIFY_BYTES_PER_SECOND } else { 0 })
}

/// Waits, with a timeout, until a volume has settled on its primary.
pub(crate) async fn wait_settled(cluster: &Cluster, volume: &VolumeRecord) -> Result<(), Refusal> {
    let is_decided = |state: &State| {
        let primary = state.volumes.get(&volume.id).and_then(|volume| volume.primary);
        primary.is_none_or(|primary| primary.settled) || check_can_settle(state, volume.id).is_err()
    };
    timeout(settle_timeout(volume), wait_for_ledger(cluster, is_decided)).await.map_err(|_| {
        Refusal::new(
            Code::Timeout,
            format!("timed out waiting for the data of volume {} to reach its node", volume.name),
        )
        .hint(format!("smartnode volume inspect {}", volume.name))
    })?;
    cluster.ledger().read(|state| check_can_settle(state, volume.id))
}

/// Like [`wait_settled`], but keeps waiting while a verification advances. A primary that must grow the volume, or
/// cannot trace writes, verifies it first whatever the setting.
async fn wait_arrived(manager: &VolumeManager, volume: &VolumeRecord) -> Result<(), Refusal> {
    let (cluster, mut verified_bytes) = (&manager.cluster, 0);
    loop {
        let Err(refusal) = wait_settled(cluster, volume).await else { return Ok(()) };
        let current = cluster.ledger().read(|state| state.volumes.get(&volume.id).cloned());
        match blocking_progress(manager, Vec::from_iter(current)).await.remove(&volume.id) {
            Some(progress) if progress.done_bytes > verified_bytes => verified_bytes = progress.done_bytes,
            _ => return Err(refusal),
        }
    }
}

/// Moves a volume to another node. Dropping the future cancels the move. On error the volume stays in place.
pub(crate) async fn move_volume(
    manager: &Arc<VolumeManager>,
    volume: &VolumeRecord,
    to: NodeId,
) -> Result<(), Refusal> {
    let cluster = &manager.cluster;
    let Some(primary) = volume.primary else { return Ok(()) };
    if primary.node == to {
        return Ok(());
    }
    let params = VolumeMoveRequestV1 { volume: volume.id, epoch: primary.epoch, to };
    // Check before sending any data.
    if cluster.role() == Role::Voter {
        cluster.ledger().read(|state| state.check_volume_node(&volume.tenant, to))?;
    }
    if primary.node == cluster.me() {
        move_local(manager, params).await?;
    } else {
        let stream =
            cluster.open_stream(primary.node, ConnectionClass::Bulk, MOVE_VOLUME, wire::encode(&params), OPEN_TIMEOUT);
        let response = read_frame(&mut stream.await?).await;
        let Ok(Some(frame)) = response else {
            let message =
                format!("lost the connection to {} during the volume transfer", cluster.node_name(primary.node));
            return Err(Refusal::new(Code::Unreachable, message));
        };
        decode_message::<VolumeMoveResponseV1>(&frame)?.refusal.map_or(Ok(()), Err)?;
    }
    wait_arrived(manager, volume).await
}

/// Promotes a good copy of a volume whose primary is gone.
pub(crate) async fn promote_copy(manager: &VolumeManager, volume: &VolumeRecord, node: NodeId) -> Result<(), Refusal> {
    let cluster = &manager.cluster;
    let group: Vec<VolumeRecord> = cluster
        .ledger()
        .read(|state| state.resume_plan(volume).rolled_back.into_iter().chain([volume]).cloned().collect());
    crate::failover::screen(manager, &group, vec![node]).await.map_err(|reason| Refusal::new(Code::InUse, reason))?;
    let epoch = volume.primary.map_or(0, |primary| primary.epoch);
    cluster.submit(set_primary_command(VolumeMoveRequestV1 { volume: volume.id, epoch, to: node })).await?;
    wait_arrived(manager, volume).await
}

/// Serves [`MOVE_VOLUME`] on the primary.
pub(crate) async fn serve(starting: Starting<VolumeManager>, request: StreamRequest) {
    let prepared = async {
        require_voter(request.peer)?;
        Ok::<_, Refusal>((require_started(&starting)?, decode_message::<VolumeMoveRequestV1>(&request.header)?))
    };
    let prepared = prepared.await;
    let Some((mut stream, (manager, params))) = accept_or_refuse(request, prepared).await else { return };
    let abandoned = stream.writer.abandoned();
    let refusal = tokio::select! {
        biased;
        moved = move_local(&manager, params) => moved.err(),
        // The requesting node has stopped waiting.
        () = abandoned => return,
    };
    let _ = stream.write_all(&wire::encode(&VolumeMoveResponseV1 { refusal })).await;
    let _ = stream.shutdown().await;
}

/// Fails if another volume of the placement group is damaged. Moving this volume would update its copies, so a repair
/// could no longer roll both back to the same instant.
async fn check_siblings(manager: &VolumeManager, volume: &VolumeRecord) -> Result<(), Refusal> {
    let siblings: Vec<VolumeRecord> =
        manager.cluster.ledger().read(|state| state.sibling_volumes(volume).into_iter().cloned().collect());
    for VolumeRecord { id, tenant, name, .. } in siblings {
        if manager.store.damage(id).await.is_some() {
            let message =
                format!("cannot move volume {}: volume {name} in its placement group is damaged", volume.name);
            return Err(
                Refusal::new(Code::Damaged, message).hint(format!("smartnode --tenant {tenant} volume repair {name}"))
            );
        }
    }
    Ok(())
}

/// The volume's record, if it is settled on this node and no machine uses it.
fn movable_volume(cluster: &Cluster, params: VolumeMoveRequestV1) -> Result<VolumeRecord, Refusal> {
    let found = cluster.ledger().read(|state| {
        let volume = state.volumes.get(&params.volume)?;
        Some((volume.clone(), state.pinning_machine(volume).map(|user| user.name.clone())))
    });
    let is_ours = |volume: &VolumeRecord| {
        local_primary(cluster, volume)
            .is_some_and(|primary| primary.epoch == params.epoch && primary.settled && !primary.lost)
    };
    let Some((volume, user)) = found.filter(|(volume, _)| is_ours(volume)) else {
        return Err(Refusal::new(Code::StaleEpoch, "the volume has moved or is not ready on this node yet")
            .hint("smartnode volume list"));
    };
    if let Some(user) = user {
        return Err(Refusal::new(Code::InUse, format!("volume {} is in use by machine {user}", volume.name))
            .hint(format!("smartnode machine move {user}")));
    }
    Ok(volume)
}

/// Waits for other moves of the volume to end, since their transfers would interfere. Fails if one has succeeded.
async fn wait_turn(manager: &VolumeManager, params: VolumeMoveRequestV1) -> Result<MoveGuard, Refusal> {
    let cluster = &manager.cluster;
    let guard = loop {
        match manager.replication.try_begin_move(params.volume, MoveRole::Primary) {
            Some(guard) => break guard,
            None => sleep(TURN_POLL_INTERVAL).await,
        }
    };
    cluster.ledger().linearizable().await?;
    let has_moved = |it: &&VolumeRecord| it.primary.is_some_and(|primary| primary.node != cluster.me());
    let moved = cluster.ledger().read(|state| Some(state.volumes.get(&params.volume).filter(has_moved)?.name.clone()));
    let Some(name) = moved else { return Ok(guard) };
    Err(Refusal::new(Code::StaleEpoch, format!("another operation has moved volume {name} in the meantime"))
        .hint(format!("smartnode volume inspect {name}")))
}

async fn move_local(manager: &Arc<VolumeManager>, params: VolumeMoveRequestV1) -> Result<(), Refusal> {
    let cluster = &manager.cluster;
    // The requesting node may have a newer ledger replica than this one.
    cluster.ledger().linearizable().await?;
    if cluster.ledger().read(|state| state.volumes.get(&params.volume).is_some_and(|it| it.options.is_standby())) {
        let VolumeMoveRequestV1 { volume, epoch, to } = params;
        return standbys::move_local(manager, StandbyMoveV1 { volume, epoch, from: cluster.me(), to }).await;
    }
    let _turn = wait_turn(manager, params).await?;
    let volume = movable_volume(cluster, params)?;
    check_siblings(manager, &volume).await?;
    // The copier skips the destination of an outgoing volume, so this must come first.
    final_sync::before_move(manager, &volume).await;
    let volume = movable_volume(cluster, params)?;
    // No machine may attach the volume during the transfer, or its writes would be left behind.
    let _guard = manager.replication.mark_outgoing(params.volume, params.to);
    let to_refusal = |error: SendError| match error {
        SendError::Stream(smartnode_data_io::stream::StreamError::Refused(refusal)) => refusal,
        error => Refusal::new(Code::Volume, fabric::human::with_causes(&error)),
    };
    let mut transfer = machine_move::volume_transfer(manager, params.volume, params.epoch, params.to);
    transfer.sync().await.map_err(to_refusal)?;
    check_siblings(manager, &volume).await?;
    transfer.finish().await.map_err(to_refusal)?;
    cluster.submit(set_primary_command(params)).await.map(drop)
}
