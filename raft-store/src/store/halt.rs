//! Halts this node's ledger. Keeps the first reason and notifies watchers.

use openraft::ConfigError;
use openraft::errors::{Fatal, RaftError};
use tokio::sync::watch;

use super::error::StoreError;
use crate::types::TC;

/// The class of failure that stops a ledger, which determines the remedy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HaltKind {
    /// Data on disk is corrupt.
    Corrupt,
    /// The data needs a newer binary.
    Outdated,
    /// A Raft task panicked.
    Panicked,
    #[default]
    Other,
}

/// Why the ledger stopped. Recorded where the failure occurs, because openraft keeps only the text of a storage error.
#[derive(Clone, Debug, Default, thiserror::Error)]
#[error("{message}")]
pub struct HaltReason {
    pub kind: HaltKind,
    pub message: String,
}

impl From<&StoreError> for HaltReason {
    fn from(error: &StoreError) -> Self {
        let kind = match error {
            StoreError::Damaged { .. } => HaltKind::Corrupt,
            StoreError::Open { source, .. } | StoreError::Disk { source, .. }
                if matches!(**source, redb::Error::Corrupted(_)) =>
            {
                HaltKind::Corrupt
            }
            StoreError::Newer { .. } | StoreError::Unknown { .. } => HaltKind::Outdated,
            _ => HaltKind::Other,
        };
        HaltReason { kind, message: error.to_string() }
    }
}

impl HaltReason {
    pub(crate) fn from_fatal(error: &Fatal<TC>) -> Self {
        let kind = if matches!(error, Fatal::Panicked) { HaltKind::Panicked } else { HaltKind::Other };
        HaltReason { kind, message: error.to_string() }
    }
}

impl From<RaftError<TC, ConfigError>> for HaltReason {
    fn from(error: RaftError<TC, ConfigError>) -> Self {
        match error {
            RaftError::Fatal(fatal) => HaltReason::from_fatal(&fatal),
            RaftError::APIError(error) => HaltReason { kind: HaltKind::Other, message: error.to_string() },
        }
    }
}

/// Holds the halt reason, which is `None` while the ledger is running.
#[derive(Clone, Debug, Default)]
pub(crate) struct Halt(watch::Sender<Option<HaltReason>>);

impl Halt {
    /// Halts the ledger. Only the first reason is kept.
    pub(crate) fn trigger(&self, reason: impl Into<HaltReason>) {
        self.record(reason.into(), false);
    }

    /// Records a fatal openraft error as the reason.
    pub(crate) fn on_fatal(&self, error: &Fatal<TC>) {
        self.record(HaltReason::from_fatal(error), matches!(error, Fatal::Stopped));
    }

    /// A requested stop is not logged as an error.
    fn record(&self, reason: HaltReason, is_requested: bool) {
        self.0.send_if_modified(|current| {
            if current.is_some() {
                return false;
            }
            if is_requested {
                tracing::debug!("stopping the ledger");
            } else {
                tracing::error!(%reason, "the ledger on this node halted");
            }
            *current = Some(reason);
            true
        });
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<HaltReason>> {
        self.0.subscribe()
    }

    pub(crate) fn reason(&self) -> Option<HaltReason> {
        self.0.borrow().clone()
    }
}
