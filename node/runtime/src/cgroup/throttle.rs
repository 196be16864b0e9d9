//! Tenants' usage and limits on the disk that holds the data directory.
//!
//! One limit covers writable layers and volumes, because a loop device passes each request's cgroup on to its backing
//! file. Cgroup v1 attributes background writeback to no group, so it limits only reads, direct writes and syncs.
#![expect(clippy::disallowed_methods, reason = "accesses cgroupfs and sysfs, not the data directory")]

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use fabric::model::Name;
use nix::sys::stat::{major, minor};

use super::{Host, read_field, tenant_group, write};

/// A limit allows one operation for this many bytes.
pub(crate) const BYTES_PER_OPERATION: u64 = 4 << 10;
/// A device with this many requests in flight is busy.
const BUSY_REQUESTS: u64 = 8;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DiskUsage {
    pub bytes: u64,
    pub operations: u64,
}

/// A block device, as seen by the cgroups of one node.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    /// `MAJOR:MINOR`.
    device: String,
    pool: PathBuf,
    is_v1: bool,
}

impl Disk {
    /// `None` if the file system is not on a single block device, or if cgroup v1 lacks the `blkio` controller.
    pub(crate) fn find(host: &Host, prefix: &str, data_dir: &Path) -> Option<Self> {
        let number = fs::metadata(data_dir).ok()?.dev();
        let dir = PathBuf::from(format!("/sys/dev/block/{}:{}", major(number), minor(number)));
        // The kernel limits only whole disks.
        let file = if dir.join("partition").exists() { "../dev" } else { "dev" };
        let device = fs::read_to_string(dir.join(file)).ok()?.trim().to_owned();
        Some(match host {
            Host::V1(mounts) => Disk { device, pool: mounts.blkio()?.join(prefix), is_v1: true },
            Host::V2(mount) => Disk { device, pool: mount.join(prefix), is_v1: false },
        })
    }

    /// Whether requests are queued at the device. Those that a limit holds back do not count.
    pub(crate) fn is_busy(&self) -> bool {
        let counts = fs::read_to_string(format!("/sys/dev/block/{}/inflight", self.device)).unwrap_or_default();
        counts.split_whitespace().flat_map(str::parse::<u64>).sum::<u64>() >= BUSY_REQUESTS
    }

    /// Sums the numbers that follow one of `keys` on this device's lines of a file. An empty key matches a bare number.
    fn sum(&self, group: &Path, file: &str, keys: &[&str]) -> u64 {
        let text = fs::read_to_string(self.pool.join(group).join(file)).unwrap_or_default();
        let mut sum = 0;
        for line in text.lines().filter_map(|line| line.strip_prefix(self.device.as_str())?.strip_prefix(' ')) {
            let mut key = "";
            for word in line.split([' ', '=']) {
                if keys.contains(&std::mem::replace(&mut key, word)) {
                    sum += word.parse().unwrap_or(0);
                }
            }
        }
        sum
    }

    /// Reads and writes so far of a group directly below the pool.
    pub(crate) fn usage(&self, group: &Path) -> DiskUsage {
        if self.is_v1 {
            let sum = |file| self.sum(group, file, &["Read", "Write"]);
            DiskUsage { bytes: sum("blkio.throttle.io_service_bytes"), operations: sum("blkio.throttle.io_serviced") }
        } else {
            let sum = |keys| self.sum(group, "io.stat", keys);
            DiskUsage { bytes: sum(&["rbytes", "wbytes"]), operations: sum(&["rios", "wios"]) }
        }
    }

    /// A tenant's limit in bytes per second.
    pub(crate) fn limit(&self, tenant: &Name) -> Option<u64> {
        let (file, key) = if self.is_v1 { ("blkio.throttle.write_bps_device", "") } else { ("io.max", "wbps") };
        Some(self.sum(&tenant_group(tenant), file, &[key])).filter(|limit| *limit > 0)
    }

    /// Bytes of a group's page cache that are on their way to a disk. Always 0 on cgroup v1, which does not delay them.
    pub(crate) fn backlog_bytes(&self, group: &Path) -> u64 {
        read_field(&self.pool.join(group).join("memory.stat"), "file_writeback").unwrap_or(0)
    }

    /// Sets the limit on write operations to at most twice what writes of this size need for `limit` bytes per second.
    ///
    /// Writeback submits many megabytes in one request, which the kernel splits after the byte limit. Only the
    /// operation limit keeps the parts from reaching the disk all at once.
    pub(crate) fn pace_writes(&self, tenant: &Name, limit: u64, request_bytes: u64) {
        let bytes_per_operation = (request_bytes.next_power_of_two() / 2).max(BYTES_PER_OPERATION);
        let (group, operations) = (tenant_group(tenant), limit / bytes_per_operation);
        if !self.is_v1 && self.sum(&group, "io.max", &["wiops"]) != operations {
            let _ = write(&self.pool.join(group).join("io.max"), format!("{} wiops={operations}", self.device));
        }
    }

    /// Limits a tenant's reads and writes to this many bytes per second each. On cgroup v2, also call
    /// [`Disk::pace_writes`]. Ignores errors, since the group may have been removed with its last machine.
    pub(crate) fn set_limit(&self, tenant: &Name, limit: Option<u64>) {
        let (group, device) = (self.pool.join(tenant_group(tenant)), &self.device);
        let unlimited = if self.is_v1 { "0" } else { "max" };
        let [bytes, operations] =
            [1, BYTES_PER_OPERATION].map(|unit| limit.map_or(unlimited.to_owned(), |it| (it / unit).to_string()));
        if !self.is_v1 {
            // Raising `wiops` even briefly would release the writes that `pace_writes` holds back.
            let pace = if limit.is_some() { "" } else { " wiops=max" };
            let rule = format!("{device} rbps={bytes} wbps={bytes} riops={operations}{pace}");
            let _ = write(&group.join("io.max"), rule);
            return;
        }
        for direction in ["read", "write"] {
            for (unit, value) in [("bps", &bytes), ("iops", &operations)] {
                let file = group.join(format!("blkio.throttle.{direction}_{unit}_device"));
                let _ = write(&file, format!("{device} {value}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_and_limits_are_those_of_one_device() {
        let (pool, acme) = (tempfile::tempdir().unwrap(), "acme".parse().unwrap());
        let group = pool.path().join(tenant_group(&acme));
        fs::create_dir(&group).unwrap();
        for (file, text) in [
            ("io.stat", "8:16 rbytes=7 wios=7\n8:1 rbytes=100 wbytes=20 rios=3 wios=1 dbytes=9 dios=9\n"),
            ("blkio.throttle.io_service_bytes", "8:16 Read 7\n8:1 Read 100\n8:1 Write 20\n8:1 Sync 120\nTotal 127\n"),
            ("blkio.throttle.io_serviced", "8:1 Read 3\n8:1 Write 1\n8:1 Total 4\n"),
        ] {
            write(&group.join(file), text).unwrap();
        }
        for is_v1 in [true, false] {
            let disk = Disk { device: "8:1".into(), pool: pool.path().to_owned(), is_v1 };
            assert_eq!(disk.usage(&tenant_group(&acme)), DiskUsage { bytes: 120, operations: 4 });
            for limit in [Some(8 << 20), None] {
                disk.set_limit(&acme, limit);
                assert_eq!(disk.limit(&acme), limit);
            }
        }
        let disk = Disk { device: "8:1".into(), pool: pool.path().to_owned(), is_v1: false };
        for (request_bytes, rule) in [(1 << 20, "8:1 wiops=16"), (512, "8:1 wiops=2048")] {
            disk.pace_writes(&acme, 8 << 20, request_bytes);
            assert_eq!(fs::read_to_string(group.join("io.max")).unwrap(), rule);
        }
    }
}
