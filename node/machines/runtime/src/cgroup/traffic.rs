//! Combines a group's traffic on several block devices, and divides one limit among them.

use std::collections::BTreeMap;

use super::throttle::BYTES_PER_OPERATION;

/// A device's recent traffic loses 1/N of its weight in each sample.
const DECAY_DIVISOR: u64 = 8;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DiskUsage {
    pub bytes: u64,
    pub operations: u64,
}

/// One sample of a group's I/O counters. Devices are named `MAJOR:MINOR`.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(super) counters: BTreeMap<String, DiskUsage>,
    /// A decaying sum of the traffic on each counted device.
    recent: BTreeMap<String, u64>,
    /// Counted bytes in all samples so far.
    pub total_bytes: u64,
}

/// The devices that share a tenant's limit. The kernel limits each device separately.
#[derive(Debug, Clone, Default)]
pub(crate) struct LimitShare {
    pub(super) devices: Vec<String>,
    /// The traffic of all devices, as a multiple of the busiest one's.
    busy_devices: u64,
}

impl LimitShare {
    /// The limit for each device at which their combined traffic is about `limit`.
    pub(crate) fn per_device(&self, limit: u64) -> u64 {
        limit / self.busy_devices.max(1)
    }
}

impl Traffic {
    /// Continues from the previous sample, and returns the counted traffic since then.
    ///
    /// Each device is compared separately, because a loop device keeps its counters when another volume reuses it.
    pub(crate) fn advance_from(&mut self, previous: &Traffic, is_counted: impl Fn(&str) -> bool) -> DiskUsage {
        let mut sum = DiskUsage::default();
        self.recent = previous.recent.clone();
        self.recent.values_mut().for_each(|cost| *cost -= cost.div_ceil(DECAY_DIVISOR));
        for (device, new) in &self.counters {
            let old = previous.counters.get(device).copied().unwrap_or_default();
            if *new == old {
                continue;
            }
            if !is_counted(device) {
                self.recent.remove(device);
                continue;
            }
            let bytes = new.bytes.saturating_sub(old.bytes);
            let operations = new.operations.saturating_sub(old.operations);
            *self.recent.entry(device.clone()).or_default() += bytes.max(operations * BYTES_PER_OPERATION);
            sum.bytes += bytes;
            sum.operations += operations;
        }
        self.total_bytes = previous.total_bytes + sum.bytes;
        sum
    }

    pub(crate) fn limit_share(&self) -> LimitShare {
        let total: u64 = self.recent.values().sum();
        let busiest = self.recent.values().copied().max().unwrap_or(0).max(1);
        LimitShare { devices: self.recent.keys().cloned().collect(), busy_devices: (total + busiest / 2) / busiest }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sample after `previous`, with the disk's and a loop device's counters at these numbers of MiB.
    fn sample(previous: &Traffic, disk_mib: u64, loop_mib: u64, counts_loop: bool) -> Traffic {
        let entry = |device: &str, mib: u64| (device.to_owned(), DiskUsage { bytes: mib << 20, operations: mib });
        let mut traffic =
            Traffic { counters: [entry("8:0", disk_mib), entry("7:0", loop_mib)].into(), ..Traffic::default() };
        traffic.advance_from(previous, |device| counts_loop || device == "8:0");
        traffic
    }

    #[test]
    fn reused_loop_device_counts_only_while_it_is_synchronous() {
        let before = sample(&Traffic::default(), 100, 100, false);
        let during = sample(&before, 100, 105, true);
        let after = sample(&during, 107, 112, false);
        assert_eq!([&before, &during, &after].map(|it| it.total_bytes >> 20), [100, 105, 112]);
        assert_eq!([&before, &during, &after].map(|it| it.limit_share().devices.len()), [1, 2, 1]);
    }

    #[test]
    fn limit_is_divided_only_among_busy_devices() {
        let share = |disk_mib, loop_mib| sample(&Traffic::default(), disk_mib, loop_mib, true).limit_share();
        assert_eq!([share(0, 0), share(1, 50), share(40, 50)].map(|it| it.per_device(100)), [100, 100, 50]);
    }
}
