//! Volumes: file systems that outlive the machines that use them, and their copies on other nodes.
//!
//! Each volume is an ext4 file system in a sparse file, which the kernel mounts with a loop device. So its size is limited,
//! and two nodes can compare it block by block, whatever programs do in it. To update a copy from one moment of the volume
//! to a later one, the volume's home sends the blocks written in between (`home` sends, `incoming` receives). The kernel
//! reports these (`trace`); if it cannot, all blocks are compared. Either way a complete copy is equal to the volume at its
//! moment, byte for byte.
//!
//! What is absent: which node is the home of a volume, and which nodes should have copies (the ledger's records tell that).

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
mod changes;
mod check;
mod checksums;
mod damage;
mod decision;
mod device;
mod dir;
mod dirty;
mod folder;
mod freeze;
mod history;
mod host;
mod image;
mod incoming;
mod journal;
mod messages;
mod primary;
mod retained;
mod scrub;
mod set;
pub(crate) mod superblock;
#[cfg(test)]
mod tests;
mod throttle;
mod trace;

pub(crate) use blocks::{BLOCK, BlockSet};
pub use damage::Damage;
pub use folder::percent_used;
pub use host::HostVolumes;
pub(crate) use image::{CHUNK_BLOCKS, Image, digest};
pub(crate) use messages::{BlockRunV1, CompareRequestV1, CompareResponseV1};
pub use messages::{CommitAckV1, CommitV1, CopyHelloV1, DecideV1, PrepareV1, Stamp, StampV1};
pub use retained::{
    RetainedVolume, RetainedVolumeV1, RetentionInfo, RetentionInfoV1, VolumeIdentity, VolumeIdentityV1, in_data_dir,
};
pub use scrub::{CopyCheck, ScrubResult};
pub use set::{PendingCommit, SET_VOLUMES_MAX, SetMember, SetSync, commit_set, member_failed};

/// Why an operation on a volume failed.
#[derive(Debug, Error)]
pub enum VolumeError {
    /// The kernel or the disk refused.
    #[error("cannot {what}")]
    Io {
        /// The failed action, with its path.
        what: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The same for an operation without a description.
    #[error("the disk or the kernel refuses a volume")]
    Disk(#[from] io::Error),
    /// The stream to the other node failed.
    #[error("the stream of a copy is of no more use")]
    Stream(#[from] StreamError),
    /// The content on this node is not the requested one.
    #[error("the content that is here is not the one that the volume goes on with (epoch {local}, not {epoch})")]
    WrongEpoch {
        /// The requested epoch.
        epoch: u64,
        /// The epoch of the content that is here; 0 if there is no complete one.
        local: u64,
    },
    /// The content is damaged beyond repair.
    #[error("the content is damaged: {0}")]
    Damaged(String),
    /// The copy would leave the node too little disk space.
    #[error("the disk has no room for more of the volume")]
    NoSpace,
    /// A machine of this node has it mounted.
    #[error("a machine of this node uses the volume")]
    InUse,
    /// The content is no longer set aside.
    #[error("there is no such content here any more")]
    NotRetained,
    /// Other work on the volume has begun meanwhile.
    #[error("another one works with the volume now")]
    Preempted,
}

impl VolumeError {
    /// Whether the reason is a lack of disk space.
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

/// Makes an id for a copy that is not on another node: it is on this one, or outside of the cluster.
pub fn pseudo_node_id(id: [u8; 16]) -> NodeId {
    let mut copy = NodeId::default();
    copy.0[..16].copy_from_slice(&id);
    copy
}

/// Time since boot.
fn boottime() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default()
}

/// Whether a copy is on another node. Ids of nodes are hashes, which differ from those made by [`on_no_node`].
fn is_real_node(copy: &NodeId) -> bool {
    copy.0[16..] != [0; 16]
}

/// A volume's content on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalVolume {
    /// Its epoch; 0 if the content is incomplete.
    pub epoch: u64,
    /// The moment to which it is equal; none while it is written to.
    pub stamp: Option<Stamp>,
    /// Disk space that it takes, in bytes.
    pub bytes: u64,
    /// Size of its file system in bytes: less than requested until it was extended; none when unknown.
    pub size_bytes: Option<u64>,
    /// A description of its problem.
    pub problem: Option<String>,
}

/// The result of a round for the copies that take part.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SyncResult {
    /// Copies that are complete, as of the round's moment.
    pub copies: Vec<NodeId>,
    /// Copies that are not, each with the bytes that it may lack.
    pub lagging: BTreeMap<NodeId, u64>,
    /// Those of them that have no complete content of an earlier moment either.
    pub incomplete: Vec<NodeId>,
    /// Copies that have failed, with the reasons.
    pub failed: BTreeMap<NodeId, Refusal>,
    /// The bytes that each of the failed copies may lack.
    pub failed_lag: BTreeMap<NodeId, u64>,
    /// Copies that are behind because they receive data too slowly.
    pub slow: Vec<NodeId>,
    /// Bytes of the volume that were written since the last round.
    pub written: u64,
    /// How long writers were paused.
    pub pause: Duration,
    /// Bytes that were read meanwhile.
    pub bytes: u64,
}

/// A volume that is ready for a machine.
pub struct AttachedVolume {
    /// The device to mount.
    pub device: PathBuf,
    /// A description of the repairs, if its file system had errors.
    pub repairs: Option<String>,
    /// Excludes other work on the volume until it is dropped, which must be after mounting it.
    pub guard: Box<dyn Send>,
}

/// The interface to volumes: stores them on a host, and copies their content between hosts.
///
/// [`HostVolumes`] implements it with files of the host; the simulator has its own implementation.
#[async_trait]
pub trait Volumes: Send + Sync {
    /// All volumes with a content on this node.
    ///
    /// # Errors
    /// When the disk cannot be read.
    async fn list_local(&self) -> Result<BTreeMap<VolumeId, LocalVolume>, VolumeError>;

    /// Begins an epoch of the volume with the content on this node. If the epoch begins with nothing, and no content of an
    /// earlier epoch is here, creates an empty file system of this size.
    ///
    /// # Errors
    /// [`VolumeError::NotHere`] when another content is here.
    async fn begin_epoch(
        &self,
        volume: VolumeId,
        epoch: u64,
        origin: EpochOrigin,
        size: u64,
    ) -> Result<(), VolumeError>;

    /// The same for a volume that a machine gets next. This is recorded on disk at once, so that [`Volumes::attach`] need
    /// not do it.
    ///
    /// # Errors
    /// As those of [`Volumes::begin`].
    async fn begin_epoch_in_use(
        &self,
        volume: VolumeId,
        epoch: u64,
        origin: EpochOrigin,
        size: u64,
    ) -> Result<(), VolumeError> {
        self.begin_epoch(volume, epoch, origin, size).await
    }

    /// Prepares a volume for a machine; `copied` tells whether it has copies.
    ///
    /// # Errors
    /// When the volume is not here, or the host has no device for it.
    async fn attach(&self, volume: VolumeId, has_copies: bool) -> Result<AttachedVolume, VolumeError>;

    /// Adds a copy to further rounds; the pipe leads to the other node's [`Volumes::receive`].
    ///
    /// # Errors
    /// When the copy does not answer.
    async fn join(&self, volume: VolumeId, node: NodeId, copy: Pipe) -> Result<(), VolumeError>;

    /// Updates the copies of a volume set, and brings those that lack little to one instant. Returns a result for each
    /// member, in the same order.
    ///
    /// # Errors
    /// When a volume cannot be read; [`VolumeError::Outrun`] when urgent work needs one, or the request is outdated.
    async fn sync_set(&self, set: &SetSync<'_>) -> Result<Vec<SyncResult>, VolumeError>;

    /// Has the joined copy on `node` verify a batch of chunks, from `first_chunk` on, against its checksums.
    ///
    /// # Errors
    /// When the copy is disconnected, or urgent work needs the volume.
    async fn check_copy(&self, volume: VolumeId, node: NodeId, first_chunk: u64) -> Result<CopyCheck, VolumeError> {
        let _ = (volume, node, first_chunk);
        Ok(CopyCheck::Finished)
    }

    /// Compares some pieces of complete copies with the volume, if the disks have time for that. The next round repairs the
    /// differences.
    ///
    /// # Errors
    /// When the volume cannot be read.
    async fn scrub(&self, volume: VolumeId) -> Result<ScrubResult, VolumeError> {
        let _ = volume;
        Ok(ScrubResult::default())
    }

    /// Sets the cluster's feature level, which decides the messages that copies understand.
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
    ///
    /// # Errors
    /// If the disk fails.
    async fn accept_damage(&self, _volume: VolumeId) -> Result<(), VolumeError> {
        Ok(())
    }

    /// A description of the problem if the volume's file system has errors: then its copies should not be updated.
    async fn fs_error(&self, volume: VolumeId) -> Option<String> {
        let _ = volume;
        None
    }

    /// The most bytes that an active copy may lack: a machine's writes since the volume's last moment.
    ///
    /// # Errors
    /// When the volume cannot be read.
    async fn unsent_bytes(&self, volume: VolumeId) -> Result<u64, VolumeError> {
        let _ = volume;
        Ok(0)
    }

    /// Returns once the kernel has unmounted the volume of a machine that is down: until then it may still write to it.
    async fn wait_unmounted(&self, volume: VolumeId) {
        let _ = volume;
    }

    /// Notes that a volume is a copy of this moment, though it is mounted: its machine is frozen for good, and goes on elsewhere
    /// with all that it has written. Unmounting will change some blocks, so it must be a moment that no other node has.
    ///
    /// # Errors
    /// When the disk refuses.
    async fn demote_to_copy(&self, _: VolumeId, _: Stamp) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Removes a copy from further rounds. It keeps its content.
    async fn leave(&self, volume: VolumeId, node: NodeId);

    /// Receives a copy until its home ends that.
    ///
    /// # Errors
    /// When the stream breaks or the disk refuses: a copy that was complete stays so.
    async fn receive(&self, volume: VolumeId, primary: Pipe, space: SpaceCheck<'_>) -> Result<(), VolumeError>;

    /// Uses the content received as a copy of another volume as that of this volume, in this epoch.
    ///
    /// # Errors
    /// When the disk refuses.
    async fn promote_clone(&self, volume: VolumeId, epoch: u64) -> Result<(), VolumeError>;

    /// Extends a volume: at once or, if the host cannot do that, before the next machine uses it.
    ///
    /// # Errors
    /// When the disk refuses.
    async fn grow(&self, volume: VolumeId, size: u64) -> Result<(), VolumeError>;

    /// Present size of its file system in bytes; none if unknown.
    async fn size(&self, volume: VolumeId) -> Option<u64> {
        let _ = volume;
        None
    }

    /// Sets a damaged content aside; other nodes have copies of it.
    ///
    /// # Errors
    /// When the disk refuses, or a machine uses the volume.
    async fn quarantine(&self, volume: VolumeId) -> Result<(), VolumeError> {
        self.remove(volume).await
    }

    /// Removes damaged contents that were set aside before this time, in Unix milliseconds.
    async fn prune_quarantined(&self, before_ms: u64) {
        let _ = before_ms;
    }

    /// Removes a volume from this host.
    ///
    /// # Errors
    /// When the disk refuses, or a machine uses the volume.
    async fn remove(&self, volume: VolumeId) -> Result<(), VolumeError>;

    /// Records the owner and the name of a volume, so that they are known without the ledger.
    ///
    /// # Errors
    /// When the disk refuses.
    async fn save_identity(&self, volume: VolumeId, identity: VolumeIdentity) -> Result<(), VolumeError>;

    /// Saves a deleted volume's record beside its content, for an undelete. Call it before [`Volumes::keep`].
    ///
    /// # Errors
    /// If the file cannot be written.
    async fn save_record(&self, _record: VolumeRecord) -> Result<(), VolumeError> {
        Ok(())
    }

    /// The record that was saved with retained content.
    async fn retained_record(&self, _id: VolumeId) -> Option<VolumeRecord> {
        None
    }

    /// All contents that are set aside, oldest first.
    ///
    /// # Errors
    /// When the disk cannot be read.
    async fn list_retained(&self) -> Result<Vec<RetainedVolume>, VolumeError>;

    /// Sets the volume's content on this node aside if it is complete, and returns whether it was; an incomplete content is
    /// removed. `copied` tells that a copy is about to be received: then a content is only set aside if no other node has
    /// it, and otherwise stays in place.
    ///
    /// # Errors
    /// When the disk refuses, or a machine uses the volume.
    async fn retain(&self, volume: VolumeId, retention: RetentionInfo, for_copy: bool) -> Result<bool, VolumeError>;

    /// Replaces the content of a volume by one that is set aside, for this epoch. The present content is set aside instead.
    ///
    /// # Errors
    /// [`VolumeError::NotKept`]; when the disk refuses, or a machine uses the volume.
    async fn restore(&self, id: VolumeId, target: (VolumeId, u64), retention: RetentionInfo)
    -> Result<(), VolumeError>;

    /// Removes a content that is set aside.
    ///
    /// # Errors
    /// [`VolumeError::NotKept`]; when the disk refuses.
    async fn remove_retained(&self, id: VolumeId) -> Result<(), VolumeError>;

    /// Takes over the volumes in the data directory of a node that has ended, as contents that are set aside. Returns their
    /// number.
    ///
    /// # Errors
    /// When the directory is on another file system, or in use.
    async fn adopt(&self, data_dir: PathBuf, retention: RetentionInfo) -> Result<usize, VolumeError> {
        let _ = (data_dir, retention);
        Ok(0)
    }

    /// The real path of a folder of this host, for volumes that operators make of it.
    ///
    /// # Errors
    /// When there is no such folder, or it would open the host to machines.
    async fn resolve_folder(&self, path: &str) -> Result<String, Refusal> {
        Err(Refusal::new(codes::NOT_FOUND, format!("this node has no folders: {path}")))
    }

    /// The file with the volume's content, which can be read while a machine writes to it; none if the content is not in a
    /// file.
    fn image_path(&self, volume: VolumeId) -> Option<PathBuf> {
        let _ = volume;
        None
    }
}
