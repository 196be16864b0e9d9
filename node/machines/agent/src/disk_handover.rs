//! Quarantined disks under the last-copy rule: a node that leaves or is removed moves them to other nodes.
//!
//! The layer travels as in a cold move, and an RPC then commits it. The old node deletes its disk afterwards, so that
//! an id names a disk on one node. A node commits nothing while it is sending, so two nodes never both delete a disk.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::human::with_causes;
use fabric::model::{Desired, Name, Role};
use fabric::{
    Code, ConnectionClass, MachineId, MoveId, NodeId, Peer, Refusal, RpcKind, RpcRouter, StreamRequest, StreamRouter,
    records, wire,
};
use futures_util::future::join_all;
use raft_store::state::Purpose;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{
    Cluster, DEFAULT_TENANT, DataStore, Departure, Handover, LastCopy, Starting, accept_or_refuse, decode_message,
    require_started,
};
use smartnode_data_io::space::usable_bytes;
use smartnode_runtime::disk_transfer::{DiskLocation, DiskMetadataV1, ExportedDisk};
use smartnode_runtime::{QuarantinedDisk, RuntimeError};
use smartnode_volume_store::transfer::{self, HostLayers, Layers, ReceiveError};

use crate::agent::Agent;

/// Requests destinations for a quarantined disk from a voter.
const DISK_TARGETS: RpcKind = 1490;
/// Sends the layer of a quarantined disk. Resumes an earlier transfer to the same node.
const RECEIVE_DISK: RpcKind = 1491;
/// Quarantines a received layer. Succeeds only if the receiver stays in the cluster.
const COMMIT_DISK: RpcKind = 1492;

const STORE_NAME: &str = "quarantined disks";
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
const TARGETS_MAX: usize = 8;
/// Each disk is staged in its own directory, so all transfers can have the same id.
const TRANSFER_ID: MoveId = MoveId([0; 16]);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct DiskTargetsRequestV1 {
    /// `None` if the disk's launch record is damaged.
    pub tenant: Option<Name>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct DiskTargetsV1 {
    pub nodes: Vec<NodeId>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct DiskTransferV1 {
    pub name: String,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct DiskCommitV1 {
    pub metadata: DiskMetadataV1,
}

records!(
    DiskTargetsRequestV1 = (1490, 1),
    DiskTargetsV1 = (1491, 1),
    DiskTransferV1 = (1492, 1),
    DiskCommitV1 = (1493, 1)
);

pub(crate) fn register(router: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<Agent>) {
    router.on_with(DISK_TARGETS, starting, serve_targets);
    streams.on_with(RECEIVE_DISK, starting, serve_layer);
    router.on_with(COMMIT_DISK, starting, serve_commit);
}

fn is_enabled(cluster: &Cluster) -> bool {
    cluster.ledger().read(|state| state.has_safe_defaults())
}

fn describe(disk: &QuarantinedDisk) -> String {
    match &disk.launch {
        Some((tenant, machine, _)) => format!("quarantined disk {} ({tenant}/{machine})", disk.id),
        None => format!("quarantined disk {}", disk.id),
    }
}

fn transfer_error(error: &dyn Error) -> Refusal {
    Refusal::new(Code::Transfer, with_causes(error))
}

fn layers_at(cluster: &Cluster, location: DiskLocation) -> HostLayers {
    let DiskLocation { dir, layer } = location;
    HostLayers::new(Arc::new(move |_: MachineId| layer.clone()), dir, cluster.clock().clone())
}

/// Destinations, best first. A restore moves the machine to the disk, so nodes that can run it are preferred.
fn rank_targets(cluster: &Cluster, tenant: Option<Name>, from: NodeId) -> Vec<NodeId> {
    let Some(tenant) = tenant.or_else(|| DEFAULT_TENANT.parse().ok()) else { return Vec::new() };
    let alive = cluster.membership().active();
    cluster.ledger().read(|state| {
        let suits = |node: NodeId, purpose| state.check_eligibility(node, &tenant, purpose).is_ok();
        let mut nodes: Vec<NodeId> = state.nodes.keys().copied().filter(|node| *node != from).collect();
        nodes.retain(|node| (*node == cluster.me() || alive.contains_key(node)) && suits(*node, Purpose::Storage));
        // Start after the sender, so that a large cluster does not collect all disks on a few nodes.
        nodes.sort_by_key(|node| (!suits(*node, Purpose::Failover), !suits(*node, Purpose::Running), *node < from));
        nodes.truncate(TARGETS_MAX);
        nodes
    })
}

async fn serve_targets(starting: Starting<Agent>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let agent = require_started(&starting)?;
    let request: DiskTargetsRequestV1 = decode_message(&body)?;
    Ok(wire::encode(&DiskTargetsV1 { nodes: rank_targets(&agent.cluster, request.tenant, peer.id) }))
}

async fn prepare_transfer(starting: &Starting<Agent>, header: Vec<u8>) -> Result<(Arc<Agent>, HostLayers), Refusal> {
    let agent = require_started(starting)?;
    agent.cluster.data_stores().check_unsealed()?;
    let request: DiskTransferV1 = decode_message(&header)?;
    let location = agent.runtime.stage_disk(&request.name).await?;
    let layers = layers_at(&agent.cluster, location);
    Ok((agent, layers))
}

async fn serve_layer(starting: Starting<Agent>, request: StreamRequest) {
    let header = request.header.clone();
    let prepared = prepare_transfer(&starting, header).await;
    let Some((mut stream, (agent, layers))) = accept_or_refuse(request, prepared).await else { return };
    if transfer::accept(&mut stream.reader).await.is_err() {
        return;
    }
    let mut claim = agent.incoming_bytes().claim();
    let mut reserve = |needed| agent.host().disk().map(|disk| claim.try_reserve(needed, usable_bytes(disk)));
    let Err(error) = layers.receive(&mut stream, TRANSFER_ID, &mut reserve).await else { return };
    tracing::warn!(%error, "failed to receive a quarantined disk");
    if matches!(error, ReceiveError::NoSpace { .. })
        && let Err(error) = layers.abort(TRANSFER_ID).await
    {
        tracing::warn!(%error, "failed to remove a partly received quarantined disk");
    }
}

async fn serve_commit(starting: Starting<Agent>, _: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let agent = require_started(&starting)?;
    let DiskCommitV1 { metadata } = decode_message::<DiskCommitV1>(&body)?;
    let Ok(_receiving) = agent.disk_handover_lock.try_read() else {
        return Err(Refusal::new(Code::NotReady, "this node is handing over its data"));
    };
    let location = agent.runtime.stage_disk(&metadata.name).await?;
    // The layer's path does not depend on the machine.
    let adopted = layers_at(&agent.cluster, location).adopt(TRANSFER_ID, MachineId([0; 16]));
    adopted.map_err(|error| transfer_error(&error))?;
    agent.runtime.import_disk(metadata).await?;
    agent.cluster.data_stores().check_unsealed()?;
    Ok(Vec::new())
}

async fn move_to(agent: &Agent, disk: &QuarantinedDisk, to: NodeId) -> Result<(), Refusal> {
    let cluster = &agent.cluster;
    let Some(ExportedDisk { metadata, location }) = agent.runtime.export_disk(&disk.id).await? else { return Ok(()) };
    let header = wire::encode(&DiskTransferV1 { name: metadata.name });
    let stream = cluster.open_stream(to, ConnectionClass::Bulk, RECEIVE_DISK, header, OPEN_TIMEOUT).await?;
    let layers = layers_at(cluster, location);
    let opened = layers.send(stream, (TRANSFER_ID, disk.machine), Arc::new(|_| {})).await;
    let sender = opened.map_err(|error| transfer_error(&error))?;
    sender.finish().await.map_err(|error| transfer_error(&error))?;
    // The disk has aged during the transfer, and may have been deleted or restored.
    let Some(ExportedDisk { metadata, .. }) = agent.runtime.export_disk(&disk.id).await? else { return Ok(()) };
    cluster.call(to, COMMIT_DISK, wire::encode(&DiskCommitV1 { metadata }), COMMIT_TIMEOUT).await?;
    match agent.runtime.delete_disk(&disk.id).await {
        Ok(()) | Err(RuntimeError::NoDisk(_)) => {}
        Err(error) => return Err(error.into()),
    }
    tracing::info!(disk = %disk.id, to = %cluster.node_name(to), "moved a quarantined disk");
    Ok(())
}

async fn move_disk(agent: &Agent, disk: &QuarantinedDisk) -> Result<(), Refusal> {
    let cluster = &agent.cluster;
    let tenant = disk.launch.as_ref().map(|(tenant, ..)| tenant.clone());
    let targets = if cluster.role() == Role::Worker {
        let request = wire::encode(&DiskTargetsRequestV1 { tenant });
        cluster.call_voters::<DiskTargetsV1>(DISK_TARGETS, request).await?.nodes
    } else {
        rank_targets(cluster, tenant, cluster.me())
    };
    let mut failed = None;
    for to in targets {
        let Err(refusal) = move_to(agent, disk, to).await else { return Ok(()) };
        failed.get_or_insert(Refusal { message: format!("{}: {}", cluster.node_name(to), refusal.message), ..refusal });
    }
    Err(failed.unwrap_or_else(|| Refusal::new(Code::NoNode, "no other node can store it")))
}

/// Moves as many disks as possible, and returns the first failure.
async fn move_all(agent: &Agent) -> Result<(), Refusal> {
    let _sending = agent.disk_handover_lock.write().await;
    let mut result: Result<(), Refusal> = Ok(());
    let mut tried = BTreeSet::new();
    // The length of a list is limited, so more disks may appear once these have moved.
    loop {
        let mut disks = agent.runtime.quarantined_disks().await?;
        disks.retain(|disk| tried.insert(disk.id.clone()));
        if disks.is_empty() {
            return result;
        }
        for disk in disks {
            if agent.runtime.export_disk(&disk.id).await?.is_none() {
                continue;
            }
            if let Err(cause) = move_disk(agent, &disk).await {
                let message = format!("{}: {}", describe(&disk), cause.message);
                let hint = format!("start or add a node, or discard the disk with `smartnode disk delete {}`", disk.id);
                result = result.and(Err(Refusal::new(Code::LastCopy, message).hint(hint)));
            }
        }
    }
}

/// Fails while a deleted machine still has its disk, which may be about to enter quarantine.
async fn check_deletions_finished(agent: &Agent) -> Result<(), Refusal> {
    let local = agent.runtime.list().await?;
    let is_deleting = agent.cluster.ledger().read(|state| {
        let is_deleted = |id: &MachineId| state.machines.get(id).is_some_and(|it| it.desired == Desired::Deleted);
        local.iter().any(|machine| is_deleted(&machine.id))
    });
    if is_deleting {
        return Err(Refusal::new(Code::NotReady, "a deleted machine has not stopped yet").hint("try again in a moment"));
    }
    Ok(())
}

#[async_trait]
impl DataStore for Agent {
    fn name(&self) -> &'static str {
        STORE_NAME
    }

    async fn last_copies(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
        if !is_enabled(&self.cluster) {
            return Ok(Vec::new());
        }
        let mut queries = Vec::new();
        for node in nodes {
            queries.push(self.query_disks(*node));
        }
        let lists = join_all(queries).await;
        let mut found: Vec<LastCopy> = lists.iter().flatten().flatten().map(describe).map(LastCopy::certain).collect();
        if lists.iter().any(Option::is_none) {
            found.push(LastCopy::possible(STORE_NAME));
        }
        Ok(found)
    }

    /// A drained or demoted node keeps its disks.
    async fn hand_over(&self, handover: &Handover) -> Result<(), Refusal> {
        if handover.departure != Departure::Removal || !is_enabled(&self.cluster) {
            return Ok(());
        }
        let finished = check_deletions_finished(self).await;
        move_all(self).await.and(finished)
    }
}
