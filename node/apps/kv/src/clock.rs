//! The hybrid logical clock that orders writes: Unix milliseconds plus a counter. The counter orders writes within one
//! millisecond, and writes from a host whose clock is behind. No IO.

use rkyv::{Archive, Deserialize, Serialize};

/// Number of low bits of a clock value that hold the counter. The remaining bits hold Unix milliseconds.
const COUNTER_BITS: u32 = 16;

/// The time and node of a write. Stamps are unique, and the write with the greater stamp wins a conflict.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StampV1 {
    /// Time of the hybrid clock.
    pub time: u64,
    /// The first bytes of the node's id.
    pub node: u64,
}

impl StampV1 {
    /// A stamp at `now_ms`, or later if it must be to follow `previous`.
    pub(crate) fn after(previous: StampV1, now_ms: u64, node: u64) -> Self {
        StampV1 { time: (now_ms << COUNTER_BITS).max(previous.time.saturating_add(1)), node }
    }

    /// The wall-clock part of the stamp, in Unix milliseconds.
    pub fn ms(self) -> u64 {
        self.time >> COUNTER_BITS
    }
}

/// One node's clock.
#[derive(Debug, Default)]
pub(crate) struct HybridClock {
    last: u64,
}

impl HybridClock {
    /// Returns a time later than `after` and than every time that this clock has returned or observed.
    pub(crate) fn tick(&mut self, now_ms: u64, after: u64) -> u64 {
        self.last = (now_ms << COUNTER_BITS).max(self.last.max(after).saturating_add(1));
        self.last
    }

    /// Records another node's write, so that subsequent local writes get later times.
    pub(crate) fn observe(&mut self, time: u64) {
        self.last = self.last.max(time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_increase_despite_clock_skew() {
        let mut clock = HybridClock::default();
        let first = clock.tick(1_000, 0);
        assert_eq!(StampV1 { time: first, node: 1 }.ms(), 1_000);
        let second = clock.tick(1_000, 0);
        let set_back = clock.tick(10, 0);
        assert!(first < second && second < set_back);

        let ahead = HybridClock::default().tick(5_000, 0);
        clock.observe(ahead);
        assert!(clock.tick(1_001, 0) > ahead);
        assert!(clock.tick(1_001, ahead << 1) > ahead << 1);
        assert_eq!(StampV1 { time: clock.tick(9_000, 0), node: 1 }.ms(), 10_000, "it resumes from the last value seen");
    }
}
