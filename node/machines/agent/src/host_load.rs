//! Keeps the machines' combined CPU weight low while the host's other processes leave the guarantees intact.
//!
//! The weight that protects a fully reserved node from a busy host process is ten times that of the process. But the
//! proxy, the daemon and the kernel's threads also work for the machines, and at that weight they wait for a timer tick
//! on most wakeups.

use std::time::Duration;

use smartnode_runtime::Pool;
use tokio::time::Instant;

use crate::lending::THRESHOLD_MILLICORES;

/// How long the full weight stays after host processes last needed to be held back.
const HOLD_TIME: Duration = Duration::from_secs(10);
/// Host processes may always use 1/N of the node's cores.
const HOST_SHARE_DIVISOR: u64 = 10;

/// Tracks the CPU usage of everything but machines.
#[derive(Debug, Default)]
pub(crate) struct HostLoad {
    /// The time of the last sample, with the machines' CPU time and the idle time.
    previous: Option<(Instant, u64, u64)>,
    contended_at: Option<Instant>,
}

impl HostLoad {
    /// Records the current counters, and returns the upper limit for the machines' weight, if there is one.
    /// `guaranteed_millis` is the sum of their guarantees.
    pub(crate) fn observe(&mut self, now: Instant, pool: &Pool, guaranteed_millis: u64) -> Option<u64> {
        if pool.cores == 0 {
            *self = HostLoad::default();
            return None;
        }
        let (then, used_before, idle_before) = self.previous.replace((now, pool.used_micros, pool.idle_micros))?;
        let millis = |micros: u64| micros / ((now - then).as_millis() as u64).max(1);
        let (used, idle) = (
            millis(pool.used_micros.saturating_sub(used_before)),
            millis(pool.idle_micros.saturating_sub(idle_before)),
        );
        let capacity = pool.cores * 1_000;
        let host_share = capacity.saturating_sub(guaranteed_millis).max(capacity / HOST_SHARE_DIVISOR);
        // At the full weight, a busy host process gets a little less than its share.
        let threshold = if self.contended_at.is_some() { host_share * 3 / 4 } else { host_share };
        if idle < THRESHOLD_MILLICORES && capacity.saturating_sub(used + idle) > threshold {
            self.contended_at = Some(now);
        }
        self.contended_at.take_if(|at| now - *at >= HOLD_TIME);
        // On each core, the machines then weigh half as much as one host thread.
        self.contended_at.is_none().then_some((capacity / 2).max(1_000))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit after each second, given the (machines', idle) millicores per second.
    fn limits(cores: u64, guaranteed_millis: u64, seconds: &[(u64, u64)]) -> Vec<Option<u64>> {
        let (mut load, mut now, mut pool) = (HostLoad::default(), Instant::now(), Pool { cores, ..Pool::default() });
        assert_eq!(load.observe(now, &pool, guaranteed_millis), None);
        let second = |(used, idle): &(u64, u64)| {
            pool.used_micros += used * 1_000;
            pool.idle_micros += idle * 1_000;
            now += Duration::from_secs(1);
            load.observe(now, &pool, guaranteed_millis)
        };
        seconds.iter().map(second).collect()
    }

    #[test]
    fn weight_is_low_while_host_processes_stay_within_their_share() {
        assert_eq!(limits(2, 2_000, &[(1_850, 0), (0, 500), (100, 1_900)]), [Some(1_000); 3]);
        assert_eq!(limits(8, 6_000, &[(6_100, 0), (5_900, 0)]), [Some(4_000), None]);
        assert_eq!(limits(1, 900, &[(950, 0)]), [Some(1_000)]);
    }

    #[test]
    fn full_weight_stays_while_a_host_process_is_busy() {
        let actual = limits(2, 2_000, &[&[(1_300, 0)][..], &[(1_835, 0); 20], &[(1_950, 0); 10]].concat());
        assert_eq!(actual, [&[None; 30][..], &[Some(1_000)]].concat());
    }
}
