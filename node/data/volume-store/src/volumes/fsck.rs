//! Prepares a volume's file system for a machine: extends it to the requested size, and repairs it if it has errors.
//!
//! Running `e2fsck` or a similar tool on a mounted file system destroys it, and a mount may briefly outlive its
//! machine, since a freshly forked process inherits it. Such tools are therefore given the device, never its backing
//! file: they open it exclusively, which fails while it is mounted anywhere.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use smartnode_data_io::stream::blocking;
use smartnode_sync_volumes::server::checkpoint;
use tokio::time::{Instant, sleep};

use super::VolumeError;
use super::blocks::BLOCK;
use super::device::Device;
use super::dir::{IMAGE, VolumeDir, run_tool};

/// How long to wait for the device to be unmounted. Another machine may keep it mounted indefinitely.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Exit codes of `e2fsck` after which a file system has no errors.
const FSCK_OK_CODES: [i32; 3] = [0, 1, 2];
/// Offset of `s_feature_compat` on the device.
const COMPAT_FEATURES_OFFSET: u64 = 0x45c;
const COMPAT_ORPHAN_FILE: u32 = 0x1000;

/// A description of the repairs; none if none were needed.
pub(crate) type RepairReport = Option<String>;

/// Why a file system needs `e2fsck`.
#[derive(Debug, thiserror::Error)]
enum NeedsCheck {
    #[error("file system errors detected")]
    HasErrors,
    #[error(transparent)]
    MountFailed(io::Error),
}

/// Waits until the device is unmounted everywhere. Returns false on timeout.
async fn wait_unmounted(device: &Arc<Device>) -> io::Result<bool> {
    let deadline = Instant::now() + UNMOUNT_TIMEOUT;
    loop {
        let claimed = device.clone();
        if blocking(move || claimed.open_exclusive()).await??.is_some() {
            return Ok(true);
        }
        if Instant::now() >= deadline {
            return Ok(false);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Creates a detached mount of the file system, or returns why it needs `e2fsck` first.
fn try_mount(device: &Device) -> io::Result<Result<OwnedFd, NeedsCheck>> {
    let errors = || Ok(Err(NeedsCheck::HasErrors));
    if device.has_errors()? {
        return errors();
    }
    match device.mount_root() {
        // Check again: mounting replays the ext4 journal, which may reveal errors from the previous mount.
        Ok(root) => {
            if device.has_errors()? {
                errors()
            } else {
                Ok(Ok(root))
            }
        }
        Err(error) if matches!(error.raw_os_error(), Some(libc::EBADMSG | libc::EUCLEAN | libc::EINVAL)) => {
            Ok(Err(NeedsCheck::MountFailed(error)))
        }
        Err(error) => Err(error),
    }
}

async fn try_mount_async(device: &Arc<Device>) -> io::Result<Result<OwnedFd, NeedsCheck>> {
    let device = device.clone();
    blocking(move || try_mount(&device)).await?
}

/// Runs `e2fsck`. Fails with [`io::ErrorKind::Unsupported`] if it is too old, which does not mean damage.
fn repair(device: &Path) -> io::Result<i32> {
    run_tool("e2fsck", &["-f", "-y"], device, &FSCK_OK_CODES).map_err(|error| {
        let message = "repairing a volume with the ext4 feature orphan_file needs e2fsprogs 1.47 or later on this host";
        let missing = fabric::MissingRequirement(message.to_owned());
        if needs_newer_tools(device) { io::Error::new(io::ErrorKind::Unsupported, missing) } else { error }
    })
}

/// Volumes from before 0.6 have the default features of the host that created them.
#[expect(clippy::disallowed_methods, reason = "loop devices are not simulated")]
fn needs_newer_tools(device: &Path) -> bool {
    let mut mask = [0; 4];
    let read = File::open(device).and_then(|file| file.read_exact_at(&mut mask, COMPAT_FEATURES_OFFSET));
    // A dry run, on a path where it could do no harm. The last argument is the size.
    let accepts =
        |feature: &str| run_tool("mkfs.ext4", &["-nqF", "-O", feature, "/dev/null"], Path::new("16M"), &[0]).is_ok();
    read.is_ok() && u32::from_le_bytes(mask) & COMPAT_ORPHAN_FILE != 0 && accepts("extent") && !accepts("orphan_file")
}

/// Creates a detached mount of a volume, after repairing it if necessary. The machine then mounts the same file system.
///
/// # Errors
/// [`VolumeError::Damaged`] if it cannot be repaired.
pub(crate) async fn mount(device: &Arc<Device>) -> Result<(OwnedFd, RepairReport), VolumeError> {
    let problem = match try_mount_async(device).await? {
        Ok(root) => return Ok((root, None)),
        Err(problem) => problem,
    };
    let (owned_device, path) = (device.clone(), device.path.display().to_string());
    if !wait_unmounted(device).await? {
        // Another machine still uses the volume, so defer `e2fsck` until all of the volume's machines have exited.
        return Ok((blocking(move || owned_device.mount_root()).await??, None));
    }
    tracing::warn!(device = path, reason = problem.to_string(), "running e2fsck on a volume");
    let checked = blocking(move || repair(&owned_device.path)).await?;
    match (checked, try_mount_async(device).await?) {
        (Err(error), _) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::Unsupported) => {
            Err(error.into())
        }
        (Ok(0), Ok(root)) => Ok((root, Some(format!("{problem}; e2fsck found no damage")))),
        (_, Ok(root)) => {
            let lost = "any orphaned files are in lost+found";
            Ok((root, Some(format!("{problem}; repaired by e2fsck ({lost})"))))
        }
        (Err(error), _) => Err(VolumeError::Damaged(format!("{problem}; repair failed: {error}"))),
        (Ok(_), Err(remaining)) => {
            Err(VolumeError::Damaged(format!("{problem}; still unusable after e2fsck: {remaining}")))
        }
    }
}

/// Extends a file system to `size` bytes. Returns false if the resize must wait until the volume's machine exits.
pub(crate) async fn grow(dir: &VolumeDir, size: u64) -> Result<(bool, RepairReport), VolumeError> {
    let owned_dir = dir.clone();
    let device = blocking(move || {
        owned_dir.extend_image(size)?;
        let device = Device::attach(&owned_dir.file(IMAGE))?;
        device.update_capacity()?;
        Ok::<_, io::Error>(Arc::new(device))
    });
    let device = device.await??;
    let (root, repairs) = mount(&device).await?;
    let owned_device = device.clone();
    // Prefer an online resize, which is safe against power failures. An interrupted `resize2fs` may leave errors for
    // the next check to repair.
    match blocking(move || owned_device.grow(root, size / BLOCK)).await? {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
        done => return finish_growth(dir, done, repairs).await,
    }
    if !wait_unmounted(&device).await? {
        return Ok((false, repairs));
    }
    let resized = blocking(move || run_tool("resize2fs", &["-f"], &device.path, &[0])).await?;
    finish_growth(dir, resized.map(drop), repairs).await
}

async fn finish_growth(
    dir: &VolumeDir,
    resized: io::Result<()>,
    repairs: RepairReport,
) -> Result<(bool, RepairReport), VolumeError> {
    let dir = dir.clone();
    blocking(move || resized.and_then(|()| checkpoint(&dir.0))).await??;
    Ok((true, repairs))
}
