//! A volume's counters, which can be read while a sync holds the volume's lock. Pure; times are since boot.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::NodeId;
use parking_lot::Mutex;

use super::Throttle;
use crate::volumes::blocks::{BLOCK, BlockSet};
use crate::volumes::device::Device;
use crate::volumes::{VolumeActivity, WorkDone};

/// A shorter transfer includes so much latency that it shows only a lower bound of the rate.
const FIRM_SAMPLE: Duration = Duration::from_secs(1);
/// A smaller transfer says little about the link's rate. A larger one would hide a slow link for seconds.
const SAMPLE_BYTES_MIN: u64 = 256 << 10;
/// A window with less data may have been spent on reading scattered blocks.
const WINDOW_BYTES_MIN: u64 = 1 << 20;
/// Each confirmation costs a round trip, so it covers this many seconds at the known rate.
const SAMPLE_SECS: u64 = 2;
/// A link that has become slower is noticed after one or two of these.
const WINDOW: Duration = Duration::from_millis(250);
/// While the first sample after a quiet sync takes this long, the link counts as slow. Waiting for proof would let a
/// writer get seconds ahead.
const DOUBT: Range<Duration> = Duration::from_millis(100)..Duration::from_secs(1);
const DOUBTED_BYTES_PER_SEC: u64 = 256 << 10;
/// A throttle is reported for this long after it last paused writers.
const HOLD_REPORTED: Duration = Duration::from_secs(10);
/// A copy that no limit covers is forgotten after this long without a sync.
const UNUSED_COPY_TTL: Duration = Duration::from_secs(600);

pub(crate) type SharedMeter = Arc<Mutex<Meter>>;

/// What one copy lacks. A round sends the blocks that were written before it began.
#[derive(Debug, Default)]
pub(crate) struct CopyMeter {
    /// Written since the round began, without discards.
    written: BlockSet,
    written_blocks: u64,
    /// The rest of the round.
    round_blocks: u64,
    /// All additions to `written` so far.
    pub added_bytes: u64,
    bytes_per_sec: Option<u64>,
    pub progress_at: Duration,
    /// The data that the copy has not confirmed yet.
    unconfirmed: Span,
    /// The latest part of that.
    window: Span,
    /// Whether the rate was measured in this round. Its first sample is small, since the link may have become slower.
    is_measured: bool,
    /// The time that a confirmation takes without data. Measured before each round that is large enough for a sample.
    latency: Option<Duration>,
    /// Whether the previous sync measured the rate, and whether this one has.
    was_sampled: bool,
    is_sampled: bool,
    /// The start of a round that awaits the first sample of these two syncs.
    doubted_since: Option<Duration>,
}

/// Bytes that were handed to the stream since some time. Its buffers hide how many have arrived.
#[derive(Debug, Clone, Copy, Default)]
struct Span {
    bytes: u64,
    since: Duration,
}

impl Span {
    /// The rate if all bytes have arrived by now, and otherwise an upper bound.
    fn rate(&self, now: Duration) -> u64 {
        (u128::from(self.bytes) * 1_000_000 / now.saturating_sub(self.since).as_micros().max(1)) as u64
    }
}

impl CopyMeter {
    pub(crate) fn pending_bytes(&self) -> u64 {
        (self.written_blocks + self.round_blocks) * BLOCK
    }

    pub(crate) fn begin_sync(&mut self) {
        (self.was_sampled, self.doubted_since) = (std::mem::take(&mut self.is_sampled), None);
    }

    pub(crate) fn begin_round(&mut self, blocks: u64, now: Duration) {
        (self.written, self.written_blocks, self.round_blocks, self.progress_at) =
            (BlockSet::default(), 0, blocks, now);
        self.is_measured = false;
        let has_sample = blocks * BLOCK >= SAMPLE_BYTES_MIN;
        self.latency = self.latency.filter(|_| !has_sample);
        self.doubted_since = (has_sample && !self.was_sampled && !self.is_sampled).then_some(now);
    }

    pub(crate) fn needs_latency(&self) -> bool {
        self.latency.is_none()
    }

    /// Records a round trip without data. A long one means that the copy was busy, which says nothing about the next.
    pub(crate) fn record_latency(&mut self, took: Duration, now: Duration) {
        self.latency = Some(took.min(WINDOW));
        self.begin_sending(now);
    }

    /// The rate that the unconfirmed data cannot have exceeded, once that is informative.
    fn upper_bound(&self, now: Duration) -> Option<u64> {
        let arrived_by = now.saturating_sub(self.latency.unwrap_or_default());
        let is_telling = self.unconfirmed.bytes >= SAMPLE_BYTES_MIN && arrived_by >= self.unconfirmed.since + WINDOW;
        is_telling.then(|| self.unconfirmed.rate(arrived_by))
    }

    /// The rate at which the copy receives, once it has been measured.
    pub(crate) fn bytes_per_sec(&self, now: Duration) -> Option<u64> {
        self.bytes_per_sec.into_iter().chain(self.upper_bound(now)).min()
    }

    /// The rate for which writers are slowed.
    pub(crate) fn cautious_bytes_per_sec(&self, now: Duration) -> Option<u64> {
        let is_doubted = self.doubted_since.is_some_and(|since| DOUBT.contains(&now.saturating_sub(since)));
        self.bytes_per_sec(now).into_iter().chain(is_doubted.then_some(DOUBTED_BYTES_PER_SEC)).min()
    }

    /// Starts to time a transfer.
    pub(crate) fn begin_sending(&mut self, now: Duration) {
        let span = Span { bytes: 0, since: now };
        (self.unconfirmed, self.window, self.progress_at) = (span, span, now);
    }

    /// Records blocks of the round, of which `bytes` are data.
    pub(crate) fn record_sent(&mut self, blocks: u64, bytes: u64, now: Duration) {
        (self.round_blocks, self.progress_at) = (self.round_blocks.saturating_sub(blocks), now);
        self.unconfirmed.bytes += bytes;
        self.window.bytes += bytes;
        if now >= self.window.since + WINDOW && self.window.bytes >= WINDOW_BYTES_MIN {
            self.bytes_per_sec = Some(self.window.rate(now).min(self.bytes_per_sec.unwrap_or(u64::MAX)));
            self.window = Span { bytes: 0, since: now };
        }
    }

    /// The data between two confirmations, in whole blocks.
    pub(crate) fn sample_bytes(&self) -> u64 {
        let due_bytes = self.bytes_per_sec.filter(|_| self.is_measured).unwrap_or(0).saturating_mul(SAMPLE_SECS);
        due_bytes.max(SAMPLE_BYTES_MIN) / BLOCK * BLOCK
    }

    /// Whether to wait for a confirmation now. `is_last` is whether a pause in the transfer follows anyway.
    pub(crate) fn needs_confirmation(&self, is_last: bool) -> bool {
        self.unconfirmed.bytes >= if is_last { SAMPLE_BYTES_MIN } else { self.sample_bytes() }
    }

    /// Records that everything sent has arrived.
    pub(crate) fn record_confirmation(&mut self, now: Duration) {
        if self.unconfirmed.bytes >= SAMPLE_BYTES_MIN {
            let sample = self.unconfirmed.rate(now);
            let is_firm = now >= self.unconfirmed.since + FIRM_SAMPLE;
            let upper_bound = if is_firm { sample } else { self.upper_bound(now).unwrap_or(u64::MAX) };
            self.bytes_per_sec = Some(self.bytes_per_sec.unwrap_or(0).clamp(sample, upper_bound));
            (self.is_measured, self.is_sampled, self.doubted_since) = (true, true, None);
        }
        self.begin_sending(now);
    }

    pub(crate) fn end_round(&mut self, now: Duration) {
        self.record_confirmation(now);
        (self.round_blocks, self.doubted_since) = (0, None);
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Work {
    pub done_bytes: u64,
    pub left_bytes: u64,
    pub since: Duration,
}

impl Work {
    pub(crate) fn begin(now: Duration) -> Self {
        Work { done_bytes: 0, left_bytes: 0, since: now }
    }

    pub(crate) fn advance(&mut self, bytes: u64) {
        (self.done_bytes, self.left_bytes) = (self.done_bytes + bytes, self.left_bytes.saturating_sub(bytes));
    }

    fn report(&self, now: Duration) -> WorkDone {
        let (done_bytes, elapsed) = (self.done_bytes, now.saturating_sub(self.since));
        WorkDone { done_bytes, total_bytes: done_bytes + self.left_bytes, elapsed }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// The traced device.
    pub device: Weak<Device>,
    pub copies: BTreeMap<NodeId, CopyMeter>,
    pub transfers: BTreeMap<NodeId, Work>,
    pub verification: Option<Work>,
    pub throttle: Option<Throttle>,
    /// Whether a task enforces the throttle.
    pub is_braking: bool,
    /// When the throttle last paused writers.
    pub held_at: Option<Duration>,
    /// No throttle applies until then, since it would delay an unmount.
    pub released_until: Duration,
    /// Until then, syncs hold the volume's lock only briefly.
    pub hurried_until: Duration,
}

impl Meter {
    pub(crate) fn record_write(&mut self, first: u64, count: u64) {
        for copy in self.copies.values_mut() {
            let new = copy.written.insert(first, count);
            copy.written_blocks += new;
            copy.added_bytes += new * BLOCK;
        }
    }

    pub(crate) fn is_hurried(&self, now: Duration) -> bool {
        now < self.hurried_until
    }

    pub(crate) fn release(&mut self, until: Duration) {
        (self.throttle, self.released_until) = (None, until);
    }

    pub(crate) fn forget_unused(&mut self, is_limited: impl Fn(NodeId) -> bool, now: Duration) {
        self.copies.retain(|node, copy| is_limited(*node) || now < copy.progress_at + UNUSED_COPY_TTL);
    }

    pub(crate) fn activity(&self, now: Duration) -> VolumeActivity {
        let is_held = self.held_at.is_some_and(|at| now < at + HOLD_REPORTED);
        VolumeActivity {
            verification: self.verification.map(|work| work.report(now)),
            transfers: self.transfers.iter().map(|(node, work)| (*node, work.report(now))).collect(),
            throttle: self.throttle.filter(|_| is_held),
            ..VolumeActivity::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn slower_link_is_noticed_before_any_confirmation() {
        let (mut meter, ms) = (CopyMeter::default(), Duration::from_millis);
        meter.begin_sending(ms(0));
        meter.record_sent(0, 10 * MIB, ms(50));
        meter.record_confirmation(ms(100));
        assert_eq!(meter.bytes_per_sec(ms(5_000)), Some(100 * MIB));

        // The stream buffers 8 MiB at once, and then accepts 2 MiB per second.
        meter.begin_sending(ms(5_000));
        meter.record_sent(0, 8 * MIB, ms(5_000));
        assert_eq!(meter.bytes_per_sec(ms(5_400)), Some(20 * MIB));
        [5_500, 6_000].into_iter().for_each(|at| meter.record_sent(0, MIB, ms(at)));
        assert_eq!(meter.bytes_per_sec(ms(6_000)), Some(2 * MIB));
        assert!(meter.needs_confirmation(false));
    }

    #[test]
    fn each_round_starts_with_a_small_sample() {
        let (mut meter, ms) =
            (CopyMeter { bytes_per_sec: Some(100 * MIB), ..CopyMeter::default() }, Duration::from_millis);
        meter.begin_round(1 << 20, ms(0));
        meter.record_latency(ms(50), ms(0));
        meter.record_sent(0, meter.sample_bytes(), ms(0));
        assert!(meter.needs_confirmation(false));
        assert_eq!(meter.bytes_per_sec(ms(300)), Some(MIB));
        meter.record_confirmation(ms(550));
        assert_eq!((meter.bytes_per_sec(ms(550)), meter.sample_bytes()), (Some(MIB / 2), MIB));
    }

    #[test]
    fn late_sample_is_doubted_only_after_a_quiet_sync() {
        let (mut meter, ms) =
            (CopyMeter { bytes_per_sec: Some(100 * MIB), ..CopyMeter::default() }, Duration::from_millis);
        for late_rate in [DOUBTED_BYTES_PER_SEC, 100 * MIB] {
            meter.begin_sync();
            meter.begin_round(1 << 10, ms(0));
            let rates = [50, 150].map(|at| meter.cautious_bytes_per_sec(ms(at)));
            assert_eq!(rates, [Some(100 * MIB), Some(late_rate)]);
            meter.record_latency(ms(150), ms(150));
            meter.record_sent(64, SAMPLE_BYTES_MIN, ms(150));
            meter.record_confirmation(ms(300));
            assert_eq!(meter.cautious_bytes_per_sec(ms(300)), Some(100 * MIB));
        }
    }

    #[test]
    fn latency_does_not_lower_the_rate() {
        let (mut meter, ms) =
            (CopyMeter { bytes_per_sec: Some(100 * MIB), ..CopyMeter::default() }, Duration::from_millis);
        meter.record_latency(ms(300), ms(0));
        meter.record_sent(0, meter.sample_bytes(), ms(0));
        meter.record_confirmation(ms(310));
        assert_eq!(meter.bytes_per_sec(ms(310)), Some(100 * MIB));
    }
}
