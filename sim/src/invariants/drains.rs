//! Invariant I33: after the faults stop, every drain and every leave finishes.
//!
//! Source: docs/planned-moves.md. An operation may finish with an error that names what could not move. For the two
//! waits that need an operator, see [`crate::software::drains`].

use std::collections::BTreeMap;

use fabric::model::EVICTION_TTL_MS;

use crate::ids::HostId;

/// Counted from the end of the faults. A drain may first have to wait until the eviction of a crashed one expires.
const FINISH_WITHIN_US: u64 = EVICTION_TTL_MS * 1_000 + 45_000_000;
/// Time for the cluster to converge after the last drain: its node is uncordoned, or joins again.
const CONVERGE_US: u64 = 11_000_000;

/// A drain or leave in progress.
#[derive(Debug, Clone)]
pub struct Drain {
    pub node: String,
    pub phase: String,
}

#[derive(Debug, Default)]
pub struct RunningDrains {
    /// By the host that runs the operation.
    running: BTreeMap<HostId, Vec<Drain>>,
    last_seen_us: u64,
}

impl RunningDrains {
    pub fn record(&mut self, host: HostId, drains: Vec<Drain>, now_us: u64) {
        if !drains.is_empty() {
            self.postpone_end(now_us);
        }
        self.running.insert(host, drains);
    }

    /// Gives the cluster time to converge after `now_us`.
    pub fn postpone_end(&mut self, now_us: u64) {
        self.last_seen_us = self.last_seen_us.max(now_us);
    }

    pub fn forget(&mut self, host: HostId) {
        self.running.remove(&host);
    }

    pub fn contains(&self, node: &str) -> bool {
        self.running.values().flatten().any(|drain| drain.node == node)
    }

    /// The earliest time at which the run may end.
    pub fn end_us(&self, calm_us: u64) -> u64 {
        self.last_seen_us.min(calm_us + FINISH_WITHIN_US) + CONVERGE_US
    }

    pub fn check(&self) -> Option<String> {
        let (host, Drain { node, phase }) = self.running.iter().find_map(|(host, all)| Some((host, all.first()?)))?;
        Some(format!("I33: the drain of {node} through {host} did not finish: {phase}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_drain_extends_the_run_up_to_a_limit_and_is_reported() {
        let (mut drains, host) = (RunningDrains::default(), HostId(1));
        let drain = Drain { node: "h2".to_owned(), phase: "moving".to_owned() };
        drains.record(host, vec![drain.clone()], 7);
        drains.record(host, Vec::new(), 9);
        assert_eq!((drains.end_us(5), drains.check()), (7 + CONVERGE_US, None));
        drains.record(host, vec![drain], u64::MAX);
        assert_eq!(drains.end_us(5), 5 + FINISH_WITHIN_US + CONVERGE_US);
        assert_eq!(drains.check().unwrap(), "I33: the drain of h2 through h1 did not finish: moving");
    }
}
