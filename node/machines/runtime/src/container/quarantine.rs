//! Lists, measures and restores quarantined disks.
//!
//! Each is a machine's whole directory below `quarantine/`, so nothing is copied. A restore swaps two directories in
//! one system call: the machine always has one of the two disks, and no disk belongs to two machines.
#![expect(clippy::disallowed_methods, reason = "machine directories hold mounts and sockets, which are not simulated")]

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use fabric::{Digest, MachineId};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};

use super::entry::{Shared, read_launch};
use super::sweep::{list_matching, quarantined_since, rename};
use super::{disk_usage, io_error};
use crate::owners::shift_owners;
use crate::record::UPPER;
use crate::{DualTimestamp, QuarantinedDisk, RuntimeError};

/// Maximum number of disks in a list.
const LISTED_MAX: usize = 1_000;
/// The file that caches a quarantined disk's size in bytes.
pub(super) const SIZE_FILE: &str = "bytes";

fn disk_id(name: &str) -> String {
    Digest::of(name.as_bytes()).short()
}

/// Describes a quarantined disk from its directory name and launch record. `None` if the directory holds no disk.
pub(super) fn read_disk_info(dir: &Path) -> Option<QuarantinedDisk> {
    let name = dir.file_name()?.to_str()?;
    let mut parts = name.split('-');
    let (machine, epoch) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    let since = quarantined_since(name)?.ledger.as_millis() as u64;
    let launch = read_launch(dir);
    // If the machine's disk is a volume, the quarantined directory holds only its log, so do not list it.
    let in_volume = launch.as_ref().is_some_and(|launch| launch.spec.options.root_disk().is_some());
    if in_volume && disk_usage::is_empty(&dir.join(UPPER)).unwrap_or(false) {
        return None;
    }
    let launch = launch.map(|launch| (launch.tenant, launch.name, launch.spec.image));
    let bytes = fs::read_to_string(dir.join(SIZE_FILE)).ok().and_then(|text| text.parse::<u64>().ok());
    // `u64::MAX` marks a disk that could not be measured.
    let bytes = bytes.filter(|bytes| *bytes < u64::MAX);
    // Use the earlier of the directory's creation time and the launch record's modification time. Some file systems
    // have no creation time, and copying the data directory resets it.
    let created = fs::metadata(dir).and_then(|metadata| metadata.created());
    let launched = fs::metadata(dir.join(crate::record::LAUNCH_FILE)).and_then(|metadata| metadata.modified());
    let earliest = created.into_iter().chain(launched).min().unwrap_or(UNIX_EPOCH);
    let created_host_ms = earliest.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    Some(QuarantinedDisk { id: disk_id(name), machine, epoch, launch, since_ms: since, bytes, created_host_ms })
}

pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|panic| Err(io::Error::other(panic)))
}

impl Shared {
    /// See [`crate::traits::MachineDisks::quarantined_disks`].
    pub(crate) fn quarantined_disks(&self) -> Vec<QuarantinedDisk> {
        let mut dirs = list_matching(&self.quarantine_dir(), |name| quarantined_since(name).is_some());
        dirs.sort();
        dirs.iter().filter_map(|dir| read_disk_info(dir)).take(LISTED_MAX).collect()
    }

    /// The directory of a quarantined disk.
    pub(crate) fn quarantined_dir(&self, id: &str) -> Result<PathBuf, RuntimeError> {
        let found =
            list_matching(&self.quarantine_dir(), |name| quarantined_since(name).is_some() && disk_id(name) == id);
        found.into_iter().next().ok_or_else(|| RuntimeError::NoDisk(id.to_owned()))
    }

    /// Shifts the owners of a quarantined layer to the user ids that start at `base`.
    pub(crate) async fn shift_layer_owners(&self, dir: &Path, base: u32) -> Result<(), RuntimeError> {
        // The size is no longer valid once the machine uses the disk.
        let _ = fs::remove_file(dir.join(SIZE_FILE));
        let unmarked = fabric::ignore_not_found(fs::remove_file(dir.join(super::retired::RETIRED_FILE)));
        unmarked.map_err(io_error(format!("restore {}", dir.display())))?;
        let upper = dir.join(UPPER);
        let result = run_blocking(move || shift_owners(&upper, base)).await;
        result.map_err(io_error(format!("change file ownership in {}", dir.display())))
    }

    /// Makes the quarantined directory `restored` the machine's directory. The machine's current directory goes into
    /// quarantine with the timestamp `now`.
    pub(crate) fn swap_in_disk(&self, id: MachineId, restored: &Path, now: DualTimestamp) -> Result<(), RuntimeError> {
        let (dir, staged) = (self.dir(id), self.quarantine_path(id, now));
        // The swap gives the machine's current disk the name of the restored one, and that name contains the quarantine
        // timestamp. Rename first, so that the disk does not expire early.
        rename(restored, &staged)?;
        if dir.exists() {
            // Every file system that supports overlayfs also supports `RENAME_EXCHANGE`.
            let exchanged =
                renameat2(AT_FDCWD, staged.as_path(), AT_FDCWD, dir.as_path(), RenameFlags::RENAME_EXCHANGE);
            exchanged
                .map_err(|error| io_error(format!("swap {} and {}", dir.display(), staged.display()))(error.into()))
        } else {
            rename(&staged, &dir).map(drop)
        }
    }

    /// Syncs the directories in which disks were renamed.
    pub(crate) fn sync_dirs(&self) -> Result<(), RuntimeError> {
        for dir in [self.machines_dir(), self.quarantine_dir()] {
            let synced = fs::File::open(&dir).and_then(|dir| dir.sync_all());
            synced.map_err(io_error(format!("sync {}", dir.display())))?;
        }
        Ok(())
    }

    /// Measures and caches the size of one quarantined disk that has no cached size, so that listing disks stays fast.
    pub(crate) async fn measure_quarantined(&self) {
        let unmeasured = |dir: &PathBuf| !dir.join(SIZE_FILE).exists();
        let all = list_matching(&self.quarantine_dir(), |name| quarantined_since(name).is_some());
        let Some(dir) = all.into_iter().find(unmeasured) else { return };
        let upper = dir.join(UPPER);
        let bytes = run_blocking(move || disk_usage::tree_bytes(&upper)).await.unwrap_or(u64::MAX);
        if let Err(error) = fs::write(dir.join(SIZE_FILE), bytes.to_string()) {
            tracing::debug!(dir = %dir.display(), %error, "failed to save the size of a quarantined disk");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantined_directory_identifies_its_machine() {
        let temporary = tempfile::tempdir().unwrap();
        let machine = MachineId([1; 16]);
        let dir = temporary.path().join(format!("{machine}-3-1600000000-1700000000.1"));
        fs::create_dir(&dir).unwrap();
        let disk = read_disk_info(&dir).unwrap();
        assert_eq!((disk.machine, disk.epoch, disk.since_ms), (machine, 3, 1_700_000_000_000));
        assert_eq!((disk.launch, disk.bytes), (None, None), "damaged, and not measured");
        fs::write(dir.join(SIZE_FILE), "4096").unwrap();
        assert_eq!(read_disk_info(&dir).unwrap().bytes, Some(4096));
        assert_eq!(read_disk_info(&temporary.path().join("notes")), None);

        let mut launch = crate::record::sample();
        launch.spec.options.volumes = vec!["/dev/loop3:/".into()];
        fs::write(dir.join(crate::record::LAUNCH_FILE), fabric::extension::encode(&launch)).unwrap();
        assert_eq!(read_disk_info(&dir), None, "its disk is a volume");
        fs::create_dir_all(dir.join(UPPER).join("etc")).unwrap();
        assert!(read_disk_info(&dir).is_some(), "it had another one before");
    }
}
