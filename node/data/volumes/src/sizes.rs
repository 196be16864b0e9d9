//! Queries the actual size of a volume. A resized volume may be unable to grow while its machine uses it.

use std::time::Duration;

use fabric::model::VolumeRecord;
use fabric::{Peer, Refusal, Rpc, RpcKind, RpcRouter, VolumeId, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Starting, decode_message, require_started, require_voter};

use crate::manager::VolumeManager;

/// Requests a volume's size from its primary.
const SIZE: RpcKind = 329;
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a file system to grow. Short, because an online resize finishes at once on hosts that support
/// it.
const GROW_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct SizeRequestV1 {
    pub volume: VolumeId,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct SizeResponseV1 {
    /// File system size, if known.
    pub bytes: Option<u64>,
}

records!(SizeRequestV1 = (562, 1), SizeResponseV1 = (563, 1));

/// Serves [`SIZE`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<VolumeManager>) {
    router.on_with(SIZE, starting, serve);
}

async fn serve(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let manager = require_started(&starting)?;
    let request: SizeRequestV1 = decode_message(&body)?;
    Ok(wire::encode(&SizeResponseV1 { bytes: manager.store.size(request.volume).await }))
}

/// The size of a volume's file system in bytes, if it is smaller than it should be.
async fn size_if_too_small(manager: &VolumeManager, volume: &VolumeRecord) -> Option<u64> {
    let cluster = &manager.cluster;
    let primary = volume.primary.filter(|primary| primary.settled && !primary.lost)?;
    let bytes = if primary.node == cluster.me() {
        manager.store.size(volume.id).await
    } else {
        let request = wire::encode(&SizeRequestV1 { volume: volume.id });
        let response = cluster.transport().call(primary.node, SIZE, request, RPC_TIMEOUT).await.ok()?;
        decode_message::<SizeResponseV1>(&response).ok()?.bytes
    };
    bytes.filter(|bytes| *bytes < volume.size_bytes)
}

/// Waits for a volume to grow. Returns its file system size in bytes if it is still too small after the timeout.
pub(crate) async fn wait_for_growth(manager: &VolumeManager, volume: &VolumeRecord) -> Option<u64> {
    let grown = async {
        while size_if_too_small(manager, volume).await.is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    match tokio::time::timeout(GROW_TIMEOUT, grown).await {
        Ok(()) => None,
        Err(_) => size_if_too_small(manager, volume).await,
    }
}
