//! The interface for transferring the writable layers of machines between nodes and for keeping received ones.
//!
//! [`HostLayers`] implements it with files of the host; the simulator has its own implementation.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::{Clock, MachineId, MoveId, Stream, StreamReader, StreamWriter};
use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::blocking;

use super::staging::StagingError;
use super::{PreparedLayer, ProgressCallback, ReceiveError, SendError, Source, destination, staging};

/// Transfers the writable layers of machines.
#[async_trait]
pub trait Layers: fmt::Debug + Send + Sync {
    /// Starts sending a machine's layer over a new stream. Progress is passed to `report`.
    async fn send(
        &self,
        stream: Stream,
        ids: (MoveId, MachineId),
        report: ProgressCallback,
    ) -> Result<Box<dyn LayerSender>, SendError>;

    /// Receives the layer of an accepted move until it is prepared: verified, complete and on disk. Errors are also
    /// sent to the source.
    async fn receive(
        &self,
        stream: &mut Stream,
        id: MoveId,
        space: SpaceCheck<'_>,
    ) -> Result<PreparedLayer, ReceiveError>;

    /// Whether the layer of a move is prepared on this node.
    fn is_prepared(&self, id: MoveId) -> Result<bool, StagingError>;

    /// Makes the prepared layer the disk of the machine, which must exist and be down.
    ///
    /// # Errors
    /// When no layer is prepared, or the disk fails.
    fn adopt(&self, id: MoveId, machine: MachineId) -> Result<(), StagingError>;

    /// Removes the staged layer of a move.
    ///
    /// # Errors
    /// When the disk fails, or a stream is still using it.
    async fn abort(&self, id: MoveId) -> Result<(), StagingError>;

    /// The moves with a staged layer on this node.
    fn staged_moves(&self) -> Result<BTreeSet<MoveId>, StagingError>;
}

/// A layer that is being sent.
#[async_trait]
pub trait LayerSender: Send {
    /// Sends changes while the machine runs, until the remaining delta is small or stops shrinking. Returns the
    /// expected duration of the final pass.
    ///
    /// # Errors
    /// See [`SendError`]; another stream can resume.
    async fn sync(&mut self) -> Result<Duration, SendError>;

    /// Sends one more pass while the machine runs. Returns the expected duration of the final pass.
    async fn sync_once(&mut self) -> Result<Duration, SendError>;

    /// Bytes written by the machine since the last pass, which would be sent during its downtime. 0 if this cannot be
    /// determined quickly.
    async fn unsent_bytes(&mut self) -> Result<u64, SendError> {
        Ok(0)
    }

    /// Does work that would otherwise delay the machine's stop.
    async fn prepare_stop(&mut self) {}

    /// Sends the final pass. The machine must be stopped. On success, the layer is prepared at the destination.
    async fn finish(self: Box<Self>) -> Result<PreparedLayer, SendError>;

    /// Like [`Self::finish`], for a machine that is up but not writing.
    async fn finish_paused(self: Box<Self>) -> Result<PreparedLayer, SendError> {
        self.finish().await
    }
}

#[async_trait]
impl LayerSender for Source<StreamReader, StreamWriter> {
    async fn sync(&mut self) -> Result<Duration, SendError> {
        Source::sync(self).await
    }

    async fn sync_once(&mut self) -> Result<Duration, SendError> {
        Source::sync_once(self).await
    }

    async fn finish(self: Box<Self>) -> Result<PreparedLayer, SendError> {
        Source::finish(*self).await
    }
}

/// Returns the directory of a machine's writable layer.
pub type LayerPath = Arc<dyn Fn(MachineId) -> PathBuf + Send + Sync>;

/// Layers as directories of this host.
pub struct HostLayers {
    path: LayerPath,
    /// The directory in which received layers are staged.
    staging: PathBuf,
    clock: Arc<dyn Clock>,
}

impl fmt::Debug for HostLayers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostLayers").field("staging", &self.staging).finish_non_exhaustive()
    }
}

impl HostLayers {
    /// `path` returns the directories of machines' layers; received layers are staged below `staging`.
    pub fn new(path: LayerPath, staging: PathBuf, clock: Arc<dyn Clock>) -> Self {
        HostLayers { path, staging, clock }
    }
}

#[async_trait]
impl Layers for HostLayers {
    async fn send(
        &self,
        stream: Stream,
        ids: (MoveId, MachineId),
        report: ProgressCallback,
    ) -> Result<Box<dyn LayerSender>, SendError> {
        let upper = (self.path)(ids.1);
        let halves = (stream.reader, stream.writer);
        let source = Source::open(halves, ids, upper, self.clock.clone(), report).await?;
        Ok(Box::new(source))
    }

    async fn receive(
        &self,
        stream: &mut Stream,
        id: MoveId,
        space: SpaceCheck<'_>,
    ) -> Result<PreparedLayer, ReceiveError> {
        let halves = (&mut stream.reader, &mut stream.writer);
        destination::receive(halves, &self.staging, id, space, Arc::new(|_| {})).await
    }

    fn is_prepared(&self, id: MoveId) -> Result<bool, StagingError> {
        Ok(staging::read_prepared_digest(&self.staging, id)?.is_some() && staging::is_staged(&self.staging, id))
    }

    fn adopt(&self, id: MoveId, machine: MachineId) -> Result<(), StagingError> {
        staging::adopt(&self.staging, id, &(self.path)(machine))
    }

    async fn abort(&self, id: MoveId) -> Result<(), StagingError> {
        let root = self.staging.clone();
        let removed = blocking(move || staging::abort(&root, id)).await;
        removed.unwrap_or_else(|source| Err(StagingError::Io { path: self.staging.display().to_string(), source }))
    }

    fn staged_moves(&self) -> Result<BTreeSet<MoveId>, StagingError> {
        staging::staged_moves(&self.staging)
    }
}
