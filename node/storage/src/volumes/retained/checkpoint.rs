//! Retains a duplicate of a standby's checkpoint. The standby stays complete, so it can still be promoted, and its next
//! sync needs only the blocks that differ. A copy's earlier checkpoint is retained in the same way.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;

use fabric::VolumeId;

use super::{IDENTITY_FILE, RETENTION_FILE, RetentionInfo, VolumeIdentity, retained_path, sync_dir};
use crate::volumes::dir::{IMAGE, VolumeDir};
use crate::volumes::earlier::Earlier;
use crate::volumes::image::write_blocks;
use crate::volumes::messages::VolumeMeta;
use crate::volumes::{BLOCK, CHUNK_BLOCKS, VolumeError, btrfs};

/// The unfinished duplicate. It is inside the volume's directory, so that it cannot outlive the volume.
const STAGING_DIR: &str = "retaining";

fn copy_sparse(dir: &VolumeDir, to: &File) -> io::Result<()> {
    let (image, mut next) = (dir.image()?, 0);
    while let Some(chunk) = image.next_data_chunk(next)? {
        let bytes = image.read_chunk(chunk)?.unwrap_or_default();
        write_blocks(to, chunk * CHUNK_BLOCKS, (bytes.len() as u64 / BLOCK) as u32, Some(&bytes))?;
        next = chunk + 1;
    }
    to.set_len(fs::metadata(dir.file(IMAGE))?.len())
}

fn stage(
    (dir, earlier): (&VolumeDir, Option<&Earlier>),
    staging: &VolumeDir,
    retention: &RetentionInfo,
    has_space: bool,
) -> Result<(), VolumeError> {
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
    let meta = match earlier {
        Some(earlier) => {
            earlier.restore_into(&to)?;
            VolumeMeta { epoch: earlier.stamp.epoch, stamp: Some(earlier.stamp) }
        }
        None => dir.meta()?,
    };
    staging.flush_with_meta(meta, &to)?;
    if let Ok(Some(identity)) = dir.read::<VolumeIdentity>(IDENTITY_FILE) {
        staging.write(IDENTITY_FILE, &identity)?;
    }
    Ok(staging.write(RETENTION_FILE, retention)?)
}

/// See [`crate::volumes::Volumes::retain_checkpoint`].
pub(crate) fn retain(
    (dir, earlier): (&VolumeDir, Option<&Earlier>),
    volume: VolumeId,
    retention: &RetentionInfo,
    has_space: bool,
) -> Result<bool, VolumeError> {
    let (root, staging) = (dir.0.parent().unwrap_or(&dir.0), VolumeDir::new(dir.file(STAGING_DIR)));
    let target = retained_path(root, volume, retention.id);
    if target.try_exists()? {
        return Ok(false);
    }
    if staging.0.try_exists()? {
        fs::remove_dir_all(&staging.0)?;
    }
    stage((dir, earlier), &staging, retention, has_space).inspect_err(|_| drop(fs::remove_dir_all(&staging.0)))?;
    fs::rename(&staging.0, target)?;
    sync_dir(root)?;
    Ok(true)
}
