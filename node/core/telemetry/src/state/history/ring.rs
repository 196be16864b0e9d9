//! A resource usage time series, stored in ring buffers at three resolutions.

use std::collections::VecDeque;

/// Time between two samples, milliseconds.
pub(crate) const STEP_MS: u64 = 10_000;
/// Samples per point and number of points for each resolution: an hour, a day and a week.
pub(crate) const TIERS: [(u64, usize); 3] = [(1, 360), (30, 288), (360, 168)];
/// If the clock jumps back by more than this many samples, the history is reset. After a smaller jump, new samples are
/// ignored until the clock catches up.
const BACKWARD_SAMPLES_MAX: u64 = 6;

/// Millicores, memory bytes, disk bytes/s, network bytes/s, and requests per 1000 s.
pub(crate) type UsageValues = [u64; 5];

/// A time range at one resolution.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    /// Index of the resolution, the finest first.
    pub tier: u8,
    /// First and last sample number, counted from the Unix epoch.
    pub samples: (u64, u64),
}

impl Span {
    /// The span from `from_ms` to the last sample taken by `now_ms`, at the finest resolution that covers it, or else
    /// the coarsest.
    pub(crate) fn covering(from_ms: u64, now_ms: u64) -> Self {
        // Nodes get a second to take their sample.
        let last = (now_ms.saturating_sub(1_000) / STEP_MS).saturating_sub(1);
        let first = (from_ms / STEP_MS).min(last);
        let covers = |(samples, points): &(u64, usize)| last - first <= samples * *points as u64;
        Span { tier: TIERS.iter().position(covers).unwrap_or(TIERS.len() - 1) as u8, samples: (first, last) }
    }

    fn tier(self) -> usize {
        usize::from(self.tier).min(TIERS.len() - 1)
    }

    /// Duration of one point.
    pub(crate) fn step_ms(self) -> u64 {
        TIERS[self.tier()].0 * STEP_MS
    }

    /// The span's point numbers, limited to a ring's capacity.
    pub(crate) fn points(self) -> std::ops::RangeInclusive<u64> {
        let ((samples, points), (first, last)) = (TIERS[self.tier()], self.samples);
        (first / samples).max((last / samples).saturating_sub(points as u64 - 1))..=last / samples
    }
}

/// Sums of samples, oldest first. Gaps are `None`.
#[derive(Debug, Default)]
struct Tier {
    sums: VecDeque<Option<[f32; 5]>>,
    /// Number of the newest point.
    newest: u64,
}

/// The history of one subject.
#[derive(Debug, Default)]
pub(crate) struct Ring([Tier; 3]);

impl Ring {
    /// The number of the newest sample.
    pub(crate) fn newest(&self) -> u64 {
        self.0[0].newest
    }

    pub(crate) fn add(&mut self, sample: u64, values: UsageValues) {
        if sample.saturating_add(BACKWARD_SAMPLES_MAX) < self.newest() {
            *self = Ring::default();
        } else if sample <= self.newest() {
            return;
        }
        for (Tier { sums, newest }, (samples, points)) in self.0.iter_mut().zip(TIERS) {
            let elapsed = sample / samples - *newest;
            if elapsed >= points as u64 || sums.is_empty() {
                *sums = [None].into();
            } else {
                sums.drain(..(sums.len() + elapsed as usize).saturating_sub(points));
                sums.extend((0..elapsed).map(|_| None));
            }
            *newest = sample / samples;
            let Some(point) = sums.back_mut() else { continue };
            point.get_or_insert_default().iter_mut().zip(values).for_each(|(sum, value)| *sum += value as f32);
        }
    }

    /// Returns the data points within `span`, as `(point number, values)`. Each point is averaged over its full
    /// duration, with missing samples counted as zero. Points from several nodes can therefore be summed even if a
    /// machine moved between them.
    pub(crate) fn read(&self, span: Span) -> Vec<(u64, UsageValues)> {
        let (Tier { sums, newest }, (samples, _)) = (&self.0[span.tier()], TIERS[span.tier()]);
        let average = |point: u64| {
            let sum = (*sums.get(sums.len().checked_sub(usize::try_from(newest.checked_sub(point)?).ok()? + 1)?)?)?;
            // The last point may be incomplete.
            let elapsed = span.samples.1.max(self.newest()).saturating_sub(point * samples).min(samples - 1) + 1;
            Some((point, sum.map(|sum| (f64::from(sum) / elapsed as f64).round() as u64)))
        };
        span.points().filter_map(average).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sample at the beginning of an hour.
    const BEGIN: u64 = 360 * 500_000;

    fn cpu(ring: &Ring, tier: u8, last: u64) -> Vec<u64> {
        ring.read(Span { tier, samples: (0, last) }).into_iter().map(|(_, values)| values[0]).collect()
    }

    #[test]
    fn coarser_tiers_average_and_stay_bounded() {
        let (mut ring, last) = (Ring::default(), BEGIN + 8 * 8640 + 14);
        (BEGIN..=last).for_each(|sample| ring.add(sample, [sample % 2 * 300, 0, 0, 0, 0]));
        assert_eq!(ring.0.each_ref().map(|tier| tier.sums.len()), [360, 288, 168]);
        assert_eq!(cpu(&ring, 0, last)[357..], [0, 300, 0]);
        assert_eq!(cpu(&ring, 1, last)[286..], [150, 140], "the last point has 15 samples");
        assert_eq!(cpu(&ring, 2, last).len(), 168);
    }

    #[test]
    fn points_from_two_nodes_add_up_after_a_move() {
        let (mut source, mut target) = (Ring::default(), Ring::default());
        (BEGIN..BEGIN + 10).for_each(|sample| source.add(sample, [900; 5]));
        (BEGIN + 10..BEGIN + 30).for_each(|sample| target.add(sample, [900; 5]));
        assert_eq!([cpu(&source, 1, BEGIN + 29), cpu(&target, 1, BEGIN + 29)], [[300], [600]]);
    }

    #[test]
    fn gaps_stay_unknown_and_clocks_may_jump() {
        let mut ring = Ring::default();
        for (sample, value) in [(BEGIN, 1), (BEGIN + 3, 2), (BEGIN + 1, 9)] {
            ring.add(sample, [value; 5]);
        }
        assert_eq!(ring.read(Span { tier: 0, samples: (BEGIN, BEGIN + 9) }), [(BEGIN, [1; 5]), (BEGIN + 3, [2; 5])]);
        ring.add(BEGIN * 2, [3; 5]);
        ring.add(BEGIN, [4; 5]);
        assert_eq!(cpu(&ring, 0, BEGIN), [4]);
        assert!(ring.read(Span { tier: 200, samples: (0, u64::MAX) }).is_empty());
    }

    #[test]
    fn span_uses_the_finest_resolution_that_covers_it() {
        let (now_ms, hour) = (BEGIN * STEP_MS + 5_000, 3_600_000);
        let step = |ago: u64| Span::covering(now_ms - ago, now_ms).step_ms();
        assert_eq!([0, hour, 2 * hour, 24 * hour, 1000 * hour].map(step), [10_000, 10_000, 300_000, 300_000, hour]);
        assert_eq!(Span::covering(0, now_ms).points().count(), 168);
    }
}
