//! Copies files out of a snapshot or backup, as a tar archive in the frames of `machine cp`.
//!
//! A snapshot is read on its node. A backup is read by the voter that serves the request, so its key stays there.

use std::io::{self, BufWriter, Write};
use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::{Name, VolumePrimary, VolumeRecord};
use fabric::{Code, ConnectionClass, Refusal, RpcKind, StreamRequest, VolumeId, wire};
use parking_lot::Mutex;
use smartnode_api_types::backend::Duplex;
use smartnode_api_types::frames::{ExecFrame, FRAME_PAYLOAD_BYTES_MAX};
use smartnode_api_types::types::CopyVolumeFiles;
use smartnode_cluster::{Cluster, Starting, accept_or_refuse, decode_message, require_started, require_voter};
use smartnode_data_io::stream::blocking;
use smartnode_volume_store::ext4::{self, Device, ImageFile};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::remote::BackupRequestV1;
use crate::manager::VolumeManager;

/// Streams files from a snapshot's node. The header is a [`BackupRequestV1`] whose JSON is a [`CopyVolumeFiles`].
pub(crate) const COPY_FILES: RpcKind = 1080;

/// Each copy occupies a thread, and may cache blocks of a backup.
const COPIES_MAX: usize = 8;
const TENANT_COPIES_MAX: usize = 2;
/// Clients give up after 20 s without a frame.
const HEARTBEAT: Duration = Duration::from_secs(5);
/// A client that reads nothing for this long loses its copy.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const QUEUED_FRAMES: usize = 8;

/// The tenant of each running copy. The limits protect the threads and memory of the process.
static RUNNING: Mutex<Vec<Name>> = Mutex::new(Vec::new());

/// Permits one copy until it is dropped.
pub(crate) struct CopySlot(Name);

impl CopySlot {
    pub(crate) fn acquire(tenant: &Name) -> Result<Self, Refusal> {
        let mut running = RUNNING.lock();
        if running.len() >= COPIES_MAX || running.iter().filter(|it| *it == tenant).count() >= TENANT_COPIES_MAX {
            let message =
                format!("too many file copies: the limit is {TENANT_COPIES_MAX} per tenant, and {COPIES_MAX} in all");
            return Err(Refusal::new(Code::Busy, message).hint("try again after another copy finishes"));
        }
        running.push(tenant.clone());
        Ok(CopySlot(tenant.clone()))
    }
}

impl Drop for CopySlot {
    fn drop(&mut self) {
        let mut running = RUNNING.lock();
        if let Some(index) = running.iter().position(|tenant| *tenant == self.0) {
            running.swap_remove(index);
        }
    }
}

/// Passes the archive from its thread to the stream.
struct FrameSender(mpsc::Sender<Vec<u8>>);

impl Write for FrameSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(FRAME_PAYLOAD_BYTES_MAX);
        self.0.blocking_send(bytes[..count].to_vec()).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns early if the client is gone. That closes the channel, which cancels the packing.
async fn relay(mut payloads: mpsc::Receiver<Vec<u8>>, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    while let Some(payload) = timeout(HEARTBEAT, payloads.recv()).await.unwrap_or_else(|_| Some(Vec::new())) {
        timeout(STALL_TIMEOUT, ExecFrame::Stdout(payload).write(to)).await??;
    }
    Ok(())
}

/// A copy that is ready to start.
pub(crate) struct FileCopy {
    pub slot: CopySlot,
    pub device: Box<dyn Device + Send>,
    pub path: String,
    pub follow: bool,
    /// For a snapshot, whose file may be emptied once it is deleted or has moved.
    pub snapshot: Option<(VolumeId, VolumePrimary)>,
}

impl FileCopy {
    /// Runs the copy in the background, and returns its stream.
    pub(crate) fn start(self, cluster: &Cluster) -> Duplex {
        let (near, far) = tokio::io::duplex(2 * FRAME_PAYLOAD_BYTES_MAX);
        tokio::spawn(self.run(cluster.clone(), far));
        Box::new(near)
    }

    async fn run(self, cluster: Cluster, mut to: impl AsyncWrite + Unpin) {
        let FileCopy { slot, mut device, path, follow, snapshot } = self;
        let (sender, payloads) = mpsc::channel(QUEUED_FRAMES);
        let packing = blocking(move || {
            let _slot = slot;
            let archive = BufWriter::with_capacity(FRAME_PAYLOAD_BYTES_MAX, FrameSender(sender.clone()));
            ext4::pack(&mut *device, (&path, follow), archive, &|| sender.is_closed())
        });
        let (packed, relayed) = tokio::join!(packing, relay(payloads, &mut to));
        if relayed.is_err() {
            return;
        }
        let last = match packed.flatten() {
            _ if snapshot.is_some_and(|(id, primary)| readable_primary(&cluster, id) != Some(primary)) => {
                ExecFrame::Failed("the snapshot was deleted or moved during the copy".into())
            }
            Ok(()) => ExecFrame::Exit(0),
            // The path in the message can be longer than a frame.
            Err(error) => ExecFrame::Failed(error.to_string().chars().take(FRAME_PAYLOAD_BYTES_MAX / 4).collect()),
        };
        let _ = timeout(STALL_TIMEOUT, last.write(&mut to)).await;
        let _ = to.shutdown().await;
    }
}

/// The primary of a snapshot, if it has the complete content.
fn readable_primary(cluster: &Cluster, id: VolumeId) -> Option<VolumePrimary> {
    cluster.ledger().read(|state| {
        let snapshot = state.volumes.get(&id).filter(|volume| volume.snapshot_of.is_some() && !volume.deleted)?;
        snapshot.primary.filter(|primary| primary.settled && !primary.lost)
    })
}

fn not_ready() -> Refusal {
    Refusal::new(Code::Conflict, "the snapshot is incomplete, lost or moving").hint("smartnode snapshot list")
}

async fn open_local(manager: &VolumeManager, id: VolumeId, request: CopyVolumeFiles) -> Result<FileCopy, Refusal> {
    let cluster = &manager.cluster;
    let primary = readable_primary(cluster, id).filter(|primary| primary.node == cluster.me());
    let tenant = cluster.ledger().read(|state| state.volumes.get(&id).map(|volume| volume.tenant.clone()));
    let (Some(primary), Some(tenant), Some(image)) = (primary, tenant, manager.store.image_path(id)) else {
        return Err(not_ready());
    };
    let slot = CopySlot::acquire(&tenant)?;
    if let Some(damage) = manager.store.damage(id).await {
        return Err(Refusal::new(Code::Damaged, format!("the snapshot is damaged: {}", damage.reason)));
    }
    let opened = blocking(move || ImageFile::open(&image)).await.flatten();
    let device = opened.map_err(|error| Refusal::new(Code::Volume, format!("failed to open the snapshot: {error}")))?;
    let CopyVolumeFiles { path, follow, .. } = request;
    Ok(FileCopy { slot, device: Box::new(device), path, follow, snapshot: Some((id, primary)) })
}

/// Starts to copy files out of a snapshot on any node.
pub(crate) async fn copy_from_snapshot(
    manager: &VolumeManager,
    snapshot: &VolumeRecord,
    request: CopyVolumeFiles,
) -> Result<Duplex, Refusal> {
    let cluster = &manager.cluster;
    let node = readable_primary(cluster, snapshot.id).ok_or_else(not_ready)?.node;
    if node == cluster.me() {
        return Ok(open_local(manager, snapshot.id, request).await?.start(cluster));
    }
    let json = serde_json::to_vec(&request).map_err(|error| Refusal::internal(error.to_string()))?;
    let header = wire::encode(&BackupRequestV1 { volume: snapshot.id, json });
    let stream = cluster.open_stream(node, ConnectionClass::Bulk, COPY_FILES, header, CALL_TIMEOUT).await?;
    Ok(Box::new(stream))
}

/// Serves [`COPY_FILES`].
pub(crate) async fn serve(starting: Starting<VolumeManager>, request: StreamRequest) {
    let prepared = async {
        require_voter(request.peer)?;
        let manager = require_started(&starting)?;
        let BackupRequestV1 { volume, json } = decode_message(&request.header)?;
        let files: CopyVolumeFiles =
            serde_json::from_slice(&json).map_err(|error| Refusal::new(Code::Garbled, error.to_string()))?;
        // The sender may have seen the snapshot become ready before this node.
        if readable_primary(&manager.cluster, volume).is_none() {
            manager.cluster.ledger().linearizable().await?;
        }
        let copy = open_local(&manager, volume, files).await?;
        Ok::<_, Refusal>((manager.cluster.clone(), copy))
    };
    let prepared = prepared.await;
    let Some((stream, (cluster, copy))) = accept_or_refuse(request, prepared).await else { return };
    copy.run(cluster, stream).await;
}
