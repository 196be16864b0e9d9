//! Messages between the home of a volume and its copies, apart from the blocks themselves; also the notes on a copy's disk.

use fabric::ids::{Digest, VolumeId};
use fabric::records;
use rkyv::{Archive, Deserialize, Serialize};

/// One moment of a volume's history. Equal stamps mean equal contents, byte for byte.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StampV1 {
    /// The home's epoch.
    pub epoch: u64,
    /// The time by the ledger's clock, in Unix milliseconds.
    pub at_ms: u64,
    /// A random number for each moment.
    pub nonce: u64,
}
/// The current version of the record.
pub type Stamp = StampV1;

/// The note in a volume's directory.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeMetaV1 {
    /// The epoch of the content; 0 if it is incomplete.
    pub epoch: u64,
    /// The moment to which the content is equal; none while it is written to.
    pub stamp: Option<StampV1>,
}
/// The current version of the record.
pub type VolumeMeta = VolumeMetaV1;

/// The copy's first message: the content that it has.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyHelloV1 {
    /// The moment of that content; none if it is incomplete.
    pub stamp: Option<StampV1>,
}

/// The home's digests of some pieces.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CompareRequestV1 {
    /// Number of the first piece.
    pub first: u64,
    /// The digest of each piece; the default digest for zeros.
    pub digests: Vec<Digest>,
}

/// The copy's answer: the pieces that differ.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CompareResponseV1 {
    /// The numbers of the pieces.
    pub chunks: Vec<u64>,
}

/// Consecutive blocks. Their content follows, unless they are zeros.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockRunV1 {
    /// Number of the first block.
    pub first: u64,
    /// Number of blocks.
    pub count: u32,
    /// Digest of their content; the default digest for zeros.
    pub digest: Digest,
}

/// With the blocks sent since the last commit, the copy is equal to the volume at this moment.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitV1 {
    /// The moment.
    pub stamp: StampV1,
    /// Size of the volume in bytes.
    pub size_bytes: u64,
}

/// The first phase of committing a volume set: store the received blocks, but do not apply them without a [`DecideV1`].
/// Both phases are acknowledged by [`TakenV1`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrepareV1 {
    /// The checkpoint of this stream's volume.
    pub commit: CommitV1,
}

/// A prepared member of a volume set.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreparedV1 {
    /// The volume.
    pub volume: VolumeId,
    /// Its checkpoint.
    pub stamp: StampV1,
}

/// The second phase: commit all members. Sent on the stream of each one, and stored on the receiver's disk.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DecideV1 {
    /// At most [`super::SET_VOLUMES_MAX`].
    pub members: Vec<PreparedV1>,
}

/// The copy confirms the moment: its content is complete and on disk.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitAckV1 {
    /// The moment.
    pub stamp: StampV1,
}

/// The home requests digests of the copy's content.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DigestRequestV1 {
    /// The numbers of the pieces.
    pub chunks: Vec<u64>,
}

/// The copy's answer.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DigestResponseV1 {
    /// The digest of each piece; the default digest for zeros. Empty while its disk has no time for that.
    pub digests: Vec<Digest>,
}

records!(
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
