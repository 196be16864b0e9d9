//! Moves retained data off a departing node, or to the primary of a damaged volume. It keeps its id and its expiry.
//!
//! The old node deletes its data once another node has it, so that an id names data on one node. A node accepts nothing
//! while it is sending, so two nodes with the same data never both delete it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::model::{Name, Role};
use fabric::{Code, ConnectionClass, NodeId, Peer, Refusal, RpcKind, StreamRequest, VolumeId, records, wire};
use futures_util::future::join_all;
use raft_store::state::Purpose;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{
    Cluster, DEFAULT_TENANT, Departure, LastCopy, Starting, accept_or_refuse, decode_message, require_started,
    require_voter,
};
use smartnode_data_io::stream::{IDLE_TIMEOUT, Pipe, read_frame};
use smartnode_volume_store::{ContentId, RetainedContent, VolumeError};

use super::{OPEN_TIMEOUT, close, receive};
use crate::copy_placement::HoldersResponseV1;
use crate::manager::VolumeManager;
use crate::retained::{RESTORED, is_restore_source, name_of, retain_orphans};

/// Requests destinations for retained data from a voter.
pub(super) const RETAINED_TARGETS: RpcKind = 957;
/// Sends retained data. The receiver confirms that it stays in the cluster by ending the stream.
pub(super) const RECEIVE_RETAINED: RpcKind = 958;
/// Makes a node send retained data to another. It ends the stream when that is done.
pub(super) const MOVE_RETAINED: RpcKind = 1072;
const MOVE_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3_600);
const TARGETS_MAX: usize = 8;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct RetainedTargetsRequestV1 {
    pub volume: VolumeId,
    pub tenant: Option<Name>,
    /// Also accept nodes that cannot run the tenant's machines.
    pub is_removal: bool,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetainedTransferV1 {
    pub volume: VolumeId,
    pub retained: VolumeId,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetainedMoveV1 {
    pub retained: VolumeId,
    pub to: NodeId,
}

records!(RetainedTargetsRequestV1 = (960, 1), RetainedTransferV1 = (961, 1), RetainedMoveV1 = (1072, 1));

fn describe(content: &RetainedContent) -> String {
    format!("retained volume {} ({}, {})", content.retention.id.short(), name_of(content), content.retention.reason)
}

/// Content that is staged for a restore is still in its backup, and a promoted standby's lives on in its volume.
fn is_unique(content: &RetainedContent) -> bool {
    ![RESTORED, crate::retained::PROMOTED].contains(&content.retention.reason.as_str())
}

/// The loss if this content is deleted, whether with its node or to free disk space.
pub(crate) fn last_copy(content: &RetainedContent) -> Option<LastCopy> {
    is_unique(content).then(|| LastCopy::certain(describe(content)))
}

/// Destinations, best first. The volume's primary is preferred, since a restore needs both on one node.
fn rank_targets(cluster: &Cluster, request: &RetainedTargetsRequestV1, from: NodeId) -> Vec<NodeId> {
    let alive = cluster.membership().active();
    cluster.ledger().read(|state| {
        let volume = state.volumes.get(&request.volume);
        let tenant = volume.map(|it| it.tenant.clone()).or_else(|| request.tenant.clone());
        let Some(tenant) = tenant.or_else(|| DEFAULT_TENANT.parse().ok()) else { return Vec::new() };
        let primary = volume.and_then(|it| it.primary).map(|it| it.node);
        let suits = |node: NodeId, purpose| state.check_eligibility(node, &tenant, purpose).is_ok();
        let required = if request.is_removal { Purpose::Storage } else { Purpose::Running };
        let mut nodes: Vec<NodeId> = state.nodes.keys().copied().filter(|node| *node != from).collect();
        nodes.retain(|node| (*node == cluster.me() || alive.contains_key(node)) && suits(*node, required));
        // Start after the sender, so that a large cluster does not collect all retained data on a few nodes.
        nodes.sort_by_key(|node| (!suits(*node, Purpose::Failover), primary != Some(*node), *node < from));
        nodes.truncate(TARGETS_MAX);
        nodes
    })
}

pub(super) async fn serve_targets(
    starting: Starting<VolumeManager>,
    peer: Peer,
    body: Vec<u8>,
) -> Result<Vec<u8>, Refusal> {
    let (manager, request) = (require_started(&starting)?, decode_message::<RetainedTargetsRequestV1>(&body)?);
    Ok(wire::encode(&HoldersResponseV1 { nodes: rank_targets(&manager.cluster, &request, peer.id) }))
}

/// Serves [`RECEIVE_RETAINED`].
pub(super) async fn serve(starting: Starting<VolumeManager>, request: StreamRequest) {
    let prepared = require_started(&starting).and_then(|manager| {
        manager.cluster.data_stores().check_unsealed()?;
        if manager.retained_move_lock.try_lock().is_err() {
            return Err(Refusal::new(Code::NotReady, "this node is handing over its data"));
        }
        Ok((manager, decode_message::<RetainedTransferV1>(&request.header)?))
    });
    let Some((stream, (manager, transfer))) = accept_or_refuse(request, prepared).await else { return };
    let (content, mut pipe) =
        (ContentId { volume: transfer.volume, retained: Some(transfer.retained) }, Pipe::from(stream));
    let received = receive(&manager, content, &mut pipe).await;
    let result = received.and_then(|()| manager.cluster.data_stores().check_unsealed());
    close(&mut pipe, result).await;
}

async fn move_to(manager: &VolumeManager, content: &RetainedContent, to: NodeId) -> Result<(), Refusal> {
    let (cluster, volume, id) = (&manager.cluster, content.volume, content.retention.id);
    let header = wire::encode(&RetainedTransferV1 { volume, retained: id });
    let mut pipe =
        Pipe::from(cluster.open_stream(to, ConnectionClass::Bulk, RECEIVE_RETAINED, header, OPEN_TIMEOUT).await?);
    manager.store.send_content(ContentId { volume, retained: Some(id) }, &mut pipe).await?;
    if let Some(frame) = read_frame(&mut pipe.reader, IDLE_TIMEOUT).await.map_err(VolumeError::from)? {
        return Err(decode_message::<Refusal>(&frame)?);
    }
    cluster.ledger().linearizable().await?;
    if !cluster.ledger().read(|state| is_restore_source(state, id)) {
        manager.store.remove_retained(id).await?;
    }
    tracing::info!(volume = name_of(content), to = cluster.node_name(to), "moved retained volume data");
    Ok(())
}

async fn move_local(manager: &VolumeManager, request: RetainedMoveV1) -> Result<(), Refusal> {
    let _sending = manager.retained_move_lock.lock().await;
    let content = manager.store.list_retained().await?.into_iter().find(|it| it.retention.id == request.retained);
    let content = content.ok_or_else(|| Refusal::new(Code::NotFound, "the retained data was moved or deleted"))?;
    move_to(manager, &content, request.to).await
}

/// Serves [`MOVE_RETAINED`].
pub(super) async fn serve_move(starting: Starting<VolumeManager>, request: StreamRequest) {
    let prepared = require_voter(request.peer)
        .and_then(|()| Ok((require_started(&starting)?, decode_message::<RetainedMoveV1>(&request.header)?)));
    let Some((stream, (manager, params))) = accept_or_refuse(request, prepared).await else { return };
    let mut pipe = Pipe::from(stream);
    close(&mut pipe, move_local(&manager, params).await).await;
}

/// Moves retained data that is on the node `from`.
pub(crate) async fn request_move(
    manager: &VolumeManager,
    from: NodeId,
    request: RetainedMoveV1,
) -> Result<(), Refusal> {
    let cluster = &manager.cluster;
    if from == cluster.me() {
        return move_local(manager, request).await;
    }
    let header = wire::encode(&request);
    let mut pipe =
        Pipe::from(cluster.open_stream(from, ConnectionClass::Bulk, MOVE_RETAINED, header, OPEN_TIMEOUT).await?);
    match read_frame(&mut pipe.reader, MOVE_TIMEOUT).await.map_err(VolumeError::from)? {
        Some(frame) => Err(decode_message::<Refusal>(&frame)?),
        None => Ok(()),
    }
}

async fn move_one(manager: &VolumeManager, content: &RetainedContent, is_removal: bool) -> Result<(), Refusal> {
    let (cluster, tenant) = (&manager.cluster, content.identity.as_ref().map(|it| it.tenant.clone()));
    let request = RetainedTargetsRequestV1 { volume: content.volume, tenant, is_removal };
    let targets = if cluster.role() == Role::Worker {
        cluster.call_voters::<HoldersResponseV1>(RETAINED_TARGETS, wire::encode(&request)).await?.nodes
    } else {
        rank_targets(cluster, &request, cluster.me())
    };
    let mut failed = None;
    for to in targets {
        let Err(refusal) = move_to(manager, content, to).await else { return Ok(()) };
        failed.get_or_insert(Refusal { message: format!("{}: {}", cluster.node_name(to), refusal.message), ..refusal });
    }
    // A drained node keeps data that has nowhere to go.
    failed.or_else(|| is_removal.then(|| Refusal::new(Code::NoNode, "no other node can store it"))).map_or(Ok(()), Err)
}

/// Moves as much retained data as possible, and returns the first failure.
pub(crate) async fn hand_over(manager: &VolumeManager, departure: Departure) -> Result<(), Refusal> {
    let (ledger, me, is_removal) = (manager.cluster.ledger(), manager.cluster.me(), departure == Departure::Removal);
    if departure == Departure::Demotion {
        return Ok(());
    }
    let _sending = manager.retained_move_lock.lock().await;
    let mut result = retain_orphans(manager).await;
    if ledger.read(|state| state.volumes_on(me).any(|it| it.deleted && it.primary.is_some_and(|at| at.node == me))) {
        result = Err(Refusal::new(Code::NotReady, "a deleted volume has not been retained yet"));
    }
    for content in manager.store.list_retained().await? {
        let id = content.retention.id;
        if !is_unique(&content) || ledger.read(|state| is_restore_source(state, id)) {
            continue;
        }
        if let Err(cause) = move_one(manager, &content, is_removal).await {
            let hint = format!(
                "keep the data with `smartnode volume retained restore {id} --to NAME`, or discard it with `smartnode \
                 volume retained delete {id}`",
                id = id.short()
            );
            let message = format!("{}: {}", describe(&content), cause.message);
            result = result.and(Err(Refusal::new(Code::LastCopy, message).hint(hint)));
        }
    }
    result
}

/// Describes retained data on `node` that has no destination. A worker lacks the records to find any.
pub(crate) async fn find_stranded(manager: &VolumeManager, node: NodeId) -> Option<String> {
    if manager.cluster.role() != Role::Voter {
        return None;
    }
    let all = manager.query_retained(node).await?;
    let is_stranded = |content: &&RetainedContent| {
        let tenant = content.identity.as_ref().map(|it| it.tenant.clone());
        let request = RetainedTargetsRequestV1 { volume: content.volume, tenant, is_removal: true };
        let is_in_use = manager.cluster.ledger().read(|state| is_restore_source(state, content.retention.id));
        is_unique(content) && !is_in_use && rank_targets(&manager.cluster, &request, node).is_empty()
    };
    all.iter().find(is_stranded).map(describe)
}

/// The retained data of each of these nodes that responds.
pub(crate) async fn list_on(manager: &VolumeManager, nodes: Vec<NodeId>) -> BTreeMap<NodeId, Vec<RetainedContent>> {
    let query = |node: NodeId| async move { Some((node, manager.query_retained(node).await?)) };
    join_all(nodes.into_iter().map(query)).await.into_iter().flatten().collect()
}

/// The retained data on `nodes`. Of a dead node's, the ledger records only the writes that a failover discarded.
pub(crate) async fn last_copies(manager: &VolumeManager, nodes: &BTreeSet<NodeId>) -> Vec<LastCopy> {
    let (ledger, listed) = (manager.cluster.ledger(), list_on(manager, Vec::from_iter(nodes.clone())).await);
    let mut found: Vec<LastCopy> = listed.values().flatten().filter_map(last_copy).collect();
    if listed.len() == nodes.len() {
        return found;
    }
    let mut recorded = BTreeMap::new();
    ledger.read(|state| {
        for volume in state.volumes.values().filter(|volume| !volume.deleted) {
            for loss in volume.open_losses() {
                let name = format!("{}/{}", volume.tenant, volume.name);
                let is_departing = nodes.contains(&loss.from) && !listed.contains_key(&loss.from);
                if let Some(id) = loss.retained {
                    let description = format!("retained volume {} ({name}, left-behind)", id.short());
                    recorded.insert(id, LastCopy { description, is_certain: is_departing });
                } else if is_departing {
                    found.push(LastCopy::possible(format!("the writes that a failover of {name} discarded")));
                }
            }
        }
    });
    if !recorded.is_empty() {
        let all: Vec<NodeId> = ledger.read(|state| state.nodes.keys().copied().collect());
        for content in list_on(manager, all).await.into_values().flatten() {
            recorded.remove(&content.retention.id);
        }
    }
    found.extend(recorded.into_values());
    found.push(LastCopy::possible("retained volumes"));
    found
}
