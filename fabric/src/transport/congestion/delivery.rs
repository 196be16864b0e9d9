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

#[derive(Clone)]
pub(super) struct Delivery {
    total_bytes: u64,
    /// Past values of `total_bytes`, covering one round trip. Never empty.
    marks: VecDeque<(Instant, u64)>,
    round: Round,
    round_start: Instant,
}

impl Delivery {
    pub(super) fn new(now: Instant) -> Self {
        Delivery { total_bytes: 0, marks: [(now, 0)].into(), round: Round::EMPTY, round_start: now }
    }

    pub(super) fn record_acked(&mut self, bytes: u64) {
        self.total_bytes += bytes;
        self.round.delivered_bytes += bytes;
    }

    /// Completes an acknowledgement whose newest packet left at `sent`. Also returns the round that it ends, if any.
    pub(super) fn sample(&mut self, now: Instant, sent: Instant, is_app_limited: bool) -> (Sample, Option<Round>) {
        let rtt = now.saturating_duration_since(sent).max(Duration::from_micros(1));
        let spacing = rtt / MARKS_PER_RTT;
        while self.marks.get(1).is_some_and(|(at, _)| *at <= sent) {
            self.marks.pop_front();
        }
        let (marked_at, marked_bytes) = self.marks[0];
        // A longer gap after the mark was idle time.
        let interval = rtt + sent.saturating_duration_since(marked_at).min(spacing);
        let rate = (self.total_bytes - marked_bytes) as f64 / interval.as_secs_f64();
        if self.marks.back().is_some_and(|(at, _)| now >= *at + spacing) {
            self.marks.push_back((now, self.total_bytes));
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
