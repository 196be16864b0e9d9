//! Slows down probes while their responses arrive late.
//!
//! Each late response has already caused twelve datagrams of indirect probes, which can sustain the overload that
//! delayed it. Dead members never respond, so no number of failures slows down their own detection.

/// A late response outweighs this many prompt ones.
const LATE_WEIGHT: u32 = 2;
const FACTOR_MAX: u32 = 6;

#[derive(Debug, Default)]
pub(super) struct ProbeBackoff(u32);

impl ProbeBackoff {
    pub(super) fn record_response(&mut self, is_late: bool) {
        self.0 = if is_late { (self.0 + LATE_WEIGHT).min(LATE_WEIGHT * FACTOR_MAX) } else { self.0.saturating_sub(1) };
    }

    /// Multiplies the period and timeout of probes. A single late response has no effect.
    pub(super) fn factor(&self) -> u32 {
        (self.0 / LATE_WEIGHT).max(1)
    }
}
