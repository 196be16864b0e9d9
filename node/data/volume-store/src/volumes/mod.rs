//! Volumes: file systems that outlive their machines, and their copies on other nodes.
//!
//! Each volume is an ext4 file system in a sparse file, mounted through a loop device. Its size is therefore limited,
//! and two nodes can compare it block by block, whatever runs on it. To advance a copy from one checkpoint to a later
//! one, the primary sends the blocks written in between (`primary` sends, `incoming` receives). The kernel reports
//! those blocks (`trace`); if it cannot, all blocks are compared. Either way a complete copy is byte-identical to the
//! volume at its checkpoint.
//!
//! Out of scope: which node is a volume's primary, and which nodes should have copies. The ledger records that.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use fabric::human::with_causes;
use fabric::{Code, NodeId, Refusal};
use smartnode_data_io::stream::StreamError;
use smartnode_sync_volumes::StoreError;
use thiserror::Error;

mod block_store;
mod blocks;
mod btrfs;
mod changes;
mod checksums;
mod child;
mod copy_store;
mod damage;
mod decision;
mod device;
mod dir;
mod dirty_log;
mod earlier;
mod files;
mod folder;
mod freeze;
mod fsck;
mod gate;
mod handover;
mod history;
mod host;
mod image;
mod incoming;
mod journal;
mod lag;
mod messages;
mod page_cache;
mod past;
mod primary;
mod recent;
mod retained;
mod scrub;
mod set;
mod superblock;
#[cfg(test)]
mod tests;
mod throttle;
mod trace;
pub mod traits;
mod trim;
mod writeback;

pub use blocks::{BLOCK, BlockSet, CHUNK_BLOCKS};
pub use copy_store::{CopyDir, CopyStore};
pub use damage::Damage;
pub use dir::count_buffered_volumes;
pub use files::{BlockFile, Files, OpenMode};
pub use folder::{VolumeUsage, mounted_usage, percent_used, shares_blocks};
pub use handover::{ContentId, ContentIdV1};
pub use host::{HostVolumes, SyncVolumes};
pub use image::{Image, digest};
pub use lag::{LagLimit, Throttle};
pub use messages::{
    BlockRunV1, CommitAckV1, CommitV1, CompareRequestV1, CompareResponseV1, CopyHelloV1, DecideV1, DescribeRequestV1,
    DescribeResponseV1, PrepareV1, PreparedV1, Stamp, StampV1, SyncOptionsV1,
};
pub use past::CheckpointPolicy;
pub use primary::reflink::supports_reflinks;
pub use retained::{
    RetainedContent, RetainedContentV1, RetentionInfo, RetentionInfoV1, VolumeIdentity, VolumeIdentityV1,
    names_in_data_dir,
};
pub use scrub::{CopyCheck, ScrubResult};
pub use set::{PendingCommit, SET_VOLUMES_MAX, SetMember, SetSync, commit_set, member_failed_error};
pub use traits::Volumes;
pub use trim::TrimStep;

/// Why an operation on a volume failed.
#[derive(Debug, Error)]
pub enum VolumeError {
    /// An I/O error, with the operation that failed.
    #[error("failed to {what}")]
    Io {
        /// The failed action, with its path.
        what: String,
        #[source]
        source: io::Error,
    },
    /// An I/O error without context.
    #[error("volume I/O error")]
    Disk(#[from] io::Error),
    /// The stream to the other node failed.
    #[error("failed to transfer volume data")]
    Stream(#[from] StreamError),
    /// The content on this node is not the requested one.
    #[error("local volume data is at epoch {local}, expected epoch {epoch}")]
    WrongEpoch {
        /// The requested epoch.
        epoch: u64,
        /// The epoch of the local content; 0 if it is incomplete.
        local: u64,
    },
    /// The content is damaged beyond repair.
    #[error("the volume is damaged: {0}")]
    Damaged(String),
    /// The copy would leave the node too little disk space.
    #[error("not enough disk space for the volume")]
    NoSpace,
    /// A machine on this node has the volume mounted.
    #[error("the volume is in use by a machine on this node")]
    InUse,
    /// The content is no longer retained.
    #[error("the retained volume data no longer exists")]
    NotRetained,
    /// Reported once for each verification that could not be finished.
    #[error("its verification was abandoned, because its recent writes are unknown")]
    VerificationAbandoned,
    /// Other work on the volume has started meanwhile.
    #[error("interrupted by another operation on the volume")]
    Preempted,
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The volume is still mounted, and all its I/O fails. Has the server's last output.
    #[error("the volume's block server has exited")]
    ServerExited(String),
}

impl VolumeError {
    fn is_disk_full(&self) -> bool {
        match self {
            VolumeError::NoSpace => true,
            VolumeError::Io { source: error, .. }
            | VolumeError::Disk(error)
            | VolumeError::Store(StoreError::Io(error)) => error.kind() == io::ErrorKind::StorageFull,
            _ => false,
        }
    }
}

impl From<&VolumeError> for Refusal {
    fn from(error: &VolumeError) -> Self {
        let code = match error {
            VolumeError::Stream(StreamError::Refused(refusal)) => return refusal.clone(),
            VolumeError::WrongEpoch { .. } | VolumeError::Damaged(_) => Code::Damaged,
            VolumeError::InUse | VolumeError::Preempted => Code::InUse,
            VolumeError::NotRetained => Code::NotFound,
            error if error.is_disk_full() => Code::DiskFull,
            _ => Code::Volume,
        };
        match fabric::MissingRequirement::find_in(error) {
            Some(missing) => Refusal::new(code, missing.reason()),
            None => Refusal::new(code, with_causes(error)),
        }
    }
}

impl From<VolumeError> for Refusal {
    fn from(error: VolumeError) -> Self {
        Refusal::from(&error)
    }
}

/// Creates a placeholder node id for a sync target that is not another node, such as a local clone or a backup.
pub fn pseudo_node_id(id: [u8; 16]) -> NodeId {
    let mut copy = NodeId::default();
    copy.0[..16].copy_from_slice(&id);
    copy
}

/// Creates a placeholder node id for a copy at another site.
pub fn remote_node_id(id: [u8; 16]) -> NodeId {
    let mut copy = NodeId([0xff; 32]);
    copy.0[..16].copy_from_slice(&id);
    copy
}

/// Creates a placeholder node id for a backup. The writes since its last checkpoint stay known.
pub fn backup_node_id(mut id: [u8; 16]) -> NodeId {
    id[..BACKUP_PREFIX.len()].copy_from_slice(BACKUP_PREFIX);
    pseudo_node_id(id)
}

const BACKUP_PREFIX: &[u8] = b"backup::";

fn is_backup(copy: &NodeId) -> bool {
    !is_real_node(copy) && copy.0.starts_with(BACKUP_PREFIX)
}

fn is_remote(copy: &NodeId) -> bool {
    copy.0[16..] == [0xff; 16]
}

/// Time since boot.
fn boottime() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default()
}

/// Whether `copy` is a real node id. The last 16 bytes of a [`pseudo_node_id`] are zero, whereas real ids are hashes.
fn is_real_node(copy: &NodeId) -> bool {
    copy.0[16..] != [0; 16]
}

/// A volume's content on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalVolume {
    /// 0 if the content is incomplete.
    pub epoch: u64,
    /// The checkpoint that the content equals; `None` while it is being written to.
    pub stamp: Option<Stamp>,
    /// Disk usage.
    pub bytes: u64,
    /// File system size, which is less than requested until it has been extended; `None` if unknown.
    pub size_bytes: Option<u64>,
    pub problem: Option<String>,
}

/// The result of one sync for the participating copies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SyncResult {
    /// Copies that reached the new checkpoint.
    pub copies: Vec<NodeId>,
    /// Copies that did not reach the checkpoint, each with the bytes that it may lack.
    pub lagging: BTreeMap<NodeId, u64>,
    /// Lagging copies that reached an earlier checkpoint, which a previous sync had spooled for them.
    pub advanced: BTreeMap<NodeId, Stamp>,
    /// Lagging copies that have no earlier complete checkpoint either.
    pub incomplete: Vec<NodeId>,
    /// Lagging copies that writes outpace, and for which this node cannot spool a checkpoint.
    pub outpaced: Vec<NodeId>,
    /// Copies that have failed, with the reasons.
    pub failed: BTreeMap<NodeId, Refusal>,
    /// The bytes that each of the failed copies may lack.
    pub failed_lag: BTreeMap<NodeId, u64>,
    /// Copies that are behind because they receive data too slowly.
    pub slow: Vec<NodeId>,
    /// Bytes written to the volume since the last sync.
    pub written_bytes: u64,
    /// How long writers were paused.
    pub pause: Duration,
    /// Bytes read during the pause.
    pub pause_bytes: u64,
}

/// The progress of long work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WorkDone {
    pub done_bytes: u64,
    /// An estimate, which grows while the volume is written to.
    pub total_bytes: u64,
    pub elapsed: Duration,
}

/// What this node is doing with a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeActivity {
    /// Set from the promotion of a copy until all of it is verified, or its damage is repaired.
    pub verification: Option<WorkDone>,
    /// By node, or by the placeholder id of a clone, backup or standby.
    pub transfers: BTreeMap<NodeId, WorkDone>,
    /// Set while writers are being slowed.
    pub throttle: Option<Throttle>,
    /// When each copy's last complete scrub ended, in Unix milliseconds by the host's clock.
    pub scrubbed_ms: BTreeMap<NodeId, u64>,
}

/// How much of a copy is verified before it becomes the primary. The rest follows in the background.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VerifyFirst {
    /// For a move, whose latest blocks have just arrived.
    Nothing,
    /// The blocks of the latest syncs, or all of a small volume.
    Recent,
    Everything,
}

/// A volume with at most this much data is always verified before it is used, since that takes no noticeable time.
pub const SMALL_VOLUME_BYTES: u64 = 32 << 20;

/// A snapshot or clone to create.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CloneOf {
    pub source: fabric::VolumeId,
    pub volume: fabric::VolumeId,
    /// A new checkpoint in the source's epoch.
    pub stamp: Stamp,
}

/// A volume that is ready for a machine.
pub struct AttachedVolume {
    /// The device to mount.
    pub device: PathBuf,
    /// A description of the repairs, if its file system had errors.
    pub repairs: Option<String>,
    /// Holds the volume's lock. Drop it only after the device is mounted.
    pub guard: Box<dyn Send>,
}
