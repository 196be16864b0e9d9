//! Lets the leader postpone the confirmation of the quorum until a handler has returned.
//!
//! A committed entry confirms the quorum by itself, so only a handler that commits nothing costs an extra round trip.

use std::cell::Cell;

tokio::task_local! {
    static UNCONFIRMED_TERM: Cell<Option<u64>>;
}

/// Runs a handler. Also returns the leader's term if the response must wait for its confirmation.
pub async fn track<F: Future>(handler: F) -> (F::Output, Option<u64>) {
    let tracked = async {
        let response = handler.await;
        (response, UNCONFIRMED_TERM.with(Cell::get))
    };
    UNCONFIRMED_TERM.scope(Cell::new(None), tracked).await
}

/// Postpones the confirmation of `term`. Returns false outside [`track`], where nothing would confirm it later.
pub fn postpone(term: u64) -> bool {
    UNCONFIRMED_TERM.try_with(|unconfirmed| unconfirmed.set(Some(term))).is_ok()
}

/// Notes that the request has committed a ledger entry.
pub fn note_commit() {
    // Background tasks share code with handlers, and have no response.
    let _ = UNCONFIRMED_TERM.try_with(|unconfirmed| unconfirmed.set(None));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_handler_without_a_commit_needs_a_confirmation() {
        assert!(!postpone(3));
        assert_eq!(track(async { postpone(3) }).await, (true, Some(3)));
        let committing = async {
            postpone(3);
            note_commit();
        };
        assert_eq!(track(committing).await.1, None);
    }
}
