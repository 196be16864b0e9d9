//! A separate block device and file system for each node of a benchmark.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use tempfile::TempDir;

/// `mount -o loop` releases the device at the unmount. Direct IO keeps the host from caching the disk a second time.
const CREATE_SCRIPT: &str = r#"
    truncate --size 32G image
    $1 -q image
    mkdir mount
    mount -o "$2" image mount
    losetup --direct-io=on "$(findmnt --noheadings --output SOURCE "$PWD/mount")"
    mkdir mount/data
"#;

/// Journaled ext4 or XFS on a loop device. Drop the cluster that uses it first.
pub(crate) struct NodeDisk(TempDir);

impl NodeDisk {
    pub(crate) fn create() -> Result<Self> {
        NodeDisk::create_with("mkfs.ext4 -E lazy_journal_init=1", "loop,noinit_itable")
    }

    pub(crate) fn create_xfs() -> Result<Self> {
        NodeDisk::create_with("mkfs.xfs", "loop")
    }

    fn create_with(mkfs: &str, mount_options: &str) -> Result<Self> {
        let disk = NodeDisk(tempfile::Builder::new().prefix("smartnode-disk-").tempdir()?);
        let arguments = ["-ec", CREATE_SCRIPT, "sh", mkfs, mount_options];
        let status = Command::new("sh").args(arguments).current_dir(disk.0.path()).status()?;
        ensure!(status.success(), "failed to create a disk: {status}");
        Ok(disk)
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.0.path().join("mount/data")
    }
}

impl Drop for NodeDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.0.path().join("mount")).status();
    }
}
