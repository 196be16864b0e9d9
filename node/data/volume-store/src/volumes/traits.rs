//! The interface to volumes, with one trait for each group of users.
//!
//! [`super::HostVolumes`] implements it with files of the host; the simulator has its own implementation.

use std::collections::BTreeMap;
use std::path::PathBuf;

use async_trait::async_trait;
use fabric::model::{EpochOrigin, VolumeRecord};
use fabric::{Code, NodeId, Refusal, VolumeId};
use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::Pipe;
use tokio::sync::Notify;

use super::{
    AttachedVolume, CheckpointPolicy, CloneOf, ContentId, CopyCheck, Damage, LagLimit, LocalVolume, RetainedContent,
    RetentionInfo, ScrubResult, SetSync, Stamp, SyncResult, SyncVolumes, TrimStep, VerifyFirst, VolumeActivity,
    VolumeError, VolumeIdentity,
};

/// A complete volume store, for the volume manager that owns it.
pub trait Volumes: VolumeLifecycle + VolumeReplication + VolumeIntegrity + VolumeRetention {}

impl<T: VolumeLifecycle + VolumeReplication + VolumeIntegrity + VolumeRetention> Volumes for T {}

/// Reports the volume data on this node.
#[async_trait]
pub trait VolumeInventory: Send + Sync {
    /// Lists the volumes that have data on this node.
    async fn list_local(&self) -> Result<BTreeMap<VolumeId, LocalVolume>, VolumeError>;

    /// Lists retained content, oldest first.
    async fn list_retained(&self) -> Result<Vec<RetainedContent>, VolumeError>;

    /// Current file system size in bytes; `None` if unknown.
    async fn size(&self, volume: VolumeId) -> Option<u64> {
        let _ = volume;
        None
    }

    /// The long work on a volume. Never waits for a sync.
    async fn activity(&self, _volume: VolumeId) -> VolumeActivity {
        VolumeActivity::default()
    }

    /// `None` if the store cannot have synchronous volumes.
    fn synchronous(&self) -> Option<SyncVolumes<'_>> {
        None
    }

    /// The file with the volume's content, which can be read while a machine writes to it; none if the content is not in a
    /// file.
    fn image_path(&self, volume: VolumeId) -> Option<PathBuf> {
        let _ = volume;
        None
    }
}

/// Creates, attaches, grows and removes volumes.
#[async_trait]
pub trait VolumeLifecycle: VolumeInventory {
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

    /// Like [`VolumeLifecycle::begin_epoch`], for a volume about to be attached. Records its use on disk immediately, so that
    /// [`VolumeLifecycle::attach`] need not.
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

    /// Drops a mounted volume's large files from the page cache, so that its unmount is quick.
    async fn drop_cache(&self, volume: VolumeId) {
        let _ = volume;
    }

    /// Waits until a stopped machine's volume is unmounted. Until then, the kernel may still write to the volume.
    async fn wait_unmounted(&self, volume: VolumeId) {
        let _ = volume;
    }

    /// Turns content that was received as a copy of another volume into this volume's own content, in `epoch`.
    async fn promote_clone(&self, volume: VolumeId, epoch: u64) -> Result<(), VolumeError>;

    /// Creates clones that share their blocks with the sources, all as of one instant. Each is a complete copy that
    /// [`VolumeLifecycle::promote_clone`] can promote. Returns false, and changes nothing, if the host has no reflinks.
    async fn reflink_all(&self, _: &[CloneOf], _is_wanted: &(dyn Fn() -> bool + Sync)) -> Result<bool, VolumeError> {
        Ok(false)
    }

    /// Frees the unused blocks of the next few block groups, starting at the byte offset `from`. An unused volume is
    /// mounted for that, so this node must be its primary.
    async fn trim(&self, _volume: VolumeId, _from: u64) -> Result<TrimStep, VolumeError> {
        Ok(TrimStep::default())
    }

    /// Extends a volume: at once or, if the host cannot do that, before the next machine uses it.
    async fn grow(&self, volume: VolumeId, size: u64) -> Result<(), VolumeError>;

    /// Records the owner and the name of a volume, so that they are known without the ledger.
    async fn save_identity(&self, volume: VolumeId, identity: VolumeIdentity) -> Result<(), VolumeError>;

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

    /// Resolves a host folder for use as a volume.
    ///
    /// # Errors
    /// When the folder does not exist, or would expose the host to machines.
    async fn resolve_folder(&self, path: &str) -> Result<String, Refusal> {
        Err(Refusal::new(Code::NotFound, format!("cannot use {path}: this node does not support host directories")))
    }
}

/// Sends checkpoints to copies, and receives them from primaries.
#[async_trait]
pub trait VolumeReplication: VolumeInventory {
    /// Adds a copy to future syncs. The pipe connects to the other node's [`VolumeReplication::receive`].
    async fn connect_copy(&self, volume: VolumeId, node: NodeId, copy: Pipe) -> Result<(), VolumeError>;

    /// Removes a copy from future syncs. The copy keeps its content.
    async fn disconnect_copy(&self, volume: VolumeId, node: NodeId);

    /// Updates the copies of a volume set, and brings those that are nearly current to one checkpoint. Returns one
    /// result per member, in order.
    ///
    /// # Errors
    /// When a volume cannot be read; [`VolumeError::Preempted`] when urgent work needs one, or the request is outdated.
    async fn sync_set(&self, set: &SetSync<'_>) -> Result<Vec<SyncResult>, VolumeError>;

    /// Like [`VolumeReplication::sync_set`], for one copy at another site. No other work on the volumes waits for the network.
    /// `remote_ids` has each member's id at that site.
    async fn sync_remote(&self, set: &SetSync<'_>, remote_ids: &[VolumeId]) -> Result<Vec<SyncResult>, VolumeError> {
        let _ = remote_ids;
        self.sync_set(set).await
    }

    /// Keeps the copies of a set within `limit` until the future is dropped: requests early syncs through `sync_now`,
    /// and slows writers.
    async fn limit_lag(&self, _volumes: &[VolumeId], _limit: &(dyn Fn() -> LagLimit + Sync), _sync_now: &Notify) {
        std::future::pending().await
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

    /// Marks a still-mounted volume as a copy at this checkpoint. Used when its machine stays frozen here and resumes
    /// on another node. Unmounting still changes some blocks, so the stamp must not be shared with any other node.
    async fn demote_to_copy(&self, _: VolumeId, _: Stamp) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Receives a copy until the primary closes the stream. A complete copy stays complete after an error.
    async fn receive(&self, volume: VolumeId, primary: Pipe, space: SpaceCheck<'_>) -> Result<(), VolumeError>;

    /// Stops receiving a copy, and applies its last committed checkpoint.
    async fn complete_copy(&self, _volume: VolumeId) -> Result<(), VolumeError> {
        Ok(())
    }
}

/// Detects and reports damaged content.
#[async_trait]
pub trait VolumeIntegrity: VolumeInventory {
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

    /// Checks a copy against its checksums before it becomes the primary of `epoch`, and leaves the rest to
    /// [`VolumeIntegrity::verify_next`].
    ///
    /// # Errors
    /// [`VolumeError::Damaged`], which [`VolumeIntegrity::damage`] reports from then on.
    async fn verify(&self, _volume: VolumeId, _epoch: u64, _first: VerifyFirst) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Verifies some more of a primary that may be in use. Returns whether more is left.
    ///
    /// # Errors
    /// [`VolumeError::Damaged`], from when the verification has failed until the repair.
    /// [`VolumeError::VerificationAbandoned`].
    async fn verify_next(&self, _volume: VolumeId) -> Result<bool, VolumeError> {
        Ok(false)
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
}

/// Retains replaced and deleted content, restores it, and hands it over to other nodes.
#[async_trait]
pub trait VolumeRetention: VolumeInventory {
    /// Saves a deleted volume's record beside its content, for an undelete. Call it before [`VolumeRetention::retain`].
    async fn save_record(&self, _record: VolumeRecord) -> Result<(), VolumeError> {
        Ok(())
    }

    /// The record that was saved with retained content.
    async fn retained_record(&self, _id: VolumeId) -> Option<VolumeRecord> {
        None
    }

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

    /// Retains the checkpoint that a copy has kept while its primary was unverified, and returns whether it had one.
    /// Needs space like [`VolumeRetention::retain_checkpoint`].
    async fn retain_earlier(&self, _: VolumeId, _: RetentionInfo, _has_space: bool) -> Result<bool, VolumeError> {
        Ok(false)
    }

    /// Keeps a standby's present checkpoint if the policy selects it, and drops older ones. Ends a running sync. Returns
    /// whether checkpoints were dropped early since the last call.
    async fn keep_checkpoints(&self, _volume: VolumeId, _policy: CheckpointPolicy) -> Result<bool, VolumeError> {
        Ok(false)
    }

    /// Retains a standby's earlier checkpoints before its promotion, and returns whether any were new. Needs space like
    /// [`VolumeRetention::retain_checkpoint`], and fails if copying takes longer than the timeout.
    async fn retain_checkpoints(
        &self,
        _volume: VolumeId,
        _retention: RetentionInfo,
        _has_space: bool,
        _timeout: std::time::Duration,
    ) -> Result<bool, VolumeError> {
        Ok(false)
    }

    /// The checkpoints from [`VolumeRetention::retain_checkpoints`], oldest first.
    async fn list_retained_checkpoints(&self, _volume: VolumeId) -> Result<Vec<Stamp>, VolumeError> {
        Ok(Vec::new())
    }

    /// Like [`VolumeRetention::duplicate_checkpoints`], for a retained checkpoint. `None` unless all volumes have it.
    async fn duplicate_retained_checkpoint(
        &self,
        _volumes: &BTreeMap<VolumeId, RetentionInfo>,
        _nonce: u64,
        _has_space: bool,
    ) -> Result<Option<Stamp>, VolumeError> {
        Ok(None)
    }

    /// A standby's checkpoints, oldest first. The last is the present one. Empty if it is incomplete.
    async fn list_checkpoints(&self, _volume: VolumeId) -> Result<Vec<Stamp>, VolumeError> {
        Ok(Vec::new())
    }

    /// Removes a volume's earlier checkpoints, and returns whether it had any.
    async fn discard_checkpoints(&self, _volume: VolumeId) -> Result<bool, VolumeError> {
        Ok(false)
    }

    /// Retains a duplicate of each standby volume at the checkpoint with this nonce, or at the latest common one, and
    /// returns their stamps. Syncs continue meanwhile. Needs space like [`VolumeRetention::retain_checkpoint`].
    async fn duplicate_checkpoints(
        &self,
        _volumes: &BTreeMap<VolumeId, RetentionInfo>,
        _nonce: Option<u64>,
        _has_space: bool,
    ) -> Result<Vec<Stamp>, VolumeError> {
        Err(VolumeError::NotRetained)
    }

    /// Whether a copy's primary has requested [`VolumeRetention::retain_earlier`].
    fn is_earlier_wanted(&self, _volume: VolumeId) -> bool {
        false
    }

    /// Replaces a volume's content with retained content, for the given epoch. The replaced content is retained in
    /// turn. Fails if a machine uses the volume.
    async fn restore(&self, id: VolumeId, target: (VolumeId, u64), retention: RetentionInfo)
    -> Result<(), VolumeError>;

    async fn remove_retained(&self, id: VolumeId) -> Result<(), VolumeError>;

    /// Sends content to another node's [`VolumeRetention::receive_content`], and returns once it is durable there. Fails if the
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
}
