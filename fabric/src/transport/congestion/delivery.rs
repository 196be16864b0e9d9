//! Measures the delivery rate and the round trip from acknowledgements.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The size of a full packet on Ethernet.
pub(super) const PACKET_BYTES: u64 = 1_452;
/// How often per round trip the delivered bytes are recorded.
const MARKS_PER_RTT: u32 = 16;

/// The measurement from one acknowledgement.
pub(super) struct Sample {
    pub(super) rtt: Duration,
    /// Bytes per second that were delivered during that round trip.
    pub(super) rate: f64,
}

/// A round ends when a packet that was sent after its start is acknowledged.
#[derive(Clone)]
pub(super) struct Round {
    pub(super) delivered_bytes: u64,
    /// The shortest round trip. Jitter and delayed acknowledgements do not raise it, but a standing queue does.
    pub(super) rtt: Duration,
    /// The highest delivery rate, in bytes per second.
    pub(super) rate: f64,
    /// Whether the sender never had to wait for the window.
    pub(super) is_app_limited: bool,
}

impl Round {
    const EMPTY: Round = Round { delivered_bytes: 0, rtt: Duration::MAX, rate: 0.0, is_app_limited: true };
}

/// The state after a past acknowledgement.
#[derive(Clone, Copy)]
struct Mark {
    at: Instant,
    total_bytes: u64,
    /// When its newest packet was sent. `None` if no other packet was in flight.
    sent: Option<Instant>,
}

#[derive(Clone)]
pub(super) struct Delivery {
    total_bytes: u64,
    /// Covers one round trip. Never empty.
    marks: VecDeque<Mark>,
    round: Round,
    round_start: Instant,
}

impl Delivery {
    pub(super) fn new(now: Instant) -> Self {
        let marks = [Mark { at: now, total_bytes: 0, sent: None }].into();
        Delivery { total_bytes: 0, marks, round: Round::EMPTY, round_start: now }
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    pub(super) fn record_acked(&mut self, bytes: u64) {
        self.total_bytes += bytes;
        self.round.delivered_bytes += bytes;
    }

    /// Completes an acknowledgement whose newest packet left at `sent`. Also returns the round that it ends, if any.
    pub(super) fn sample(
        &mut self,
        now: Instant,
        sent: Instant,
        in_flight: u64,
        is_app_limited: bool,
    ) -> (Sample, Option<Round>) {
        let rtt = now.saturating_duration_since(sent).max(Duration::from_micros(1));
        while self.marks.get(1).is_some_and(|mark| mark.at <= sent) {
            self.marks.pop_front();
        }
        let mark = self.marks[0];
        // Acknowledgements bunch up when a host stalls, but data cannot arrive faster than it was sent.
        let interval = mark.sent.map_or(rtt, |earlier| rtt.max(now - mark.at).max(sent - earlier));
        let rate = (self.total_bytes - mark.total_bytes) as f64 / interval.as_secs_f64();
        if in_flight == 0 || self.marks.back().is_some_and(|mark| now >= mark.at + rtt / MARKS_PER_RTT) {
            self.marks.push_back(Mark {
                at: now,
                total_bytes: self.total_bytes,
                sent: (in_flight > 0).then_some(sent),
            });
        }
        self.round.rtt = self.round.rtt.min(rtt);
        self.round.rate = self.round.rate.max(rate);
        self.round.is_app_limited &= is_app_limited;
        let ended = (sent >= self.round_start).then(|| {
            self.round_start = now;
            std::mem::replace(&mut self.round, Round::EMPTY)
        });
        (Sample { rtt, rate }, ended)
    }
}
