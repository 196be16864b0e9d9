//! Decides when to kill and when to restart workerd. Pure.
//!
//! workerd enforces no CPU limit, and runs all JavaScript on the thread that also answers probes. An unanswered probe
//! therefore means that JavaScript is running, or that the process is starved. Only the first uses CPU time.
//!
//! workerd runs all requests that it has read before it polls again, so each of them adds to the allowance.

use std::fmt;
use std::time::Duration;

use smartnode_js_engine::limits::Limits;
use smartnode_retry::Backoff;

pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time for which a process may be unresponsive without using its CPU allowance.
const UNRESPONSIVE_MIN: Duration = Duration::from_secs(60);
/// The smallest CPU allowance for loading the app.
const START_CPU_MIN: Duration = Duration::from_secs(10);
/// Memory for workerd itself and for garbage, besides twice the app's limit.
const MEMORY_OVERHEAD_BYTES: u64 = 128 << 20;
/// After this uptime, a failure does not count as repeated.
const STABLE_UPTIME: Duration = Duration::from_secs(10);
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sample {
    /// CPU time since the process started.
    pub cpu: Duration,
    /// Memory that is not backed by files.
    pub memory_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Violation {
    Cpu { used: Duration, is_low_on_memory: bool },
    Memory { used_bytes: u64 },
    Unresponsive { waited: Duration },
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::Cpu { used, is_low_on_memory: false } => {
                write!(out, "exceeded its CPU limit (--cpu-time): JavaScript ran for {used:.1?} without a pause")
            }
            Violation::Cpu { used, is_low_on_memory: true } => {
                write!(out, "exceeded its memory limit (--memory), and used {used:.1?} of CPU time without a pause")
            }
            Violation::Memory { used_bytes } => {
                write!(out, "exceeded its memory limit (--memory): the process uses {} MiB", used_bytes >> 20)
            }
            Violation::Unresponsive { waited } => write!(out, "did not respond for {waited:.0?}"),
        }
    }
}

/// Watches one process.
#[derive(Debug)]
pub(crate) struct Watchdog {
    limits: Limits,
    /// The CPU time at which the unanswered probe was sent.
    probed_at: Option<Duration>,
    /// Counted in samples, so that time in which the whole machine was frozen does not count.
    waited: Duration,
}

impl Watchdog {
    pub(crate) fn new(limits: Limits) -> Self {
        Watchdog { limits, probed_at: None, waited: Duration::ZERO }
    }

    /// Watches a process that is loading the app.
    pub(crate) fn for_start(limits: Limits) -> Self {
        let limits = Limits { cpu: limits.cpu.max(START_CPU_MIN), ..limits };
        Watchdog { probed_at: Some(Duration::ZERO), ..Watchdog::new(limits) }
    }

    pub(crate) fn probe_sent(&mut self, sample: Sample) {
        (self.probed_at, self.waited) = (Some(sample.cpu), Duration::ZERO);
    }

    pub(crate) fn probe_answered(&mut self) {
        self.probed_at = None;
    }

    /// Call this every [`SAMPLE_INTERVAL`]. `requests` returns an upper bound of the requests in progress.
    pub(crate) fn check(&mut self, sample: Sample, requests: impl FnOnce() -> u32) -> Option<Violation> {
        let Limits { cpu, wall_time, memory_bytes, .. } = self.limits;
        if sample.memory_bytes > (memory_bytes as u64).saturating_mul(2).saturating_add(MEMORY_OVERHEAD_BYTES) {
            return Some(Violation::Memory { used_bytes: sample.memory_bytes });
        }
        let used = sample.cpu.saturating_sub(self.probed_at?);
        self.waited += SAMPLE_INTERVAL;
        if used > cpu && used > cpu.saturating_mul(requests()).min(wall_time) {
            return Some(Violation::Cpu { used, is_low_on_memory: sample.memory_bytes > memory_bytes as u64 });
        }
        let timeout = UNRESPONSIVE_MIN.max(cpu.max(wall_time).saturating_mul(2));
        (self.waited > timeout).then_some(Violation::Unresponsive { waited: self.waited })
    }
}

/// Delays restarts of a process that keeps failing.
#[derive(Debug, Default)]
pub(crate) struct Restarts {
    /// Restarts since the process was last stable.
    count: u32,
}

impl Restarts {
    /// The first restart is immediate.
    pub(crate) fn delay_after(&mut self, uptime: Duration) -> Duration {
        let earlier = if uptime >= STABLE_UPTIME { 0 } else { self.count };
        self.count = earlier.saturating_add(1);
        earlier.checked_sub(1).map_or(Duration::ZERO, |step| RESTART_BACKOFF.delay_at(step))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Leaves a probe unanswered while the process uses a share of one core. Returns the time until it is killed.
    fn run(cpu_percent: u32, requests: u32) -> (Duration, Violation) {
        let mut watchdog = Watchdog::new(Limits::default());
        watchdog.probe_sent(Sample::default());
        let check = |elapsed: Duration| {
            let sample = Sample { cpu: elapsed * cpu_percent / 100, memory_bytes: 0 };
            Some((elapsed, watchdog.check(sample, || requests)?))
        };
        (1..).map(|count| SAMPLE_INTERVAL * count).find_map(check).unwrap()
    }

    #[test]
    fn endless_loop_is_killed_after_its_allowance() {
        for requests in [0, 1] {
            assert!(matches!(run(100, requests), (elapsed, Violation::Cpu { .. }) if elapsed.as_millis() == 1200));
        }
    }

    #[test]
    fn each_request_adds_to_the_allowance_up_to_the_run_time() {
        assert_eq!((run(100, 8).0.as_secs(), run(100, 500).0.as_secs()), (8, 30));
    }

    #[test]
    fn starved_process_survives_until_the_wall_clock_limit() {
        assert!(matches!(run(1, 1), (elapsed, Violation::Unresponsive { .. }) if elapsed.as_secs() == 60));
    }

    #[test]
    fn process_that_answers_may_use_any_cpu_time_but_not_any_memory() {
        let mut watchdog = Watchdog::new(Limits::default());
        watchdog.probe_sent(Sample::default());
        watchdog.probe_answered();
        let sample = Sample { cpu: Duration::from_secs(999), memory_bytes: 384 << 20 };
        assert_eq!(watchdog.check(sample, || 1), None);
        let leaking = Sample { memory_bytes: 385 << 20, ..sample };
        assert_eq!(watchdog.check(leaking, || 1), Some(Violation::Memory { used_bytes: 385 << 20 }));
    }

    #[test]
    fn only_repeated_failures_delay_a_restart() {
        let mut backoff = Restarts::default();
        let delays =
            [1, 1, 1, 1, 1, 1, 1, 60, 1].map(|secs| backoff.delay_after(Duration::from_secs(secs)).as_millis());
        assert_eq!(delays, [0, 100, 200, 400, 800, 1600, 2000, 0, 100]);
    }
}
