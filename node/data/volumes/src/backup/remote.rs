//! Forwards a backup request to the volume's primary and relays its progress.

use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::VolumeRecord;
use fabric::{Code, ConnectionClass, Peer, Refusal, RpcKind, Stream, StreamRequest, VolumeId, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::types::{BackUpVolume, BackupTarget};
use smartnode_backup_format::targets::StoredBackup;
use smartnode_cluster::{
    Progress, Starting, accept_or_refuse, decode_message, read_frame, require_started, require_voter,
};
use tokio::io::AsyncWriteExt;

use super::sources::UnitRequest;
use super::{check_backup_target, create_on_request};
use crate::manager::VolumeManager;

/// Requests a backup from a volume's primary and streams its progress.
pub(crate) const BACKUP: RpcKind = 366;
/// Checks a backup directory on a volume's primary. The body is a [`BackupRequestV1`] whose JSON is the path.
pub(crate) const CHECK_DIRECTORY: RpcKind = 968;

/// The field of a request's JSON that holds a [`UnitRequest`].
const UNIT_FIELD: &str = "unit";
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq)]
pub struct BackupRequestV1 {
    pub volume: VolumeId,
    /// The request, encoded as JSON so that later versions can add fields.
    pub json: Vec<u8>,
}

/// A progress message from the primary.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct BackupProgressV1 {
    pub phase: String,
    /// 0 to 1000.
    pub permille: u32,
    /// `None` while in progress; then `Some(None)` on success, or the error.
    pub outcome: Option<Option<Refusal>>,
}

records!(BackupRequestV1 = (494, 1), BackupProgressV1 = (495, 1));

/// Converts a backup's outcome to an operation result. A warning from a step after the backup becomes an error.
fn to_result(created: Result<StoredBackup, Refusal>, unit: Option<&UnitRequest>) -> Result<(), Refusal> {
    match created?.warning {
        None => Ok(()),
        Some(error) if unit.is_some() => Err(Refusal::new(Code::BackupWarning, error.message)),
        Some(error) => {
            let message = format!("backup created, but a later step failed: {}", error.message);
            Err(Refusal { message, ..error })
        }
    }
}

fn encode_request(params: &BackUpVolume, unit: Option<&UnitRequest>) -> serde_json::Result<Vec<u8>> {
    let mut json = serde_json::to_value(params)?;
    if let Some(unit) = unit {
        json[UNIT_FIELD] = serde_json::to_value(unit)?;
    }
    serde_json::to_vec(&json)
}

fn decode_request(json: &[u8]) -> serde_json::Result<(BackUpVolume, Option<UnitRequest>)> {
    let mut fields: serde_json::Map<String, serde_json::Value> = serde_json::from_slice(json)?;
    let unit = fields.remove(UNIT_FIELD).map(serde_json::from_value).transpose()?;
    Ok((serde_json::from_value(fields.into())?, unit))
}

/// Fails if a backup of the volume could not open the target. A directory is accepted unchecked if the volume has no
/// primary, or that node is down.
pub(crate) async fn check_target(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    target: &BackupTarget,
) -> Result<(), Refusal> {
    let (cluster, primary) = (&manager.cluster, volume.primary.map(|primary| primary.node));
    if !target.to.starts_with('/') || primary == Some(cluster.me()) {
        return check_backup_target(cluster, target);
    }
    let Some(primary) = primary else { return Ok(()) };
    let json = serde_json::to_vec(&target.to).map_err(|error| Refusal::internal(error.to_string()))?;
    let body = wire::encode(&BackupRequestV1 { volume: volume.id, json });
    match cluster.call(primary, CHECK_DIRECTORY, body, CALL_TIMEOUT).await {
        Err(refusal) if refusal.code == Code::Invalid => Err(refusal),
        _ => Ok(()),
    }
}

/// Serves [`CHECK_DIRECTORY`].
pub(crate) async fn serve_check(
    starting: Starting<VolumeManager>,
    peer: Peer,
    body: Vec<u8>,
) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let BackupRequestV1 { json, .. } = decode_message(&body)?;
    let to = serde_json::from_slice(&json).map_err(|error| Refusal::new(Code::Garbled, error.to_string()))?;
    check_backup_target(&require_started(&starting)?.cluster, &BackupTarget { to, ..BackupTarget::default() })?;
    Ok(Vec::new())
}

/// Backs up a volume through its primary.
///
/// # Errors
/// Fails if no backup was created or any requested step failed.
pub(crate) async fn run_on_primary(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    params: &BackUpVolume,
    progress: &Progress,
) -> Result<(), Refusal> {
    forward(manager, volume, (params, None), progress).await
}

/// Like [`run_on_primary`], and also for a part of a unit backup.
pub(super) async fn forward(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    (params, unit): (&BackUpVolume, Option<&UnitRequest>),
    progress: &Progress,
) -> Result<(), Refusal> {
    let primary = volume.primary.map(|primary| primary.node).unwrap_or_default();
    if primary == manager.cluster.me() {
        return to_result(create_on_request(manager, volume.id, (params, unit), progress).await, unit);
    }
    let json = encode_request(params, unit).map_err(|error| Refusal::internal(error.to_string()))?;
    let header = wire::encode(&BackupRequestV1 { volume: volume.id, json });
    let mut stream = manager.cluster.open_stream(primary, ConnectionClass::Bulk, BACKUP, header, OPEN_TIMEOUT).await?;
    tokio::select! {
        biased;
        // Dropping the stream makes the primary cancel the backup.
        () = progress.cancelled.cancelled() => Err(Refusal::new(Code::Cancelled, "the backup was cancelled")),
        followed = relay_progress(&mut stream, progress) => followed.map_err(|refusal| manager.cluster.with_node_names(refusal)),
    }
}

async fn relay_progress(stream: &mut Stream, progress: &Progress) -> Result<(), Refusal> {
    while let Ok(Some(frame)) = read_frame(stream).await {
        if progress.relay_bytes(&frame) {
            continue;
        }
        let BackupProgressV1 { phase, permille, outcome } = decode_message(&frame)?;
        progress.set_phase(&phase, permille);
        match outcome {
            None => {}
            Some(None) => return Ok(()),
            Some(Some(refusal)) => return Err(refusal),
        }
    }
    Err(Refusal::new(
        Code::Unreachable,
        "lost the connection to the volume's node; the backup may not have been created",
    )
    .hint("smartnode volume backups list"))
}

/// Serves [`BACKUP`] on the volume's primary.
pub(crate) async fn serve(starting: Starting<VolumeManager>, request: StreamRequest) {
    let prepared = async {
        require_voter(request.peer)?;
        let manager = require_started(&starting)?;
        let BackupRequestV1 { volume, json } = decode_message(&request.header)?;
        let unknown = |error: serde_json::Error| Refusal::new(Code::Garbled, error.to_string());
        let params = decode_request(&json)
            .map_err(unknown)
            .map_err(|refusal| refusal.hint("check that all nodes run the same version: smartnode node list"))?;
        let found = manager.cluster.ledger().read(|state| state.volumes.get(&volume).cloned());
        let found = found
            .ok_or_else(|| Refusal::new(Code::NotReady, "this node has not received the volume's configuration yet"))?;
        let progress = manager.requests.operations().begin("backup", Some(found.tenant), found.name.as_str())?;
        Ok::<_, Refusal>((manager, volume, params, progress))
    };
    let prepared = prepared.await;
    let Some((mut stream, (manager, volume, (params, unit), progress))) = accept_or_refuse(request, prepared).await
    else {
        return;
    };
    let (mut steps, mut sent_bytes) = (manager.requests.operations().watch(), None);
    let result = {
        let backup = create_on_request(&manager, volume, (&params, unit.as_ref()), &progress);
        let abandoned = stream.writer.abandoned();
        tokio::pin!(backup, abandoned);
        loop {
            tokio::select! {
                biased;
                created = &mut backup => break to_result(created, unit.as_ref()),
                () = &mut abandoned, if !progress.cancelled.is_cancelled() => progress.cancelled.cancel(),
                _ = steps.changed() => {
                    let _ = send_progress(&mut stream, &progress, None).await;
                    if let Some(frame) = progress.next_bytes_frame(&mut sent_bytes) {
                        let _ = stream.write_all(&frame).await;
                    }
                }
            }
        }
    };
    let refusal = result.err();
    let _ = send_progress(&mut stream, &progress, Some(refusal.clone())).await;
    let _ = stream.shutdown().await;
    match refusal {
        None => progress.succeed(),
        Some(refusal) => progress.fail(refusal),
    }
}

async fn send_progress(
    stream: &mut Stream,
    progress: &Progress,
    outcome: Option<Option<Refusal>>,
) -> std::io::Result<()> {
    let view = progress.view();
    let update = BackupProgressV1 { phase: view.phase, permille: view.progress_permille, outcome };
    stream.write_all(&wire::encode(&update)).await
}
