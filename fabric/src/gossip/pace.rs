//! Decides how much a node gossips in each interval. No IO.

use std::time::Duration;

/// Peers that are contacted per interval while nodes disagree.
pub(super) const FAN_OUT: usize = 3;
/// Intervals at the full rate after a sign of disagreement.
const ACTIVE_INTERVALS: u32 = 3;
/// An idle node sends one checksum per this many intervals.
const IDLE_INTERVALS: u64 = 2;
/// Above this many received updates per interval, rounds are cheaper, because each carries many changes.
const UPDATES_MAX: u32 = 64;
/// A round costs one credit per node, within the next two limits, so larger clusters run fewer of their larger rounds.
const CREDITS_PER_INTERVAL: usize = 30;
const ROUND_COST_MIN: usize = CREDITS_PER_INTERVAL / FAN_OUT;
const ROUND_COST_MAX: usize = 3 * CREDITS_PER_INTERVAL;
/// Intervals between searches for obsolete chitchat entries.
const COMPACTION_INTERVALS: u64 = 60;
/// For this many intervals after startup, each message of a broadcast may need a handshake.
const STARTUP_INTERVALS: u64 = 5;
/// A starting node contacts this many peers at once, and then one per [`HANDSHAKE_PAUSE`].
const HANDSHAKE_BURST: usize = 32;
const HANDSHAKE_PAUSE: Duration = Duration::from_millis(5);

#[derive(Debug, Default)]
pub(super) struct Pace {
    intervals: u64,
    active_intervals: u32,
    spent_credits: usize,
    updates: u32,
    previous_updates: u32,
}

impl Pace {
    /// Records a sign that nodes disagree.
    pub(super) fn speed_up(&mut self) {
        self.active_intervals = ACTIVE_INTERVALS;
    }

    pub(super) fn is_active(&self) -> bool {
        self.active_intervals > 0
    }

    /// Starts an interval. Returns the number of peers that get a checksum.
    pub(super) fn tick(&mut self, nodes: usize) -> usize {
        self.intervals += 1;
        let fan_out = if nodes > CREDITS_PER_INTERVAL { 1 } else { FAN_OUT };
        let peers = if self.is_active() { fan_out } else { self.intervals.is_multiple_of(IDLE_INTERVALS).into() };
        self.active_intervals = self.active_intervals.saturating_sub(1);
        self.spent_credits = self.spent_credits.saturating_sub(CREDITS_PER_INTERVAL);
        self.previous_updates = std::mem::take(&mut self.updates);
        peers
    }

    /// Whether a differing checksum may start another round now.
    pub(super) fn admit_round(&mut self, nodes: usize) -> bool {
        let cost = nodes.clamp(ROUND_COST_MIN, ROUND_COST_MAX);
        let is_admitted = self.spent_credits + cost <= FAN_OUT * cost;
        if is_admitted {
            self.spent_credits += cost;
        }
        is_admitted
    }

    pub(super) fn count_update(&mut self) {
        self.updates += 1;
    }

    /// Whether this node sends its change to every member, or leaves it to rounds.
    pub(super) fn may_broadcast(&self) -> bool {
        self.updates.max(self.previous_updates) <= UPDATES_MAX
    }

    /// The delay of a broadcast to the peer at `position`. Hundreds of handshakes at once would make this node miss
    /// probes.
    pub(super) fn broadcast_delay(&self, position: usize) -> Duration {
        let pauses = if self.intervals <= STARTUP_INTERVALS { position.saturating_sub(HANDSHAKE_BURST) } else { 0 };
        HANDSHAKE_PAUSE * pauses as u32
    }

    pub(super) fn is_compaction_due(&self) -> bool {
        self.intervals.is_multiple_of(COMPACTION_INTERVALS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_starting_node_in_a_large_cluster_delays_its_broadcasts() {
        let mut pace = Pace::default();
        assert_eq!([10, 132].map(|position| pace.broadcast_delay(position).as_millis()), [0, 500]);
        for _ in 0..=STARTUP_INTERVALS {
            pace.tick(500);
        }
        assert_eq!(pace.broadcast_delay(499), Duration::ZERO);
    }

    #[test]
    fn lasting_disagreement_starts_fewer_rounds_in_larger_clusters() {
        let rounds_per_minute = |nodes: usize| {
            let (mut pace, mut rounds) = (Pace::default(), 0);
            for _ in 0..60 {
                pace.tick(nodes);
                rounds += (0..10).filter(|_| pace.admit_round(nodes)).count();
            }
            rounds
        };
        assert_eq!([3, 30, 500].map(rounds_per_minute), [180, 62, 22]);
    }
}
