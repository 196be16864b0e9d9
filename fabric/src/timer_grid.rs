//! Aligns a node's periodic timers, so that its loops share one wake-up per second. On an idle node, waking a thread
//! costs more CPU time than the work that follows.

use std::time::Duration;

use tokio::time::Instant;

const STEP: Duration = Duration::from_secs(1);

/// The whole seconds since a node started.
#[derive(Debug, Clone, Copy)]
pub struct TimerGrid(Instant);

impl TimerGrid {
    pub(crate) fn starting_now() -> Self {
        TimerGrid(Instant::now())
    }

    /// The last tick that is not after `deadline`.
    pub(crate) fn floor(self, deadline: Instant) -> Instant {
        self.0 + Duration::from_secs(deadline.duration_since(self.0).as_secs())
    }

    /// The deadline of a poll interval that starts now. Intervals of whole seconds end at the nearest tick.
    pub fn after(self, interval: Duration) -> Instant {
        let exact = Instant::now() + interval;
        if interval >= STEP && interval.subsec_nanos() == 0 { self.floor(exact + STEP / 2) } else { exact }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_whole_seconds_are_aligned() {
        let grid = TimerGrid::starting_now();
        let ends_ms = || [0, 250, 1_000, 5_000].map(|ms| (grid.after(Duration::from_millis(ms)) - grid.0).as_millis());
        tokio::time::advance(Duration::from_millis(300)).await;
        assert_eq!(ends_ms(), [300, 550, 1_000, 5_000]);
        tokio::time::advance(Duration::from_millis(300)).await;
        assert_eq!(ends_ms(), [600, 850, 2_000, 6_000]);
    }
}
