//! Retains a duplicate of a standby's checkpoint. The standby stays complete, so it can still be promoted, and its next
//! sync needs only the blocks that differ. A copy's earlier checkpoint is retained in the same way.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

use fabric::VolumeId;

use super::{IDENTITY_FILE, RETENTION_FILE, RetentionInfo, VolumeIdentity, retained_path, sync_dir};
use crate::volumes::dir::{IMAGE, VolumeDir};
use crate::volumes::earlier::Earlier;
use crate::volumes::image::write_blocks;
use crate::volumes::messages::VolumeMeta;
use crate::volumes::{BLOCK, CHUNK_BLOCKS, VolumeError, btrfs};

/// The unfinished duplicate. It is inside the volume's directory, so that it cannot outlive the volume.
const STAGING_DIR: &str = "retaining";
const CLONING_DIR: &str = "cloning";

fn copy_sparse(dir: &VolumeDir, to: &File, timeout: Duration) -> io::Result<()> {
    let (image, start, mut next) = (dir.image()?, Instant::now(), 0);
    while let Some(chunk) = image.next_data_chunk(next)? {
        if start.elapsed() > timeout {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "copying the volume took too long"));
        }
        let bytes = image.read_chunk(chunk)?.unwrap_or_default();
        write_blocks(to, chunk * CHUNK_BLOCKS, (bytes.len() as u64 / BLOCK) as u32, Some(&bytes))?;
        next = chunk + 1;
    }
    to.set_len(fs::metadata(dir.file(IMAGE))?.len())
}

/// A duplicate of a volume's image. Dropping it removes it, unless it was retained.
pub(crate) struct Duplicate {
    dir: VolumeDir,
    staging: VolumeDir,
    image: File,
}

impl Drop for Duplicate {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.staging.0);
    }
}

impl Duplicate {
    fn create(dir: &VolumeDir, name: &str, has_space: bool, timeout: Duration) -> Result<Self, VolumeError> {
        let (from, staging) = (File::open(dir.file(IMAGE))?, VolumeDir::new(dir.file(name)));
        fabric::ignore_not_found(fs::remove_dir_all(&staging.0))?;
        staging.create_dir()?;
        let image = OpenOptions::new().write(true).create_new(true).mode(0o600).open(staging.file(IMAGE))?;
        let duplicate = Duplicate { dir: dir.clone(), staging, image };
        // btrfs shares blocks only between files with the same setting.
        if !btrfs::has_checksums(&from) {
            btrfs::disable_checksums(&duplicate.image);
        }
        match rustix::fs::ioctl_ficlone(&duplicate.image, &from) {
            Ok(()) => {}
            Err(_) if has_space => copy_sparse(dir, &duplicate.image, timeout)?,
            Err(_) => return Err(VolumeError::NoSpace),
        }
        Ok(duplicate)
    }

    /// Duplicates an image that syncs may be changing.
    pub(crate) fn for_clone(dir: &VolumeDir, has_space: bool) -> Result<Self, VolumeError> {
        Self::create(dir, CLONING_DIR, has_space, Duration::MAX)
    }

    /// Duplicates an image at rest. Fails if it has to be copied, and that takes longer than `timeout`.
    pub(crate) fn within(dir: &VolumeDir, has_space: bool, timeout: Duration) -> Result<Self, VolumeError> {
        Self::create(dir, STAGING_DIR, has_space, timeout)
    }

    pub(crate) fn staging(&self) -> &VolumeDir {
        &self.staging
    }

    /// Applies undo logs in order, and retains the result.
    pub(crate) fn retain<'a>(
        self,
        logs: impl IntoIterator<Item = &'a Earlier>,
        volume: VolumeId,
        retention: &RetentionInfo,
    ) -> Result<(), VolumeError> {
        let (dir, staging, mut meta) = (&self.dir, &self.staging, self.dir.meta()?);
        for log in logs {
            log.restore_into(&self.image)?;
            meta = VolumeMeta { epoch: log.stamp.epoch, stamp: Some(log.stamp) };
        }
        staging.flush_with_meta(meta, &self.image)?;
        if let Ok(Some(identity)) = dir.read::<VolumeIdentity>(IDENTITY_FILE) {
            staging.write(IDENTITY_FILE, &identity)?;
        }
        staging.write(RETENTION_FILE, retention)?;
        let root = dir.0.parent().unwrap_or(&dir.0);
        fs::rename(&staging.0, retained_path(root, volume, retention.id))?;
        Ok(sync_dir(root)?)
    }
}

/// Removes what a crash during a clone has left.
pub(crate) fn remove_unfinished_clone(dir: &VolumeDir) -> io::Result<()> {
    fabric::ignore_not_found(fs::remove_dir_all(dir.file(CLONING_DIR)))
}

/// See [`crate::volumes::Volumes::retain_checkpoint`].
pub(crate) fn retain(
    (dir, earlier): (&VolumeDir, Option<&Earlier>),
    volume: VolumeId,
    retention: &RetentionInfo,
    has_space: bool,
) -> Result<bool, VolumeError> {
    if retained_path(dir.0.parent().unwrap_or(&dir.0), volume, retention.id).try_exists()? {
        return Ok(false);
    }
    Duplicate::within(dir, has_space, Duration::MAX)?.retain(earlier, volume, retention).map(|()| true)
}
