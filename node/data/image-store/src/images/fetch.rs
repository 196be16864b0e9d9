//! Transfers images between nodes. The client sends an `ImageRequestV1` and receives the image's record or an error. It
//! then sends `ChunkRequestV1`s until it has every missing chunk, and the server streams one block per chunk.
//!
//! Chunks are downloaded from several peers in parallel (`holders.rs`). The chunks with the image's file listings are
//! fetched first, since they list all other chunks. The client verifies the digests of the record and of every chunk.
//! Chunks from an interrupted fetch are kept, so the next fetch, from any peer, requests only the rest.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use fabric::human::with_causes;
use fabric::{Digest, NodeId};
use smartnode_data_io::stream::{Pipe, blocking};
use thiserror::Error;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use super::config::ImageConfig;
use super::holders::{self, ChunkRef, DownloadJob, FetchEvent, PeerError};
use super::image::{ContentV1, Image};
use super::keyed_locks::KeyedLocks;
use super::limits::*;
use super::session::Session;
use super::store::{FILE_OVERHEAD_BYTES, Store, StoreError};

/// Opens streams to peers' image servers.
#[async_trait]
pub trait Dial: Send + Sync {
    /// Opens a bulk stream, which the peer handles with [`super::Server::serve`].
    async fn open(&self, peer: NodeId) -> io::Result<Pipe>;
}

/// Why an image could not be fetched.
#[derive(Debug, Error)]
pub enum FetchError {
    #[error("image {0} not found on any node")]
    NoHolder(Digest),
    /// The fetch failed on every peer that was tried.
    #[error("failed to fetch image {digest}: {}", reasons(.failures))]
    Failed {
        digest: Digest,
        /// The nodes that were tried, with their errors.
        failures: BTreeMap<NodeId, PeerError>,
    },
    /// This node's own store failed.
    #[error("failed to store image {digest}")]
    Store {
        digest: Digest,
        #[source]
        source: StoreError,
    },
}

fn reasons(failures: &BTreeMap<NodeId, PeerError>) -> String {
    let one = |(peer, error): (&NodeId, &PeerError)| format!("from {}: {}", peer.short(), with_causes(error));
    failures.iter().take(PEERS_TRIED_MAX).map(one).collect::<Vec<_>>().join("; ")
}

/// Progress of fetching an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Bytes present on this node.
    pub bytes_done: u64,
    /// Bytes of the whole image; 0 while unknown.
    pub bytes_total: u64,
}

type ProgressCallback<'a> = &'a (dyn Fn(Progress) + Send + Sync);
/// Peers that failed to send an image, with their errors.
type Failures = BTreeMap<NodeId, PeerError>;

/// Fetches images from peers. Concurrent requests for the same image share one fetch, and at most `FETCHES_MAX` images
/// are fetched at once.
#[derive(Clone)]
pub struct Fetcher {
    store: Store,
    dial: Arc<dyn Dial>,
    slots: Arc<Semaphore>,
    locks: Arc<KeyedLocks<Digest>>,
}

impl std::fmt::Debug for Fetcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fetcher").field("store", &self.store).finish_non_exhaustive()
    }
}

impl Fetcher {
    pub fn new(store: Store, dial: Arc<dyn Dial>) -> Self {
        Fetcher { store, dial, slots: Arc::new(Semaphore::new(FETCHES_MAX)), locks: Arc::default() }
    }

    /// Ensures that this node holds the image: fetches it from `peers` unless it is here already. If it is being fetched,
    /// waits for that fetch.
    pub async fn fetch(
        &self,
        digest: Digest,
        peers: &[NodeId],
        report: ProgressCallback<'_>,
    ) -> Result<Image, FetchError> {
        let lock = self.locks.get(digest);
        let _guard = lock.lock().await;
        let store_error = |source| FetchError::Store { digest, source };
        match self.with_store_blocking(move |store| store.read_complete_image(&digest)).await {
            Ok(image) => return Ok(image),
            Err(StoreError::Missing(_) | StoreError::Damaged(_)) => {}
            Err(error) => return Err(store_error(error)),
        }
        let _slot = self.slots.acquire().await.expect("the semaphore is never closed");
        let mut failures = Failures::new();
        for pause in RETRY_DELAYS {
            tokio::time::sleep(pause).await;
            // Skip peers that gave a definite response. A retry only helps after a broken stream, or a stale connection
            // to a restarted peer.
            let retryable = |peer: &&NodeId| !failures.get(*peer).is_some_and(PeerError::is_final);
            let peers: Vec<NodeId> = peers.iter().filter(retryable).copied().collect();
            if peers.is_empty() {
                break;
            }
            if let Some(image) = self.try_peers(digest, &peers, &mut failures, report).await.map_err(store_error)? {
                return Ok(image);
            }
        }
        match failures.is_empty() {
            true => Err(FetchError::NoHolder(digest)),
            false => Err(FetchError::Failed { digest, failures }),
        }
    }

    /// Fetches only an image's record and configuration from peers. Stores nothing.
    pub async fn fetch_metadata(&self, digest: Digest, peers: &[NodeId]) -> Result<(Image, ImageConfig), FetchError> {
        let mut failures = Failures::new();
        for peer in peers {
            match holders::fetch_metadata(&*self.dial, digest, *peer).await {
                Ok(described) => return Ok(described),
                Err(error) => drop(failures.insert(*peer, error)),
            }
            if failures.values().filter(|error| !error.is_final()).count() == PEERS_TRIED_MAX {
                break;
            }
        }
        match failures.is_empty() {
            true => Err(FetchError::NoHolder(digest)),
            false => Err(FetchError::Failed { digest, failures }),
        }
    }

    /// Finds the first peer that has the image, and downloads from it and the peers after it in the list. Returns
    /// `None` if they did not deliver the whole image.
    async fn try_peers(
        &self,
        digest: Digest,
        peers: &[NodeId],
        failures: &mut Failures,
        report: ProgressCallback<'_>,
    ) -> Result<Option<Image>, StoreError> {
        // Most nodes lack the image and report that immediately, so such a response does not count as an attempt.
        let mut tried = 0;
        for (index, peer) in peers.iter().enumerate() {
            if tried == PEERS_TRIED_MAX {
                break;
            }
            match holders::open(&*self.dial, digest, *peer).await {
                Ok((image, pipe)) => {
                    let others = peers.iter().skip(index + 1).take(PEERS_TRIED_MAX).copied().collect();
                    let complete = self.download(digest, &image, (*peer, pipe), others, failures, report).await?;
                    return Ok(complete.then_some(image));
                }
                Err(error) => {
                    tracing::debug!(?digest, ?peer, %error, "failed to fetch the image from a peer");
                    tried += usize::from(!error.is_final());
                    failures.insert(*peer, error);
                }
            }
        }
        Ok(None)
    }

    /// Downloads an image's missing chunks and stores the image. Returns false if some chunks could not be fetched.
    async fn download(
        &self,
        digest: Digest,
        image: &Image,
        (peer, pipe): (NodeId, Pipe),
        mut others: Vec<NodeId>,
        failures: &mut Failures,
        report: ProgressCallback<'_>,
    ) -> Result<bool, StoreError> {
        let (mut first, mut session) = (Some((peer, pipe)), self.store.session());
        if let Image::V2(root) = image {
            let metadata_chunks: BTreeMap<Digest, usize> =
                root.contents().flat_map(ContentV1::chunks_with_lengths).collect();
            let (resumed, needed) =
                with_session(session, move |session| Ok(missing_chunks(session, metadata_chunks))).await?;
            let job = DownloadJob::new(digest, self.dial.clone(), needed, &others);
            let (resumed, complete) = download_chunks(job, first.take(), resumed, failures, &mut |_| ()).await?;
            if !complete {
                return Ok(false);
            }
            session = resumed;
            others.insert(0, peer);
        }
        let owned_image = image.clone();
        let (session, (needed, bytes_total)) = with_session(session, move |session| {
            let chunks = session.store().image_chunks(&owned_image)?;
            let bytes: u64 = chunks.values().map(|length| *length as u64).sum();
            Ok((missing_chunks(session, chunks), bytes))
        })
        .await?;
        let missing: u64 = needed.iter().map(|(_, length)| *length as u64).sum();
        // Estimate the unpacked size as the smaller of two upper bounds: `bytes_total` excludes holes, and the image
        // size excludes files hidden by later layers.
        let unpacked = match self.store.rootfs_path(&image.rootfs_name(&digest)).exists() {
            true => 0,
            false => bytes_total.min(image.size_bytes()) + (image.entry_count() * FILE_OVERHEAD_BYTES) as u64,
        };
        self.store.check_space(missing + (needed.len() * FILE_OVERHEAD_BYTES) as u64 + unpacked)?;
        let mut bytes_done = bytes_total - missing;
        let mut on_progress = |bytes| {
            bytes_done += bytes;
            report(Progress { bytes_done, bytes_total });
        };
        let job = DownloadJob::new(digest, self.dial.clone(), needed, &others);
        let (session, complete) = download_chunks(job, first, session, failures, &mut on_progress).await?;
        if complete {
            let finished = image.clone();
            self.with_store_blocking(move |_| session.finish(&finished)).await?;
        }
        Ok(complete)
    }

    async fn with_store_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = self.store.clone();
        let done = blocking(move || work(&store)).await;
        done.map_err(|source| StoreError::Io { path: self.store.root().to_owned(), source })?
    }
}

/// Downloads chunks from several peers in parallel and stores them. Returns false if some are missing; received chunks
/// are kept.
async fn download_chunks(
    job: DownloadJob,
    mut first: Option<(NodeId, Pipe)>,
    mut session: Session,
    failures: &mut Failures,
    on_progress: &mut (dyn FnMut(u64) + Send),
) -> Result<(Session, bool), StoreError> {
    let (mut missing, bytes) = job.pending();
    let (sender, mut receiver) = mpsc::channel(RECEIVE_QUEUE_MAX);
    let (job, mut streams) = (Arc::new(job), JoinSet::new());
    for _ in 0..(bytes / REQUEST_BYTES_MAX + 1).min(PARALLEL_PEERS_MAX) {
        streams.spawn(holders::download(job.clone(), first.take(), sender.clone()));
    }
    drop(sender);
    let mut batch = Vec::new();
    while receiver.recv_many(&mut batch, RECEIVE_QUEUE_MAX).await > 0 {
        let mut chunks = Vec::new();
        for item in batch.drain(..) {
            match item {
                FetchEvent::Chunk(digest, content) => chunks.push((digest, content)),
                FetchEvent::Failed(peer, error) => drop(failures.insert(peer, error)),
            }
        }
        missing -= chunks.len();
        let bytes: usize = chunks.iter().map(|(_, content)| content.len()).sum();
        (session, _) = with_session(session, move |session| {
            chunks.into_iter().try_for_each(|(digest, content)| session.put_verified(digest, &content))
        })
        .await?;
        if bytes > 0 {
            on_progress(bytes as u64);
        }
    }
    // Commit even when incomplete: the next peer is then asked only for the missing chunks.
    (session, _) = with_session(session, Session::commit).await?;
    Ok((session, missing == 0))
}

/// Runs `work` with the session on a blocking thread. Returns the session together with the result.
async fn with_session<T: Send + 'static>(
    mut session: Session,
    work: impl FnOnce(&mut Session) -> Result<T, StoreError> + Send + 'static,
) -> Result<(Session, T), StoreError> {
    let root = session.store().root().to_owned();
    let done = blocking(move || {
        let value = work(&mut session)?;
        Ok::<_, StoreError>((session, value))
    })
    .await;
    done.map_err(|source| StoreError::Io { path: root, source })?
}

/// Returns the chunks that are not stored locally, and pins the others for the session's lifetime.
fn missing_chunks(session: &mut Session, chunks: BTreeMap<Digest, usize>) -> Vec<ChunkRef> {
    chunks.into_iter().filter(|(digest, length)| !session.pin_and_check(digest, *length)).collect()
}
