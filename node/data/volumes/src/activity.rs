//! Queries primaries for the long work on their volumes: transfers, verification, throttles and scrubs.

pub(crate) mod operations;
pub(crate) mod throttles;
pub(crate) mod verification;

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::{EpochOrigin, VolumeRecord};
use fabric::{Code, NodeId, Peer, Refusal, RpcKind, RpcRouter, VolumeId, records, wire};
use futures_util::future::join_all;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::backend::{Liveness, OperationView};
use smartnode_api_types::types::ByteProgress;
use smartnode_cluster::{ByteProgressV1, Starting, decode_message, liveness, require_started, require_voter};
use smartnode_volume_store::{Throttle, WorkDone, pseudo_node_id, remote_node_id};

use crate::manager::VolumeManager;
use crate::status::{QUERY_TIMEOUT, VOLUMES_MAX};

/// Requests the activity of some volumes from their primary.
const VOLUME_ACTIVITY: RpcKind = 1100;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ActivityRequestV1 {
    /// At most `VOLUMES_MAX`.
    pub volumes: Vec<VolumeId>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskKindV1 {
    Fill,
    Move(NodeId),
    Copy(NodeId),
    Standby,
    Backup,
    Verification,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct ThrottleV1 {
    /// The node whose copy would fall too far behind.
    pub node: NodeId,
    pub bytes_per_sec: u64,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct ActivityV1 {
    pub volume: VolumeId,
    /// Omits short transfers, such as regular syncs. Includes a verification that has not begun.
    pub tasks: Vec<(TaskKindV1, ByteProgressV1)>,
    pub throttle: Option<ThrottleV1>,
    /// The cluster time at which each copy's last complete scrub ended.
    pub scrubbed_ms: Vec<(NodeId, u64)>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ActivityResponseV1 {
    pub volumes: Vec<ActivityV1>,
}

records!(ActivityRequestV1 = (1101, 1), ActivityResponseV1 = (1102, 1));

impl From<Throttle> for ThrottleV1 {
    fn from(throttle: Throttle) -> Self {
        ThrottleV1 { node: throttle.node, bytes_per_sec: throttle.bytes_per_sec }
    }
}

impl ActivityV1 {
    pub(crate) fn verification(&self) -> Option<ByteProgress> {
        self.tasks.iter().find(|(kind, _)| *kind == TaskKindV1::Verification).map(|(_, progress)| (*progress).into())
    }
}

pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<VolumeManager>) {
    router.on_with(VOLUME_ACTIVITY, starting, serve);
    throttles::register(router, starting);
    verification::register(router, starting);
}

async fn serve(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let manager = require_started(&starting)?;
    let ActivityRequestV1 { volumes } = decode_message(&body)?;
    if volumes.len() > VOLUMES_MAX {
        let message = format!("request for {} volumes exceeds the limit of {VOLUMES_MAX}", volumes.len());
        return Err(Refusal::new(Code::Limit, message));
    }
    Ok(wire::encode(&ActivityResponseV1 { volumes: list_local(&manager, volumes).await }))
}

/// Whether primaries have progress to show. Volumes without files, as in the simulator, have none.
fn is_reported(manager: &VolumeManager) -> bool {
    manager.store.image_path(VolumeId::default()).is_some()
}

fn progress_of(work: &WorkDone) -> ByteProgress {
    ByteProgress::new(work.done_bytes, work.total_bytes, work.elapsed)
}

/// Classifies a transfer. `None` for a local receiver, whose clone or backup reports the progress itself.
fn transfer_kind(receiver: NodeId, destinations: &[NodeId]) -> Option<TaskKindV1> {
    let mut id = [0; 16];
    id.copy_from_slice(&receiver.0[..16]);
    if receiver == pseudo_node_id(id) {
        None
    } else if receiver == remote_node_id(id) {
        Some(TaskKindV1::Standby)
    } else if destinations.contains(&receiver) {
        Some(TaskKindV1::Move(receiver))
    } else {
        Some(TaskKindV1::Copy(receiver))
    }
}

/// The progress of a clone, snapshot or restore, which its source measures.
async fn fill_progress(manager: &VolumeManager, volume: &VolumeRecord) -> Option<ByteProgress> {
    let EpochOrigin::Volume(source) = volume.primary.filter(|primary| !primary.settled)?.origin else { return None };
    let receiver = volume.options.snapshot_group.first().unwrap_or(&volume.id);
    manager.store.activity(source).await.transfers.get(&pseudo_node_id(receiver.0)).map(progress_of)
}

fn backup_progress(backups: &[OperationView], volume: &VolumeRecord) -> Option<ByteProgress> {
    let is_own = |it: &&OperationView| it.tenant.as_ref() == Some(&volume.tenant) && it.subject == volume.name.as_str();
    backups.iter().filter(is_own).find_map(|backup| backup.progress)
}

async fn local_activity(manager: &VolumeManager, id: VolumeId, backups: &[OperationView]) -> ActivityV1 {
    let (ledger, measured) = (manager.cluster.ledger(), manager.store.activity(id).await);
    let mut destinations = Vec::from_iter(manager.replication.outgoing_to(id));
    let record = ledger.read(|state| {
        let volume = state.volumes.get(&id)?;
        destinations.extend(state.users_of(volume).iter().filter_map(|user| Some(user.placement?.active_move?.to)));
        Some(volume.clone())
    });
    let mut tasks: Vec<(TaskKindV1, ByteProgress)> = Vec::new();
    if let Some(volume) = &record {
        tasks.extend(fill_progress(manager, volume).await.map(|progress| (TaskKindV1::Fill, progress)));
        tasks.extend(backup_progress(backups, volume).map(|progress| (TaskKindV1::Backup, progress)));
    }
    for (receiver, work) in &measured.transfers {
        tasks.extend(transfer_kind(*receiver, &destinations).map(|kind| (kind, progress_of(work))));
    }
    tasks.retain(|(_, progress)| progress.is_long());
    tasks.extend(measured.verification.map(|work| (TaskKindV1::Verification, progress_of(&work))));
    let correction_ms = ledger.clock_skew_ms().saturating_neg();
    let in_cluster_time = |(node, at_ms): (NodeId, u64)| (node, at_ms.saturating_add_signed(correction_ms));
    ActivityV1 {
        volume: id,
        tasks: tasks.into_iter().map(|(kind, progress)| (kind, ByteProgressV1::from(progress))).collect(),
        throttle: measured.throttle.map(ThrottleV1::from),
        scrubbed_ms: measured.scrubbed_ms.into_iter().map(in_cluster_time).collect(),
    }
}

async fn list_local(manager: &VolumeManager, volumes: Vec<VolumeId>) -> Vec<ActivityV1> {
    let (mut backups, mut all) = (manager.requests.operations().list(), Vec::new());
    backups.retain(|operation| operation.kind == "backup");
    for id in volumes {
        all.push(local_activity(manager, id, &backups).await);
    }
    all
}

/// Returns one entry per volume, or `None` if the node does not respond.
async fn query(
    manager: &VolumeManager,
    node: NodeId,
    volumes: Vec<VolumeId>,
    timeout: Duration,
) -> Option<Vec<ActivityV1>> {
    let cluster = &manager.cluster;
    if node == cluster.me() {
        return Some(list_local(manager, volumes).await);
    }
    if liveness(cluster, node).0 == Liveness::Down {
        return None;
    }
    let request = wire::encode(&ActivityRequestV1 { volumes });
    let response = cluster.call(node, VOLUME_ACTIVITY, request, timeout).await.ok()?;
    Some(decode_message::<ActivityResponseV1>(&response).ok()?.volumes)
}

/// Queries the volumes' primaries, for display. Omits the volumes of those that do not respond.
pub(crate) async fn query_all(manager: &VolumeManager, volumes: &[VolumeRecord]) -> BTreeMap<VolumeId, ActivityV1> {
    if !is_reported(manager) {
        return BTreeMap::new();
    }
    let mut queries: BTreeMap<NodeId, Vec<VolumeId>> = BTreeMap::new();
    for volume in volumes.iter().take(VOLUMES_MAX) {
        if let Some(primary) = volume.primary.filter(|primary| !manager.cluster.is_removed(primary.node)) {
            queries.entry(primary.node).or_default().push(volume.id);
        }
    }
    let responses = join_all(queries.into_iter().map(|(node, ids)| query(manager, node, ids, QUERY_TIMEOUT))).await;
    responses.into_iter().flatten().flatten().map(|activity| (activity.volume, activity)).collect()
}

#[cfg(test)]
mod tests {
    use smartnode_volume_store::backup_node_id;

    use super::*;

    #[test]
    fn transfers_are_classified_by_their_receiver() {
        let (copy, destination) = (NodeId([2; 32]), NodeId([3; 32]));
        let receivers = [copy, destination, remote_node_id([4; 16]), pseudo_node_id([5; 16]), backup_node_id([6; 16])];
        assert_eq!(
            receivers.map(|receiver| transfer_kind(receiver, &[destination])),
            [Some(TaskKindV1::Copy(copy)), Some(TaskKindV1::Move(destination)), Some(TaskKindV1::Standby), None, None]
        );
    }
}
