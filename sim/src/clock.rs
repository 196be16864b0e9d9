//! The clocks of one boot of a host. They follow world time, but drift and may be paused or set.
//!
//! World time counts microseconds since the start of the run. A host's monotonic clock is that of its paused tokio
//! runtime. This module converts between the two, so that a packet or a deadline refers to the same instant on both
//! sides.

use std::sync::Arc;
use std::time::Duration;

use fabric::Clock;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Wall time at which every run begins, since the Unix epoch.
pub const EPOCH: Duration = Duration::from_secs(1_800_000_000);

#[derive(Debug)]
struct ClockState {
    /// The runtime's clock at world time `origin_us`.
    base: Instant,
    origin_us: u64,
    /// Drift relative to world time, in parts per million. Positive is faster.
    drift_ppm: i64,
    /// Start and end of the current simulation step, in world microseconds. Reported times are clamped to this range,
    /// since tokio rounds timers up to whole milliseconds.
    step: (u64, u64),
    /// The wall clock's offset from true time.
    wall_offset_us: i64,
    /// `CLOCK_BOOTTIME` at `base`. It differs between boots, since its origin is arbitrary.
    boot_origin: Duration,
}

/// The clocks of one boot.
#[derive(Debug, Clone)]
pub struct HostClock {
    state: Arc<Mutex<ClockState>>,
}

impl HostClock {
    /// Clocks that start at world time `now_us`; must be called inside the boot's runtime.
    pub fn start(now_us: u64, drift_ppm: i64, wall_offset_us: i64, boot_origin: Duration) -> Self {
        let base = Instant::now();
        let state =
            ClockState { base, origin_us: now_us, drift_ppm, step: (now_us, now_us), wall_offset_us, boot_origin };
        HostClock { state: Arc::new(Mutex::new(state)) }
    }

    /// The runtime's time at world time `world_us`.
    pub fn to_local(&self, world_us: u64) -> Instant {
        self.state.lock().to_local(world_us)
    }

    /// `CLOCK_BOOTTIME` at world time `world_us`; needs no runtime.
    pub fn boottime_at(&self, world_us: u64) -> Duration {
        let state = self.state.lock();
        state.boot_origin + state.to_local(world_us).saturating_duration_since(state.base)
    }

    /// World time now, within the current step.
    pub fn world_us(&self) -> u64 {
        self.state.lock().world_us()
    }

    pub fn begin_step(&self, from_us: u64, to_us: u64) {
        self.state.lock().step = (from_us, to_us);
    }

    /// Records that the host's monotonic clock was paused for this long.
    pub fn record_pause(&self, length_us: u64) {
        self.state.lock().origin_us += length_us;
    }

    /// Sets the wall clock's offset from true time.
    pub fn set_wall_offset(&self, offset_us: i64) {
        self.state.lock().wall_offset_us = offset_us;
    }
}

impl ClockState {
    fn to_local(&self, world_us: u64) -> Instant {
        let elapsed = i128::from(world_us.saturating_sub(self.origin_us));
        let nanos = elapsed * 1000 + elapsed * i128::from(self.drift_ppm) / 1000;
        self.base + Duration::from_nanos(nanos as u64)
    }

    /// Time since boot on the runtime's clock. If called outside the runtime, such as from a late destructor, returns
    /// the time at the start of the step.
    fn elapsed(&self) -> Duration {
        let now = match tokio::runtime::Handle::try_current() {
            Ok(_) => Instant::now(),
            Err(_) => self.to_local(self.step.0),
        };
        now.saturating_duration_since(self.base)
    }

    fn world_us(&self) -> u64 {
        let nanos = self.elapsed().as_nanos() as i128;
        let elapsed_us = nanos * 1000 / (1_000_000 + i128::from(self.drift_ppm));
        (self.origin_us + elapsed_us as u64).clamp(self.step.0, self.step.1)
    }
}

impl Clock for HostClock {
    fn boottime(&self) -> Duration {
        let state = self.state.lock();
        state.boot_origin + state.elapsed()
    }

    fn wall(&self) -> Duration {
        let state = self.state.lock();
        let true_us = state.origin_us as i128 + state.elapsed().as_micros() as i128;
        let shown_us = EPOCH.as_micros() as i128 + true_us + i128::from(state.wall_offset_us);
        Duration::from_micros(shown_us.max(0) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn drifting_clock_converts_back_to_world_time() {
        let clock = HostClock::start(5_000, 1_000, 0, Duration::from_secs(7));
        let second_later = clock.to_local(1_005_000);
        clock.begin_step(1_004_000, 1_006_000);
        tokio::time::advance(second_later - Instant::now()).await;
        assert_eq!(clock.boottime(), Duration::from_micros(7_000_000 + 1_001_000));
        assert!(clock.world_us().abs_diff(1_005_000) <= 1, "{}", clock.world_us());
    }

    #[tokio::test(start_paused = true)]
    async fn pause_and_wall_offset_shift_the_clocks() {
        let clock = HostClock::start(0, 0, 0, Duration::ZERO);
        let before = clock.to_local(1_000_000);
        clock.record_pause(400_000);
        assert_eq!(clock.to_local(1_000_000), before - Duration::from_micros(400_000));
        let true_wall = clock.wall();
        clock.set_wall_offset(-3_600_000_000);
        assert_eq!(clock.wall(), true_wall - Duration::from_secs(3600));
    }

    #[tokio::test(start_paused = true)]
    async fn world_time_is_clamped_to_the_step() {
        let clock = HostClock::start(0, 0, 0, Duration::ZERO);
        clock.begin_step(10, 20);
        assert_eq!(clock.world_us(), 10);
        tokio::time::advance(Duration::from_millis(1)).await;
        assert_eq!(clock.world_us(), 20);
    }
}
