//! The destination's side of a transfer: receive each manifest, request the missing blocks, write them, and report when the
//! layer is prepared.

use std::path::Path;

use fabric::wire::{self, Record, WireError};
use fabric::{Code, Digest, MachineId, MoveId, NodeCapacity, Refusal, human};
use smartnode_data_io::stream::{self, IDLE_TIMEOUT, StreamError, blocking, read_block, read_frame, write_record};
use smartnode_data_io::tree::entry::{Layer, LayerError, LayerKindV1, LayerPageV1, LimitCounter, block_len, check};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};

use super::limits::{BUSY_TIMEOUT, FLUSH_TIMEOUT, MISSING_PAGE_MAX};
use super::messages::*;
use super::staging::{Staging, StagingError};
use super::{PreparedLayer, Progress, ProgressCallback};

/// Why a layer could not be received. The blocks that arrived stay staged, so that another stream of the same move can
/// resume.
#[derive(Debug, Error)]
pub enum ReceiveError {
    #[error("failed to receive the disk layer")]
    Stream(#[from] StreamError),
    /// The source's manifest is invalid.
    #[error("invalid disk layer")]
    Layer(#[from] LayerError),
    /// The layer cannot be written.
    #[error("failed to store the disk layer")]
    Staging(#[from] StagingError),
    /// The layer would leave the node too little disk space.
    #[error("{}", fabric::reason!(NoSpaceOnDestination, human::bytes(*.needed), NodeCapacity::bytes(*.available)))]
    NoSpace {
        /// Bytes of content still to receive.
        needed: u64,
        /// Bytes that may be received.
        available: u64,
    },
    /// The source ended the stream before the last pass.
    #[error("the source node closed the stream before the final disk sync")]
    Ended,
}

impl From<std::io::Error> for ReceiveError {
    fn from(error: std::io::Error) -> Self {
        ReceiveError::Stream(error.into())
    }
}

impl From<WireError> for ReceiveError {
    fn from(error: WireError) -> Self {
        ReceiveError::Stream(error.into())
    }
}

/// Reads the move and machine ids from a new stream. The caller must check them against the ledger before [`receive`].
pub async fn accept(reader: &mut (impl AsyncRead + Unpin)) -> Result<(MoveId, MachineId), ReceiveError> {
    let open: TransferOpenV1 = stream::read_record(reader, IDLE_TIMEOUT).await?;
    Ok((open.id, open.machine))
}

/// Refuses a transfer; the source gets the reason.
pub async fn refuse(writer: &mut (impl AsyncWrite + Unpin), refusal: Refusal) -> Result<(), StreamError> {
    write_record(writer, &refusal).await?;
    stream::finish(writer).await
}

/// Receives the layer of move `id` into `<root>/<id>` until it is prepared: verified, complete and on disk. Errors are
/// also sent to the source.
///
/// The `space` callback takes the number of bytes still to receive and returns the number available, or `None` if
/// unknown. It is called before each block, since other processes also write to the disk.
pub async fn receive(
    (reader, writer): (&mut (impl AsyncRead + Unpin), &mut (impl AsyncWrite + Unpin)),
    root: &Path,
    id: MoveId,
    mut space: impl FnMut(u64) -> Option<u64>,
    report: ProgressCallback,
) -> Result<PreparedLayer, ReceiveError> {
    let result = receive_passes(reader, writer, (root, id), &mut space, report).await;
    if let Err(error) = &result {
        let code = match error {
            ReceiveError::NoSpace { .. } => Code::DiskFull,
            ReceiveError::Staging(StagingError::Io { source, .. })
                if source.kind() == std::io::ErrorKind::StorageFull =>
            {
                Code::DiskFull
            }
            ReceiveError::Layer(_) => Code::LayerRefused,
            _ => Code::TransferFailed,
        };
        // Best effort: the stream itself may have failed.
        let _ = refuse(writer, Refusal::new(code, error_chain(error))).await;
    }
    result
}

/// The error with its causes, as text for the source.
fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ").chars().take(500).collect()
}

async fn receive_passes(
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
    (root, id): (&Path, MoveId),
    space: &mut impl FnMut(u64) -> Option<u64>,
    report: ProgressCallback,
) -> Result<PreparedLayer, ReceiveError> {
    let root_dir = root.to_owned();
    let mut staging = blocking(move || Staging::open(&root_dir, id)).await??;
    let mut received = 0;
    write_record(writer, &TransferReadyV1 { blocks_held: staging.blocks_held() }).await?;
    stream::flush(writer).await?;
    loop {
        let (layer, end) = read_layer(reader).await?;
        let wanted = layer.clone();
        let missing;
        (staging, missing) = blocking(move || {
            let missing = staging.begin_pass(layer);
            (staging, missing)
        })
        .await?;
        let missing = missing?;
        let needed = missing_bytes(&wanted, &missing);
        check_space(needed, space)?;
        send_missing(writer, &missing).await?;
        let bytes;
        (staging, bytes) = receive_blocks(reader, staging, &wanted, &missing, end, (space, &report)).await?;
        received += bytes;
        let prepared;
        (staging, prepared) = blocking(move || {
            let prepared = if end.last { staging.prepare().map(Some) } else { staging.end_pass().map(|()| None) };
            (staging, prepared)
        })
        .await?;
        let prepared = prepared?;
        // Sent only after the flush, because the source takes this message to mean that the data is durable.
        write_record(writer, &PassDoneV1 { pass: end.pass, prepared }).await?;
        stream::flush(writer).await?;
        if let Some(digest) = prepared {
            stream::finish(writer).await?;
            return Ok(PreparedLayer { digest, sent_bytes: received, passes: Vec::new() });
        }
    }
}

/// Reads the pages of a manifest and checks them.
async fn read_layer(reader: &mut (impl AsyncRead + Unpin)) -> Result<(Layer, LayerEndV1), ReceiveError> {
    let mut entries = Vec::new();
    let mut tally = LimitCounter::default();
    let mut hasher = blake3::Hasher::new();
    // The time-out is long, since the source reads the whole layer before it sends the first page.
    let mut timeout = BUSY_TIMEOUT;
    loop {
        let frame = read_frame(reader, timeout).await?.ok_or(ReceiveError::Ended)?;
        timeout = FLUSH_TIMEOUT;
        let (header, _) = wire::verify(&frame)?;
        if header.kind == LayerPageV1::TYPE {
            let page: LayerPageV1 = stream::decode(&frame)?;
            // Bounds are checked page by page, so that a hostile source cannot fill the memory.
            page.entries.iter().try_for_each(|entry| tally.add(entry))?;
            hasher.update(&frame);
            entries.extend(page.entries);
        } else {
            let end: LayerEndV1 = stream::decode(&frame)?;
            if Digest(*hasher.finalize().as_bytes()) != end.digest {
                return Err(LayerError::Digest.into());
            }
            return Ok((check(entries)?, end));
        }
    }
}

fn check_space(needed: u64, space: &mut impl FnMut(u64) -> Option<u64>) -> Result<(), ReceiveError> {
    match space(needed) {
        Some(space) if needed > space => Err(ReceiveError::NoSpace { needed, available: space }),
        _ => Ok(()),
    }
}

fn missing_bytes(layer: &Layer, missing: &[(u32, u32)]) -> u64 {
    let bytes = |(entry, block): &(u32, u32)| match &layer.entries[*entry as usize].kind {
        LayerKindV1::File { size, .. } => block_len(*size, *block) as u64,
        _ => 0,
    };
    missing.iter().map(bytes).sum()
}

async fn send_missing(writer: &mut (impl AsyncWrite + Unpin), missing: &[(u32, u32)]) -> Result<(), StreamError> {
    let mut pages = missing.chunks(MISSING_PAGE_MAX).peekable();
    if pages.peek().is_none() {
        write_record(writer, &MissingBlocksV1 { blocks: Vec::new(), has_more: false }).await?;
    }
    while let Some(page) = pages.next() {
        write_record(writer, &MissingBlocksV1 { blocks: page.to_vec(), has_more: pages.peek().is_some() }).await?;
    }
    stream::flush(writer).await
}

/// Receives, verifies and writes the missing blocks, holding one block in memory at a time.
async fn receive_blocks(
    reader: &mut (impl AsyncRead + Unpin),
    mut staging: Staging,
    wanted: &Layer,
    missing: &[(u32, u32)],
    end: LayerEndV1,
    (space, report): (&mut impl FnMut(u64) -> Option<u64>, &ProgressCallback),
) -> Result<(Staging, u64), ReceiveError> {
    let block_of = |(entry, block): &(u32, u32)| match &wanted.entries[*entry as usize].kind {
        LayerKindV1::File { size, blocks } => (blocks[*block as usize], block_len(*size, *block) as u64),
        _ => (Digest::default(), 0),
    };
    let bytes_total: u64 = missing.iter().map(|item| block_of(item).1).sum();
    let (mut bytes_done, mut received) = (0, 0);
    for item in missing {
        let (entry, index) = *item;
        let (digest, length) = block_of(item);
        check_space(bytes_total - bytes_done, space)?;
        if let Some(block) = read_block(reader, &digest).await? {
            received += block.len() as u64;
            let written;
            (staging, written) = blocking(move || {
                let written = staging.write_block(entry, index, digest, &block);
                (staging, written)
            })
            .await?;
            written?;
        }
        bytes_done += length;
        report(Progress { pass: end.pass, last: end.last, bytes_done, bytes_total });
    }
    Ok((staging, received))
}
