//! Turns a volume's directory into the store of a synchronous volume, and back.
//!
//! While the directory has a log, the image lags behind it, and only the store may change the image. Without any of a
//! store's files, the image is whole, so a store can be created around it under the id that the ledger expects.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::fs::{self, File, TryLockError};
use std::io;
use std::thread;
use std::time::Duration;

use fabric::model::{StoreId, SyncState};
use smartnode_sync_volumes::server::{CORRUPTION_MARKER, Parent, identify_store, open_store};
use smartnode_sync_volumes::{Store, StoreError};

use super::device::Device;
use super::dir::{CHECKSUMS, DIRTY, IMAGE, UNVERIFIED, VolumeDir};
use super::files::OpenMode;
use super::incoming::recover;
use super::messages::VolumeMeta;
use super::primary::LiveVolume;
use super::{VolumeError, boottime, btrfs, damage};

/// A copy ends with a checkpoint.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) fn exists(dir: &VolumeDir) -> bool {
    Store::FILES.iter().any(|name| dir.file(name).exists())
}

/// Whether the store's own files are unusable, so that another attempt would not help.
fn is_damage(error: &StoreError) -> bool {
    matches!(error, StoreError::DamagedLog | StoreError::Replaced)
}

/// Ends the block server or the incoming connection, and waits until it has closed the store.
pub(super) fn close(dir: &VolumeDir, live: &mut LiveVolume) -> io::Result<()> {
    live.close();
    live.block_stream.take().into_iter().for_each(|stream| drop(stream.shutdown(std::net::Shutdown::Both)));
    let deadline = boottime() + CLOSE_TIMEOUT;
    for path in [dir.0.clone(), dir.file(Store::LOG)] {
        let Some(file) = fabric::if_found(File::open(path))? else { continue };
        while let Err(error) = file.try_lock() {
            if !matches!(error, TryLockError::WouldBlock) || boottime() > deadline {
                return Err(error.into());
            }
            Parent::find(&dir.0).iter().for_each(Parent::abort);
            thread::sleep(POLL_INTERVAL);
        }
        // A process that was forked meanwhile shares the lock.
        file.unlock()?;
    }
    Ok(())
}

/// Removes a closed store without the changes in its log.
fn remove_files(dir: &VolumeDir) -> io::Result<()> {
    // These describe the image from before the store changed it.
    [DIRTY, UNVERIFIED, CHECKSUMS].into_iter().try_for_each(|name| dir.remove(name))?;
    for name in Store::FILES {
        dir.remove(name)?;
        dir.sync()?;
    }
    dir.remove(CORRUPTION_MARKER)
}

fn drain(dir: &VolumeDir) -> Result<(), StoreError> {
    let store = open_store(&dir.0, None)?;
    store.drain()?;
    if dir.has(CORRUPTION_MARKER)? { store.verify() } else { Ok(()) }
}

/// Leaves a plain image with consistent content, if the directory has a store. Known corruption becomes damage.
pub(super) fn release(dir: &VolumeDir, live: &mut LiveVolume) -> Result<(), VolumeError> {
    if !exists(dir) {
        return Ok(());
    }
    if Device::find(&dir.file(IMAGE))?.is_some_and(|device| device.is_mounted()) {
        return Err(VolumeError::InUse);
    }
    close(dir, live)?;
    let has_log = dir.has(Store::LOG)? && dir.has(IMAGE)?;
    match if has_log { drain(dir) } else { Err(StoreError::Replaced) } {
        Err(error) if is_damage(&error) || matches!(error, StoreError::Corrupt { .. }) => {
            damage::mark_corrupt(dir, error.to_string())?
        }
        drained => drained?,
    }
    // A checkpoint is valid only while its metadata is newer than the image.
    dir.set_meta(dir.meta()?)?;
    Ok(remove_files(dir)?)
}

/// Continues without a store that cannot be opened, and so without its logged changes.
pub(super) fn discard_if_damaged(dir: &VolumeDir, live: &mut LiveVolume) -> Result<(), VolumeError> {
    if Parent::find(&dir.0).is_none() { release(dir, live) } else { Ok(()) }
}

/// Opens the store after replacing one of an earlier set. A new one gets the id `expected` if the image is complete.
fn open(
    dir: &VolumeDir,
    live: &mut LiveVolume,
    sync: &SyncState,
    expected: Option<StoreId>,
) -> Result<Store, VolumeError> {
    let is_outdated = |(id, version): (StoreId, u64)| Some(id) != expected && version < sync.first_version;
    if identify_store(&dir.0)?.is_some_and(is_outdated) {
        release(dir, live)?;
    }
    if !exists(dir) {
        recover(dir)?;
        dir.remove_earlier()?;
        dir.remove(CHECKSUMS)?;
        dir.open(IMAGE, OpenMode::Create)?.host_file().into_iter().for_each(btrfs::disable_checksums);
    } else if !dir.has(Store::LOG)? {
        return Err(StoreError::Replaced.into());
    }
    let is_complete = dir.meta()?.epoch > 0;
    let store = open_store(&dir.0, expected.filter(|_| is_complete))?;
    dir.sync()?;
    Ok(store)
}

/// Makes the content the primary's, if it is the one that the set names. The store must be closed.
///
/// # Errors
/// [`VolumeError::WrongEpoch`] if the content is missing, or [`VolumeError::Damaged`].
pub(super) fn promote(dir: &VolumeDir, live: &mut LiveVolume, sync: &SyncState) -> Result<(), VolumeError> {
    let (meta, expected) =
        (if dir.has_bad_meta() { VolumeMeta::default() } else { dir.meta()? }, sync.set.primary_store);
    if let Some(damage) = damage::find(dir)? {
        return Err(VolumeError::Damaged(damage.reason));
    }
    let is_expected = identify_store(&dir.0).is_ok_and(|found| found.is_some_and(|(id, _)| id == expected));
    if !dir.has(IMAGE)? || meta.epoch > sync.epoch || (meta.epoch == 0 && !is_expected) {
        return Err(VolumeError::WrongEpoch { epoch: sync.epoch, local: meta.epoch });
    }
    let promoted = VolumeMeta { epoch: sync.epoch, stamp: None };
    // The server recovers the store, and `diagnose` follows if that fails.
    if !is_expected {
        let opened = open(dir, live, sync, Some(expected));
        check_opened(dir, opened.and_then(|it| if it.id() == expected { Ok(()) } else { Err(StoreError::Replaced)? }))?;
    }
    if meta != promoted {
        dir.set_meta(promoted)?;
    }
    Ok(())
}

/// Returns why a store cannot be opened, and records that if it is damage.
pub(super) fn diagnose(dir: &VolumeDir) -> Result<(), VolumeError> {
    check_opened(dir, open_store(&dir.0, None).map(drop).map_err(Into::into))
}

fn check_opened(dir: &VolumeDir, result: Result<(), VolumeError>) -> Result<(), VolumeError> {
    match result {
        Err(VolumeError::Store(error)) if is_damage(&error) => {
            damage::mark_corrupt(dir, error.to_string())?;
            Err(VolumeError::Damaged(error.to_string()))
        }
        other => other,
    }
}

/// Opens the store of a copy, or starts a new one if it is damaged. The store must be closed.
pub(super) fn open_copy(
    dir: &VolumeDir,
    live: &mut LiveVolume,
    sync: &SyncState,
    expected: Option<StoreId>,
) -> Result<Store, VolumeError> {
    dir.create_dir()?;
    let is_damaged = dir.has_bad_meta() || damage::find(dir)?.is_some() || (exists(dir) && !dir.has(IMAGE)?);
    let opened = if is_damaged { Err(StoreError::Replaced.into()) } else { open(dir, live, sync, expected) };
    let store = match opened {
        Err(VolumeError::Store(error)) if is_damage(&error) => {
            tracing::warn!(volume = %dir.0.display(), %error, "rebuilding a corrupt volume copy");
            dir.set_meta(VolumeMeta::default())?;
            remove_files(dir)?;
            let length = fs::metadata(dir.file(IMAGE)).map_or(0, |image| image.len());
            dir.open(IMAGE, OpenMode::Create)?.resize(length - length % super::BLOCK)?;
            open(dir, live, sync, None)?
        }
        opened => opened?,
    };
    damage::prepare_for_copy(dir)?;
    // Nothing keeps the old content of a store that the set does not know.
    if Some(store.id()) != expected && dir.meta()?.epoch > 0 {
        dir.set_meta(VolumeMeta::default())?;
    }
    Ok(store)
}
