//! Transfers the writable layers of simulated machines. It uses the real stream and frames, but a layer's content is
//! just a [`DiskContent`].
//!
//! As in production, a partly received (staged) layer survives a daemon restart, and a fully received (prepared) layer
//! also survives a power cut.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::{Digest, MachineId, MoveId, Stream};
use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::{IDLE_TIMEOUT, finish, flush, read_record, write_record};
use smartnode_volume_store::transfer::limits::FLUSH_TIMEOUT;
use smartnode_volume_store::transfer::messages::{LayerEndV1, PassDoneV1, TransferOpenV1, TransferReadyV1};
use smartnode_volume_store::transfer::{
    LayerSender, Layers, PreparedLayer, ProgressCallback, ReceiveError, SendError, StagingError,
};
use tokio::time::sleep;

use crate::kernel::{DiskContent, FakeRuntime};

/// Time that the destination takes to write one pass.
const PASS_DURATION: Duration = Duration::from_millis(60);
/// Space that the destination reserves for a layer.
const LAYER_BYTES: u64 = 16;

/// One daemon's handle to its host's layers.
#[derive(Debug)]
pub struct FakeLayers {
    runtime: Arc<FakeRuntime>,
}

impl FakeLayers {
    pub fn new(runtime: Arc<FakeRuntime>) -> Self {
        FakeLayers { runtime }
    }
}

/// Encodes the content itself in place of a real digest.
fn encode_content(content: DiskContent) -> Digest {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&content.created_epoch.to_le_bytes());
    bytes[8..16].copy_from_slice(&content.writes.to_le_bytes());
    Digest(bytes)
}

fn decode_content(digest: Digest) -> DiskContent {
    let number = |at: usize| u64::from_le_bytes(digest.0[at..at + 8].try_into().expect("the slice has 8 bytes"));
    DiskContent { created_epoch: number(0), writes: number(8) }
}

fn not_found(path: &str) -> StagingError {
    StagingError::Io { path: path.to_owned(), source: std::io::ErrorKind::NotFound.into() }
}

struct FakeLayerSender {
    runtime: Arc<FakeRuntime>,
    stream: Stream,
    machine: MachineId,
    passes: u32,
}

impl FakeLayerSender {
    async fn send_pass(&mut self, last: bool) -> Result<Digest, SendError> {
        self.passes += 1;
        let missing = || std::io::Error::from(std::io::ErrorKind::NotFound);
        let digest = encode_content(self.runtime.content(self.machine).ok_or_else(missing)?);
        write_record(&mut self.stream.writer, &LayerEndV1 { pass: self.passes, last, digest }).await?;
        flush(&mut self.stream.writer).await?;
        let done: PassDoneV1 = read_record(&mut self.stream.reader, FLUSH_TIMEOUT).await?;
        if last && done.prepared != Some(digest) {
            return Err(SendError::WrongLayer);
        }
        Ok(digest)
    }
}

#[async_trait]
impl LayerSender for FakeLayerSender {
    async fn sync(&mut self) -> Result<Duration, SendError> {
        self.sync_once().await
    }

    async fn sync_once(&mut self) -> Result<Duration, SendError> {
        self.send_pass(false).await?;
        Ok(PASS_DURATION)
    }

    async fn finish(mut self: Box<Self>) -> Result<PreparedLayer, SendError> {
        let digest = self.send_pass(true).await?;
        let _ = finish(&mut self.stream.writer).await;
        Ok(PreparedLayer { digest, sent_bytes: LAYER_BYTES, passes: Vec::new() })
    }
}

#[async_trait]
impl Layers for FakeLayers {
    async fn send(
        &self,
        mut stream: Stream,
        ids: (MoveId, MachineId),
        _: ProgressCallback,
    ) -> Result<Box<dyn LayerSender>, SendError> {
        let (id, machine) = ids;
        write_record(&mut stream.writer, &TransferOpenV1 { id, machine }).await?;
        flush(&mut stream.writer).await?;
        let _ready: TransferReadyV1 = read_record(&mut stream.reader, FLUSH_TIMEOUT).await?;
        Ok(Box::new(FakeLayerSender { runtime: self.runtime.clone(), stream, machine, passes: 0 }))
    }

    async fn receive(
        &self,
        stream: &mut Stream,
        id: MoveId,
        free_space: SpaceCheck<'_>,
    ) -> Result<PreparedLayer, ReceiveError> {
        write_record(&mut stream.writer, &TransferReadyV1 { blocks_held: 0 }).await?;
        flush(&mut stream.writer).await?;
        loop {
            let end: LayerEndV1 = read_record(&mut stream.reader, IDLE_TIMEOUT).await?;
            if let Some(free_space) = free_space(LAYER_BYTES).filter(|free_space| *free_space < LAYER_BYTES) {
                return Err(ReceiveError::NoSpace { needed: LAYER_BYTES, available: free_space });
            }
            sleep(PASS_DURATION).await;
            self.runtime.stage(id, decode_content(end.digest), end.last)?;
            let prepared = end.last.then_some(end.digest);
            write_record(&mut stream.writer, &PassDoneV1 { pass: end.pass, prepared }).await?;
            flush(&mut stream.writer).await?;
            if let Some(digest) = prepared {
                finish(&mut stream.writer).await?;
                return Ok(PreparedLayer { digest, sent_bytes: LAYER_BYTES, passes: Vec::new() });
            }
        }
    }

    fn is_prepared(&self, id: MoveId) -> Result<bool, StagingError> {
        self.runtime.is_prepared(id).ok_or_else(|| not_found("staged layer (power lost)"))
    }

    fn adopt(&self, id: MoveId, machine: MachineId) -> Result<(), StagingError> {
        match self.runtime.adopt(id, machine) {
            true => Ok(()),
            false => Err(StagingError::NotPrepared(id)),
        }
    }

    async fn abort(&self, id: MoveId) -> Result<(), StagingError> {
        self.runtime.unstage(id);
        Ok(())
    }

    fn staged_moves(&self) -> Result<BTreeSet<MoveId>, StagingError> {
        Ok(self.runtime.staged())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_round_trips_through_digest() {
        let sent = DiskContent { created_epoch: 3, writes: 70_000 };
        assert_eq!(decode_content(encode_content(sent)), sent);
    }
}
