//! Transfers a machine's writable layer between nodes over one bulk stream, in verified blocks. This is a cold move:
//! most data is sent while the machine runs, and the rest while it is frozen.
//!
//! Out of scope: switching the machine's owner (the ledger), freezing and starting (the runtime), and the connection
//! (any `AsyncRead` and `AsyncWrite` pair). A failed transfer changes nothing at the source and leaves only a staging
//! directory at the destination.
//!
//! The source sends `TransferOpenV1` and waits for `TransferReadyV1`. In each pass it then sends `LayerPageV1` messages
//! and a `LayerEndV1`. The destination validates them, updates its tree and replies with `MissingBlocksV1`. The source
//! sends those blocks; the destination verifies each with blake3, writes it, and replies with `PassDoneV1`. After the
//! last pass the layer is prepared.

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

use fabric::Digest;

pub use destination::{ReceiveError, accept, receive, refuse};
pub use layers::{HostLayers, LayerSender, Layers};
pub use plan::PassReport;
pub use source::{SendError, Source};
pub use staging::{StagingError, abort, adopt, read_prepared_digest, staged_moves};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Number of the pass, from 1.
    pub pass: u32,
    /// Whether this is the final pass, sent while the machine is frozen.
    pub last: bool,
    /// Bytes sent so far in this pass.
    pub bytes_done: u64,
    /// Total bytes to send in this pass.
    pub bytes_total: u64,
}

/// A callback for progress; called often, so it must be quick.
pub type ProgressCallback = Arc<dyn Fn(Progress) + Send + Sync>;

/// A layer that the destination has prepared: verified, complete and on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreparedLayer {
    /// Digest of the layer's manifest, the same on both ends.
    pub digest: Digest,
    /// Bytes transferred. The source counts the whole stream, the destination only block data.
    pub sent_bytes: u64,
    /// Statistics of each pass; only at the source.
    pub passes: Vec<PassReport>,
}
