//! The audit as lines of JSON, and the check of their chain of hashes, which needs no cluster.

use fabric::ids::{Digest, NodeId};
use fabric::model::Name;
use raft_store::state::AuditEntry;
use serde::{Deserialize, Serialize};

/// An entry of the audit, with its hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditLine {
    /// Its index in the ledger.
    pub index: u64,
    /// When, Unix milliseconds.
    pub at_ms: u64,
    /// The node that was asked.
    pub node: NodeId,
    /// Who has asked, and for a token from where.
    pub who: String,
    /// What was asked for.
    pub verb: String,
    /// The tenant of its object.
    pub tenant: Option<Name>,
    /// Its object.
    pub about: String,
    /// `ok`, or the code of the refusal.
    pub result: String,
    /// The hash of the entry before.
    pub prev: Digest,
    /// Its own.
    pub hash: Digest,
}

/// An entry as a line, with its end.
pub fn to_line(entry: &AuditEntry) -> String {
    let AuditEntry { index, at_ms, node, subject: who, verb, tenant, target: about, result, prev } = entry.clone();
    let line = AuditLine { index, at_ms, node, who, verb, tenant, about, result, prev, hash: entry.hash() };
    serde_json::to_string(&line).unwrap_or_default() + "\n"
}

/// The index of the entry in a line.
pub fn index_of(line: &[u8]) -> Option<u64> {
    serde_json::from_slice::<AuditLine>(line).ok().map(|line| line.index)
}

/// What has been read of a chain so far.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Chain {
    /// Entries.
    pub entries: u64,
    /// It begins with the founding of the cluster.
    pub from_start: bool,
    /// The hash of its last entry, which vouches for all before.
    pub head: Digest,
}

impl Chain {
    /// Adds the next line.
    ///
    /// # Errors
    /// Says why it does not belong there.
    pub fn add(&mut self, text: &str) -> Result<(), String> {
        let read = serde_json::from_str(text).map_err(|error| format!("it is no entry of an audit: {error}"))?;
        let AuditLine { index, at_ms, node, who: subject, verb, tenant, about, result, prev, hash } = read;
        if (AuditEntry { index, at_ms, node, subject, verb, tenant, target: about, result, prev }).hash() != hash {
            return Err(format!("entry {index} was changed"));
        }
        if self.entries > 0 && prev != self.head {
            return Err(format!("entries before {index} are missing, or were changed"));
        }
        self.from_start |= self.entries == 0 && prev == Digest::default();
        (self.entries, self.head) = (self.entries + 1, hash);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verify<'a>(lines: impl IntoIterator<Item = &'a String>) -> Result<Chain, String> {
        let mut chain = Chain::default();
        lines.into_iter().try_for_each(|line| chain.add(line)).map(|()| chain)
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
        assert_eq!(verify(&lines), Ok(Chain { entries: 3, from_start: true, head: prev }));
        assert_eq!(verify(&lines[1..]), Ok(Chain { entries: 2, from_start: false, head: prev }));
        assert_eq!(verify([&lines[0], &lines[1].replace("anna", "bert")]).unwrap_err(), "entry 2 was changed");
        assert!(verify([&lines[0], &lines[2]]).is_err() && verify([&lines[1], &lines[0]]).is_err());
    }
}
