//! Cluster backups in the `smartnode_backup_format` format, created on request or by the leader on a schedule.

mod schedule;

use std::collections::BTreeSet;
use std::sync::Arc;

use fabric::model::MachineOptions;
use fabric::{Code, Digest, Refusal, wire};
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use raft_store::limits::MIN_LEVEL;
use raft_store::snapshot::{CaKeys, to_records};
use raft_store::state::State;
use smartnode_api_types::failure::Failure;
use smartnode_backup_format::{BackupChunk, BackupEnd, BackupEntriesV1, BackupEntryV1, BackupHeader, BackupStores};
use smartnode_cluster::{MergeStore, Requests, StoreEntry};
use smartnode_images::{ImageService, referenced_images};
use smartnode_kv::Replica;
use tokio::sync::mpsc;

/// Frames that are buffered for a slow client.
const FRAMES_BUFFERED: usize = 4;

/// Creates cluster backups and serves the recovery API.
pub struct ClusterBackups {
    pub(crate) requests: Requests,
    images: Arc<ImageService>,
    kv: Replica,
}

impl ClusterBackups {
    pub fn new(requests: Requests, images: Arc<ImageService>, kv: Replica) -> Arc<Self> {
        Arc::new(ClusterBackups { requests, images, kv })
    }
}

/// The images whose content a backup includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ImageScope {
    All,
    WithoutRegistry,
    None,
}

impl ImageScope {
    /// Converts the fields of a request or schedule.
    pub(crate) fn new(images: bool, no_images: bool) -> Result<Self, Failure> {
        match (images, no_images) {
            (true, true) => Err(Failure::invalid("no_images", "true", "false if images is true")),
            (true, false) => Ok(ImageScope::All),
            (false, false) => Ok(ImageScope::WithoutRegistry),
            (false, true) => Ok(ImageScope::None),
        }
    }

    fn digests(self, state: &State) -> BTreeSet<Digest> {
        match self {
            ImageScope::All => referenced_images(state),
            ImageScope::WithoutRegistry => state.images_without_registry(),
            ImageScope::None => BTreeSet::new(),
        }
    }
}

/// Whether apps have data in key-value stores, or may write some.
fn has_stores(state: &State, kv: &Replica) -> bool {
    let uses_kv = |options: &MachineOptions| !options.kv.is_empty();
    kv.is_created()
        || state.machines.values().any(|machine| uses_kv(&machine.spec.options))
        || state.services.values().any(|service| uses_kv(&service.spec.machine.options))
}

/// Backs up this node's ledger replica, the merge store, all key-value stores and the content of `images`.
///
/// # Errors
/// Fails if this node has only part of the ledger.
pub(crate) async fn create(
    backups: &ClusterBackups,
    images: ImageScope,
) -> Result<BoxStream<'static, Vec<u8>>, Failure> {
    let (cluster, kv) = (backups.requests.cluster(), &backups.kv);
    // Without a quorum, back up the possibly stale local replica anyway, since a backup is most needed then.
    let current = cluster.ledger().linearizable().await.is_ok();
    let (index, state) = cluster.ledger().read_at(|index, state| (index, state.clone()));
    if state.cas.values().all(|ca| ca.key_pkcs8.is_none()) {
        let refusal = Refusal::new(Code::Spare, "this node does not have a full ledger replica");
        return Err(refusal.hint("run the command on a voter (see `smartnode status`)").into());
    }
    let kv = has_stores(&state, kv).then(|| kv.clone());
    // A restarted node's replica can still show an earlier level.
    let level = state.settings.feature_level.max(MIN_LEVEL);
    let header = BackupHeader {
        cluster: cluster.id(),
        readable_by: format!("{}.{}.0", level / 1_000, level % 1_000),
        created_ms: cluster.ledger().now_ms(),
        node: cluster.name().clone(),
        epoch: state.settings.epoch,
        term: cluster.ledger().status().term,
        index,
        is_current: current,
        includes_images: images != ImageScope::None,
    };
    let (frames, receiver) = mpsc::channel(FRAMES_BUFFERED);
    let (image_service, merge_store) = (backups.images.clone(), cluster.merge_store().clone());
    tokio::spawn(async move {
        let out = FrameSink { frames, count: 0, hash: blake3::Hasher::new() };
        if write_backup(out, &header, &state, (&image_service, images), &merge_store, kv).await.is_none() {
            tracing::warn!("client disconnected before the backup finished");
        }
    });
    Ok(stream::unfold(receiver, |mut receiver| async move { Some((receiver.recv().await?, receiver)) }).boxed())
}

/// Sends the frames of a backup to its receiver, and counts and hashes them.
struct FrameSink {
    frames: mpsc::Sender<Vec<u8>>,
    count: u64,
    hash: blake3::Hasher,
}

impl FrameSink {
    /// Sends one frame. Returns `None` if the receiver has been dropped.
    async fn put(&mut self, frame: Vec<u8>) -> Option<()> {
        self.count += 1;
        self.hash.update(&frame);
        self.frames.send(frame).await.ok()
    }
}

/// Sends all frames of a backup. Returns `None` if the receiver has been dropped.
async fn write_backup(
    mut out: FrameSink,
    header: &BackupHeader,
    state: &State,
    (images, scope): (&ImageService, ImageScope),
    merge_store: &MergeStore,
    kv: Option<Replica>,
) -> Option<()> {
    out.put(wire::encode(header)).await?;
    for record in to_records(state, CaKeys::With) {
        out.put(record).await?;
    }
    let (mut missing, mut sent) = (Vec::new(), BTreeSet::new());
    for image in scope.digests(state) {
        // Try the local chunks first, since a fetch also unpacks the image.
        let included = put_image(&mut out, image, &mut sent, images).await?
            || (images.ensure_image(image).await.is_ok() && put_image(&mut out, image, &mut sent, images).await?);
        if !included {
            tracing::warn!(%image, "failed to fetch an image from any node; omitting it from the backup");
            missing.push(image);
        }
    }
    let mut problems = Vec::new();
    if let Err(refusal) = put_entries(&mut out, merge_store).await {
        problems.push(format!("failed to read bills and sink queues: {refusal}"));
    }
    if let Some(kv) = &kv {
        problems.extend(put_stores(&mut out, kv).await?.err().map(|refusal| refusal.message));
    }
    if kv.is_some() || !problems.is_empty() {
        let problem = (!problems.is_empty()).then(|| problems.join("; "));
        out.put(wire::encode(&BackupStores { problem })).await?;
    }
    let end =
        BackupEnd { frame_count: out.count, digest: Digest(*out.hash.finalize().as_bytes()), missing_images: missing };
    out.frames.send(wire::encode(&end)).await.ok()
}

/// Sends the merge store, or stops early if the receiver has been dropped. The store is read after the ledger, so it
/// has any bill lines that the ledger has released.
async fn put_entries(out: &mut FrameSink, store: &MergeStore) -> Result<(), Refusal> {
    let convert =
        |it: StoreEntry| BackupEntryV1 { key: it.key, version: it.version, expires_ms: it.expires_ms, value: it.value };
    let mut reader = store.reader("").await?;
    while let Some(page) = reader.next_page().await? {
        let frame = wire::encode(&BackupEntriesV1(page.into_iter().map(convert).collect()));
        if out.put(frame).await.is_none() {
            break;
        }
    }
    Ok(())
}

/// Sends the content of all key-value stores. Returns `None` if the receiver has been dropped.
async fn put_stores(out: &mut FrameSink, kv: &Replica) -> Option<Result<(), Refusal>> {
    let mut contents = match kv.export().await {
        Ok(contents) => contents,
        Err(refusal) => return Some(Err(refusal)),
    };
    loop {
        match contents.next_part().await {
            Ok(Some(part)) => {
                for frame in part.into_frames() {
                    out.put(frame).await?;
                }
            }
            Ok(None) => return Some(Ok(())),
            Err(refusal) => return Some(Err(refusal)),
        }
    }
}

/// Sends an image's record and those of its chunks that are not in `sent`. Returns `Some(false)` if part of the image
/// is missing locally, and `None` if the receiver is gone.
async fn put_image(
    out: &mut FrameSink,
    image: Digest,
    sent: &mut BTreeSet<Digest>,
    images: &ImageService,
) -> Option<bool> {
    let Ok((record, mut chunks)) = images.store().record_and_chunk_digests(image).await else { return Some(false) };
    chunks.retain(|digest| !sent.contains(digest));
    for digest in chunks {
        let Ok(data) = images.store().read_chunk(digest).await else { return Some(false) };
        out.put(wire::encode(&BackupChunk { data })).await?;
        sent.insert(digest);
    }
    out.put(record).await?;
    Some(true)
}
