//! Long polling. A waiting request rechecks its condition whenever this node's state changes, and at a fixed interval.

use std::time::Duration;

use tokio::sync::watch;

use crate::failure::Failure;
use crate::limits::API_POLL_INTERVAL;

/// Paces the checks of one request. Create it before the first check, so that no change is missed.
#[derive(Debug)]
pub struct Waiter {
    deadline: tokio::time::Instant,
    changes: watch::Receiver<u64>,
}

impl Waiter {
    /// `timeout` bounds the total wait.
    pub(crate) fn new(mut changes: watch::Receiver<u64>, timeout: Duration) -> Self {
        changes.mark_unchanged();
        Waiter { deadline: tokio::time::Instant::now() + timeout, changes }
    }

    /// Waits until the next check is due.
    ///
    /// # Errors
    /// `timeout` at the deadline, with `reason` describing the current state.
    pub async fn wait(&mut self, reason: &str) -> Result<(), Failure> {
        let now = tokio::time::Instant::now();
        if now >= self.deadline {
            let hint = "the change is still in progress; wait again, or check: smartnode events";
            return Err(Failure::still_waiting(reason).hint(hint));
        }
        let next_poll = self.deadline.min(now + API_POLL_INTERVAL);
        if let Ok(Err(_closed)) = tokio::time::timeout_at(next_poll, self.changes.changed()).await {
            // The node is stopping and announces no more changes. Without this sleep the request would spin until its
            // deadline.
            tokio::time::sleep_until(next_poll).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Class;

    #[tokio::test(start_paused = true)]
    async fn wait_ends_at_a_change_or_a_poll_and_fails_at_the_deadline() {
        let changes = watch::Sender::new(0);
        let mut waiter = Waiter::new(changes.subscribe(), API_POLL_INTERVAL);
        let start = tokio::time::Instant::now();
        changes.send_replace(1);
        waiter.wait("web is starting").await.unwrap();
        assert_eq!(start.elapsed(), Duration::ZERO);
        waiter.wait("web is starting").await.unwrap();
        assert!(start.elapsed() >= API_POLL_INTERVAL);
        let failure = waiter.wait("web is starting").await.unwrap_err();
        assert_eq!((failure.class, failure.class.http_status(), failure.class.exit_code()), (Class::Timeout, 504, 6));
        assert!(failure.refusal.message.contains("web is starting"), "{failure}");
    }
}
