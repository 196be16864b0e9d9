//! Decides whether a version fails more requests than its predecessor. Pure.

use std::time::Duration;

use rkyv::{Archive, Deserialize, Serialize};

/// How much longer a version is monitored while its error rate is [undecided](ErrorRateV1::Undecided).
pub const UNDECIDED_WAIT_MAX: Duration = Duration::from_secs(30);
/// A version does not fail before it has sent this many responses.
const RESPONSES_MIN: u64 = 10;
/// The errors beyond the predecessor's share that a failure requires.
const EXTRA_ERRORS_MIN: f64 = 5.0;
/// A smaller rise of the share of errors is tolerated, however certain it is.
const RISE_MIN: f64 = 0.1;
/// In standard errors. High, because the comparison is repeated with every report.
const SIGNIFICANCE_MIN: f64 = 3.0;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResponseCountsV1 {
    pub total: u64,
    /// Responses with a 5xx status.
    pub errors: u64,
}

impl ResponseCountsV1 {
    pub(crate) fn plus(self, other: Self) -> Self {
        let total = self.total.saturating_add(other.total);
        ResponseCountsV1 { total, errors: self.errors.saturating_add(other.errors).min(total) }
    }

    fn share(self) -> f64 {
        self.errors as f64 / self.total.max(1) as f64
    }
}

/// A version's share of 5xx responses, compared with that of its predecessor. Ordered from best to worst.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErrorRateV1 {
    Normal,
    /// Higher, but the responses are too few to rule out chance.
    Undecided,
    Worse {
        errors: u64,
        responses: u64,
        /// `None` if no predecessor has sent a response.
        previous_percent: Option<u8>,
    },
}
pub type ErrorRate = ErrorRateV1;

impl ErrorRateV1 {
    /// Why the version fails, if it does.
    pub fn failure(self) -> Option<String> {
        let ErrorRateV1::Worse { errors, responses, previous_percent } = self else { return None };
        let previous = previous_percent.map(|percent| format!(", against {percent}% with the previous version"));
        Some(format!("{errors} of {responses} requests failed with a 5xx status{}", previous.unwrap_or_default()))
    }
}

/// `previous` holds the predecessor's reports, oldest first.
pub(super) fn compare(current: ResponseCountsV1, previous: &[ResponseCountsV1]) -> ErrorRate {
    let mut all = ResponseCountsV1::default();
    let mut latest = all;
    for report in previous.iter().rev() {
        all = all.plus(*report);
        if latest.total < RESPONSES_MIN {
            latest = all;
        }
    }
    // The latest responses show an outage that has just started, and that both versions share.
    let baseline = all.share().max(latest.share());
    let rise = current.share() - baseline;
    if rise < RISE_MIN {
        return ErrorRate::Normal;
    }
    // A two-proportion z-test. A predecessor without responses counts as one success, so about 90% must then fail.
    let new = current.total as f64;
    let old = all.total.max(1) as f64;
    let pooled = (current.errors as f64 + baseline * old) / (new + old);
    let standard_error = (pooled * (1.0 - pooled) * (1.0 / new + 1.0 / old)).sqrt();
    if current.total < RESPONSES_MIN || rise * new < EXTRA_ERRORS_MIN || rise < SIGNIFICANCE_MIN * standard_error {
        return ErrorRate::Undecided;
    }
    let previous_percent = (all.total > 0).then(|| (baseline * 100.0).round() as u8);
    ErrorRate::Worse { errors: current.errors, responses: current.total, previous_percent }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(errors: u64, total: u64) -> ResponseCountsV1 {
        ResponseCountsV1 { total, errors }
    }

    fn is_worse(current: ResponseCountsV1, previous: &[ResponseCountsV1]) -> bool {
        compare(current, previous).failure().is_some()
    }

    #[test]
    fn version_fails_only_after_the_minimum_of_requests() {
        let good = [counts(0, 100)];
        assert_eq!(compare(counts(0, 0), &good), ErrorRate::Normal);
        assert_eq!(compare(counts(9, 9), &good), ErrorRate::Undecided);
        assert_eq!(compare(counts(4, 10), &good), ErrorRate::Undecided);
        assert_eq!(
            compare(counts(10, 10), &good),
            ErrorRate::Worse { errors: 10, responses: 10, previous_percent: Some(0) }
        );
    }

    #[test]
    fn small_rise_is_tolerated() {
        assert_eq!(compare(counts(900, 10_000), &[counts(0, 10_000)]), ErrorRate::Normal);
        assert!(is_worse(counts(1_100, 10_000), &[counts(0, 10_000)]));
    }

    #[test]
    fn errors_that_both_versions_share_do_not_count() {
        assert_eq!(compare(counts(50, 50), &[counts(80, 80)]), ErrorRate::Normal);
        assert_eq!(compare(counts(35, 100), &[counts(30, 100)]), ErrorRate::Normal);
        assert!(is_worse(counts(100, 100), &[counts(30, 100)]));
    }

    #[test]
    fn outage_that_starts_during_the_update_does_not_count() {
        assert_eq!(compare(counts(500, 510), &[counts(0, 5_000), counts(6, 6), counts(6, 6)]), ErrorRate::Normal);
    }

    #[test]
    fn chance_differences_fail_no_version() {
        assert_eq!(compare(counts(300, 1_000), &[counts(1, 10)]), ErrorRate::Undecided);
        assert!(!is_worse(counts(12, 20), &[counts(300, 1_000)]));
    }

    #[test]
    fn without_responses_of_the_predecessor_nearly_all_must_fail() {
        assert!(is_worse(counts(10, 10), &[]) && is_worse(counts(95, 100), &[]));
        assert!(!is_worse(counts(80, 100), &[]));
    }

    #[test]
    fn sums_stay_consistent_for_any_report() {
        assert_eq!(counts(0, 1).plus(counts(9, 2)), counts(3, 3));
        assert_eq!(counts(u64::MAX, u64::MAX).plus(counts(1, 1)), counts(u64::MAX, u64::MAX));
    }
}
