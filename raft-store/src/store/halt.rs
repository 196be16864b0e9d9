//! Halts this node's ledger. Keeps the first reason and notifies watchers.

use openraft::errors::Fatal;
use tokio::sync::watch;

use crate::types::TC;

/// Why this node's ledger has stopped, once it has.
#[derive(Clone, Debug, Default)]
pub(crate) struct Halt(watch::Sender<Option<String>>);

impl Halt {
    /// Records a reason, if it is the first.
    pub(crate) fn trigger(&self, reason: impl ToString) {
        self.record(reason, false);
    }

    /// Records a fatal openraft error as the reason.
    pub(crate) fn on_fatal(&self, error: &Fatal<TC>) {
        self.record(error, matches!(error, Fatal::Stopped));
    }

    /// A requested stop is not logged as an error.
    fn record(&self, reason: impl ToString, is_requested: bool) {
        self.0.send_if_modified(|current| {
            if current.is_some() {
                return false;
            }
            let reason = reason.to_string();
            if is_requested {
                tracing::debug!("the ledger of this node has been told to stop");
            } else {
                tracing::error!(%reason, "the ledger of this node halts");
            }
            *current = Some(reason);
            true
        });
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<String>> {
        self.0.subscribe()
    }

    pub(crate) fn reason(&self) -> Option<String> {
        self.0.borrow().clone()
    }
}
