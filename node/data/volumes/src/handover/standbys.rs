//! Moves a standby to another node of its site, without the primary's site.
//!
//! The old node pauses the syncs, sends the checkpoint of every volume, and then changes their node in one ledger entry.
//! Until that entry, the standby can be promoted on the old node. The next sync continues from the same checkpoint.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::Role;
use fabric::{Code, ConnectionClass, NodeId, Refusal, RpcKind, StreamRequest, VolumeId, records, wire};
use raft_store::command::{Command, VolumeCommand};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{
    Cluster, Starting, accept_or_refuse, decode_message, read_frame, require_started, wait_for_ledger,
};
use smartnode_data_io::stream::Pipe;
use smartnode_volume_store::ContentId;
use tokio::time::{Instant, sleep};

use super::{OPEN_TIMEOUT, close, receive};
use crate::manager::VolumeManager;
use crate::retained::{LEFT_BEHIND, new_retention, retain_unique};

/// Requests the volumes of a standby from a voter, since workers have no records of standbys.
pub(super) const STANDBY_VOLUMES: RpcKind = 955;
/// Sends a standby's checkpoint. The stream stays open until the move has committed or failed.
pub(super) const RECEIVE_STANDBY: RpcKind = 956;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long an interrupted transfer may take to end.
const INCOMING_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct StandbyMoveV1 {
    /// Any volume of the standby.
    pub volume: VolumeId,
    pub epoch: u64,
    pub from: NodeId,
    pub to: NodeId,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct StandbyVolumesV1 {
    pub volumes: Vec<VolumeId>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct StandbyContentV1 {
    pub volume: VolumeId,
    pub epoch: u64,
    /// The volumes whose content follows. The others have no complete checkpoint.
    pub complete: Vec<VolumeId>,
}

records!(StandbyMoveV1 = (957, 1), StandbyVolumesV1 = (958, 1), StandbyContentV1 = (959, 1));

/// The standby's volumes, if the ledger would accept the move now.
async fn check_move(cluster: &Cluster, request: StandbyMoveV1) -> Result<Vec<VolumeId>, Refusal> {
    if cluster.role() == Role::Worker {
        return Ok(cluster.call_voters::<StandbyVolumesV1>(STANDBY_VOLUMES, wire::encode(&request)).await?.volumes);
    }
    cluster.ledger().linearizable().await?;
    let StandbyMoveV1 { volume, epoch, from, to } = request;
    cluster.ledger().read(|state| state.check_standby_move(from, (volume, epoch), to))
}

pub(super) async fn serve_volumes(starting: Starting<VolumeManager>, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let (manager, request) = (require_started(&starting)?, decode_message::<StandbyMoveV1>(&body)?);
    Ok(wire::encode(&StandbyVolumesV1 { volumes: check_move(&manager.cluster, request).await? }))
}

/// A sync calls this after marking the volume as incoming, so that either it or a move sees the other.
pub(crate) fn check_not_moving(manager: &VolumeManager, volume: VolumeId) -> Result<(), Refusal> {
    match manager.replication.outgoing_to(volume) {
        Some(_) => Err(Refusal::new(Code::Moving, "the standby is moving to another node")),
        None => Ok(()),
    }
}

/// Returns once this node starts to move the volume, with the error for its sync.
pub(crate) async fn wait_moving(manager: &VolumeManager, volume: VolumeId) -> Refusal {
    loop {
        match check_not_moving(manager, volume) {
            Ok(()) => sleep(POLL_INTERVAL).await,
            Err(refusal) => return refusal,
        }
    }
}

async fn wait_not_incoming(manager: &VolumeManager, volumes: &[VolumeId]) -> Result<(), Refusal> {
    let deadline = Instant::now() + INCOMING_TIMEOUT;
    while manager.replication.incoming().iter().any(|id| volumes.contains(id)) {
        if Instant::now() > deadline {
            return Err(Refusal::new(Code::InUse, "another transfer of the standby is still running"));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Moves the standby that includes a local volume. On error it stays in place.
pub(crate) async fn move_local(manager: &Arc<VolumeManager>, request: StandbyMoveV1) -> Result<(), Refusal> {
    let (cluster, StandbyMoveV1 { volume, epoch, to, .. }) = (manager.cluster.clone(), request);
    let lock = manager.standby_move_lock.clone().lock_owned().await;
    let volumes = check_move(&cluster, request).await?;
    let paused: Vec<_> = volumes.iter().map(|id| manager.replication.mark_outgoing(*id, to)).collect();
    wait_not_incoming(manager, &volumes).await?;
    let mut complete = Vec::new();
    for id in volumes {
        manager.store.complete_copy(id).await?;
        if manager.store.list_local().await?.get(&id).is_some_and(|stored| stored.epoch > 0) {
            complete.push(id);
        }
    }
    let header = wire::encode(&StandbyContentV1 { volume, epoch, complete: complete.clone() });
    let mut pipe =
        Pipe::from(cluster.open_stream(to, ConnectionClass::Bulk, RECEIVE_STANDBY, header, OPEN_TIMEOUT).await?);
    for volume in complete {
        manager.store.send_content(ContentId { volume, retained: None }, &mut pipe).await?;
    }
    // The syncs stay paused until the outcome is known, even if the caller gives up. A late commit would undo them.
    let (reply, result) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let _held = (paused, pipe, lock);
        let command = Command::Volume(Box::new(VolumeCommand::SetPrimary { volume, epoch, to }));
        let _ = reply.send(cluster.submit(command).await.map(drop));
        while !cluster.shutdown().is_cancelled() && cluster.ledger().linearizable().await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    });
    result.await.unwrap_or_else(|_| Err(Refusal::new(Code::NotReady, "this node is stopping")))
}

/// Serves [`RECEIVE_STANDBY`].
pub(super) async fn serve(starting: Starting<VolumeManager>, request: StreamRequest) {
    let from = request.peer.id;
    let prepared = async {
        let manager = require_started(&starting)?;
        let StandbyContentV1 { volume, epoch, complete } = decode_message(&request.header)?;
        wait_not_incoming(&manager, &[volume]).await?;
        let _reserved = manager.replication.mark_incoming(volume);
        let to = manager.cluster.me();
        let volumes = check_move(&manager.cluster, StandbyMoveV1 { volume, epoch, from, to }).await?;
        if complete.len() > volumes.len() || !complete.iter().all(|id| volumes.contains(id)) {
            return Err(Refusal::new(Code::StaleEpoch, "the standby's volumes have changed"));
        }
        let incoming: Vec<_> = volumes.iter().map(|id| manager.replication.mark_incoming(*id)).collect();
        for id in volumes {
            if complete.contains(&id) {
                retain_unique(&manager, id).await?;
            } else {
                // Leftovers of an earlier stay must not pass for the standby's checkpoint.
                manager.store.retain(id, new_retention(&manager, LEFT_BEHIND), false).await?;
            }
        }
        Ok::<_, Refusal>((manager, volume, complete, incoming))
    };
    let prepared = prepared.await;
    let Some((stream, (manager, anchor, complete, _incoming))) = accept_or_refuse(request, prepared).await else {
        return;
    };
    let mut pipe = Pipe::from(stream);
    for volume in complete {
        if let Err(refusal) = receive(&manager, ContentId { volume, retained: None }, &mut pipe).await {
            return close(&mut pipe, Err(refusal)).await;
        }
    }
    // Until the ledger assigns the content to this node, only the guards keep it from being removed as unused.
    let is_here = |state: &State| {
        state.volumes.get(&anchor).and_then(|it| it.primary).is_some_and(|it| it.node == manager.cluster.me())
    };
    tokio::select! {
        biased;
        () = wait_for_ledger(&manager.cluster, is_here) => {}
        _ = read_frame(&mut pipe.reader) => {}
    }
    close(&mut pipe, Ok(())).await;
}
