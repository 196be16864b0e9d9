//! Invariant I10: nodes at the same cluster epoch and ledger index have the same state.
//!
//! Each entry's audit record is compared when the entry is applied. The full state digest is compared only every
//! [`DIGEST_EVERY`] indexes: it is expensive to compute, and a difference persists until the next comparison.

use std::collections::BTreeMap;

use fabric::Digest;

use crate::ids::HostId;

/// The interval of indexes at which digests of the state are compared.
pub const DIGEST_EVERY: u64 = 64;

/// The first entry and the first digest seen at each index.
#[derive(Debug, Default)]
pub struct SameState {
    entries: BTreeMap<u64, (HostId, String)>,
    digests: BTreeMap<(u64, u64), (HostId, Digest)>,
    comparison_count: u64,
}

impl SameState {
    /// Compares the description of an applied entry with those from other hosts. Returns the difference, if any.
    pub fn check_entry(&mut self, host: HostId, index: u64, entry: &str) -> Option<String> {
        let (other, first) = self.entries.entry(index).or_insert_with(|| (host, entry.to_owned()));
        (first != entry).then(|| format!("I10: at index {index}, {host} applied {entry} but {other} applied {first}"))
    }

    /// Compares the digest of a host's state at an index with that of the other hosts. Describes the difference, if
    /// any.
    pub fn check_digest(&mut self, host: HostId, at: (u64, u64), digest: Digest) -> Option<String> {
        self.comparison_count += u64::from(self.digests.contains_key(&at));
        let (other, first) = self.digests.entry(at).or_insert((host, digest));
        let (epoch, index) = at;
        (*first != digest)
            .then(|| format!("I10: the states of {host} and {other} differ at epoch {epoch}, index {index}"))
    }

    /// Number of entries seen, and of states that were compared with an earlier one.
    pub fn counts(&self) -> (u64, u64) {
        (self.entries.len() as u64, self.comparison_count)
    }

    /// Whether no host has applied this index before.
    pub fn is_new(&self, index: u64) -> bool {
        !self.entries.contains_key(&index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn divergence_reports_host_and_index() {
        let mut same = SameState::default();
        assert_eq!(same.check_entry(HostId(1), 7, "put a"), None);
        assert_eq!(same.check_entry(HostId(2), 7, "put a"), None);
        assert!(
            same.check_entry(HostId(3), 7, "put b")
                .unwrap()
                .contains("at index 7, h3 applied put b but h1 applied put a")
        );
        assert_eq!(same.check_digest(HostId(1), (1, 16), Digest([1; 32])), None);
        assert_eq!(same.check_digest(HostId(2), (2, 16), Digest([2; 32])), None, "another epoch");
        assert!(same.check_digest(HostId(2), (1, 16), Digest([3; 32])).is_some());
    }
}
