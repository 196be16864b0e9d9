//! Detects and records damage to a volume's content on this node.

use std::io;

use fabric::{human, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::checksums::Checksums;
use super::dir::{ABANDONED, CHECKSUMS, CORRUPT, DIRTY, UNVERIFIED, VERIFYING, VolumeDir};
use super::dirty_log::{DETACHED, DirtyLog};
use super::messages::VolumeMeta;
use super::recent;

/// Damage that prevents a node from sending a volume or starting machines with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// A description for users.
    pub reason: String,
    /// Only some blocks are corrupt, so a user may choose to continue with the content.
    pub is_mountable: bool,
}

/// Marks the content of one epoch as corrupt.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct CorruptionV1 {
    epoch: u64,
    reason: String,
}

records!(CorruptionV1 = (603, 1));

/// Returns the known damage. Reads only metadata.
pub(crate) fn find(dir: &VolumeDir) -> io::Result<Option<Damage>> {
    // A primary rewrites damaged metadata from the ledger; its data is unaffected.
    let structural = if dir.has_bad_meta() { dir.describe_truncation() } else { dir.structural_damage()? };
    if let Some(reason) = structural {
        return Ok(Some(Damage { reason, is_mountable: false }));
    }
    let reason = match dir.read::<CorruptionV1>(CORRUPT) {
        Ok(Some(marker)) if marker.epoch >= dir.meta()?.epoch => marker.reason,
        Ok(_) => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => "some blocks are corrupt".to_owned(),
        Err(error) => return Err(error),
    };
    Ok(Some(Damage { reason, is_mountable: true }))
}

/// Records that a primary differs from its good copies.
pub(crate) fn mark_primary_corrupt(dir: &VolumeDir, bytes: u64) -> io::Result<()> {
    let reason = format!("corrupt blocks in {} of data", human::bytes(bytes));
    mark_corrupt(dir, reason)?;
    forget_checkpoint(dir)
}

pub(crate) fn mark_corrupt(dir: &VolumeDir, reason: String) -> io::Result<()> {
    dir.write(CORRUPT, &CorruptionV1 { epoch: dir.meta()?.epoch, reason })
}

/// Checks a copy against its checksums, and records a mismatch. Reports the bytes that it reads.
pub(crate) fn verify_copy(dir: &VolumeDir, on_read: &dyn Fn(u64)) -> io::Result<()> {
    let Some(checksums) = dir.meta()?.stamp.and_then(|stamp| Checksums::find(dir, stamp)) else { return Ok(()) };
    checksums.first_corrupt(&dir.image()?, on_read)?.map_or(Ok(()), |offset| mark_mismatch(dir, offset))
}

/// Like [`verify_copy`], but only for the start of the file system and the blocks of the latest syncs.
pub(crate) fn verify_recent(dir: &VolumeDir) -> io::Result<()> {
    let Some(checksums) = dir.meta()?.stamp.and_then(|stamp| Checksums::find(dir, stamp)) else { return Ok(()) };
    let found = checksums.verify_runs(&dir.image()?, &recent::to_verify(dir))?;
    found.first_corrupt().map_or(Ok(()), |offset| mark_mismatch(dir, offset))
}

/// Records that the chunk at a byte offset fails its checksums.
pub(crate) fn mark_mismatch(dir: &VolumeDir, offset: u64) -> io::Result<()> {
    mark_corrupt(dir, format!("checksum mismatch at offset {}", human::bytes(offset)))
}

/// Discards the checkpoint, dirty log and checksums, so that the next sync compares the whole image.
pub(crate) fn forget_checkpoint(dir: &VolumeDir) -> io::Result<()> {
    let meta = dir.meta()?;
    if meta.stamp.is_some() {
        dir.set_meta(VolumeMeta { stamp: None, ..meta })?;
    }
    [DIRTY, UNVERIFIED, CHECKSUMS].into_iter().try_for_each(|name| dir.remove(name))
}

/// Clears the corruption marker and accepts the current content.
pub(crate) fn clear(dir: &VolumeDir) -> io::Result<()> {
    forget_checkpoint(dir)?;
    [VERIFYING, ABANDONED, CORRUPT].into_iter().try_for_each(|name| dir.remove(name))
}

/// Prepares the directory for receiving a copy. Suspect content is compared in full.
pub(crate) fn prepare_for_copy(dir: &VolumeDir) -> io::Result<()> {
    let is_suspect = dir.has(CORRUPT)? || dir.has(UNVERIFIED)?;
    if is_suspect {
        clear(dir)
    } else {
        [DIRTY, VERIFYING, ABANDONED].into_iter().try_for_each(|name| dir.remove(name))
    }
}

/// Detects an image that was modified while it had no loop device, based on its mtime.
///
/// If `can_verify` is set, the write history is kept, but the image must match a copy before any blocks are sent.
/// Otherwise the history is discarded and the image is trusted.
pub(crate) fn detect_external_writes(dir: &VolumeDir, can_verify: bool) -> io::Result<()> {
    let meta = dir.meta()?;
    let is_meta_stale = meta.stamp.is_some() && dir.checkpoint()?.is_none();
    let is_detached = DirtyLog::open(dir).is_some_and(|log| log.cursor == DETACHED);
    if is_meta_stale || (is_detached && dir.is_modified_after(DIRTY)?) {
        dir.mark_unverified()?;
    }
    if !can_verify && dir.file(UNVERIFIED).try_exists()? {
        return forget_checkpoint(dir);
    }
    if is_meta_stale { dir.set_meta(meta) } else { Ok(()) }
}
