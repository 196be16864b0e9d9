//! The result of a run, for people in one line, and for a swarm in JSON.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Counts by name.
pub fn tally<const N: usize>(counts: [(&str, u64); N]) -> BTreeMap<String, u64> {
    counts.map(|(name, count)| (name.to_owned(), count)).into()
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Seed of the run.
    pub seed: u64,
    /// Digest of every packet and event.
    pub digest: String,
    /// Records in the trace.
    pub records: u64,
    /// Packets sent.
    pub packets: u64,
    /// Actions that the plan of faults drew, including skipped ones.
    pub actions: u64,
    /// How often each situation occurred.
    pub tally: BTreeMap<String, u64>,
    /// Violations, in order of time.
    pub violations: Vec<String>,
}

impl Report {
    /// Whether there were no violations.
    pub fn is_clean(&self) -> bool {
        self.violations.is_empty()
    }

    /// Adds these counts.
    pub fn with_counts(mut self, counts: BTreeMap<String, u64>) -> Self {
        self.tally.extend(counts);
        self
    }

    /// The result, in one line.
    pub fn summary(&self) -> String {
        let result = if self.is_clean() { "ok" } else { "FAILED" };
        let tally: String = self.tally.iter().map(|(name, count)| format!(" {name}={count}")).collect();
        let Report { seed, digest, records, packets, .. } = self;
        format!("seed {seed} {result} trace={digest} records={records} packets={packets}{tally}")
    }
}

/// Whether the violation is one of an invariant, and not a panic, an assertion or a time-out.
pub fn is_invariant_violation(violation: &str) -> bool {
    let number = kind(violation).strip_prefix('I').unwrap_or_default();
    !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
}

/// The kind of a violation: the invariant's name, or the first words of the message. A smaller run fails in the same
/// way when its first violation is of the same kind.
pub fn kind(violation: &str) -> &str {
    let is_host = |word: &str| word.strip_prefix('h').is_some_and(|rest| rest.parse::<u64>().is_ok());
    let message = match violation.split_once(": ") {
        Some((host, rest)) if is_host(host) => rest,
        _ => violation,
    };
    message.split_once(':').map_or(message, |(kind, _)| kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violation_kind_ignores_host_prefix() {
        assert_eq!(kind("I9: h2 has no ledger (at 5 ms)"), "I9");
        assert_eq!(kind("h3: I10: at index 4 applied"), "I10");
        assert_eq!(kind("h1: panic: at src/a.rs"), "panic");
        assert_eq!(kind("its disk lost"), "its disk lost");
        assert!(is_invariant_violation("h3: I10: at index 4 applied"));
        assert!(!is_invariant_violation("h1: panic: at src/a.rs") && !is_invariant_violation("I: nothing"));
    }

    #[test]
    fn report_round_trips_through_json() {
        let report = Report {
            seed: 7,
            digest: "ab".to_owned(),
            records: 2,
            packets: 1,
            actions: 3,
            tally: BTreeMap::from([("crashes".to_owned(), 2)]),
            violations: vec!["I1: two".to_owned()],
        };
        let sent = serde_json::to_string(&report).unwrap();
        assert_eq!(serde_json::from_str::<Report>(&sent).unwrap(), report);
        assert_eq!(report.summary(), "seed 7 FAILED trace=ab records=2 packets=1 crashes=2");
    }
}
