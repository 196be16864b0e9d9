//! Decides whether a path is so lossy that TCP segments should be sent individually.
//!
//! A large GSO frame is normally sent as about 47 datagrams. Losing one delays the others, and losing the first loses
//! them all. Sending each segment with its own headers costs more CPU, but a loss then affects only that segment.

/// Each lost packet makes the path count as lossy for this many more packets, so above 0.05 % it stays lossy.
const PACKETS_PER_LOSS: u64 = 2_000;
/// A path recovers after at most this many packets without a loss.
const PACKETS_MAX: u64 = 20_000;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LossTracker {
    /// The connection's cumulative sent and lost packet counts at the last update.
    sent: u64,
    lost: u64,
    /// The value of `sent` at which the path recovers.
    lossy_until: u64,
}

impl LossTracker {
    /// Takes the connection's cumulative packet counts and returns whether segments should be sent individually.
    pub(crate) fn update(&mut self, sent: u64, lost: u64) -> bool {
        if sent < self.sent {
            *self = LossTracker::default(); // another connection
        }
        // Losses that are reported together count once: they are a queue overflow, which damages few frames.
        if lost > self.lost {
            self.lossy_until = (self.lossy_until.max(sent) + PACKETS_PER_LOSS).min(sent + PACKETS_MAX);
        }
        (self.sent, self.lost) = (sent, lost);
        sent < self.lossy_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_lossy_from_the_first_loss_until_losses_stop() {
        let mut tracker = LossTracker::default();
        assert!(!tracker.update(50, 0) && tracker.update(100, 30));
        assert!(!tracker.update(100 + PACKETS_PER_LOSS, 30));
        assert!((31..=100).all(|lost| tracker.update(lost * 1_000, lost)));
        assert!(tracker.update(99_999 + PACKETS_MAX, 100) && !tracker.update(100_000 + PACKETS_MAX, 100));
        assert!(tracker.update(200_000, 101) && !tracker.update(10, 0), "a new connection");
    }
}
