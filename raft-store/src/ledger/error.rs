//! Errors of the ledger's interface.

use std::time::Duration;

use fabric::{Code, Refusal};
use thiserror::Error;

use crate::store::{HaltKind, HaltReason, StoreError};

/// Why the ledger cannot start on this node.
#[derive(Debug, Error)]
pub enum StartError {
    /// The ledger database cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Replaying the log failed.
    #[error("{0}")]
    Halted(HaltReason),
}

impl StartError {
    pub fn kind(&self) -> HaltKind {
        match self {
            StartError::Store(error) => HaltReason::from(error).kind,
            StartError::Halted(reason) => reason.kind,
        }
    }

    /// Whether the data on disk is damaged, so that trying again does not help.
    pub fn is_corruption(&self) -> bool {
        match self {
            StartError::Store(StoreError::Damaged { .. } | StoreError::Lost { .. } | StoreError::Foreign { .. }) => {
                true
            }
            StartError::Store(StoreError::Open { source, .. } | StoreError::Disk { source, .. }) => {
                matches!(**source, redb::Error::Corrupted(_))
            }
            _ => false,
        }
    }

    pub fn is_disk_full(&self) -> bool {
        matches!(self, StartError::Store(error) if error.is_disk_full())
    }
}

/// Why a write or linearizable read failed. Distinguishes a timeout from a rejection.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum LedgerError {
    /// The ledger refused the request; nothing has changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The request timed out and may have been applied. Retrying with the same idempotency key is safe.
    #[error("the ledger request timed out after {after:?}; the outcome is unknown")]
    Timeout { after: Duration },
    /// No leader could be reached in time, so nothing was done.
    #[error("no leader found within {after:?}; unreachable voters: [{}]", unreachable.join(", "))]
    NoLeader {
        after: Duration,
        /// Names of the voters that gossip reports as down.
        unreachable: Vec<String>,
    },
    /// Too many voters are down to form a quorum.
    #[error("timed out after {after:?}: {message}")]
    NoQuorum {
        after: Duration,
        /// Describes the missing voters, as `status` does.
        message: String,
        /// Whether the request was sent. If so, it may still be applied when the voters return.
        sent: bool,
    },
    /// The local ledger has stopped, and no other node could be reached.
    #[error("the ledger on this node has stopped: {reason}")]
    Halted { reason: String },
}

impl From<LedgerError> for Refusal {
    fn from(error: LedgerError) -> Self {
        match error {
            LedgerError::Refused(refusal) => refusal,
            LedgerError::Timeout { after } => Refusal::timeout("the ledger", after),
            LedgerError::NoLeader { .. } => Refusal::new(Code::NoLeader, error.to_string())
                .hint("writes need a majority of the voters; check them: smartnode status"),
            LedgerError::NoQuorum { sent, .. } => {
                let (code, outcome) = match sent {
                    true => (Code::Timeout, "the request may still be applied when the voters return"),
                    false => (Code::NoQuorum, "nothing was changed"),
                };
                Refusal::new(code, error.to_string()).hint(format!(
                    "{outcome}; check the voters with `smartnode status`; if they are permanently lost: smartnode \
                     recover --quorum-lost"
                ))
            }
            LedgerError::Halted { .. } => Refusal::new(Code::NotReady, error.to_string())
                .hint("check this node's log, and use another node in the meantime"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_quorum_error_names_missing_voters_and_outcome() {
        let message =
            "writes have stopped: 2 of 4 voters are up and 3 are required; bring n3 or n4 back online".to_owned();
        for (sent, code, outcome) in
            [(true, Code::Timeout, "may still be applied"), (false, Code::NoQuorum, "nothing was changed")]
        {
            let error = LedgerError::NoQuorum { after: Duration::from_secs(10), message: message.clone(), sent };
            let refusal = Refusal::from(error);
            assert_eq!((&refusal.code, refusal.message), (&code, format!("timed out after 10s: {message}")));
            let hint = refusal.hint.unwrap();
            assert!(hint.contains(outcome) && hint.contains("recover --quorum-lost"), "{hint}");
        }
    }
}
