//! Serves other nodes: receives copies of their volumes, and reports the volumes that are here.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::model::{Role, VolumePrimary};
use fabric::{Code, NodeId, Peer, Refusal, RpcKind, RpcRouter, StreamRequest, StreamRouter, wire};
use raft_store::state::State;
use smartnode_cluster::{Starting, accept_or_refuse, decode_message, require_started, require_voter, wait_for_ledger};
use smartnode_data_io::space::usable_bytes;

use crate::copier::{COPY, CopyRequestV1};
use crate::copy_placement::{self, HOLDERS, HoldersRequestV2, HoldersResponseV1};
use crate::degraded::{self, DegradedRequestV1, LIST_DEGRADED};
use crate::evacuation::{self, VOLUME_TARGETS};
use crate::manager::VolumeManager;
use crate::status::{
    self, VOLUMES, VOLUMES_MAX, VolumesRequestV1, VolumesRequestV2, VolumesResponseV1, VolumesResponseV2,
};
use crate::synchronous::receive;
use crate::volume_move::{self, MOVE_VOLUME};
use crate::{activity, backup, external, handover, retained, sizes, trim};

/// Asks a voter which node may send an unused volume to the caller, since a worker has no record of it yet.
const VOLUME_SENDER: RpcKind = 959;
/// How long to wait for the local replica to show a volume's primary.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves requests and streams about volumes.
pub fn register(router: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<VolumeManager>) {
    router.on_with(VOLUMES, starting, serve_status);
    router.on_with(LIST_DEGRADED, starting, serve_degraded);
    router.on_with(HOLDERS, starting, serve_holders);
    router.on_with(VOLUME_SENDER, starting, serve_sender);
    streams.on_with(COPY, starting, serve_copy);
    streams.on_with(receive::BLOCK_STREAM, starting, receive::serve);
    crate::failover::register(router, starting);
    sizes::register(router, starting);
    activity::register(router, starting);
    external::register(router, starting);
    router.on_with(VOLUME_TARGETS, starting, evacuation::serve);
    streams.on_with(MOVE_VOLUME, starting, volume_move::serve);
    streams.on_with(trim::remote::TRIM_VOLUME, starting, trim::remote::serve);
    retained::register(router, starting);
    handover::register(router, streams, starting);
    backup::register(router, streams, starting);
}

async fn serve_status(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let manager = require_started(&starting)?;
    let (volumes, is_v2) = match decode_message::<VolumesRequestV2>(&body) {
        Ok(params) => (params.volumes, true),
        Err(_) => (decode_message::<VolumesRequestV1>(&body)?.volumes, false),
    };
    if volumes.len() > VOLUMES_MAX {
        return Err(Refusal::new(
            Code::Limit,
            format!("request for {} volumes exceeds the limit of {VOLUMES_MAX}", volumes.len()),
        ));
    }
    let statuses = status::local_statuses(&manager, &volumes).await;
    Ok(match is_v2 {
        true => wire::encode(&VolumesResponseV2 { statuses }),
        false => wire::encode(&VolumesResponseV1 { statuses: statuses.into_iter().map(Into::into).collect() }),
    })
}

async fn serve_degraded(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let manager = require_started(&starting)?;
    let params: DegradedRequestV1 = decode_message(&body)?;
    let limit = VOLUMES_MAX.min(params.limit as usize);
    Ok(wire::encode(&VolumesResponseV2 { statuses: degraded::list_local(&manager, limit) }))
}

async fn serve_holders(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let manager = require_started(&starting)?;
    let HoldersRequestV2 { volume: id, unfit } = decode_message(&body)?;
    let unfit: BTreeSet<NodeId> = unfit.into_iter().collect();
    let volume = manager.cluster.ledger().read(|state| state.volumes.get(&id).cloned());
    // A worker may query only volumes for which it is the primary.
    let is_primary = |primary: VolumePrimary| primary.node == peer.id;
    let volume = volume.filter(|volume| peer.role == Role::Voter || volume.primary.is_some_and(is_primary));
    let volume = volume
        .ok_or_else(|| Refusal::new(Code::NotReady, "this node has not received the volume's configuration yet"))?;
    Ok(wire::encode(&HoldersResponseV1 { nodes: copy_placement::choose_locally(&manager.cluster, &volume, &unfit) }))
}

async fn serve_copy(starting: Starting<VolumeManager>, request: StreamRequest) {
    let peer = request.peer.id;
    let prepared = async {
        let manager = require_started(&starting)?;
        let params: CopyRequestV1 = decode_message(&request.header)?;
        check_primary(&manager, peer, params).await?;
        retained::retain_unique(&manager, params.volume).await?;
        Ok::<_, Refusal>((manager, params.volume))
    };
    let prepared = prepared.await;
    let Some((stream, (manager, volume))) = accept_or_refuse(request, prepared).await else { return };
    let _incoming = manager.replication.mark_incoming(volume);
    let mut claim = manager.agent.incoming_bytes().claim();
    let mut reserve = |needed| manager.agent.host().disk().map(|disk| claim.try_reserve(needed, usable_bytes(disk)));
    if let Err(error) = manager.store.receive(volume, stream.into(), &mut reserve).await {
        let error = &error as &dyn std::error::Error;
        tracing::info!(volume = %volume.short(), error, "failed to receive a volume copy");
    }
}

async fn serve_sender(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let manager = require_started(&starting)?;
    let params: CopyRequestV1 = decode_message(&body)?;
    manager.cluster.ledger().linearizable().await?;
    let sender = manager.cluster.ledger().read(|state| {
        let volume = state.volumes.get(&params.volume).filter(|it| !it.deleted && !it.options.is_standby())?;
        let primary = volume.primary.filter(|it| it.epoch == params.epoch && it.settled && !it.lost)?;
        state.check_volume_node(&volume.tenant, peer.id).ok()?;
        (primary.node != peer.id && state.pinning_machine(volume).is_none()).then_some(primary.node)
    });
    Ok(wire::encode(&HoldersResponseV1 { nodes: sender.into_iter().collect() }))
}

/// Whether a voter confirms the peer as the primary of an unused volume of which this worker has no record.
async fn is_confirmed_sender(manager: &VolumeManager, peer: NodeId, params: CopyRequestV1) -> bool {
    let cluster = &manager.cluster;
    if cluster.role() != Role::Worker {
        return false;
    }
    wait_for_ledger(cluster, move |state: &State| !state.volumes.contains_key(&params.volume)).await;
    let response = cluster.call_voters::<HoldersResponseV1>(VOLUME_SENDER, wire::encode(&params)).await;
    response.is_ok_and(|it| it.nodes.contains(&peer))
}

/// Checks that the peer is the volume's primary, the only node allowed to write the local copy. If the volume has just
/// moved off this node, also waits until the new primary has all data, so that the local content is not overwritten too
/// early.
async fn check_primary(manager: &VolumeManager, peer: NodeId, params: CopyRequestV1) -> Result<(), Refusal> {
    let me = manager.cluster.me();
    let is_primary = move |state: &State| {
        let volume =
            state.volumes.get(&params.volume).filter(|volume| !volume.deleted && volume.options.sync.is_none());
        volume.and_then(|volume| volume.primary).is_some_and(|current| {
            (current.node, current.epoch) == (peer, params.epoch)
                && (current.settled || current.previous_node != Some(me))
                && peer != me
        })
    };
    let confirmed = async {
        tokio::select! {
            biased;
            () = wait_for_ledger(&manager.cluster, is_primary) => {}
            true = is_confirmed_sender(manager, peer, params) => {}
        }
    };
    let current = tokio::time::timeout(CATCH_UP_TIMEOUT, confirmed).await;
    current.map_err(|_| Refusal::new(Code::NotHome, "the sending node is not the volume's primary"))
}
