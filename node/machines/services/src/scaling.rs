//! Pure autoscaling logic. A service scales up as soon as a short cooldown since the last change has passed. It scales
//! down only if fewer machines would have sufficed throughout a longer window.

use std::collections::VecDeque;
use std::time::Duration;

use fabric::model::Scaling;

/// Difference between load and target, in percent, up to which the number of machines does not change.
const TOLERANCE_PERCENT: u128 = 10;

/// One kind of load of a service, such as requests, in any unit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoadSample {
    /// Load of all machines together.
    pub total: u64,
    /// Target for each machine, on average.
    pub target: u64,
    /// Whether some machines have not reported their load.
    pub is_partial: bool,
}

impl LoadSample {
    /// The machine count that this load needs. Never less than the current count while some machines have not reported,
    /// since their load may be high.
    fn needed_machines(&self, machines: u32) -> u32 {
        let (total, target) = (u128::from(self.total), u128::from(self.target.max(1)));
        let capacity = target * u128::from(machines);
        if total.abs_diff(capacity) * 100 <= capacity * TOLERANCE_PERCENT {
            return machines;
        }
        let needed = u32::try_from(total.div_ceil(target)).unwrap_or(u32::MAX);
        if self.is_partial { needed.max(machines) } else { needed }
    }
}

/// Tracks the peak machine count needed within a sliding window. `needed` is a monotonic queue: it keeps only the
/// counts that are larger than all later ones.
#[derive(Debug, Clone, Default)]
pub(crate) struct Autoscaler {
    since: Option<Duration>,
    needed: VecDeque<(Duration, u32)>,
}

impl Autoscaler {
    /// Records the current load and returns the new machine count if it should change. The sample that needs the most
    /// machines decides.
    pub(crate) fn update(
        &mut self,
        scaling: &Scaling,
        now: Duration,
        since_change: Duration,
        (machines, samples): (u32, &[LoadSample]),
    ) -> Option<u32> {
        let since = *self.since.get_or_insert(now);
        let needed = samples.iter().map(|sample| sample.needed_machines(machines)).max().unwrap_or(machines);
        let needed = needed.clamp(scaling.min, scaling.max.max(scaling.min));
        while self.needed.back().is_some_and(|(_, before)| *before <= needed) {
            self.needed.pop_back();
        }
        self.needed.push_back((now, needed));
        let window = Duration::from_millis(scaling.shrink_after_ms);
        // Drop counts that were last needed before the window began.
        while self.needed.len() > 1 && self.needed.front().is_some_and(|(at, _)| *at + window < now) {
            self.needed.pop_front();
        }
        if needed > machines {
            return (since_change >= Duration::from_millis(scaling.grow_after_ms)).then_some(needed);
        }
        let peak = self.needed.front().map_or(needed, |(_, peak)| *peak);
        let window_elapsed = now.saturating_sub(since) >= window && since_change >= window;
        (peak < machines && window_elapsed).then_some(peak)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60;

    fn scaling() -> Scaling {
        Scaling::between(2, 10, 60)
    }

    fn sample(total: u64, target: u64) -> LoadSample {
        LoadSample { total, target, is_partial: false }
    }

    /// Simulates a CPU load and returns the resulting machine counts. `loads` holds pairs of a duration in seconds and
    /// the total usage in percent of one machine's CPU.
    fn simulate_cpu(first: u32, loads: &[(u64, u64)]) -> String {
        let loads: Vec<_> = loads.iter().map(|(seconds, percent)| (*seconds, vec![sample(*percent, 60)])).collect();
        simulate(first, &loads)
    }

    fn simulate(first: u32, loads: &[(u64, Vec<LoadSample>)]) -> String {
        let (mut scaler, mut machines, mut changed) = (Autoscaler::default(), first, 0);
        let (mut now, mut numbers) = (1_000, String::new());
        for (seconds, samples) in loads {
            for _ in 0..seconds / 5 {
                now += 5;
                let since_change = Duration::from_secs(now - changed);
                if let Some(number) =
                    scaler.update(&scaling(), Duration::from_secs(now), since_change, (machines, samples))
                {
                    (machines, changed) = (number, now);
                    numbers.push_str(&format!("{number} "));
                }
            }
        }
        numbers
    }

    #[test]
    fn scales_up_with_load_and_down_after_window() {
        assert_eq!(simulate_cpu(2, &[(MINUTE, 120)]), "", "just as aimed at");
        assert_eq!(simulate_cpu(2, &[(MINUTE, 300)]), "5 ");
        assert_eq!(simulate_cpu(2, &[(MINUTE, 5_000)]), "10 ", "no more than allowed");
        assert_eq!(simulate_cpu(5, &[(4 * MINUTE, 100)]), "", "not yet");
        assert_eq!(simulate_cpu(5, &[(6 * MINUTE, 100)]), "2 ", "no fewer than allowed");
    }

    #[test]
    fn highest_demand_decides() {
        assert_eq!(simulate(2, &[(MINUTE, vec![sample(120, 60), sample(900, 200), sample(0, 1)])]), "5 ");
        assert_eq!(simulate(5, &[(6 * MINUTE, vec![sample(0, 60), sample(500, 200)])]), "3 ");
    }

    #[test]
    fn partial_load_scales_up_but_not_down() {
        let partial = |total| vec![sample(0, 60), LoadSample { is_partial: true, ..sample(total, 100) }];
        assert_eq!(simulate(5, &[(60 * MINUTE, partial(10))]), "");
        assert_eq!(simulate(5, &[(MINUTE, partial(800))]), "8 ");
        let complete = vec![sample(0, 60), sample(10, 100)];
        assert_eq!(simulate(5, &[(60 * MINUTE, partial(10)), (4 * MINUTE, complete.clone())]), "", "not yet");
        assert_eq!(simulate(5, &[(60 * MINUTE, partial(10)), (6 * MINUTE, complete)]), "2 ");
    }

    #[test]
    fn fluctuating_load_does_not_scale() {
        let waves = [(2 * MINUTE, 100), (MINUTE, 290)].repeat(10);
        assert_eq!(simulate_cpu(5, &waves), "");
    }

    #[test]
    fn idle_service_scales_to_zero() {
        let (mut scaler, scaling) = (Autoscaler::default(), Scaling::between(0, 10, 60));
        let mut after = |seconds, total| {
            let now = Duration::from_secs(seconds);
            scaler.update(&scaling, now, now, (1, &[sample(total, 1)]))
        };
        assert_eq!([after(1, 1), after(2 * MINUTE, 0), after(5 * MINUTE, 0)], [None; 3], "not yet");
        assert_eq!(after(8 * MINUTE, 0), Some(0));
    }

    #[test]
    fn deviation_within_tolerance_is_ignored() {
        for (used, number) in [(54, 4), (66, 4), (67, 5), (53, 4), (40, 3)] {
            assert_eq!(sample(4 * used, 60).needed_machines(4), number, "{used}");
        }
        assert_eq!(sample(u64::MAX, 0).needed_machines(u32::MAX), u32::MAX);
    }
}
