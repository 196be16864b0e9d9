//! The outcome of one attempt to send messages.

use std::time::Duration;

/// A delivery attempt starts no new request after this long. This lets a slow but healthy sink finish before the
/// overall `SEND_TIMEOUT`.
pub(crate) const START_WINDOW: Duration = Duration::from_secs(9);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Delivery {
    /// Number of leading messages that need no retry, because they were confirmed or dropped.
    pub done: usize,
    /// Number of `done` messages that the sink, or one of its mail recipients, rejected.
    pub dropped: usize,
    /// The reason for the last drop.
    pub drop_reason: String,
    /// The error that ended the attempt.
    pub error: Option<String>,
    /// The delay that the sink requested before the next attempt.
    pub retry_after: Duration,
}

impl Delivery {
    pub fn record_drop(&mut self, count: usize, reason: String) {
        self.dropped += count;
        self.drop_reason = reason;
    }
}
