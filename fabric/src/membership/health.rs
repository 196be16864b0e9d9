//! The local health multiplier from Lifeguard, an extension of the SWIM protocol.
//!
//! A node that is starved of CPU or network sees all other nodes as failing. The symptoms are late timers, being
//! suspected by others, and failed probes of several different members. Failed probes of a single member are not a
//! symptom, since that member may really be down.
//!
//! Each probe period with a symptom raises the multiplier by one, and each successful one lowers it. The suspicion
//! timeout is scaled by `1 + multiplier`.

use std::collections::{BTreeSet, VecDeque};

use crate::ids::NodeId;

pub(crate) const MULTIPLIER_MAX: u8 = 8;
/// Number of recent probes considered.
const PROBE_WINDOW: usize = 8;
/// Once probes of this many different members have failed lately, the fault is more likely on this node.
const FAILED_MEMBERS_THRESHOLD: usize = 3;

#[derive(Debug, Default, Clone)]
pub(crate) struct Health {
    multiplier: u8,
    degraded: bool,
    probes: VecDeque<Option<NodeId>>,
}

impl Health {
    /// 0 (healthy) to [`MULTIPLIER_MAX`].
    pub(crate) fn multiplier(&self) -> u8 {
        self.multiplier
    }

    /// Records that a timer fired late or another node suspected this one.
    pub(crate) fn mark_degraded(&mut self) {
        self.degraded = true;
    }

    /// Ends a probe period. `failed` is the member that did not respond.
    pub(crate) fn end_period(&mut self, failed: Option<NodeId>) {
        if self.probes.len() == PROBE_WINDOW {
            self.probes.pop_front();
        }
        self.probes.push_back(failed);
        let silent: BTreeSet<&NodeId> = self.probes.iter().flatten().collect();
        let bad = std::mem::take(&mut self.degraded) || (failed.is_some() && silent.len() >= FAILED_MEMBERS_THRESHOLD);
        if bad {
            self.multiplier = (self.multiplier + 1).min(MULTIPLIER_MAX);
        } else if failed.is_none() {
            self.multiplier = self.multiplier.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: u8) -> Option<NodeId> {
        Some(NodeId([n; 32]))
    }

    #[test]
    fn one_dead_member_does_not_raise_the_multiplier() {
        let mut health = Health::default();
        (0..20).for_each(|_| health.end_period(node(1)));
        assert_eq!(health.multiplier(), 0);
    }

    #[test]
    fn multiplier_rises_with_many_failures_and_recovers() {
        let mut health = Health::default();
        (0..20).for_each(|n| health.end_period(node(n)));
        assert_eq!(health.multiplier(), MULTIPLIER_MAX);
        (0..8).for_each(|_| health.end_period(None));
        assert_eq!(health.multiplier(), 0);
    }

    #[test]
    fn late_timers_raise_the_multiplier_once_per_period() {
        let mut health = Health::default();
        (0..5).for_each(|_| health.mark_degraded());
        health.end_period(None);
        assert_eq!(health.multiplier(), 1);
        health.end_period(None);
        assert_eq!(health.multiplier(), 0);
    }
}
