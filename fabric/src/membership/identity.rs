//! Node identity for foca, and the guard that validates every datagram.
//!
//! foca trusts everything that its codec decodes, so the guard is part of the codec. A datagram is accepted only if its
//! header matches the authenticated sender. A member update is replaced by a no-op if it concerns a removed node, would
//! exceed the member limit, or has an incarnation far in the future (which would lock the node out until then). The
//! datagram's other updates still apply, since an honest sender may still gossip about a removed node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut};
use foca::{Codec, Header, Member, Message, PostcardCodec};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::NodeId;
use crate::limits::NODES_MAX;

/// How far an incarnation may be ahead of this node's clock. An incarnation is a node's start time in Unix
/// milliseconds. The limit does not apply to an incarnation that a node announces for itself.
pub(super) const INCARNATION_SKEW_MAX: Duration = Duration::from_secs(24 * 3600);

/// A node, its address, and the incarnation that distinguishes its restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    #[serde(with = "raw_node_id")]
    pub node: NodeId,
    pub address: SocketAddr,
    pub incarnation: u64,
}

/// Serializes node ids as 32 raw bytes instead of 64 hex digits, so that a datagram holds twice as many members.
mod raw_node_id {
    use super::NodeId;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer>(id: &NodeId, s: S) -> Result<S::Ok, S::Error> {
        id.0.serialize(s)
    }
    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<NodeId, D::Error> {
        <[u8; 32]>::deserialize(d).map(NodeId)
    }
}

impl foca::Identity for Identity {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Identity { incarnation: self.incarnation.saturating_add(1), ..self.clone() })
    }
    fn addr(&self) -> NodeId {
        self.node
    }
    fn win_addr_conflict(&self, other: &Self) -> bool {
        // The address is a tie-breaker, so that every node picks the same winner.
        (self.incarnation, self.address) > (other.incarnation, other.address)
    }
}

/// Why a datagram was refused. No part of it was used.
#[derive(Debug, Error)]
pub(super) enum CodecError {
    #[error("malformed: {0}")]
    Malformed(#[from] postcard_error::Error),
    #[error("forged sender id")]
    Forged,
    #[error("datagram was sent by, or refers to, an unauthorized node")]
    Refused,
}

/// Provides an alias for the codec's error type, which foca only exposes as an associated type.
mod postcard_error {
    pub(crate) type Error = <foca::PostcardCodec as foca::Codec<super::Identity>>::Error;
}

/// Datagram validation state, shared between [`GuardedCodec`] and the membership state machine.
#[derive(Debug)]
pub(super) struct Guard {
    /// This node's identity, as of its last sent message.
    pub own_identity: Identity,
    /// This node's suspicion counter, as of its last sent message. It grows when the node refutes a suspicion.
    pub suspicion_counter: foca::Incarnation,
    /// Authenticated sender of the current datagram.
    pub sender: NodeId,
    /// Receive time of the current datagram, in Unix milliseconds.
    pub wall_ms: u64,
    /// Nodes that the codec has accepted, including those that foca has not yet added as members.
    pub members: BTreeSet<NodeId>,
    pub members_max: usize,
    /// Incarnations in the far future that nodes have announced for themselves: their clocks were ahead when they
    /// started, or this node's clock is behind.
    pub future_incarnations: BTreeMap<NodeId, u64>,
    /// Nodes that were removed from the cluster.
    pub removed: BTreeSet<NodeId>,
    /// Member updates decoded since the core last drained them.
    pub updates: Vec<(Identity, foca::State)>,
    /// Number of updates replaced by no-ops.
    pub refused_updates: u64,
}

impl Guard {
    fn admits(&self, id: &Identity) -> bool {
        // Updates about this node bypass the member limit; otherwise it could not refute a suspicion.
        let (is_member, announced) = match id.node == self.own_identity.node {
            true => (true, Some(self.own_identity.incarnation)),
            false => (self.members.contains(&id.node), self.future_incarnations.get(&id.node).copied()),
        };
        let plausible = self.is_plausible(id.incarnation) || announced.is_some_and(|own| id.incarnation <= own);
        plausible && (is_member || self.members.len() < self.members_max) && !self.removed.contains(&id.node)
    }

    fn is_plausible(&self, incarnation: u64) -> bool {
        incarnation <= self.wall_ms.saturating_add(INCARNATION_SKEW_MAX.as_millis() as u64)
    }

    /// Records the incarnation that an authenticated node announces for itself.
    fn record_incarnation(&mut self, id: &Identity) {
        if self.is_plausible(id.incarnation) {
            self.future_incarnations.remove(&id.node);
        } else if self.future_incarnations.len() < self.members_max || self.future_incarnations.contains_key(&id.node) {
            self.future_incarnations.insert(id.node, id.incarnation);
        }
    }
}

/// A postcard codec that validates decoded data against the [`Guard`].
#[derive(Debug, Clone)]
pub(super) struct GuardedCodec(Arc<Mutex<Guard>>);

impl GuardedCodec {
    pub(crate) fn new(own: Identity) -> Self {
        let guard = Guard {
            sender: own.node,
            own_identity: own,
            suspicion_counter: 0,
            wall_ms: 0,
            members: BTreeSet::new(),
            members_max: NODES_MAX,
            future_incarnations: BTreeMap::new(),
            removed: BTreeSet::new(),
            updates: Vec::new(),
            refused_updates: 0,
        };
        GuardedCodec(Arc::new(Mutex::new(guard)))
    }
    pub(crate) fn lock(&self) -> MutexGuard<'_, Guard> {
        self.0.lock()
    }
}

impl Codec<Identity> for GuardedCodec {
    type Error = CodecError;

    fn encode_header(&mut self, header: &Header<Identity>, buf: impl BufMut) -> Result<(), CodecError> {
        let mut guard = self.lock();
        if guard.own_identity != header.src {
            guard.own_identity = header.src.clone();
        }
        guard.suspicion_counter = header.src_incarnation;
        Ok(PostcardCodec.encode_header(header, buf)?)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header<Identity>, CodecError> {
        let header: Header<Identity> = PostcardCodec.decode_header(buf)?;
        let mut guard = self.lock();
        if header.src.node != guard.sender {
            return Err(CodecError::Forged);
        }
        guard.record_incarnation(&header.src);
        let relayed = match &header.message {
            Message::PingReq { target: other, .. }
            | Message::IndirectPing { origin: other, .. }
            | Message::IndirectAck { target: other, .. }
            | Message::ForwardedAck { origin: other, .. } => Some(other.node),
            _ => None,
        };
        // Only relay indirect probes between members. Otherwise a peer could make this node send datagrams to any
        // address.
        if relayed.is_some_and(|other| !guard.members.contains(&other)) || !guard.admits(&header.src) {
            return Err(CodecError::Refused);
        }
        guard.members.insert(header.src.node);
        Ok(header)
    }

    fn encode_member(&mut self, member: &Member<Identity>, buf: impl BufMut) -> Result<(), CodecError> {
        Ok(PostcardCodec.encode_member(member, buf)?)
    }

    fn decode_member(&mut self, buf: impl Buf) -> Result<Member<Identity>, CodecError> {
        let member: Member<Identity> = PostcardCodec.decode_member(buf)?;
        let mut guard = self.lock();
        if guard.admits(member.id()) {
            if member.id().node != guard.own_identity.node {
                guard.members.insert(member.id().node);
                guard.updates.push((member.id().clone(), member.state()));
            }
            return Ok(member);
        }
        guard.refused_updates += 1;
        // Substitute a no-op: foca ignores an update that marks this node as alive.
        Ok(Member::alive(guard.own_identity.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use foca::State;

    #[test]
    fn future_incarnation_is_accepted_only_when_self_announced() {
        let identity =
            |n, incarnation| Identity { node: NodeId([n; 32]), address: ([10, 0, 0, n], 7420).into(), incarnation };
        let far = 40 * 24 * 3_600_000;
        let mut codec = GuardedCodec::new(identity(1, 1));
        let statement = |codec: &mut GuardedCodec, n, incarnation| {
            let mut bytes = Vec::new();
            PostcardCodec.encode_member(&Member::alive(identity(n, incarnation)), &mut bytes).unwrap();
            codec.decode_member(&bytes[..]).unwrap().id().clone()
        };
        assert_eq!(statement(&mut codec, 2, far), identity(1, 1), "others could shut it out by such words");
        let header =
            Header { src: identity(2, far), src_incarnation: 0, dst: identity(1, 0), message: Message::Announce };
        let mut bytes = Vec::new();
        PostcardCodec.encode_header(&header, &mut bytes).unwrap();
        codec.lock().sender = NodeId([2; 32]);
        codec.decode_header(&bytes[..]).unwrap();
        assert_eq!(statement(&mut codec, 2, far), identity(2, far));
        assert_eq!(statement(&mut codec, 2, far + 1), identity(1, 1), "and no further");
    }

    #[test]
    fn updates_about_self_bypass_the_member_limit() {
        let identity = |n| Identity { node: NodeId([n; 32]), address: ([10, 0, 0, n], 7420).into(), incarnation: 1 };
        let mut codec = GuardedCodec::new(identity(1));
        codec.lock().members_max = 1;
        let mut decoded = |n| {
            let mut bytes = Vec::new();
            PostcardCodec.encode_member(&Member::new(identity(n), 4, State::Suspect), &mut bytes).unwrap();
            codec.decode_member(&bytes[..]).unwrap()
        };
        assert_eq!(decoded(2), Member::new(identity(2), 4, State::Suspect), "there is room for one");
        assert_eq!(decoded(1), Member::new(identity(1), 4, State::Suspect), "we have to refute it");
        assert_eq!(decoded(3), Member::alive(identity(1)), "and for no more");
    }
}
