//! Tenants' usage and limits on the disk that holds the data directory.
//!
//! One limit covers writable layers and volumes, because a loop device passes each request's cgroup on to its backing
//! file. Cgroup v1 attributes background writeback to no group, so it limits only reads, direct writes and syncs.
//!
//! A synchronous volume's block server does its disk I/O outside the tenant's cgroup. The loop device of such a volume
//! is therefore counted and limited in addition to the disk. The server itself is never restricted.
#![expect(clippy::disallowed_methods, reason = "accesses cgroupfs and sysfs, not the data directory")]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use fabric::model::{MachineOptions, MountSource, Name};
use nix::sys::stat::{major, minor};

use super::traffic::{DiskUsage, LimitShare, Traffic};
use super::{Host, read_field, tenant_group, write};

/// A limit allows one operation for this many bytes.
pub(crate) const BYTES_PER_OPERATION: u64 = 4 << 10;
/// The kernel rejects a lower limit on operations per second.
const OPERATIONS_MIN: u64 = 2;
/// A device with this many requests in flight is busy.
const BUSY_REQUESTS: u64 = 8;

/// Whether a device is the loop device of a synchronous volume, whose backing file is the root of a detached mount.
/// Unlike the loop ioctls, this sends no request to the block server.
fn is_sync_volume(device: &str) -> bool {
    fs::read_to_string(format!("/sys/dev/block/{device}/loop/backing_file")).is_ok_and(|path| path == "/\n")
}

/// Whether a device is a synchronous volume with requests in flight.
pub(crate) fn is_busy_sync_volume(device: &str) -> bool {
    is_sync_volume(device) && requests_in_flight(device) > 0
}

fn requests_in_flight(device: &str) -> u64 {
    let counts = fs::read_to_string(format!("/sys/dev/block/{device}/inflight")).unwrap_or_default();
    counts.split_whitespace().flat_map(str::parse::<u64>).sum()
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
        Self::new(host, prefix, device)
    }

    fn new(host: &Host, prefix: &str, device: String) -> Option<Self> {
        Some(match host {
            Host::V1(mounts) => Disk { device, pool: mounts.blkio()?.join(prefix), is_v1: true },
            Host::V2(mount) => Disk { device, pool: mount.join(prefix), is_v1: false },
        })
    }

    /// Writes an empty rule for each of a machine's synchronous volumes. Call it before they are mounted.
    ///
    /// Recent kernels count a device's traffic on cgroup v1 only after its first rule. Writing that rule waits for all
    /// requests in flight, which would block the governor for as long as a flush waits for a copy.
    pub(crate) fn prepare_sync_volumes(host: &Host, prefix: &str, options: &MachineOptions) {
        for mount in options.mounts() {
            let Some(MountSource::Device(path)) = MountSource::parse(&mount.source) else { continue };
            let Ok(number) = fs::metadata(path).map(|meta| meta.rdev()) else { continue };
            let disk = Self::new(host, prefix, format!("{}:{}", major(number), minor(number)));
            if let Some(disk) = disk.filter(|disk| is_sync_volume(&disk.device)) {
                disk.write_rule(&disk.pool, &disk.device, None);
            }
        }
    }

    /// Whether a device's traffic counts as traffic of this disk.
    pub(crate) fn covers(&self, device: &str) -> bool {
        device == self.device || is_sync_volume(device)
    }

    /// Whether requests are queued at the device. Those that a limit holds back do not count.
    pub(crate) fn is_busy(&self) -> bool {
        requests_in_flight(&self.device) >= BUSY_REQUESTS
    }

    /// Reads a file of a group directly below the pool.
    fn read(&self, group: &Path, file: &str) -> String {
        fs::read_to_string(self.pool.join(group).join(file)).unwrap_or_default()
    }

    /// Adds the reads and writes so far of a group directly below the pool.
    pub(crate) fn add_usage(&self, group: &Path, traffic: &mut Traffic) {
        let (bytes, operations) = if self.is_v1 {
            let sums = |file| sum_by_device(&self.read(group, file), &["Read", "Write"]);
            (sums("blkio.throttle.io_service_bytes"), sums("blkio.throttle.io_serviced"))
        } else {
            let text = self.read(group, "io.stat");
            (sum_by_device(&text, &["rbytes", "wbytes"]), sum_by_device(&text, &["rios", "wios"]))
        };
        for (device, bytes) in bytes {
            let operations = operations.get(&device).copied().unwrap_or(0);
            let usage: &mut DiskUsage = traffic.counters.entry(device).or_default();
            usage.bytes += bytes;
            usage.operations += operations;
        }
    }

    /// A tenant's limit in bytes per second on each device that has a rule; 0 if the rule limits only operations.
    fn limits(&self, tenant: &Name) -> BTreeMap<String, u64> {
        let (file, key) = if self.is_v1 { ("blkio.throttle.write_bps_device", "") } else { ("io.max", "wbps") };
        sum_by_device(&self.read(&tenant_group(tenant), file), &[key])
    }

    /// A tenant's limit in bytes per second, which applies to the disk and to each synchronous volume.
    pub(crate) fn limit(&self, tenant: &Name) -> Option<u64> {
        self.limits(tenant).get(&self.device).copied().filter(|limit| *limit > 0)
    }

    /// Bytes of a group's page cache that are on their way to a disk. Always 0 on cgroup v1, which does not delay them.
    pub(crate) fn backlog_bytes(&self, group: &Path) -> u64 {
        read_field(&self.pool.join(group).join("memory.stat"), "file_writeback").unwrap_or(0)
    }

    /// Limits a tenant's reads and writes to about this many bytes per second each, on all devices together.
    pub(crate) fn set_limit(&self, tenant: &Name, limit: Option<u64>, share: &LimitShare, request_bytes: u64) {
        let (group, mut current) = (self.pool.join(tenant_group(tenant)), self.limits(tenant));
        if let Some(limit) = limit.map(|limit| share.per_device(limit)) {
            for device in share.devices.iter().filter(|device| **device != self.device).chain([&self.device]) {
                self.pace_writes(tenant, device, limit, request_bytes);
                // Each write restarts the kernel's accounting period.
                if current.remove(device) != Some(limit) {
                    self.write_rule(&group, device, Some(limit));
                }
            }
        }
        // A rule would outlast the volume, and apply to the next user of its loop device.
        for device in current.keys() {
            self.write_rule(&group, device, None);
        }
    }

    /// Removes a tenant's limits. Always writes a rule for the disk, which makes the kernel count its traffic.
    pub(crate) fn reset(&self, tenant: &Name) {
        self.write_rule(&self.pool.join(tenant_group(tenant)), &self.device, None);
        self.set_limit(tenant, None, &LimitShare::default(), 0);
    }

    /// Sets the limit on write operations to at most twice what writes of this size need for `limit` bytes per second.
    ///
    /// Writeback submits many megabytes in one request, which the kernel splits after the byte limit. Only the
    /// operation limit keeps the parts from reaching the disk all at once.
    fn pace_writes(&self, tenant: &Name, device: &str, limit: u64, request_bytes: u64) {
        let bytes_per_operation = (request_bytes.next_power_of_two() / 2).max(BYTES_PER_OPERATION);
        let (group, operations) = (tenant_group(tenant), (limit / bytes_per_operation).max(OPERATIONS_MIN));
        if !self.is_v1 && sum_by_device(&self.read(&group, "io.max"), &["wiops"]).get(device) != Some(&operations) {
            let _ = write(&self.pool.join(group).join("io.max"), format!("{device} wiops={operations}"));
        }
    }

    /// Ignores errors, since the group may have been removed with its last machine.
    fn write_rule(&self, group: &Path, device: &str, limit: Option<u64>) {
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
        let mut rules =
            [("write_bps", &bytes), ("write_iops", &operations), ("read_bps", &bytes), ("read_iops", &operations)];
        // `write_bps` is set first and cleared last, so that after a crash it lists all devices with a rule.
        if limit.is_none() {
            rules.reverse();
        }
        for (name, value) in rules {
            let _ = write(&group.join(format!("blkio.throttle.{name}_device")), format!("{device} {value}"));
        }
    }
}

/// Sums the numbers that follow one of `keys` on each device's lines. An empty key matches a bare number.
fn sum_by_device(text: &str, keys: &[&str]) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    for (device, line) in text.lines().filter_map(|line| line.split_once(' ')).filter(|(it, _)| it.contains(':')) {
        let sum: &mut u64 = sums.entry(device.to_owned()).or_default();
        let mut key = "";
        for word in line.split([' ', '=']) {
            if keys.contains(&std::mem::replace(&mut key, word)) {
                *sum += word.parse::<u64>().unwrap_or(0);
            }
        }
    }
    sums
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
            let mut traffic = Traffic::default();
            disk.add_usage(&tenant_group(&acme), &mut traffic);
            let usage = traffic.advance_from(&Traffic::default(), |device| device == "8:1");
            assert_eq!(usage, DiskUsage { bytes: 120, operations: 4 });
            for limit in [Some(8 << 20), None] {
                disk.set_limit(&acme, limit, &traffic.limit_share(), 0);
                assert_eq!(disk.limit(&acme), limit);
            }
        }
        let disk = Disk { device: "8:1".into(), pool: pool.path().to_owned(), is_v1: false };
        for (request_bytes, rule) in [(1 << 20, "8:1 wiops=16"), (512, "8:1 wiops=2048")] {
            disk.pace_writes(&acme, "8:1", 8 << 20, request_bytes);
            assert_eq!(fs::read_to_string(group.join("io.max")).unwrap(), rule);
        }
    }

    #[test]
    fn rule_of_a_former_volume_is_removed() {
        let (pool, acme) = (tempfile::tempdir().unwrap(), "acme".parse().unwrap());
        let group = pool.path().join(tenant_group(&acme));
        fs::create_dir(&group).unwrap();
        write(&group.join("io.max"), "7:3 rbps=9 wbps=9 riops=9 wiops=9\n").unwrap();
        let disk = Disk { device: "8:1".into(), pool: pool.path().to_owned(), is_v1: false };
        disk.set_limit(&acme, Some(8 << 20), &LimitShare::default(), 0);
        // A regular file retains only the last write.
        assert_eq!(fs::read_to_string(group.join("io.max")).unwrap(), "7:3 rbps=max wbps=max riops=max wiops=max");
    }
}
