//! Messages between ledgers that are not part of Raft.

use fabric::{Digest, NodeId, Refusal, RpcKind, records};
use rkyv::{Archive, Deserialize, Serialize};

use crate::command::Outcome;
use crate::lease::GrantV1;

/// Forwards a batch of writes to the leader.
pub(crate) const FORWARD: RpcKind = 105;
/// Requests a read index from the leader, for a linearizable read.
pub(crate) const READ_INDEX: RpcKind = 106;

/// Renews the sender's lease with the leader.
pub(crate) const RENEW: RpcKind = 107;
/// Queries the leader for the status of an owner's lease. Sent by a rescheduler.
pub(crate) const CHECK_LEASE: RpcKind = 108;

/// Fetches one page of a node's ledger view, or of the whole state. Sent by nodes outside the Raft group.
pub(crate) const PAGE: RpcKind = 109;

/// Sends writes to the leader through another member, from a node that does not reach the leader.
pub(crate) const RELAY: RpcKind = 110;
/// [`READ_INDEX`] through another member, from a node that does not reach the leader.
pub(crate) const RELAY_READ_INDEX: RpcKind = 111;
/// [`RENEW`] through another member, from a node that does not reach the leader.
pub(crate) const RELAY_RENEW: RpcKind = 112;
/// Reads a node's clocks.
pub(crate) const TIME: RpcKind = 390;
/// Like [`PAGE`], but takes a [`DeltaRequestV1`]. The blob may be a delta, and a [`PageAgeV1`] follows the page.
pub(crate) const DELTA_PAGE: RpcKind = 391;

/// The response to [`TIME`], in Unix milliseconds.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimeV1 {
    pub(crate) wall_ms: u64,
    /// The timestamp that the node would give a log entry now. `None` until its time is synchronized.
    pub(crate) stamp_ms: Option<u64>,
}

/// The age of a page's content.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageAgeV1 {
    /// How long the server held the request. The client subtracts this from the round trip to bound the transit time.
    pub(crate) held_ms: u64,
    /// Age at the time of the response, if it is known.
    pub(crate) age_ms: Option<u64>,
}

records!(TimeV1 = (622, 1), PageAgeV1 = (623, 1));

/// Writes for the leader, each an encoded `Envelope`. The sender must be the actor in every envelope.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct ForwardV1 {
    pub(crate) envelopes: Vec<Vec<u8>>,
}

/// Encoded envelopes that `origin` sends to the leader through another member. A member relays them unchanged, and only
/// if they come directly from `origin`, so there is at most one relay hop.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct RelayV1 {
    pub(crate) origin: NodeId,
    pub(crate) envelopes: Vec<Vec<u8>>,
}

/// The result of one write.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) enum WriteResponseV1 {
    Applied { index: u64, outcome: Outcome },
    Refused(Refusal),
    NotLeader(Option<NodeId>),
    Unknown,
}

/// One response per envelope, in order.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct ForwardResponseV1 {
    pub(crate) responses: Vec<WriteResponseV1>,
}

/// The index that a read must wait for, or a redirect to the leader.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReadIndexV1 {
    Index(u64),
    NotLeader(Option<NodeId>),
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EmptyV1;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RenewResponseV1 {
    pub(crate) grant: GrantV1,
}

/// A lease request that `origin` sends to a member, which forwards it to the leader. There is no second hop.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RelayRenewV1 {
    pub(crate) origin: NodeId,
}

/// Asks whether a machine of `owner` may be taken over.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CheckLeaseV1 {
    pub(crate) owner: NodeId,
    pub(crate) exclusive: bool,
}

/// The response to [`CheckLeaseV1`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VerdictV1 {
    Expired { term: u64 },
    Held { left_ms: u64 },
    Unknown,
}

records!(ForwardV1 = (154, 1), ForwardResponseV1 = (155, 1), ReadIndexV1 = (156, 1), EmptyV1 = (157, 1));
records!(RenewResponseV1 = (158, 1), CheckLeaseV1 = (159, 1), VerdictV1 = (160, 1));

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubjectV1 {
    /// The records that concern the requesting node.
    View,
    /// The whole state without CA keys.
    State,
    /// Ingress routes and certificates.
    Ingress,
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageRequestV1 {
    pub(crate) subject: SubjectV1,
    /// The newest (cluster epoch, index) that the client has. An older response would be useless.
    pub(crate) known_at: (u64, u64),
    /// Digest of the client's blob. If `offset` is zero, the client has the whole blob; otherwise it has the bytes
    /// before `offset`.
    pub(crate) known_digest: Option<Digest>,
    /// The server must have applied the log up to this index.
    pub(crate) min_index: u64,
    /// How long the server may wait for a change.
    pub(crate) wait_ms: u64,
    pub(crate) offset: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeltaRequestV1 {
    pub(crate) page: PageRequestV1,
    /// Whether the client has the complete data as of `page.known_at`, and can therefore apply a delta.
    pub(crate) has_base: bool,
    /// Whether that data includes the private keys of the ingress.
    pub(crate) has_keys: bool,
}

records!(DeltaRequestV1 = (845, 1));

/// One part of a blob. Empty `data` at offset zero means that the client's blob is up to date.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct PageV1 {
    pub(crate) at: (u64, u64),
    /// Timestamp of the log entry at position `at`.
    pub(crate) at_ms: u64,
    pub(crate) digest: Digest,
    pub(crate) total_bytes: u64,
    pub(crate) offset: u64,
    pub(crate) data: Vec<u8>,
}

records!(PageRequestV1 = (163, 1), PageV1 = (164, 1), RelayV1 = (165, 1), RelayRenewV1 = (166, 1));

/// Passes any body to every decoder of this file, in a frame with a valid checksum.
#[cfg(test)]
pub(crate) fn fuzz_decoders(body: &[u8]) {
    use crate::codec::tests::framed;
    use fabric::wire::decode;
    macro_rules! feed {
        ($($record:ty),+ $(,)?) => { $( let _ = decode::<$record>(&framed::<$record>(body)); )+ };
    }
    feed!(ForwardV1, RelayV1, ForwardResponseV1, ReadIndexV1, EmptyV1, RenewResponseV1, CheckLeaseV1, VerdictV1);
    feed!(PageRequestV1, PageV1, RelayRenewV1, TimeV1, PageAgeV1, DeltaRequestV1);
}
