//! Invariant I28: a group's generation never decreases at a site, and each transfer has one outcome.
//!
//! A site becomes the owner only through a transfer that the other site has released, or on an operator's request.

use std::collections::{BTreeMap, BTreeSet};

use raft_store::command::{Ownership, Phase};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Aborted,
    Released,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TransferId {
    generation: u64,
    attempt: u64,
    source: &'static str,
}

/// A committed change of a group's ownership record.
#[derive(Debug, Clone, Copy)]
pub struct Change {
    pub site: &'static str,
    pub peer: &'static str,
    pub before: Ownership,
    pub after: Ownership,
    /// Whether this is a forced promotion that an operator requested.
    pub is_requested: bool,
}

/// The history of one group.
#[derive(Debug, Default)]
pub struct Generations {
    outcomes: BTreeMap<TransferId, Outcome>,
    /// The generations that began with a forced promotion.
    pub forced: BTreeSet<u64>,
}

impl Generations {
    pub fn check(&mut self, group: &str, change: Change) -> Option<String> {
        let Change { site, peer, before, after, is_requested } = change;
        let violation = |problem| Some(format!("I28: group {group} at {site} {problem}: {before:?}, then {after:?}"));
        if after.generation < before.generation {
            return violation("returned to an earlier generation");
        }
        if after.phase.is_owner() && (!before.phase.is_owner() || after.generation > before.generation) {
            if is_requested {
                self.forced.insert(after.generation);
                return None;
            }
            let transfer = TransferId { generation: after.generation - 1, attempt: after.attempt, source: peer };
            if self.outcomes.get(&transfer) != Some(&Outcome::Released) {
                return violation("took over without a release");
            }
        }
        let outcome = match (before.phase, after.phase) {
            (Phase::Stopping, Phase::Primary) => Outcome::Aborted,
            (Phase::Stopping, Phase::Released) => Outcome::Released,
            (_, Phase::Released) => return violation("was released without a stop"),
            _ => return None,
        };
        let transfer = TransferId { generation: before.generation, attempt: before.attempt, source: site };
        self.outcomes.insert(transfer, outcome).and_then(|_| violation("ended a transfer twice"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takeover_needs_the_release_of_the_same_attempt() {
        let change = |(site, peer), (before, after), attempt| {
            let before = Ownership { generation: 1, phase: before, attempt };
            Change {
                site,
                peer,
                before,
                after: Ownership { generation: 2, phase: after, attempt },
                is_requested: false,
            }
        };
        let start = |attempt| change(("fra", "ams"), (Phase::Prepared, Phase::Starting), attempt);
        let release = change(("ams", "fra"), (Phase::Stopping, Phase::Released), 2);
        let mut history = Generations::default();
        assert!(history.check("db", start(2)).is_some());
        assert_eq!((history.check("db", release), history.check("db", start(2))), (None, None));
        assert!(history.check("db", start(1)).is_some() && history.check("db", release).is_some());
    }
}
