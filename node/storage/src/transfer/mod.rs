//! Transfers the writable layer of a machine from node to node over one bulk stream, in verified blocks. This is a cold
//! move: most is sent while the machine runs, and the rest while it is frozen.
//!
//! What is absent: deciding who owns the machine (the ledger's SWITCH does that), freezing and starting it (the runtime),
//! and the connection (any pair of `AsyncRead` and `AsyncWrite`). A transfer that fails changes nothing at the source and
//! leaves only a staging directory at the destination.
//!
//! ```text
//! source                                   destination
//! TransferOpen                        ->
//!                                     <-   TransferReady
//! LayerPage ... LayerEnd              ->   (checked; tree shaped)
//!                                     <-   Lack ...
//! block block ...                     ->   (each verified by blake3, written)
//!                                     <-   PassDone          (and again, until the last pass: prepared)
//! ```

pub mod destination;
pub mod layers;
pub mod limits;
pub mod messages;
pub mod plan;
pub mod source;
pub mod staging;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use fabric::ids::Digest;

pub use destination::{ReceiveError, accept, receive, refuse};
pub use layers::{HostLayers, LayerSender, Layers, SpaceCheck};
pub use plan::PassReport;
pub use source::{SendError, Source};
pub use staging::{StagingError, abort, adopt, prepared, staged};

/// The progress of a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Number of the pass, from 1.
    pub pass: u32,
    /// The machine is frozen, so this is the last pass.
    pub last: bool,
    /// Bytes of this pass that were sent.
    pub bytes_done: u64,
    /// Bytes of this pass.
    pub bytes_total: u64,
}

/// A callback for progress; called often, so it must be quick.
pub type ProgressCallback = Arc<dyn Fn(Progress) + Send + Sync>;

/// A layer that the destination has prepared: verified, complete and on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreparedLayer {
    /// Digest of the layer's manifest, the same on both ends.
    pub digest: Digest,
    /// Bytes on the stream; at the source all of them, at the destination those of received blocks.
    pub sent_bytes: u64,
    /// Statistics of each pass; only at the source.
    pub passes: Vec<PassReport>,
}
