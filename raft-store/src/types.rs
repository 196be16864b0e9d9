//! openraft's type configuration and aliases for its generic types. `Raft` itself is defined in `store`, with the state
//! machine.
//!
//! Uses openraft's standard leader ids, which allow at most one leader per term. Machine takeovers depend on this: they
//! use the term to identify the leader that declared a lease expired.

use std::fmt;

use bytes::Bytes;
use fabric::{NodeId, Refusal};
use openraft::alias::{EntryOf, LogIdOf, PayloadOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf};
use openraft::impls::leader_id_std;

use crate::adaptive_timeouts::clock::PacedRuntime;
use crate::command::Outcome;

pub(crate) use crate::epochs::{epoch_of, next_epoch_start};

/// A node, as openraft identifies it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) struct Member(pub(crate) NodeId);

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.short())
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.short())
    }
}

/// An encoded `Envelope`: a command and its metadata. The leader encodes it once, for both its log and its followers.
#[derive(Clone, PartialEq, Eq, derive_more::Display)]
#[display("{} bytes", self.0.len())]
pub(crate) struct Proposal(pub(crate) Bytes);

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Result of an applied entry. `None` for blank and membership entries.
pub(crate) type Reply = Option<Result<Outcome, Refusal>>;

openraft::declare_raft_types!(
    /// The ledger's openraft type configuration.
    pub(crate) TC:
        D = Proposal,
        R = Reply,
        NodeId = Member,
        Node = String,
        LeaderId = leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = PacedRuntime,
);

pub(crate) type LogId = LogIdOf<TC>;
pub(crate) type Vote = VoteOf<TC>;
pub(crate) type Entry = EntryOf<TC>;
pub(crate) type Payload = PayloadOf<TC>;
pub(crate) type Membership = openraft::Membership<Member, String>;
pub(crate) type StoredMembership = StoredMembershipOf<TC>;
pub(crate) type SnapshotMeta = SnapshotMetaOf<TC>;
pub(crate) type Snapshot = SnapshotOf<TC, SnapshotData>;

/// A snapshot's framed records, in chunks of at most `CHUNK_BYTES`. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SnapshotData {
    pub(crate) chunks: Vec<Bytes>,
}

impl SnapshotData {
    /// Total number of bytes.
    pub(crate) fn len(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.len() as u64).sum()
    }

    /// blake3 over all chunks, which identifies the snapshot while it is sent.
    pub(crate) fn digest(&self) -> fabric::Digest {
        let mut hasher = blake3::Hasher::new();
        for chunk in &self.chunks {
            hasher.update(chunk);
        }
        fabric::Digest(*hasher.finalize().as_bytes())
    }
}

/// Whether `last_term`, the term of a candidate's last log entry, is in the same epoch as `term`. Without this check,
/// nodes that have learned a new epoch's term but still have the old log could win an election and overwrite the
/// recovered ledger.
pub(crate) fn has_log_of_epoch(term: u64, last_term: Option<u64>) -> bool {
    last_term.is_none_or(|last_term| epoch_of(last_term) == epoch_of(term))
}

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

pub(crate) fn term_of(id: &LogId) -> u64 {
    **id.committed_leader_id()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidate_needs_a_log_of_its_epoch() {
        let later = next_epoch_start(7);
        assert_eq!((epoch_of(7), epoch_of(later), epoch_of(next_epoch_start(later))), (1, 2, 3));
        assert!(has_log_of_epoch(8, Some(7)) && has_log_of_epoch(8, None));
        assert!(has_log_of_epoch(later + 1, Some(later)));
        assert!(!has_log_of_epoch(later + 1, Some(7)) && !has_log_of_epoch(8, Some(later)));
    }
}
