//! The window that keeps the bottleneck busy and its queue short: `rate * (base round trip + queue target)`.
//!
//! The window grows while the queue is below the target and shrinks above it, however many connections share the link.
//! Slower connections have a higher target, so they gain on faster ones until the shares are equal.
//!
//! The base round trip is visible only when the queue is empty. Connections that have not seen it lately drain the
//! queue at multiples of [`PERIOD`] in Unix time, and so all together. If they took turns, each would mistake the
//! others' queue for distance, and the queue would grow with every turn. Delay that outlasts a drain comes from a new
//! route or from foreign traffic, and becomes the new base.

use std::time::{Duration, Instant};

use super::delivery::{PACKET_BYTES, Round, Sample};

/// Larger than TCP's initial window, so that a tunnel stays ahead of a slow start inside it.
pub(super) const INITIAL_BYTES: u64 = 16 * PACKET_BYTES;
const MIN_BYTES: u64 = 4 * PACKET_BYTES;
/// The queue target of a very fast connection. It covers scheduling delays.
const TARGET_MIN: Duration = Duration::from_millis(20);
/// A very slow connection adds this to its target, plus a quarter of the round trip.
const TARGET_BONUS: Duration = Duration::from_millis(50);
/// The rate above which the bonus fades, in bytes per second.
const BONUS_RATE: f64 = 250_000.0;
/// A queue that adds less delay counts as empty.
const EMPTY_QUEUE: Duration = Duration::from_millis(12);
/// The longest time for which a peer holds back the acknowledgement of a few packets.
const ACK_DELAY_MAX: Duration = Duration::from_millis(25);
/// After this many rounds with an empty queue, the link has spare capacity. A drain empties it for fewer rounds.
const SPARE_ROUNDS: u32 = 4;
/// With spare capacity the window triples per round. This bounds the queue that the last step adds on a long path,
/// unless the window would then grow by less than half.
const OVERSHOOT_MAX: Duration = Duration::from_millis(180);
/// The interval between drains.
const PERIOD: Duration = Duration::from_secs(5);
/// A drain is skipped if the queue was empty this recently.
const BASE_AGE_MAX: Duration = Duration::from_secs(2);
/// A drain lasts one round trip plus this time, which allows for offsets between the nodes' clocks.
const DRAIN_MARGIN: Duration = Duration::from_millis(60);
/// The share of its rate that a connection keeps during a drain.
const DRAIN_GAIN: f64 = 0.8;

#[derive(Clone)]
struct Drain {
    /// The reduced window, until `ends_at`. The drain is complete once the packets sent by then are acknowledged.
    bytes: u64,
    ends_at: Instant,
    min_rtt: Duration,
}

#[derive(Clone)]
pub(super) struct DelayWindow {
    bytes: u64,
    /// The largest window that a measurement of this period supports.
    validated_bytes: u64,
    base_rtt: Duration,
    empty_at: Instant,
    empty_rounds: u32,
    period_end: Instant,
    drain: Option<Drain>,
}

/// The time from `elapsed` to the next multiple of [`PERIOD`].
fn rest_of_period(elapsed: Duration) -> Duration {
    PERIOD - Duration::new(elapsed.as_secs() % PERIOD.as_secs(), elapsed.subsec_nanos())
}

impl DelayWindow {
    pub(super) fn new(now: Instant, wall: Duration) -> Self {
        DelayWindow {
            bytes: INITIAL_BYTES,
            validated_bytes: INITIAL_BYTES,
            base_rtt: Duration::MAX,
            empty_at: now,
            empty_rounds: SPARE_ROUNDS,
            period_end: now + rest_of_period(wall),
            drain: None,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.drain.as_ref().map_or(self.bytes, |drain| drain.bytes.min(self.bytes))
    }

    pub(super) fn base_rtt(&self) -> Duration {
        self.base_rtt
    }

    /// Forgets the rate after an outage.
    pub(super) fn restart(&mut self) {
        self.bytes = self.bytes.min(INITIAL_BYTES);
    }

    /// Grows the window, and runs the drains.
    pub(super) fn update(&mut self, now: Instant, sample: &Sample) {
        self.base_rtt = self.base_rtt.min(sample.rtt);
        let mut queue = self.queue_target(sample.rate);
        if sample.rtt - self.base_rtt < EMPTY_QUEUE {
            self.empty_at = now;
            if self.empty_rounds >= SPARE_ROUNDS {
                queue = queue.max((2 * self.base_rtt).min(OVERSHOOT_MAX)).max(self.base_rtt / 2);
            }
        }
        let supported = self.window_for(sample.rate, queue);
        self.bytes = self.bytes.max(supported);
        self.validated_bytes = self.validated_bytes.max(supported);
        if now >= self.period_end {
            self.end_period(now, sample);
        }
        let Some(drain) = &mut self.drain else { return };
        drain.min_rtt = drain.min_rtt.min(sample.rtt);
        if now >= drain.ends_at {
            drain.bytes = u64::MAX;
        }
        if now >= drain.ends_at + sample.rtt {
            self.base_rtt = drain.min_rtt;
            self.drain = None;
        }
    }

    /// Shrinks the window if the queue stayed above the target for the whole round.
    pub(super) fn end_round(&mut self, round: &Round) {
        if self.drain.is_some() {
            return;
        }
        let (queue, target) = (round.rtt.saturating_sub(self.base_rtt), self.queue_target(round.rate));
        let is_sparse = round.is_app_limited && round.delivered_bytes < INITIAL_BYTES;
        let is_empty = queue < EMPTY_QUEUE || (is_sparse && queue < EMPTY_QUEUE + ACK_DELAY_MAX);
        self.empty_rounds = if is_empty { self.empty_rounds.saturating_add(1) } else { 0 };
        if queue > target {
            // The rate of a sender without a backlog says little about its share of the link.
            let floor = if round.is_app_limited { INITIAL_BYTES.max(self.bytes / 2) } else { MIN_BYTES };
            self.bytes = self.bytes.min(self.window_for(round.rate, target).max(floor));
        }
    }

    fn end_period(&mut self, now: Instant, sample: &Sample) {
        self.period_end = now + rest_of_period(now - self.period_end);
        // An unused window decays, because other traffic may have taken its share.
        let validated = std::mem::replace(&mut self.validated_bytes, INITIAL_BYTES);
        self.bytes = validated.clamp(self.bytes / 2, self.bytes);
        if self.drain.is_none() && now.saturating_duration_since(self.empty_at) > BASE_AGE_MAX {
            // A connection that only carries heartbeats has nothing to drain, and must stay ready for a burst.
            let is_idle = sample.rate * sample.rtt.as_secs_f64() < PACKET_BYTES as f64;
            let floor = if is_idle { self.bytes } else { 2 * PACKET_BYTES + 1 };
            let bytes = self.window_for(sample.rate * DRAIN_GAIN, Duration::ZERO).max(floor);
            self.drain = Some(Drain { bytes, ends_at: now + sample.rtt + DRAIN_MARGIN, min_rtt: sample.rtt });
        }
    }

    fn queue_target(&self, rate: f64) -> Duration {
        let bonus = TARGET_BONUS + self.base_rtt / 4;
        TARGET_MIN + bonus.div_f64((1.0 + rate / BONUS_RATE).sqrt())
    }

    /// Adds one packet, because quinn never fills the last packet of a window.
    fn window_for(&self, rate: f64, queue: Duration) -> u64 {
        (rate * (self.base_rtt + queue).as_secs_f64()) as u64 + PACKET_BYTES
    }
}
