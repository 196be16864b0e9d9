//! Shares cgroup readings between listings. Several tasks list all machines after each status change, and reading every
//! cgroup each time would slow down the start that caused the change.

use std::time::Duration;

use fabric::MachineId;

use crate::cgroup::Usage;

const AGE_MAX: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct UsageCache {
    /// Time since boot.
    expires_at: Duration,
    /// Sorted by id.
    readings: Vec<(MachineId, Usage)>,
}

impl UsageCache {
    pub(super) fn get(&mut self, id: MachineId, now: Duration, read: &dyn Fn() -> Usage) -> Usage {
        if now >= self.expires_at {
            self.readings.clear();
            self.expires_at = now + AGE_MAX;
        }
        let index = self.readings.partition_point(|(other, _)| *other < id);
        if self.readings.get(index).is_none_or(|(other, _)| *other != id) {
            self.readings.insert(index, (id, read()));
        }
        self.readings[index].1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_machine_is_read_once_until_the_cache_expires() {
        let mut cache = UsageCache::default();
        let mut get = |id: u8, now: Duration, cpu_micros: u64| {
            cache.get(MachineId([id; 16]), now, &|| Usage { cpu_micros, memory_bytes: 0 }).cpu_micros
        };
        assert_eq!([get(2, Duration::ZERO, 20), get(1, Duration::ZERO, 10)], [20, 10]);
        assert_eq!([get(2, AGE_MAX / 2, 21), get(2, AGE_MAX, 22)], [20, 22]);
    }
}
