//! Bounds the time since a connection last received a packet. quinn only counts packets.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct LastPacket {
    count: u64,
    counted_at: Instant,
    not_before: Instant,
}

impl LastPacket {
    pub(super) fn new(now: Instant) -> Self {
        LastPacket { count: 0, counted_at: now, not_before: now }
    }

    /// Records the number of received packets, and returns an upper bound for the age of the last one. The bound is too
    /// high by at most the time between two calls.
    pub(super) fn age_max(&mut self, count: u64, now: Instant) -> Duration {
        if count != self.count {
            self.not_before = self.counted_at;
        }
        (self.count, self.counted_at) = (count, now);
        now - self.not_before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_counts_from_the_call_before_the_packet() {
        let start = Instant::now();
        let mut last = LastPacket::new(start);
        let calls = [(3, 2), (3, 5), (4, 6), (4, 9)];
        assert_eq!(
            calls.map(|(count, at)| last.age_max(count, start + Duration::from_secs(at)).as_secs()),
            [2, 5, 1, 4]
        );
    }
}
