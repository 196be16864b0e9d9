//! The source side of a transfer. Each pass scans the layer, sends its manifest, then sends the blocks that the
//! destination requests. The final pass runs while the machine is frozen.
//!
//! The caller freezes the machine between [`Source::sync`] and [`Source::finish`], and then proposes the ownership
//! change to the ledger.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Clock, Code, Digest, MachineId, MoveId};
use smartnode_data_io::stream::{self, StreamError, blocking, read_record, write_block, write_record};
use smartnode_data_io::tree::confined::ConfinedDir;
use smartnode_data_io::tree::entry::{Layer, LayerKindV1, block_len, display_path};
use smartnode_data_io::tree::scan::{self, ScanError, Scanner};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use super::limits::{BUSY_TIMEOUT, FLUSH_TIMEOUT, MISSING_PAGE_MAX, READY_TIMEOUT};
use super::messages::*;
use super::plan::{self, NextStep, PassReport};
use super::{PreparedLayer, Progress, ProgressCallback};

/// Blocks read from disk ahead of the stream.
const READ_AHEAD: usize = 4;

/// Why a layer could not be sent. The machine's layer at the source is unchanged.
#[derive(Debug, Error)]
pub enum SendError {
    #[error("failed to scan the machine's disk")]
    Scan(#[from] ScanError),
    #[error("failed to send the disk layer")]
    Stream(#[from] StreamError),
    /// The destination requested a block that the layer does not have.
    #[error("the destination node requested a block that is not in the disk layer (block {1} of entry {0})")]
    NoSuchBlock(u32, u32),
    /// The layer was changed although its machine is frozen.
    #[error("file {0:?} changed unexpectedly while the machine was paused for the move")]
    ChangedWhileFrozen(String),
    /// The destination prepared a different layer.
    #[error("the disk layer on the destination does not match the source")]
    WrongLayer,
}

impl SendError {
    /// Whether the destination lacks space for the layer: another try would not help.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, SendError::Stream(StreamError::Refused(refusal)) if refusal.code == Code::DiskFull)
    }
}

impl From<std::io::Error> for SendError {
    fn from(error: std::io::Error) -> Self {
        SendError::Stream(error.into())
    }
}

/// A running transfer.
pub struct Source<R, W> {
    reader: R,
    writer: W,
    upper: PathBuf,
    scanner: Scanner,
    clock: Arc<dyn Clock>,
    report: ProgressCallback,
    passes: Vec<PassReport>,
    sent_bytes: u64,
}

impl<R: AsyncRead + Unpin + Send, W: AsyncWrite + Unpin + Send> Source<R, W> {
    /// Starts transferring `upper`, the machine's overlayfs upper directory, over a new stream.
    pub async fn open(
        (mut reader, mut writer): (R, W),
        (id, machine): (MoveId, MachineId),
        upper: PathBuf,
        clock: Arc<dyn Clock>,
        report: ProgressCallback,
    ) -> Result<Self, SendError> {
        let sent_bytes = write_record(&mut writer, &TransferOpenV1 { id, machine }).await?;
        stream::flush(&mut writer).await?;
        let _ready: TransferReadyV1 = read_record(&mut reader, READY_TIMEOUT).await?;
        Ok(Source { reader, writer, upper, scanner: Scanner::default(), clock, report, passes: Vec::new(), sent_bytes })
    }

    /// All bytes written to the stream so far.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// Statistics of the passes so far.
    pub fn passes(&self) -> &[PassReport] {
        &self.passes
    }

    /// Sends passes while the machine runs, until the rest is small or does not shrink. Returns the expected time for which
    /// the machine will be frozen.
    ///
    /// # Errors
    /// See [`SendError`]; this stream cannot be used afterwards, but another one can resume.
    pub async fn sync(&mut self) -> Result<Duration, SendError> {
        while plan::next_step(&self.passes) == NextStep::Repeat {
            self.run_pass(false).await?;
        }
        Ok(plan::predicted_outage(&self.passes).unwrap_or_default())
    }

    /// Sends one more pass while the machine runs. Returns the expected time for which the machine will be frozen.
    pub async fn sync_once(&mut self) -> Result<Duration, SendError> {
        self.run_pass(false).await?;
        Ok(plan::predicted_outage(&self.passes).unwrap_or_default())
    }

    /// Sends the rest; the machine must be frozen. Afterwards the destination has the layer, verified and on disk.
    pub async fn finish(mut self) -> Result<PreparedLayer, SendError> {
        let digest = self.run_pass(true).await?;
        // The destination has reported the layer as prepared, so a failure to close the stream is harmless.
        let _ = stream::finish(&mut self.writer).await;
        Ok(PreparedLayer { digest, sent_bytes: self.sent_bytes, passes: self.passes })
    }

    async fn run_pass(&mut self, last: bool) -> Result<Digest, SendError> {
        let (started, before) = (self.clock.boottime(), self.sent_bytes);
        let pass = self.passes.len() as u32 + 1;
        let mut scanner = std::mem::take(&mut self.scanner);
        let upper = self.upper.clone();
        let (scanner, layer) = blocking(move || {
            let layer = scanner.scan(&upper, last);
            (scanner, layer)
        })
        .await?;
        self.scanner = scanner;
        let layer = Arc::new(layer?);
        for page in layer.pages() {
            self.sent_bytes += write_record(&mut self.writer, &page).await?;
        }
        let digest = layer.digest();
        self.sent_bytes += write_record(&mut self.writer, &LayerEndV1 { pass, last, digest }).await?;
        stream::flush(&mut self.writer).await?;
        let missing = self.read_missing(&layer).await?;
        let delta_bytes = missing.iter().map(|item| u64::from(item.length)).sum();
        if let Err(error) = self.send_blocks(pass, last, &layer, missing, delta_bytes).await {
            return Err(self.with_peer_reason(error).await);
        }
        let timeout = if last { FLUSH_TIMEOUT } else { BUSY_TIMEOUT };
        let done: PassDoneV1 = read_record(&mut self.reader, timeout).await?;
        if last && done.prepared != Some(digest) {
            return Err(SendError::WrongLayer);
        }
        let duration = self.clock.boottime().saturating_sub(started);
        self.passes.push(PassReport { pass, delta_bytes, sent_bytes: self.sent_bytes - before, duration });
        Ok(digest)
    }

    /// Reads which blocks the destination needs; they must exist in the layer and be in order.
    async fn read_missing(&mut self, layer: &Layer) -> Result<Vec<MissingBlock>, SendError> {
        let mut out: Vec<MissingBlock> = Vec::new();
        let mut last = None;
        loop {
            let page: MissingBlocksV1 = read_record(&mut self.reader, FLUSH_TIMEOUT).await?;
            if page.blocks.len() > MISSING_PAGE_MAX || (page.has_more && page.blocks.is_empty()) {
                return Err(SendError::NoSuchBlock(u32::MAX, u32::MAX));
            }
            for (entry, block) in page.blocks {
                let missing = SendError::NoSuchBlock(entry, block);
                let found = layer.entries.get(entry as usize).filter(|_| last < Some((entry, block)));
                let Some(LayerKindV1::File { size, blocks }) = found.map(|found| &found.kind) else {
                    return Err(missing);
                };
                let Some(digest) = blocks.get(block as usize).filter(|digest| **digest != Digest::default()) else {
                    return Err(missing);
                };
                last = Some((entry, block));
                out.push(MissingBlock { entry, block, digest: *digest, length: block_len(*size, block) as u32 });
            }
            if !page.has_more {
                return Ok(out);
            }
        }
    }

    async fn send_blocks(
        &mut self,
        pass: u32,
        last: bool,
        layer: &Arc<Layer>,
        missing: Vec<MissingBlock>,
        bytes_total: u64,
    ) -> Result<(), SendError> {
        let (tx, mut blocks) = mpsc::channel(READ_AHEAD);
        let (upper, manifest) = (self.upper.clone(), layer.clone());
        let reader = tokio::spawn(blocking(move || read_ahead(&upper, &manifest, &missing, &tx)));
        let mut bytes_done = 0;
        while let Some((entry, length, block)) = blocks.recv().await {
            let block: Option<Vec<u8>> = block?;
            if last && block.is_none() {
                return Err(SendError::ChangedWhileFrozen(display_path(&layer.entries[entry as usize].path)));
            }
            self.sent_bytes += write_block(&mut self.writer, block.as_deref()).await?;
            bytes_done += u64::from(length);
            (self.report)(Progress { pass, last, bytes_done, bytes_total });
        }
        reader.await.map_err(std::io::Error::other)??;
        Ok(stream::flush(&mut self.writer).await?)
    }

    /// After a failed write, tries to read a refusal from the destination, which explains the failure better than the
    /// I/O error.
    async fn with_peer_reason(&mut self, error: SendError) -> SendError {
        let SendError::Stream(StreamError::Io(_)) = error else { return error };
        match read_record::<PassDoneV1>(&mut self.reader, Duration::from_secs(1)).await {
            Err(refused @ StreamError::Refused(_)) => refused.into(),
            _ => error,
        }
    }
}

/// A block that the destination needs.
#[derive(Debug, Clone, Copy)]
struct MissingBlock {
    entry: u32,
    block: u32,
    digest: Digest,
    length: u32,
}

type BlockSender = mpsc::Sender<(u32, u32, std::io::Result<Option<Vec<u8>>>)>;

/// Reads the blocks in order until all are read, one fails, or the receiver is gone.
fn read_ahead(upper: &std::path::Path, layer: &Layer, missing: &[MissingBlock], to: &BlockSender) {
    let root = match ConfinedDir::open(upper) {
        Ok(root) => root,
        Err(error) => return drop(to.blocking_send((0, 0, Err(error)))),
    };
    for MissingBlock { entry, block, digest, length } in missing {
        let item = &layer.entries[*entry as usize];
        let LayerKindV1::File { size, .. } = item.kind else { continue };
        let read = scan::read_block(&root, &item.path, size, *block, digest);
        let failed = read.is_err();
        if to.blocking_send((*entry, *length, read)).is_err() || failed {
            return;
        }
    }
}
