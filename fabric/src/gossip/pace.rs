//! Decides how much a node gossips in each interval. No IO.

/// Peers that are contacted per interval while nodes disagree.
pub(super) const FAN_OUT: usize = 3;
/// Intervals at the full rate after a sign of disagreement.
const ACTIVE_INTERVALS: u32 = 3;
/// An idle node sends one checksum per this many intervals.
const IDLE_INTERVALS: u64 = 2;
/// Above this many received updates per interval, rounds are cheaper, because each carries many changes.
const UPDATES_MAX: u32 = 16;
/// Intervals between searches for obsolete chitchat entries.
const COMPACTION_INTERVALS: u64 = 60;

#[derive(Debug, Default)]
pub(super) struct Pace {
    intervals: u64,
    active_intervals: u32,
    rounds: usize,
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
    pub(super) fn tick(&mut self) -> usize {
        self.intervals += 1;
        let peers = if self.is_active() { FAN_OUT } else { self.intervals.is_multiple_of(IDLE_INTERVALS).into() };
        self.active_intervals = self.active_intervals.saturating_sub(1);
        (self.rounds, self.previous_updates) = (0, std::mem::take(&mut self.updates));
        peers
    }

    /// Whether a differing checksum may start another round in this interval.
    pub(super) fn admit_round(&mut self) -> bool {
        self.rounds += 1;
        self.rounds <= FAN_OUT
    }

    pub(super) fn count_update(&mut self) {
        self.updates += 1;
    }

    /// Whether this node sends its change to every member, or leaves it to rounds.
    pub(super) fn may_broadcast(&self) -> bool {
        self.updates.max(self.previous_updates) <= UPDATES_MAX
    }

    pub(super) fn is_compaction_due(&self) -> bool {
        self.intervals.is_multiple_of(COMPACTION_INTERVALS)
    }
}
