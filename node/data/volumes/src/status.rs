//! Queries nodes for the state of their volumes and copies.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::{NodeId, Refusal, Rpc, RpcKind, VolumeId, records, wire};
use futures_util::future::join_all;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Cluster, decode_message};
use smartnode_volume_store::LocalVolume;

use crate::copy_lag::{CopyStatus, CopyTracker};
use crate::manager::VolumeManager;
use crate::{server_checks, unfinished_clones};

/// Requests the state of some volumes from a node.
pub(crate) const VOLUMES: RpcKind = 347;
/// Maximum number of volumes per request.
pub(crate) const VOLUMES_MAX: usize = 4096;
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Version 0.6 sends this to a node whose gossip it has not received yet.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumesRequestV1 {
    /// At most `VOLUMES_MAX`.
    pub volumes: Vec<VolumeId>,
}

/// The state of a copy, as tracked by the primary.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyStatusV1 {
    pub node: NodeId,
    /// The time as of which the copy is complete, in Unix milliseconds. `None` until the first sync finishes.
    pub at_ms: Option<u64>,
    /// Bytes that the copy may be missing.
    pub behind_bytes: u64,
    /// How long writers were paused in the last sync.
    pub pause_us: u64,
    /// Bytes that were read during the pause.
    pub pause_bytes: u64,
}

/// The state of a volume on a node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumeStatusV1 {
    pub volume: VolumeId,
    /// The content's epoch; 0 while the content is incomplete.
    pub epoch: u64,
    /// The content's checkpoint time in Unix milliseconds; `None` while a machine writes to the volume.
    pub at_ms: Option<u64>,
    /// Disk usage.
    pub bytes: u64,
    /// Only set on the primary.
    pub copies: Vec<CopyStatusV1>,
}

/// The response to `VOLUMES`. Omits volumes without content on the node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumesResponseV1 {
    pub statuses: Vec<VolumeStatusV1>,
}

/// Sent by nodes that accept [`VolumesResponseV2`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumesRequestV2 {
    /// At most `VOLUMES_MAX`.
    pub volumes: Vec<VolumeId>,
}

/// The state of a volume on a node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumeStatusV2 {
    pub volume: VolumeId,
    /// The content's epoch; 0 while the content is incomplete.
    pub epoch: u64,
    /// The content's checkpoint time in Unix milliseconds; `None` while a machine writes to the volume.
    pub at_ms: Option<u64>,
    /// Disk usage.
    pub bytes: u64,
    /// Current file system size, if known. Smaller than requested until the volume has grown.
    pub size_bytes: Option<u64>,
    /// File system errors.
    pub problem: Option<String>,
    /// On the primary, all copies. Elsewhere, the local copy if a sync has been confirmed.
    pub copies: Vec<CopyStatus>,
    /// Since when the volume has had fewer copies than configured, in Unix milliseconds.
    pub short_since_ms: Option<u64>,
}
pub(crate) type VolumeStatus = VolumeStatusV2;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumesResponseV2 {
    pub statuses: Vec<VolumeStatusV2>,
}

records!(
    VolumesRequestV1 = (488, 1),
    VolumesResponseV1 = (489, 1),
    VolumesRequestV2 = (488, 2),
    VolumesResponseV2 = (489, 2)
);

impl VolumeStatusV2 {
    #[cfg(test)]
    pub(crate) fn at_checkpoint(volume: VolumeId, epoch: u64, at_ms: Option<u64>) -> Self {
        Self { volume, epoch, at_ms, bytes: 0, size_bytes: None, problem: None, copies: vec![], short_since_ms: None }
    }

    /// The last sync of the copy on `node`, which sent this status. An idle volume's checkpoint is older.
    pub(crate) fn synced_ms(&self, node: NodeId) -> Option<u64> {
        self.copies.iter().find(|copy| copy.node == node).and_then(|copy| copy.at_ms).max(self.at_ms)
    }
}

impl From<CopyStatus> for CopyStatusV1 {
    fn from(copy: CopyStatus) -> Self {
        let CopyStatus { node, at_ms, behind_bytes: behind, pause_us, pause_bytes: bytes, lag: _ } = copy;
        CopyStatusV1 { node, at_ms, behind_bytes: behind, pause_us, pause_bytes: bytes }
    }
}

impl From<VolumeStatus> for VolumeStatusV1 {
    fn from(status: VolumeStatus) -> Self {
        let VolumeStatus { volume, epoch, at_ms, bytes, copies, .. } = status;
        VolumeStatusV1 { volume, epoch, at_ms, bytes, copies: copies.into_iter().map(Into::into).collect() }
    }
}

/// The state of some volumes on this node.
pub(crate) async fn local_statuses(manager: &VolumeManager, ids: &[VolumeId]) -> Vec<VolumeStatus> {
    let stored = match manager.store.list_local().await {
        Ok(stored) => stored,
        Err(error) => {
            tracing::warn!(error = &error as &dyn std::error::Error, "failed to list local volumes");
            return Vec::new();
        }
    };
    let problems = manager.replication.problems();
    let statuses = ids.iter().filter_map(|volume| {
        let record = manager.cluster.ledger().read(|state| state.volumes.get(volume).cloned());
        let blocked = record.as_ref().and_then(|record| unfinished_clones::wait_reason(manager, record));
        // A clone or restore that waits for its source or for disk space has no files yet.
        let waiting = || {
            let problem = blocked.as_ref().or(problems.get(volume))?;
            Some(LocalVolume { problem: Some(problem.clone()), ..LocalVolume::default() })
        };
        let LocalVolume { epoch, stamp, bytes, size_bytes, problem } = stored.get(volume).cloned().or_else(waiting)?;
        let (me, mut tracked) = (manager.cluster.me(), manager.tracked_copies(*volume));
        let primary = record.as_ref().and_then(|record| record.primary);
        let problem = problem.or(blocked).or_else(|| server_checks::problem(manager, &record?));
        if primary.is_some_and(|primary| primary.node != me)
            && let Some(at_ms) = manager.sync_times.synced_ms(*volume, me, epoch)
        {
            tracked.record_stored_age(me, at_ms);
        }
        let (at_ms, CopyTracker { all: copies, short_since_ms, .. }) = (stamp.map(|stamp| stamp.at_ms), tracked);
        Some(VolumeStatus { volume: *volume, epoch, at_ms, bytes, size_bytes, problem, copies, short_since_ms })
    });
    statuses.collect()
}

async fn query(cluster: &Cluster, node: NodeId, volumes: Vec<VolumeId>) -> Result<Vec<VolumeStatus>, Refusal> {
    let request = wire::encode(&VolumesRequestV2 { volumes });
    let response = cluster.transport().call(node, VOLUMES, request, QUERY_TIMEOUT).await?;
    Ok(decode_message::<VolumesResponseV2>(&response)?.statuses)
}

/// Queries several nodes, omitting those that time out.
pub(crate) async fn query_all(
    manager: &VolumeManager,
    queries: BTreeMap<NodeId, Vec<VolumeId>>,
) -> BTreeMap<NodeId, Vec<VolumeStatus>> {
    let cluster = &manager.cluster;
    let calls = queries.into_iter().map(|(node, mut volumes)| async move {
        if node == cluster.me() {
            return Some((node, local_statuses(manager, &volumes).await));
        }
        volumes.truncate(VOLUMES_MAX);
        Some((node, query(cluster, node, volumes).await.ok()?))
    });
    join_all(calls).await.into_iter().flatten().collect()
}
