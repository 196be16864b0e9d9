//! Downloads chunks in parallel from the peers that hold an image, using a shared work list.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use fabric::{Code, Digest, NodeId};
use parking_lot::Mutex;
use smartnode_data_io::stream::{
    self, ChunkRequestV1, IDLE_TIMEOUT, Pipe, StreamError, read_block, read_frame, write_record,
};
use thiserror::Error;
use tokio::sync::mpsc;

use super::config::ImageConfig;
use super::fetch::Dial;
use super::image::{Image, ImageError};
use super::limits::*;
use super::manifest::ImageRequestV1;

/// A chunk and its length.
pub(crate) type ChunkRef = (Digest, usize);

/// Why a peer did not send the image.
#[derive(Debug, Error)]
pub enum PeerError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// The peer sent the record of a different image.
    #[error("the peer sent the wrong image")]
    WrongImage,
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error("chunk {0:?} not found on the peer")]
    Chunk(Digest),
}

impl From<io::Error> for PeerError {
    fn from(error: io::Error) -> Self {
        PeerError::Stream(error.into())
    }
}

impl PeerError {
    /// Whether the peer gave a definite response, so that a retry would not help.
    pub fn is_final(&self) -> bool {
        match self {
            PeerError::Stream(StreamError::Refused(refusal)) => refusal.code != Code::Busy,
            PeerError::Stream(_) => false,
            PeerError::WrongImage | PeerError::Image(_) | PeerError::Chunk(_) => true,
        }
    }
}

/// Opens a stream to a peer that holds the image, and reads the image's record.
pub(crate) async fn open(dial: &dyn Dial, digest: Digest, peer: NodeId) -> Result<(Image, Pipe), PeerError> {
    let dialled = tokio::time::timeout(DIAL_TIMEOUT, dial.open(peer)).await;
    let mut pipe = dialled.map_err(|_| StreamError::Idle(DIAL_TIMEOUT))??;
    write_record(&mut pipe.writer, &ImageRequestV1 { digest }).await?;
    stream::flush(&mut pipe.writer).await?;
    let frame = read_frame(&mut pipe.reader, IDLE_TIMEOUT).await?;
    let frame = frame.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
    stream::check_not_refused(&frame)?;
    if Digest::of(&frame) != digest {
        return Err(PeerError::WrongImage);
    }
    Ok((Image::decode(&frame)?, pipe))
}

/// Fetches only an image's record and configuration from a peer.
pub(crate) async fn fetch_metadata(
    dial: &dyn Dial,
    digest: Digest,
    peer: NodeId,
) -> Result<(Image, ImageConfig), PeerError> {
    let (image, mut pipe) = open(dial, digest, peer).await?;
    let config = match &image {
        Image::V1(manifest) => ImageConfig::from_manifest(manifest),
        Image::V2(root) => {
            let chunks = root.config.chunks.clone();
            write_record(&mut pipe.writer, &ChunkRequestV1 { chunks }).await?;
            stream::flush(&mut pipe.writer).await?;
            let mut json = Vec::new();
            for chunk in &root.config.chunks {
                json.extend(read_block(&mut pipe.reader, chunk).await?.ok_or(PeerError::Chunk(*chunk))?);
            }
            // A configuration that cannot be read counts as empty.
            ImageConfig::parse(&json).unwrap_or_default()
        }
    };
    // Everything was received, so a failure to close the stream is harmless.
    let _ = stream::finish(&mut pipe.writer).await;
    Ok((image, config))
}

pub(crate) enum FetchEvent {
    /// A chunk and its expected digest.
    Chunk(Digest, Vec<u8>),
    /// A peer failed to send all requested chunks.
    Failed(NodeId, PeerError),
}

/// The chunks to fetch, and the peers to fetch them from.
pub(crate) struct DownloadJob {
    digest: Digest,
    dial: Arc<dyn Dial>,
    /// Chunks that no stream has requested yet.
    pending: Mutex<Vec<ChunkRef>>,
    /// Peers that may hold the image and have not been tried yet.
    untried_peers: Mutex<VecDeque<NodeId>>,
}

impl DownloadJob {
    /// `others` are additional peers to try.
    pub(crate) fn new(digest: Digest, dial: Arc<dyn Dial>, chunks: Vec<ChunkRef>, others: &[NodeId]) -> Self {
        DownloadJob {
            digest,
            dial,
            pending: Mutex::new(chunks),
            untried_peers: Mutex::new(others.iter().copied().collect()),
        }
    }

    /// Number and total bytes of the chunks that no stream has requested yet.
    pub(crate) fn pending(&self) -> (usize, usize) {
        let open = self.pending.lock();
        (open.len(), open.iter().map(|(_, length)| length).sum())
    }

    /// The next chunks to request in one message.
    fn next_batch(&self) -> Vec<ChunkRef> {
        let mut pending = self.pending.lock();
        let mut bytes = 0;
        let fits = |(_, length): &&ChunkRef| {
            bytes += length;
            bytes <= REQUEST_BYTES_MAX
        };
        let count = pending.iter().rev().take(REQUEST_CHUNKS_MAX).take_while(fits).count();
        let rest = pending.len() - count;
        pending.split_off(rest)
    }

    fn next_peer(&self) -> Option<NodeId> {
        if self.pending.lock().is_empty() { None } else { self.untried_peers.lock().pop_front() }
    }

    /// Fetches chunks over one stream until none is left. Chunks that the peer did not send go back to the list.
    async fn download_from(&self, pipe: &mut Pipe, sender: &mpsc::Sender<FetchEvent>) -> Result<(), PeerError> {
        let mut in_flight = VecDeque::new();
        let result = self.request_chunks(pipe, sender, &mut in_flight).await;
        self.pending.lock().extend(in_flight);
        result
    }

    async fn request_chunks(
        &self,
        pipe: &mut Pipe,
        sender: &mpsc::Sender<FetchEvent>,
        in_flight: &mut VecDeque<ChunkRef>,
    ) -> Result<(), PeerError> {
        let mut in_flight_bytes = 0;
        loop {
            // The next chunks are requested early, so that the peer always has something to send.
            let needs_more = in_flight_bytes <= PIPELINE_BYTES && in_flight.len() <= PIPELINE_CHUNKS;
            let more = if needs_more { self.next_batch() } else { Vec::new() };
            if !more.is_empty() {
                in_flight_bytes += more.iter().map(|(_, length)| length).sum::<usize>();
                let chunks = more.iter().map(|(digest, _)| *digest).collect();
                in_flight.extend(more);
                write_record(&mut pipe.writer, &ChunkRequestV1 { chunks }).await?;
                stream::flush(&mut pipe.writer).await?;
                continue;
            }
            let Some((digest, length)) = in_flight.front().copied() else { break };
            let content = read_block(&mut pipe.reader, &digest).await?.ok_or(PeerError::Chunk(digest))?;
            in_flight.pop_front();
            in_flight_bytes -= length;
            if sender.send(FetchEvent::Chunk(digest, content)).await.is_err() {
                return Ok(());
            }
        }
        // Everything was received, so a failure to close the stream is harmless.
        let _ = stream::finish(&mut pipe.writer).await;
        Ok(())
    }
}

/// Downloads chunks from `first`, and switches to the next untried peer after each failure. Returns when no chunks or
/// no peers remain.
pub(crate) async fn download(
    job: Arc<DownloadJob>,
    mut first: Option<(NodeId, Pipe)>,
    sender: mpsc::Sender<FetchEvent>,
) {
    loop {
        let (peer, opened) = match first.take() {
            Some((peer, pipe)) => (peer, Ok(pipe)),
            None => {
                let Some(peer) = job.next_peer() else { return };
                (peer, open(&*job.dial, job.digest, peer).await.map(|(_, pipe)| pipe))
            }
        };
        let result = match opened {
            Ok(mut pipe) => job.download_from(&mut pipe, &sender).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => return,
            Err(error) => {
                tracing::debug!(image = ?job.digest, ?peer, %error, "failed to fetch image chunks from a peer");
                if sender.send(FetchEvent::Failed(peer, error)).await.is_err() {
                    return;
                }
            }
        }
    }
}
