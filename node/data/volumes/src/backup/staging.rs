//! Sends a decrypted backup to a node, which stores it as retained content for the ledger to restore. The backup key
//! stays on the sending voter.

use std::sync::Arc;

use fabric::limits::CALL_TIMEOUT;
use fabric::{Code, ConnectionClass, NodeId, Refusal, RpcKind, Stream, StreamRequest, VolumeId, wire};
use smartnode_api_types::backend::Archive;
use smartnode_cluster::{
    Progress, Starting, accept_or_refuse, decode_message, read_frame, require_started, require_voter,
};
use smartnode_repository::{Backup, BackupKey, RepoError, Repository};
use smartnode_volume_store::RetentionInfo;
use tokio::io::AsyncWriteExt;

use super::remote::BackupProgressV1;
use super::secrets::TargetRequestV1;
use crate::controller::PIPE_BYTES;
use crate::manager::VolumeManager;
use crate::retained::{self, REMOVE_RETAINED, RemoveRetainedRequestV1};

/// Streams the content of a backup to the node that restores it.
pub(crate) const STAGE_BACKUP: RpcKind = 730;

/// Stores `backup` on `node` as the retained content `id`.
pub(crate) async fn stage(
    manager: &VolumeManager,
    (repository, backup, key): (&Repository, &Backup, &Arc<BackupKey>),
    (node, id): (NodeId, VolumeId),
    progress: &Progress,
) -> Result<(), Refusal> {
    let (writer, reader) = tokio::io::duplex(PIPE_BYTES);
    let meter = progress.meter();
    let report = |done: u64, all: u64| {
        meter.set((done * 900 / all.max(1)) as u32);
        meter.set_bytes(done, all);
    };
    let sending = async {
        // Dropping the writer ends the content, after which the receiver removes an incomplete transfer.
        let mut writer = writer;
        progress.cancelled.run_until_cancelled(repository.send(key, backup, &mut writer, &report)).await
    };
    match tokio::join!(sending, deliver(manager, node, id, Box::new(reader))) {
        (None, _) => Err(Refusal::new(Code::Cancelled, "the restore was cancelled")),
        (Some(Err(error)), stored) if stored.is_ok() || !matches!(error, RepoError::Stream(_)) => Err(error.into()),
        (_, stored) => stored,
    }
}

/// Removes staged content. If this fails, the content expires like other retained data.
pub(crate) async fn discard(manager: &VolumeManager, node: NodeId, id: VolumeId) {
    if node == manager.cluster.me() {
        let _ = manager.store.remove_retained(id).await;
    } else {
        let body = wire::encode(&RemoveRetainedRequestV1 { retained: id });
        let _ = manager.cluster.call(node, REMOVE_RETAINED, body, CALL_TIMEOUT).await;
    }
}

async fn deliver(manager: &VolumeManager, node: NodeId, id: VolumeId, mut content: Archive) -> Result<(), Refusal> {
    if node == manager.cluster.me() {
        return store(manager, id, content).await;
    }
    let header = wire::encode(&TargetRequestV1 { volume: id });
    let mut stream =
        manager.cluster.open_stream(node, ConnectionClass::Bulk, STAGE_BACKUP, header, CALL_TIMEOUT).await?;
    // A receiver that fails stops reading, and its response has the cause.
    let _ = tokio::io::copy(&mut content, &mut stream).await;
    let _ = stream.shutdown().await;
    let Ok(Some(frame)) = read_frame(&mut stream).await else {
        return Err(Refusal::new(Code::Unreachable, "lost the connection to the volume's node"));
    };
    let BackupProgressV1 { outcome, .. } = decode_message(&frame)?;
    outcome.flatten().map_or(Ok(()), Err)
}

async fn store(manager: &VolumeManager, id: VolumeId, content: Archive) -> Result<(), Refusal> {
    let _incoming = manager.replication.mark_incoming(id);
    if let Err(refusal) = manager.receive_content(id, content).await {
        let _ = manager.store.remove(id).await;
        return Err(refusal);
    }
    let retention = RetentionInfo { id, ..retained::new_retention(manager, retained::RESTORED) };
    manager.store.retain(id, retention, false).await?;
    Ok(())
}

/// Serves [`STAGE_BACKUP`].
pub(crate) async fn serve(starting: Starting<VolumeManager>, request: StreamRequest) {
    let prepared = async {
        require_voter(request.peer)?;
        let manager = require_started(&starting)?;
        let TargetRequestV1 { volume } = decode_message(&request.header)?;
        if manager.cluster.ledger().read(|state| state.volumes.get(&volume).is_some()) {
            return Err(Refusal::new(Code::Conflict, "a volume with this id already exists"));
        }
        Ok::<_, Refusal>((manager, volume))
    };
    let prepared = prepared.await;
    let Some((stream, (manager, id))) = accept_or_refuse(request, prepared).await else { return };
    let Stream { reader, mut writer } = stream;
    let outcome = Some(store(&manager, id, Box::new(reader)).await.err());
    let _ = writer.write_all(&wire::encode(&BackupProgressV1 { phase: String::new(), permille: 1000, outcome })).await;
    let _ = writer.shutdown().await;
}
