//! Formats of openraft's data on the wire and on disk: immutable `...V1` copies of its types, with conversions in both
//! directions.
//!
//! openraft's own types have no stable encoding (and are compiled without serde), so none of them is ever archived.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fabric::{Digest, NodeId, records};
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::RaftVote;
use rkyv::{Archive, Deserialize, Serialize};

use crate::types::{
    Entry, LogId, Member, Membership, Proposal, SnapshotMeta, StoredMembership, TC, Vote, log_id, term_of,
};

/// A position in the log.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogIdV1 {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// A Raft vote for `node`. `committed` means that a quorum has granted it, making the node the leader.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VoteV1 {
    pub(crate) term: u64,
    pub(crate) node: NodeId,
    pub(crate) committed: bool,
}

/// The voter sets (two during a joint consensus change) and each member's address.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct MembershipV1 {
    pub(crate) configs: Vec<Vec<NodeId>>,
    pub(crate) nodes: Vec<(NodeId, String)>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) enum PayloadV1 {
    /// A new leader's first entry.
    Blank,
    /// An encoded `Envelope`: a command and its metadata.
    Command(Vec<u8>),
    Membership(MembershipV1),
}

/// One entry, in the log and on the wire.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryV1 {
    pub(crate) id: LogIdV1,
    pub(crate) payload: PayloadV1,
}

/// Entries for a follower. A heartbeat has none.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct AppendV1 {
    pub(crate) vote: VoteV1,
    pub(crate) previous: Option<LogIdV1>,
    pub(crate) committed: Option<LogIdV1>,
    pub(crate) entries: Vec<EntryV1>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) enum AppendResponseV1 {
    Success,
    Partial(Option<LogIdV1>),
    Conflict,
    HigherVote(VoteV1),
}

/// A vote or pre-vote request.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct VoteRequestV1 {
    pub(crate) vote: VoteV1,
    pub(crate) last: Option<LogIdV1>,
    pub(crate) is_leadership_transfer: bool,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct VoteResponseV1 {
    pub(crate) vote: VoteV1,
    pub(crate) granted: bool,
    pub(crate) last: Option<LogIdV1>,
}

/// The log position and the members that a snapshot includes.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotMetaV1 {
    pub(crate) last: Option<LogIdV1>,
    pub(crate) membership_at: Option<LogIdV1>,
    pub(crate) membership: MembershipV1,
}

/// One part of a snapshot transfer. An empty part queries the receiver's progress.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotPartV1 {
    pub(crate) vote: VoteV1,
    pub(crate) meta: SnapshotMetaV1,
    /// blake3 of the whole snapshot.
    pub(crate) digest: Digest,
    /// Bytes of the whole snapshot.
    pub(crate) total_bytes: u64,
    /// Position of `data` in the snapshot.
    pub(crate) offset: u64,
    pub(crate) data: Vec<u8>,
}

/// How much of a snapshot the receiver has.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotPartResponseV1 {
    pub(crate) vote: VoteV1,
    /// The next offset that the receiver needs.
    pub(crate) next_offset: u64,
    /// The snapshot is installed.
    pub(crate) installed: bool,
}

/// A request to transfer leadership to the node `to`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct TransferLeaderRequestV1 {
    pub(crate) from: VoteV1,
    pub(crate) to: NodeId,
    pub(crate) last: Option<LogIdV1>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) enum TransferLeaderResponseV1 {
    Accepted,
    VoteChanged { expected: VoteV1, actual: VoteV1 },
    LogNotFlushed { expected: Option<LogIdV1>, actual: Option<LogIdV1> },
}

/// Describes a snapshot whose chunks are all stored on disk.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotHeadV1 {
    /// The snapshot's chunks are stored under database keys that start with this number.
    pub(crate) generation: u64,
    pub(crate) chunks: u32,
    pub(crate) digest: Digest,
    pub(crate) meta: SnapshotMetaV1,
}

/// One chunk of a snapshot on disk.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotChunkV1 {
    pub(crate) generation: u64,
    pub(crate) number: u32,
    pub(crate) data: Vec<u8>,
}

/// Version of the ledger's database.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct FormatV1 {
    pub(crate) version: u32,
}

/// Tags each journal record. Only records with the current tag are replayed; older ones are already in the database.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct JournalEpochV1 {
    /// Generated randomly when the store is opened and never sent anywhere, so that no client can forge a record inside
    /// an entry's data.
    pub(crate) nonce: [u8; 16],
    /// Number of journal flushes to the database since the store was opened.
    pub(crate) generation: u64,
}

/// Marks a committed database transaction.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommitV1 {
    /// Number of earlier transactions.
    pub(crate) number: u64,
}

/// The entries that one sync of the journal made durable.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct JournalRecordV1 {
    pub(crate) epoch: JournalEpochV1,
    /// Zero-based sequence number among the records with the same `epoch`.
    pub(crate) number: u64,
    /// The last committed log id when the record was written.
    pub(crate) committed: Option<LogIdV1>,
    pub(crate) entries: Vec<EntryV1>,
}

records!(
    EntryV1 = (140, 1),
    VoteV1 = (141, 1),
    LogIdV1 = (142, 1),
    AppendV1 = (143, 1),
    AppendResponseV1 = (144, 1),
    VoteRequestV1 = (145, 1),
    VoteResponseV1 = (146, 1),
    SnapshotPartV1 = (147, 1),
    SnapshotPartResponseV1 = (148, 1),
    TransferLeaderRequestV1 = (149, 1),
    TransferLeaderResponseV1 = (150, 1),
    SnapshotHeadV1 = (151, 1),
    SnapshotChunkV1 = (152, 1),
    FormatV1 = (153, 1),
    JournalEpochV1 = (154, 1),
    JournalRecordV1 = (155, 1),
    CommitV1 = (156, 1),
);

/// A peer's message contains an invalid membership.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("invalid Raft membership: {0}")]
pub(crate) struct BadMembership(String);

impl From<LogId> for LogIdV1 {
    fn from(id: LogId) -> Self {
        LogIdV1 { term: term_of(&id), index: id.index }
    }
}

impl From<LogIdV1> for LogId {
    fn from(id: LogIdV1) -> Self {
        log_id(id.term, id.index)
    }
}

impl From<&Vote> for VoteV1 {
    fn from(vote: &Vote) -> Self {
        VoteV1 { term: vote.leader_id.term, node: vote.leader_id.voted_for.0, committed: vote.committed }
    }
}

impl From<VoteV1> for Vote {
    fn from(vote: VoteV1) -> Self {
        let leader = openraft::impls::leader_id_std::LeaderId { term: vote.term, voted_for: Member(vote.node) };
        Vote::from_leader_id(leader, vote.committed)
    }
}

impl From<&Membership> for MembershipV1 {
    fn from(membership: &Membership) -> Self {
        let set = |config: &BTreeSet<Member>| config.iter().map(|member| member.0).collect();
        MembershipV1 {
            configs: membership.get_joint_config().iter().map(set).collect(),
            nodes: membership.nodes().map(|(member, address)| (member.0, address.clone())).collect(),
        }
    }
}

impl TryFrom<MembershipV1> for Membership {
    type Error = BadMembership;
    fn try_from(membership: MembershipV1) -> Result<Self, BadMembership> {
        let configs = membership.configs.into_iter().map(|set| set.into_iter().map(Member).collect()).collect();
        let nodes: BTreeMap<Member, String> = membership.nodes.into_iter().map(|(id, at)| (Member(id), at)).collect();
        Membership::new(configs, nodes).map_err(|error| BadMembership(error.to_string()))
    }
}

impl From<&Entry> for EntryV1 {
    fn from(entry: &Entry) -> Self {
        let payload = match &entry.payload {
            EntryPayload::Blank => PayloadV1::Blank,
            EntryPayload::Normal(proposal) => PayloadV1::Command(proposal.0.to_vec()),
            EntryPayload::Membership(membership) => PayloadV1::Membership(membership.into()),
        };
        EntryV1 { id: entry.log_id.into(), payload }
    }
}

impl EntryV1 {
    /// Converts to openraft's entry type. Not a `TryFrom` impl, because the compiler cannot see through the `Entry`
    /// alias and reports conflicting implementations.
    pub(crate) fn into_entry(self) -> Result<Entry, BadMembership> {
        let payload = match self.payload {
            PayloadV1::Blank => EntryPayload::Blank,
            PayloadV1::Command(frame) => EntryPayload::Normal(Proposal(Bytes::from(frame))),
            PayloadV1::Membership(membership) => EntryPayload::Membership(membership.try_into()?),
        };
        Ok(Entry { log_id: self.id.into(), payload })
    }
}

impl From<&SnapshotMeta> for SnapshotMetaV1 {
    fn from(meta: &SnapshotMeta) -> Self {
        SnapshotMetaV1 {
            last: meta.last_log_id.map(Into::into),
            membership_at: meta.last_membership.log_id().map(Into::into),
            membership: meta.last_membership.membership().into(),
        }
    }
}

impl TryFrom<SnapshotMetaV1> for SnapshotMeta {
    type Error = BadMembership;
    fn try_from(meta: SnapshotMetaV1) -> Result<Self, BadMembership> {
        let membership = meta.membership.try_into()?;
        Ok(SnapshotMeta {
            last_log_id: meta.last.map(Into::into),
            last_membership: StoredMembership::new(meta.membership_at.map(Into::into), membership),
        })
    }
}

impl From<&AppendEntriesRequest<TC>> for AppendV1 {
    fn from(request: &AppendEntriesRequest<TC>) -> Self {
        AppendV1 {
            vote: (&request.vote).into(),
            previous: request.prev_log_id.map(Into::into),
            committed: request.leader_commit.map(Into::into),
            entries: request.entries.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<AppendV1> for AppendEntriesRequest<TC> {
    type Error = BadMembership;
    fn try_from(request: AppendV1) -> Result<Self, BadMembership> {
        Ok(AppendEntriesRequest {
            vote: request.vote.into(),
            prev_log_id: request.previous.map(Into::into),
            leader_commit: request.committed.map(Into::into),
            entries: request.entries.into_iter().map(EntryV1::into_entry).collect::<Result<_, _>>()?,
        })
    }
}

impl AppendResponseV1 {
    /// `last` is the last log id of the request.
    pub(crate) fn new(result: AppendResult<TC>, last: Option<LogId>) -> Self {
        match result {
            Ok(matched) if matched == last => AppendResponseV1::Success,
            Ok(matched) => AppendResponseV1::Partial(matched.map(Into::into)),
            Err(AppendError::Conflict { .. }) => AppendResponseV1::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponseV1::HigherVote((&vote).into()),
        }
    }

    /// `None` if no follower could give this response to the request.
    pub(crate) fn into_result(self, request: &AppendEntriesRequest<TC>) -> Option<AppendResult<TC>> {
        let (previous, last) = (request.prev_log_id, request.last_log_id());
        match self {
            AppendResponseV1::Success => Some(Ok(last)),
            AppendResponseV1::Partial(id) => {
                Some(id.map(Into::into)).filter(|id| (previous..=last).contains(id)).map(Ok)
            }
            AppendResponseV1::Conflict => Some(Err(AppendError::Conflict { log_id: previous?, hint: None })),
            AppendResponseV1::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote.into()))),
        }
    }
}

impl From<&VoteRequest<TC>> for VoteRequestV1 {
    fn from(request: &VoteRequest<TC>) -> Self {
        VoteRequestV1 {
            vote: (&request.vote).into(),
            last: request.last_log_id.map(Into::into),
            is_leadership_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl VoteRequestV1 {
    /// The message does not name the leader that has authorized a transfer. That is the leader of the term before the
    /// candidate's, so it is `current`, the receiver's vote, if the term matches.
    pub(crate) fn into_request(self, current: Vote) -> VoteRequest<TC> {
        let is_authorized =
            self.is_leadership_transfer && self.vote.term.checked_sub(1) == Some(VoteV1::from(&current).term);
        let mut request = VoteRequest::new(self.vote.into(), self.last.map(Into::into));
        request.leadership_transfer_from = is_authorized.then_some(current);
        request
    }
}

impl From<VoteResponse<TC>> for VoteResponseV1 {
    fn from(response: VoteResponse<TC>) -> Self {
        VoteResponseV1 {
            vote: (&response.vote).into(),
            granted: response.vote_granted,
            last: response.last_log_id.map(Into::into),
        }
    }
}

impl From<VoteResponseV1> for VoteResponse<TC> {
    fn from(response: VoteResponseV1) -> Self {
        VoteResponse::new(Vote::from(response.vote), response.last.map(Into::into), response.granted)
    }
}

impl From<&TransferLeaderRequest<TC>> for TransferLeaderRequestV1 {
    fn from(request: &TransferLeaderRequest<TC>) -> Self {
        TransferLeaderRequestV1 {
            from: request.from_leader().into(),
            to: request.to_node_id().0,
            last: request.last_log_id().copied().map(Into::into),
        }
    }
}

impl From<TransferLeaderRequestV1> for TransferLeaderRequest<TC> {
    fn from(request: TransferLeaderRequestV1) -> Self {
        TransferLeaderRequest::new(request.from.into(), Member(request.to), request.last.map(Into::into))
    }
}

impl From<TransferLeaderResponse<TC>> for TransferLeaderResponseV1 {
    fn from(response: TransferLeaderResponse<TC>) -> Self {
        match response {
            Ok(()) => TransferLeaderResponseV1::Accepted,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                TransferLeaderResponseV1::VoteChanged { expected: (&expected).into(), actual: (&actual).into() }
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => TransferLeaderResponseV1::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            },
        }
    }
}

impl From<TransferLeaderResponseV1> for TransferLeaderResponse<TC> {
    fn from(response: TransferLeaderResponseV1) -> Self {
        match response {
            TransferLeaderResponseV1::Accepted => Ok(()),
            TransferLeaderResponseV1::VoteChanged { expected, actual } => {
                Err(TransferLeaderError::VoteChanged { expected: expected.into(), actual: actual.into() })
            }
            TransferLeaderResponseV1::LogNotFlushed { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            }),
        }
    }
}

#[cfg(test)]
#[path = "codec_tests.rs"]
pub(crate) mod tests;
