//! Retains a duplicate of a standby's checkpoint. The standby stays complete, so it can still be promoted, and its next
//! sync needs only the blocks that differ.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use fabric::VolumeId;

use super::{IDENTITY_FILE, RETENTION_FILE, RetentionInfo, VolumeIdentity, retained_path, sync_dir};
use crate::volumes::dir::{IMAGE, VolumeDir};
use crate::volumes::{BLOCK, CHUNK_BLOCKS, Image, VolumeError, btrfs};

/// The unfinished duplicate. It is inside the volume's directory, so that it cannot outlive the volume.
const STAGING_DIR: &str = "retaining";

fn copy_sparse(dir: &VolumeDir, to: &File) -> io::Result<()> {
    let image = Image::open(&dir.file(IMAGE))?;
    let blocks = image.block_count()?;
    for first in (0..blocks).step_by(CHUNK_BLOCKS as usize) {
        let count = CHUNK_BLOCKS.min(blocks - first);
        if !image.is_hole(first * BLOCK, (first + count) * BLOCK) {
            to.write_all_at(&image.read(first, count)?, first * BLOCK)?;
        }
    }
    to.set_len(fs::metadata(dir.file(IMAGE))?.len())
}

fn stage(dir: &VolumeDir, staging: &VolumeDir, retention: &RetentionInfo, has_space: bool) -> Result<(), VolumeError> {
    staging.create_dir()?;
    let from = File::open(dir.file(IMAGE))?;
    let to = OpenOptions::new().write(true).create_new(true).mode(0o600).open(staging.file(IMAGE))?;
    // btrfs shares blocks only between files with the same setting.
    if !btrfs::has_checksums(&from) {
        btrfs::disable_checksums(&to);
    }
    match rustix::fs::ioctl_ficlone(&to, &from) {
        Ok(()) => {}
        Err(_) if has_space => copy_sparse(dir, &to)?,
        Err(_) => return Err(VolumeError::NoSpace),
    }
    staging.flush_with_meta(dir.meta()?, to)?;
    if let Ok(Some(identity)) = dir.read::<VolumeIdentity>(IDENTITY_FILE) {
        staging.write(IDENTITY_FILE, &identity)?;
    }
    Ok(staging.write(RETENTION_FILE, retention)?)
}

/// See [`crate::volumes::Volumes::retain_checkpoint`].
pub(crate) fn retain(
    dir: &VolumeDir,
    volume: VolumeId,
    retention: &RetentionInfo,
    has_space: bool,
) -> Result<bool, VolumeError> {
    let (root, staging) = (dir.0.parent().unwrap_or(&dir.0), VolumeDir(dir.file(STAGING_DIR)));
    let target = retained_path(root, volume, retention.id);
    if target.try_exists()? {
        return Ok(false);
    }
    if staging.0.try_exists()? {
        fs::remove_dir_all(&staging.0)?;
    }
    stage(dir, &staging, retention, has_space).inspect_err(|_| drop(fs::remove_dir_all(&staging.0)))?;
    fs::rename(&staging.0, target)?;
    sync_dir(root)?;
    Ok(true)
}
