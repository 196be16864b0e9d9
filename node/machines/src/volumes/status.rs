//! Asks nodes for the state of the volumes that they have, and of their copies.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::ids::{NodeId, VolumeId};
use fabric::rpc::{Kind, Refusal, Rpc};
use fabric::{records, wire};
use futures_util::future::join_all;
use raft_store::limits::feature_level_of;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_member::cluster::Cluster;
use smartnode_member::rpc;
use smartnode_storage::volumes::LocalVolume;

use super::copy_lag::{Copies, CopyStatus};
use crate::hosting::Hosting;

/// Ask a node for the state of some volumes there.
pub const VOLUMES: Kind = 347;
/// Most volumes in one question.
pub const VOLUMES_MAX: usize = 4096;
/// From this feature level on, nodes read the second version of these messages.
const V2_LEVEL: u32 = 4;
/// How long other nodes may take to answer.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// [`VOLUMES`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumesRequestV1 {
    /// At most [`VOLUMES_MAX`].
    pub volumes: Vec<VolumeId>,
}

/// A copy, as the volume's home knows it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyStatusV1 {
    /// The node that has it.
    pub node: NodeId,
    /// The time as of which it is complete, Unix milliseconds; none before it was complete once.
    pub at_ms: Option<u64>,
    /// Bytes that it may lack since then.
    pub behind: u64,
    /// How long writers were paused in its last round, microseconds.
    pub pause_us: u64,
    /// Bytes that were read during the pause.
    pub bytes: u64,
}

/// The state of a volume on a node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumeStatusV1 {
    /// The volume.
    pub volume: VolumeId,
    /// The epoch of its content; 0 while the content is not complete.
    pub epoch: u64,
    /// The time of its content, Unix milliseconds; none while a machine writes to it.
    pub at_ms: Option<u64>,
    /// Bytes that it takes on the disk.
    pub bytes: u64,
    /// Its copies, if this node is its home.
    pub copies: Vec<CopyStatusV1>,
}

/// The answer to [`VOLUMES`]: the volumes of which the node has content.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumesResponseV1 {
    /// One for each.
    pub statuses: Vec<VolumeStatusV1>,
}

/// [`VOLUMES`] of a node that reads [`VolumesAnswerV2`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumesRequestV2 {
    /// At most [`VOLUMES_MAX`].
    pub volumes: Vec<VolumeId>,
}

/// The state of a volume on a node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumeStatusV2 {
    /// The volume.
    pub volume: VolumeId,
    /// The epoch of its content; 0 while the content is not complete.
    pub epoch: u64,
    /// The time of its content, Unix milliseconds; none while a machine writes to it.
    pub at_ms: Option<u64>,
    /// Bytes that it takes on the disk.
    pub bytes: u64,
    /// Bytes that its file system has now: fewer than asked for until it has grown; none when that is not known.
    pub size_bytes: Option<u64>,
    /// The errors of its file system, in words.
    pub problem: Option<String>,
    /// Its copies, if this node is its home.
    pub copies: Vec<CopyStatus>,
    /// Since when it has fewer copies than wanted, Unix milliseconds.
    pub short_since_ms: Option<u64>,
}
/// Current version of a volume's state.
pub type VolumeStatus = VolumeStatusV2;

/// The answer to [`VolumesAskV2`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VolumesResponseV2 {
    /// One for each.
    pub statuses: Vec<VolumeStatusV2>,
}

records!(
    VolumesRequestV1 = (488, 1),
    VolumesResponseV1 = (489, 1),
    VolumesRequestV2 = (488, 2),
    VolumesResponseV2 = (489, 2)
);

impl From<CopyStatusV1> for CopyStatus {
    fn from(copy: CopyStatusV1) -> Self {
        let CopyStatusV1 { node, at_ms, behind, pause_us, bytes } = copy;
        CopyStatus { node, at_ms, behind, pause_us, bytes, lag: None }
    }
}

impl From<CopyStatus> for CopyStatusV1 {
    fn from(copy: CopyStatus) -> Self {
        let CopyStatus { node, at_ms, behind, pause_us, bytes, lag: _ } = copy;
        CopyStatusV1 { node, at_ms, behind, pause_us, bytes }
    }
}

impl From<VolumeStatusV1> for VolumeStatus {
    fn from(status: VolumeStatusV1) -> Self {
        let VolumeStatusV1 { volume, epoch, at_ms, bytes, copies } = status;
        let copies = copies.into_iter().map(Into::into).collect();
        VolumeStatus { volume, epoch, at_ms, bytes, size_bytes: None, problem: None, copies, short_since_ms: None }
    }
}

impl From<VolumeStatus> for VolumeStatusV1 {
    fn from(status: VolumeStatus) -> Self {
        let VolumeStatus { volume, epoch, at_ms, bytes, copies, .. } = status;
        VolumeStatusV1 { volume, epoch, at_ms, bytes, copies: copies.into_iter().map(Into::into).collect() }
    }
}

/// The state of some volumes on this node.
pub async fn local(hosting: &Hosting, ids: &[VolumeId]) -> Vec<VolumeStatus> {
    let stored = match hosting.volumes.list_local().await {
        Ok(stored) => stored,
        Err(error) => {
            tracing::warn!(error = &error as &dyn std::error::Error, "cannot list this node's volumes");
            return Vec::new();
        }
    };
    let statuses = ids.iter().filter_map(|volume| {
        let LocalVolume { epoch, stamp, bytes, size_bytes, problem } = stored.get(volume)?.clone();
        let (at_ms, Copies { all: copies, short_since_ms, .. }) =
            (stamp.map(|stamp| stamp.at_ms), hosting.replication.copies_of(*volume));
        Some(VolumeStatus { volume: *volume, epoch, at_ms, bytes, size_bytes, problem, copies, short_since_ms })
    });
    statuses.collect()
}

/// Whether a node reads the second version of these messages.
pub fn supports_v2(cluster: &Cluster, node: NodeId) -> bool {
    cluster
        .gossip_states()
        .get(&node)
        .and_then(|state| feature_level_of(&state.version))
        .is_some_and(|level| level >= V2_LEVEL)
}

async fn query(cluster: &Cluster, node: NodeId, volumes: Vec<VolumeId>) -> Result<Vec<VolumeStatus>, Refusal> {
    if supports_v2(cluster, node) {
        let response =
            cluster.transport.call(node, VOLUMES, wire::encode(&VolumesRequestV2 { volumes }), QUERY_TIMEOUT).await?;
        return Ok(rpc::read::<VolumesResponseV2>(&response)?.statuses);
    }
    let response =
        cluster.transport.call(node, VOLUMES, wire::encode(&VolumesRequestV1 { volumes }), QUERY_TIMEOUT).await?;
    Ok(rpc::read::<VolumesResponseV1>(&response)?.statuses.into_iter().map(Into::into).collect())
}

/// The state of volumes on several nodes, without nodes that do not answer in time.
pub async fn query_all(
    cluster: &Cluster,
    hosting: &Hosting,
    queries: BTreeMap<NodeId, Vec<VolumeId>>,
) -> BTreeMap<NodeId, Vec<VolumeStatus>> {
    let calls = queries.into_iter().map(|(node, mut volumes)| async move {
        if node == cluster.me {
            return Some((node, local(hosting, &volumes).await));
        }
        volumes.truncate(VOLUMES_MAX);
        Some((node, query(cluster, node, volumes).await.ok()?))
    });
    join_all(calls).await.into_iter().flatten().collect()
}
