//! A volume's counters, which can be read while a sync holds the volume's lock. Pure; times are since boot.

use std::collections::BTreeMap;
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
    pub bytes_per_sec: Option<u64>,
    pub progress_at: Duration,
}

impl CopyMeter {
    pub(crate) fn pending_bytes(&self) -> u64 {
        (self.written_blocks + self.round_blocks) * BLOCK
    }

    pub(crate) fn begin_round(&mut self, blocks: u64, now: Duration) {
        (self.written, self.written_blocks, self.round_blocks, self.progress_at) =
            (BlockSet::default(), 0, blocks, now);
    }

    pub(crate) fn record_sent(&mut self, blocks: u64, now: Duration) {
        (self.round_blocks, self.progress_at) = (self.round_blocks.saturating_sub(blocks), now);
    }

    /// Records that the copy has confirmed `bytes` after this time.
    pub(crate) fn record_delivery(&mut self, bytes: u64, took: Duration) {
        let sample = (u128::from(bytes) * 1_000_000 / took.as_micros().max(1)) as u64;
        self.bytes_per_sec = Some(match self.bytes_per_sec {
            Some(known) if took < FIRM_SAMPLE => known.max(sample),
            // Follow a slower link at once, since an overestimate breaks the bound.
            Some(known) => sample.min(known.midpoint(sample)),
            None => sample,
        });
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
}

impl Meter {
    pub(crate) fn record_write(&mut self, first: u64, count: u64) {
        for copy in self.copies.values_mut() {
            let new = copy.written.insert(first, count);
            copy.written_blocks += new;
            copy.added_bytes += new * BLOCK;
        }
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
