//! Messages between source and destination of a transfer, apart from the pages of the layer.

use fabric::{Digest, MachineId, MoveId, records};
use rkyv::{Archive, Deserialize, Serialize};

/// The end of a manifest.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct LayerEndV1 {
    /// Number of the pass, from 1.
    pub pass: u32,
    /// Whether this is the final pass, sent while the machine is frozen.
    pub last: bool,
    /// Digest of the manifest.
    pub digest: Digest,
}

/// The first message of a transfer.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferOpenV1 {
    pub id: MoveId,
    pub machine: MachineId,
}

/// The destination is ready to receive.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferReadyV1 {
    /// Blocks already received over an earlier stream of the same move.
    pub blocks_held: u64,
}

/// Blocks that the destination does not have.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MissingBlocksV1 {
    /// `(entry, block)`, ascending.
    pub blocks: Vec<(u32, u32)>,
    /// Another page follows.
    pub has_more: bool,
}

/// The destination has completed a pass.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PassDoneV1 {
    pub pass: u32,
    /// Digest of the manifest, if the staged layer matches it and is on disk; none if blocks changed during the pass.
    pub prepared: Option<Digest>,
}

records!(
    LayerEndV1 = (332, 1),
    TransferOpenV1 = (333, 1),
    TransferReadyV1 = (334, 1),
    MissingBlocksV1 = (335, 1),
    PassDoneV1 = (336, 1),
);
