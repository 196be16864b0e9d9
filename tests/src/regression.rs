//! Decides whether a measurement has regressed since the previous release, for `make bench-check`.

use crate::report::Summary;

/// The largest accepted regression, in percent of the previous release's value.
pub const PERCENT_MAX: f64 = 15.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Better {
    Higher,
    Lower,
}

/// Samples of two binaries. Those with the same index were taken back to back.
#[derive(Debug)]
pub struct Comparison {
    pub better: Better,
    pub current: Vec<f64>,
    pub baseline: Vec<f64>,
}

impl Comparison {
    /// The median of the ratios of each pair, in which the host's drift cancels out.
    pub fn ratio(&self) -> f64 {
        let ratios: Vec<f64> = self.current.iter().zip(&self.baseline).map(|(now, before)| now / before).collect();
        Summary::of(&ratios).median
    }

    /// False for a regression above [`PERCENT_MAX`], and without valid samples.
    pub fn passes(&self) -> bool {
        let ratio = self.ratio();
        let loss = if self.better == Better::Higher { 1.0 - ratio } else { ratio - 1.0 };
        ratio.is_normal() && loss * 100.0 <= PERCENT_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(better: Better, current: &[f64], baseline: &[f64]) -> bool {
        Comparison { better, current: current.to_vec(), baseline: baseline.to_vec() }.passes()
    }

    #[test]
    fn regression_above_15_percent_fails_in_either_direction() {
        let verdicts = |better| [84.0, 86.0, 114.0, 116.0].map(|value| passes(better, &[value], &[100.0]));
        assert_eq!(verdicts(Better::Higher), [false, true, true, true]);
        assert_eq!(verdicts(Better::Lower), [true, true, true, false]);
    }

    #[test]
    fn drift_and_one_outlier_do_not_change_the_verdict() {
        assert!(passes(Better::Higher, &[100.0, 10.0, 50.0], &[100.0, 100.0, 50.0]));
        assert!(!passes(Better::Higher, &[80.0, 500.0, 40.0], &[100.0, 70.0, 50.0]));
    }

    #[test]
    fn missing_samples_fail() {
        assert!(!passes(Better::Lower, &[], &[]) && !passes(Better::Higher, &[1.0], &[0.0]));
    }
}
