//! Control messages between a volume's primary and its copies, and the on-disk volume metadata.

use fabric::{Digest, VolumeId, records};
use rkyv::{Archive, Deserialize, Serialize};

/// Identifies a volume checkpoint. Equal stamps mean byte-identical content.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StampV1 {
    /// The primary's epoch.
    pub epoch: u64,
    /// The time by the ledger's clock, in Unix milliseconds.
    pub at_ms: u64,
    /// Random for each checkpoint.
    pub nonce: u64,
}
pub type Stamp = StampV1;

/// Stored in the file `note` of a volume's directory.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeMetaV1 {
    /// The epoch of the content; 0 if it is incomplete.
    pub epoch: u64,
    /// The checkpoint that the content equals; `None` while it is being written to.
    pub stamp: Option<StampV1>,
}
pub(crate) type VolumeMeta = VolumeMetaV1;

/// The copy's first message.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyHelloV1 {
    /// The copy's checkpoint; `None` if it is incomplete.
    pub stamp: Option<StampV1>,
}

/// The primary's digests of consecutive chunks.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CompareRequestV1 {
    /// Index of the first chunk.
    pub first: u64,
    /// One per chunk; the default digest for zeros.
    pub digests: Vec<Digest>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CompareResponseV1 {
    /// Indexes of the chunks that differ.
    pub chunks: Vec<u64>,
}

/// Consecutive blocks. Their content follows, unless they are zeros.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockRunV1 {
    /// Number of the first block.
    pub first: u64,
    pub count: u32,
    /// Digest of their content; the default digest for zeros.
    pub digest: Digest,
}

/// Commits a checkpoint: after applying the blocks sent since the last commit, the copy equals the volume at `stamp`.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitV1 {
    pub stamp: StampV1,
    pub size_bytes: u64,
}

/// The first phase of committing a volume set: store the received blocks, but do not apply them without a [`DecideV1`].
/// Both phases are acknowledged by [`CommitAckV1`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrepareV1 {
    /// The checkpoint of this stream's volume.
    pub commit: CommitV1,
}

/// A prepared member of a volume set.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreparedV1 {
    pub volume: VolumeId,
    pub stamp: StampV1,
}

/// The second phase of a set commit: commits all prepared volumes. Sent on every volume's stream, and stored on the
/// receiver's disk.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DecideV1 {
    /// At most [`super::SET_VOLUMES_MAX`].
    pub members: Vec<PreparedV1>,
}

/// The copy acknowledges a checkpoint: its content is complete and on disk.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitAckV1 {
    pub stamp: StampV1,
}

/// The primary requests chunk digests from a copy.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DigestRequestV1 {
    pub chunks: Vec<u64>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DigestResponseV1 {
    /// One per chunk; the default digest for zeros. Empty while the copy's scrubbing is throttled.
    pub digests: Vec<Digest>,
}

/// How the copy handles the following blocks.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncOptionsV1 {
    /// The primary's set is not verified yet, so the copy keeps its present checkpoint recoverable.
    pub keeps_earlier: bool,
    /// The set's verification could not be finished, so the copy turns its earlier checkpoint into retained data.
    pub retains_earlier: bool,
    /// Permits giving up the checkpoint, if the changes fit on the disk only in place.
    pub rebuild: Option<RebuildV1>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebuildV1 {
    /// The primary's disk usage.
    pub data_bytes: u64,
    /// The size of the changes.
    pub changed_bytes: u64,
}

/// Requests a description of the copy's next chunks. Unlike a [`CompareRequestV1`], it costs nothing for holes, and finds
/// single blocks that differ.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct DescribeRequestV1 {
    pub first: u64,
    pub end: u64,
    /// Otherwise the copy only lists the chunks that may hold data.
    pub with_hashes: bool,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DescribeResponseV1 {
    /// The chunks before this one are described. Those that are not listed hold zeros.
    pub end: u64,
    /// Ascending, each with the hashes of its blocks, up to the last that is not zeros. A chunk without any is unknown.
    pub chunks: Vec<(u64, Vec<[u8; 16]>)>,
}

records!(
    SyncOptionsV1 = (1052, 1),
    DescribeRequestV1 = (1053, 1),
    DescribeResponseV1 = (1054, 1),
    VolumeMetaV1 = (480, 1),
    CopyHelloV1 = (481, 1),
    CompareRequestV1 = (482, 1),
    CompareResponseV1 = (483, 1),
    BlockRunV1 = (484, 1),
    CommitV1 = (485, 1),
    CommitAckV1 = (486, 1),
    DigestRequestV1 = (521, 1),
    DigestResponseV1 = (522, 1),
    PrepareV1 = (595, 1),
    DecideV1 = (596, 1),
);
