//! The audit log as JSON lines, and offline verification of its hash chain.

use fabric::model::Name;
use fabric::{Digest, NodeId};
use raft_store::state::AuditEntry;
use serde::{Deserialize, Serialize};

/// An audit entry with its hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditLine {
    /// Ledger index.
    pub index: u64,
    /// Unix milliseconds.
    pub at_ms: u64,
    /// The node that received the request.
    pub node: NodeId,
    /// The caller; for a token, also its source address.
    pub who: String,
    /// The requested operation.
    pub verb: String,
    /// The tenant of the affected object.
    pub tenant: Option<Name>,
    /// The affected object.
    pub about: String,
    /// `ok`, or the error code.
    pub result: String,
    /// The previous entry's hash.
    pub prev: Digest,
    pub hash: Digest,
}

/// Formats an entry as a JSON line, including the newline.
pub fn to_line(entry: &AuditEntry) -> String {
    let AuditEntry { index, at_ms, node, subject: who, verb, tenant, target: about, result, prev } = entry.clone();
    let line = AuditLine { index, at_ms, node, who, verb, tenant, about, result, prev, hash: entry.hash() };
    serde_json::to_string(&line).unwrap_or_default() + "\n"
}

/// Parses a JSON line and returns its ledger index.
pub fn index_of(line: &[u8]) -> Option<u64> {
    serde_json::from_slice::<AuditLine>(line).ok().map(|line| line.index)
}

/// The verified part of a hash chain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct VerifiedChain {
    pub entries: u64,
    /// Whether the chain starts at cluster bootstrap.
    pub from_start: bool,
    /// The last entry's hash, which covers all earlier entries.
    pub head: Digest,
}

/// Why a line breaks the hash chain.
#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    #[error("invalid audit log entry: {0}")]
    Malformed(serde_json::Error),
    #[error("entry {index} was modified")]
    Changed { index: u64 },
    #[error("audit log entries before entry {index} are missing or were modified")]
    Gap { index: u64 },
}

impl VerifiedChain {
    /// Verifies and appends the next line.
    pub fn verify_line(&mut self, text: &str) -> Result<(), ChainError> {
        let read = serde_json::from_str(text).map_err(ChainError::Malformed)?;
        let AuditLine { index, at_ms, node, who: subject, verb, tenant, about, result, prev, hash } = read;
        if (AuditEntry { index, at_ms, node, subject, verb, tenant, target: about, result, prev }).hash() != hash {
            return Err(ChainError::Changed { index });
        }
        if self.entries > 0 && prev != self.head {
            return Err(ChainError::Gap { index });
        }
        self.from_start |= self.entries == 0 && prev == Digest::default();
        (self.entries, self.head) = (self.entries + 1, hash);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verify<'a>(lines: impl IntoIterator<Item = &'a String>) -> Result<VerifiedChain, ChainError> {
        let mut chain = VerifiedChain::default();
        lines.into_iter().try_for_each(|line| chain.verify_line(line)).map(|()| chain)
    }

    #[test]
    fn changed_missing_or_reordered_line_breaks_the_chain() {
        let mut prev = Digest::default();
        let lines = [1, 2, 3].map(|index| {
            let [subject, verb, about, result] = ["anna", "stop-machine", "web", "ok"].map(str::to_owned);
            let entry = AuditEntry {
                index,
                at_ms: 7,
                node: NodeId([1; 32]),
                subject,
                verb,
                tenant: None,
                target: about,
                result,
                prev,
            };
            prev = entry.hash();
            to_line(&entry)
        });
        assert_eq!(verify(&lines).ok(), Some(VerifiedChain { entries: 3, from_start: true, head: prev }));
        assert_eq!(verify(&lines[1..]).ok(), Some(VerifiedChain { entries: 2, from_start: false, head: prev }));
        assert_eq!(
            verify([&lines[0], &lines[1].replace("anna", "bert")]).unwrap_err().to_string(),
            "entry 2 was modified"
        );
        assert!(verify([&lines[0], &lines[2]]).is_err() && verify([&lines[1], &lines[0]]).is_err());
    }
}
