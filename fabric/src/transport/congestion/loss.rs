//! Distinguishes an overflowing buffer from random loss by the share of packets that a round loses.

use super::delivery::{PACKET_BYTES, Round};

/// Loss up to this percentage counts as random.
const TOLERATED_PERCENT: u64 = 3;
/// The excess loss that may accumulate, since a small round exceeds any percentage by chance.
const TOLERATED_BYTES: u64 = 4 * PACKET_BYTES;
/// The ceiling rises by 1/64 per round, and the step doubles with every second round without congestion.
const FIRST_STEP_SHIFT: u32 = 6;
/// [`LossRate`] halves its counts at this many packets.
const RATE_PACKETS_MAX: u64 = 2_000;
/// [`LossRate`] assumes at least this many packets, so that one early loss does not look like a bad link.
const RATE_PACKETS_MIN: u64 = 100;

/// The largest window that the path carries without heavy loss.
#[derive(Clone)]
pub(super) struct LossCeiling {
    bytes: u64,
    clean_rounds: u32,
    lost_bytes: u64,
    /// Whether a router has signalled congestion (ECN) in this round.
    is_marked: bool,
}

impl Default for LossCeiling {
    fn default() -> Self {
        LossCeiling { bytes: u64::MAX, clean_rounds: 0, lost_bytes: 0, is_marked: false }
    }
}

impl LossCeiling {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// quinn reports an ECN mark as a loss of zero bytes.
    pub(super) fn record_loss(&mut self, bytes: u64) {
        self.lost_bytes += bytes;
        self.is_marked |= bytes == 0;
    }

    pub(super) fn end_round(&mut self, round: &Round, window: u64) {
        self.lost_bytes = self.lost_bytes.saturating_sub(round.delivered_bytes * TOLERATED_PERCENT / 100);
        if self.is_marked || self.lost_bytes > TOLERATED_BYTES {
            let bytes = (round.delivered_bytes * 15 / 16).clamp(window / 2, window);
            *self = LossCeiling { bytes, ..LossCeiling::default() };
        } else {
            let step = self.bytes >> FIRST_STEP_SHIFT.saturating_sub(self.clean_rounds / 2);
            self.bytes = self.bytes.saturating_add(step.max(PACKET_BYTES));
            self.clean_rounds = self.clean_rounds.saturating_add(1);
        }
    }
}

/// The share of recent packets that were lost, for operators.
#[derive(Clone, Default)]
pub(super) struct LossRate {
    acked: u64,
    lost: u64,
}

impl LossRate {
    pub(super) fn record_acked(&mut self) {
        self.acked += 1;
        if self.acked >= RATE_PACKETS_MAX {
            (self.acked, self.lost) = (self.acked / 2, self.lost / 2);
        }
    }

    /// quinn reports only bytes, so small packets that are lost together count as one.
    pub(super) fn record_loss(&mut self, bytes: u64) {
        self.lost += bytes.div_ceil(PACKET_BYTES);
    }

    pub(super) fn ppm(&self) -> u32 {
        (self.lost * 1_000_000 / (self.acked + self.lost).max(RATE_PACKETS_MIN)) as u32
    }
}
