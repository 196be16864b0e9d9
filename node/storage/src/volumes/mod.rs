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

use async_trait::async_trait;
use fabric::codes;
use fabric::human::with_causes;
use fabric::ids::{NodeId, VolumeId};
use fabric::model::{EpochOrigin, VolumeRecord};
use fabric::rpc::Refusal;
use thiserror::Error;

use crate::images::Pipe;
use crate::stream::StreamError;
use crate::transfer::SpaceCheck;

mod blocks;
mod btrfs;
mod changes;
mod checksums;
mod damage;
mod decision;
mod device;
mod dir;
mod dirty_log;
mod folder;
mod freeze;
mod fsck;
mod handover;
mod history;
mod host;
mod image;
mod incoming;
mod journal;
mod messages;
mod page_cache;
mod primary;
mod retained;
mod scrub;
mod set;
pub(crate) mod superblock;
#[cfg(test)]
mod tests;
mod throttle;
mod trace;
mod writeback;

pub(crate) use blocks::{BLOCK, BlockSet};
pub use damage::Damage;
pub use dir::count_buffered_volumes;
pub use folder::percent_used;
pub use handover::{ContentId, ContentIdV1};
pub use host::HostVolumes;
pub(crate) use image::{CHUNK_BLOCKS, Image, digest};
pub(crate) use messages::{BlockRunV1, CompareRequestV1, CompareResponseV1};
pub use messages::{CommitAckV1, CommitV1, CopyHelloV1, DecideV1, PrepareV1, Stamp, StampV1};
pub use retained::{
    RetainedContent, RetainedContentV1, RetentionInfo, RetentionInfoV1, VolumeIdentity, VolumeIdentityV1,
    names_in_data_dir,
};
pub use scrub::{CopyCheck, ScrubResult};
pub use set::{PendingCommit, SET_VOLUMES_MAX, SetMember, SetSync, commit_set, member_failed_error};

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
    /// Other work on the volume has started meanwhile.
    #[error("interrupted by another operation on the volume")]
    Preempted,
}

impl VolumeError {
    fn is_disk_full(&self) -> bool {
        match self {
            VolumeError::NoSpace => true,
            VolumeError::Io { source: error, .. } | VolumeError::Disk(error) => {
                error.kind() == io::ErrorKind::StorageFull
            }
            _ => false,
        }
    }
}

impl From<&VolumeError> for Refusal {
    fn from(error: &VolumeError) -> Self {
        let code = match error {
            VolumeError::Stream(StreamError::Refused(refusal)) => return refusal.clone(),
            VolumeError::WrongEpoch { .. } | VolumeError::Damaged(_) => "damaged",
            VolumeError::InUse | VolumeError::Preempted => "in-use",
            VolumeError::NotRetained => "not-found",
            error if error.is_disk_full() => "disk-full",
            _ => "volume",
        };
        Refusal::new(code, with_causes(error))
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
    /// Lagging copies that have no earlier complete checkpoint either.
    pub incomplete: Vec<NodeId>,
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

/// A volume that is ready for a machine.
pub struct AttachedVolume {
    /// The device to mount.
    pub device: PathBuf,
    /// A description of the repairs, if its file system had errors.
    pub repairs: Option<String>,
    /// Holds the volume's lock. Drop it only after the device is mounted.
    pub guard: Box<dyn Send>,
}

/// The interface to volumes: stores them on a host, and copies their content between hosts.
///
/// [`HostVolumes`] implements it with files of the host; the simulator has its own implementation.
#[async_trait]
pub trait Volumes: Send + Sync {
    /// Lists the volumes that have data on this node.
    async fn list_local(&self) -> Result<BTreeMap<VolumeId, LocalVolume>, VolumeError>;

    /// Starts an epoch with the local content. If the epoch starts empty and no earlier content is here, creates an
    /// empty file system of `size` bytes.
    ///
    /// # Errors
    /// [`VolumeError::WrongEpoch`] when the local content is not the expected one.
    async fn begin_epoch(
        &self,
        volume: VolumeId,
        epoch: u64,
        origin: EpochOrigin,
        size: u64,
    ) -> Result<(), VolumeError>;

    /// Like [`Volumes::begin_epoch`], for a volume about to be attached. Records its use on disk immediately, so that
    /// [`Volumes::attach`] need not.
    async fn begin_epoch_in_use(
        &self,
        volume: VolumeId,
        epoch: u64,
        origin: EpochOrigin,
        size: u64,
    ) -> Result<(), VolumeError> {
        self.begin_epoch(volume, epoch, origin, size).await
    }

    /// Prepares a volume for a machine.
    ///
    /// # Errors
    /// When the volume is not on this node, or no device is free.
    async fn attach(&self, volume: VolumeId, has_copies: bool) -> Result<AttachedVolume, VolumeError>;

    /// Adds a copy to future syncs. The pipe connects to the other node's [`Volumes::receive`].
    async fn connect_copy(&self, volume: VolumeId, node: NodeId, copy: Pipe) -> Result<(), VolumeError>;

    /// Updates the copies of a volume set, and brings those that are nearly current to one checkpoint. Returns one
    /// result per member, in order.
    ///
    /// # Errors
    /// When a volume cannot be read; [`VolumeError::Preempted`] when urgent work needs one, or the request is outdated.
    async fn sync_set(&self, set: &SetSync<'_>) -> Result<Vec<SyncResult>, VolumeError>;

    /// Like [`Volumes::sync_set`], for one copy at another site. No other work on the volumes waits for the network.
    /// `remote_ids` has each member's id at that site.
    async fn sync_remote(&self, set: &SetSync<'_>, remote_ids: &[VolumeId]) -> Result<Vec<SyncResult>, VolumeError> {
        let _ = remote_ids;
        self.sync_set(set).await
    }

    /// Requests that the connected copy on `node` verify a batch of chunks against its checksums, starting at
    /// `first_chunk`.
    ///
    /// # Errors
    /// Fails if the copy is disconnected, or an urgent operation preempts the check.
    async fn check_copy(&self, volume: VolumeId, node: NodeId, first_chunk: u64) -> Result<CopyCheck, VolumeError> {
        let _ = (volume, node, first_chunk);
        Ok(CopyCheck::Finished)
    }

    /// Compares some chunks of complete copies with the volume, if the throttle allows it. The next sync repairs
    /// differences.
    async fn scrub(&self, volume: VolumeId) -> Result<ScrubResult, VolumeError> {
        let _ = volume;
        Ok(ScrubResult::default())
    }

    /// Sets the cluster's feature level, which determines which messages may be sent to copies.
    fn set_feature_level(&self, _level: u32) {}

    /// Checks a copy against its checksums before it becomes the primary of `epoch`.
    ///
    /// # Errors
    /// [`VolumeError::Damaged`], which [`Volumes::damage`] reports from then on.
    async fn verify(&self, _volume: VolumeId, _epoch: u64) -> Result<(), VolumeError> {
        Ok(())
    }

    /// The known damage of the content on this node. Damaged content is never sent.
    async fn damage(&self, _volume: VolumeId) -> Option<Damage> {
        None
    }

    /// Treats corrupt blocks as valid data. The next sync sends them to the copies.
    async fn accept_damage(&self, _volume: VolumeId) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Describes the errors in the volume's file system, if any. Copies should not be updated while there are errors.
    async fn fs_error(&self, volume: VolumeId) -> Option<String> {
        let _ = volume;
        None
    }

    /// Waits until the copy on `node` has applied its last checkpoint to its image. A copy acknowledges a checkpoint
    /// before that, and its next sync would have to wait.
    async fn wait_applied(&self, volume: VolumeId, node: NodeId) {
        let _ = (volume, node);
    }

    /// The largest lag of an active copy: the bytes written since the last checkpoint.
    async fn unsent_bytes(&self, volume: VolumeId) -> Result<u64, VolumeError> {
        let _ = volume;
        Ok(0)
    }

    /// Drops a mounted volume's large files from the page cache, so that its unmount is quick.
    async fn drop_cache(&self, volume: VolumeId) {
        let _ = volume;
    }

    /// Waits until a stopped machine's volume is unmounted. Until then, the kernel may still write to the volume.
    async fn wait_unmounted(&self, volume: VolumeId) {
        let _ = volume;
    }

    /// Marks a still-mounted volume as a copy at this checkpoint. Used when its machine stays frozen here and resumes
    /// on another node. Unmounting still changes some blocks, so the stamp must not be shared with any other node.
    async fn demote_to_copy(&self, _: VolumeId, _: Stamp) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Removes a copy from future syncs. The copy keeps its content.
    async fn disconnect_copy(&self, volume: VolumeId, node: NodeId);

    /// Receives a copy until the primary closes the stream. A complete copy stays complete after an error.
    async fn receive(&self, volume: VolumeId, primary: Pipe, space: SpaceCheck<'_>) -> Result<(), VolumeError>;

    /// Stops receiving a copy, and applies its last committed checkpoint.
    async fn complete_copy(&self, _volume: VolumeId) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Turns content that was received as a copy of another volume into this volume's own content, in `epoch`.
    async fn promote_clone(&self, volume: VolumeId, epoch: u64) -> Result<(), VolumeError>;

    /// Extends a volume: at once or, if the host cannot do that, before the next machine uses it.
    async fn grow(&self, volume: VolumeId, size: u64) -> Result<(), VolumeError>;

    /// Current file system size in bytes; `None` if unknown.
    async fn size(&self, volume: VolumeId) -> Option<u64> {
        let _ = volume;
        None
    }

    /// Quarantines damaged content of which other nodes have copies. Fails if a machine uses the volume.
    async fn quarantine(&self, volume: VolumeId) -> Result<(), VolumeError> {
        self.remove(volume).await
    }

    /// Removes content that was quarantined before this time, in Unix milliseconds.
    async fn prune_quarantined(&self, before_ms: u64) {
        let _ = before_ms;
    }

    /// Removes a volume from this host. Fails if a machine uses it.
    async fn remove(&self, volume: VolumeId) -> Result<(), VolumeError>;

    /// Records the owner and the name of a volume, so that they are known without the ledger.
    async fn save_identity(&self, volume: VolumeId, identity: VolumeIdentity) -> Result<(), VolumeError>;

    /// Saves a deleted volume's record beside its content, for an undelete. Call it before [`Volumes::retain`].
    async fn save_record(&self, _record: VolumeRecord) -> Result<(), VolumeError> {
        Ok(())
    }

    /// The record that was saved with retained content.
    async fn retained_record(&self, _id: VolumeId) -> Option<VolumeRecord> {
        None
    }

    /// Lists retained content, oldest first.
    async fn list_retained(&self) -> Result<Vec<RetainedContent>, VolumeError>;

    /// Moves the volume's local content into retention, where it can be restored later, and returns whether it did.
    /// Incomplete content is deleted instead. Fails if a machine uses the volume.
    ///
    /// Set `for_copy` if a copy is about to be received. Content that another node also has is then left in place.
    async fn retain(&self, volume: VolumeId, retention: RetentionInfo, for_copy: bool) -> Result<bool, VolumeError>;

    /// Retains a duplicate of a complete copy, unless this retention id exists, and returns whether it did. Without
    /// `has_space`, it fails unless the file system can share the blocks.
    async fn retain_checkpoint(
        &self,
        volume: VolumeId,
        retention: RetentionInfo,
        has_space: bool,
    ) -> Result<bool, VolumeError>;

    /// Replaces a volume's content with retained content, for the given epoch. The replaced content is retained in
    /// turn. Fails if a machine uses the volume.
    async fn restore(&self, id: VolumeId, target: (VolumeId, u64), retention: RetentionInfo)
    -> Result<(), VolumeError>;

    async fn remove_retained(&self, id: VolumeId) -> Result<(), VolumeError>;

    /// Sends content to another node's [`Volumes::receive_content`], and returns once it is durable there. Fails if the
    /// content changes meanwhile.
    async fn send_content(&self, content: ContentId, pipe: &mut Pipe) -> Result<(), VolumeError>;

    /// Stores content completely or not at all. It is collected under the unused id `staging`, so a crash leaves only an
    /// incomplete, unassigned volume.
    async fn receive_content(
        &self,
        content: ContentId,
        staging: VolumeId,
        pipe: &mut Pipe,
        space: SpaceCheck<'_>,
    ) -> Result<(), VolumeError>;

    /// Adopts the volumes in a former node's data directory as retained content. Returns their number.
    ///
    /// # Errors
    /// When the directory is on another file system, or in use.
    async fn adopt(&self, data_dir: PathBuf, retention: RetentionInfo) -> Result<usize, VolumeError> {
        let _ = (data_dir, retention);
        Ok(0)
    }

    /// Resolves a host folder for use as a volume.
    ///
    /// # Errors
    /// When the folder does not exist, or would expose the host to machines.
    async fn resolve_folder(&self, path: &str) -> Result<String, Refusal> {
        Err(Refusal::new(codes::NOT_FOUND, format!("cannot use {path}: this node does not support host directories")))
    }

    /// The file with the volume's content, which can be read while a machine writes to it; none if the content is not in a
    /// file.
    fn image_path(&self, volume: VolumeId) -> Option<PathBuf> {
        let _ = volume;
        None
    }
}
