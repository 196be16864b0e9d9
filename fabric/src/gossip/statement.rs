//! Signs and verifies statements. A statement is a node's signed state, encoded as text for chitchat. No IO.
//!
//! A statement is accepted only if it:
//!
//! - is within the size limit,
//! - describes the node under which chitchat stores it,
//! - is signed with that node's key (a node id is the blake3 hash of the key), and
//! - is newer than the node's previous statement.
//!
//! Otherwise the last accepted statement stays in effect. Statements in a newer format are ignored, but chitchat
//! forwards them unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;

use crate::identity::{NodeKey, verify_signature};
use crate::ids::NodeId;
use crate::limits::{GOSSIP_STATE_BYTES_MAX, HOST_ADDRESSES_MAX};
use crate::model::NodeState;
use crate::wire::{self, WireError};
use crate::{model, records};

/// Signed together with the state frame, for domain separation.
const CONTEXT: &[u8] = b"smartnode gossip state v1";
const VERSION_BYTES_MAX: usize = 64;

/// A framed state and its signature.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(super) struct StatementV1 {
    /// Frame of a `NodeStateV1`.
    state: Vec<u8>,
    /// Raw Ed25519 key of the node.
    public_key: [u8; 32],
    /// Covers [`CONTEXT`] and `state`.
    signature: Vec<u8>,
}
records!(StatementV1 = (50, 1));

#[derive(Debug, Error, PartialEq, Eq)]
pub(super) enum StatementError {
    #[error("state of {0} bytes exceeds the limit of {GOSSIP_STATE_BYTES_MAX} bytes")]
    Oversized(usize),
    #[error("invalid hex encoding")]
    InvalidHex,
    #[error("malformed: {0}")]
    Malformed(#[from] WireError),
    #[error("invalid node signature")]
    Forged,
    #[error("sent by a newer smartnode version")]
    NewerVersion,
    #[error("a field is out of bounds")]
    OutOfBounds,
    #[error("stale sequence number {sequence} (current: {held})")]
    Stale { sequence: u64, held: u64 },
}

/// Signs and encodes a state, truncating its image list to fit the size limit.
pub(super) fn sign_and_encode(key: &NodeKey, state: &NodeState) -> Result<String, StatementError> {
    let mut state = state.clone();
    loop {
        let frame = wire::encode(&state);
        let signature = key.sign(&[CONTEXT, &frame].concat());
        let statement = wire::encode(&StatementV1 { state: frame, public_key: key.public_key(), signature });
        if statement.len() <= GOSSIP_STATE_BYTES_MAX {
            return Ok(hex(&statement));
        }
        if state.images.is_empty() {
            return Err(StatementError::Oversized(statement.len()));
        }
        let excess = (statement.len() - GOSSIP_STATE_BYTES_MAX).div_ceil(32);
        state.images.truncate(state.images.len().saturating_sub(excess));
    }
}

/// Decodes and verifies a statement stored under `node`.
pub(super) fn decode_and_verify(node: NodeId, text: &str) -> Result<NodeState, StatementError> {
    if text.len() > 2 * GOSSIP_STATE_BYTES_MAX {
        return Err(StatementError::Oversized(text.len().div_ceil(2)));
    }
    let statement: StatementV1 = wire::decode(&unhex(text).ok_or(StatementError::InvalidHex)?)?;
    let signed = [CONTEXT, &statement.state].concat();
    if NodeId::from_public_key(&statement.public_key) != node
        || !verify_signature(&statement.public_key, &signed, &statement.signature)
    {
        return Err(StatementError::Forged);
    }
    let state: NodeState = match wire::decode::<model::NodeStateV1>(&statement.state) {
        Ok(state) => state,
        Err(WireError::Type { .. } | WireError::Protocol(_)) => return Err(StatementError::NewerVersion),
        Err(error) => return Err(error.into()),
    };
    if state.node != node {
        return Err(StatementError::Forged);
    }
    let invalid_version = state.version.len() > VERSION_BYTES_MAX || state.version.chars().any(char::is_control);
    if invalid_version || state.host_addresses.len() > HOST_ADDRESSES_MAX {
        return Err(StatementError::OutOfBounds);
    }
    Ok(state)
}

pub(super) fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

pub(super) fn unhex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

/// The latest accepted state of every node.
#[derive(Debug, Default)]
pub(super) struct StateCache {
    states: BTreeMap<NodeId, Arc<NodeState>>,
}

impl StateCache {
    /// Verifies and caches a statement of `node`. Returns true if it is newer than the cached one.
    pub(crate) fn update(&mut self, node: NodeId, text: &str) -> Result<bool, StatementError> {
        let state = decode_and_verify(node, text)?;
        if let Some(cached) = self.states.get(&node) {
            if state.sequence < cached.sequence {
                return Err(StatementError::Stale { sequence: state.sequence, held: cached.sequence });
            }
            if state.sequence == cached.sequence {
                // A duplicate, for example one that is stored under two chitchat generations of the node.
                return Ok(false);
            }
        }
        self.states.insert(node, Arc::new(state));
        Ok(true)
    }

    /// Removes nodes for which `keep` is false. Returns true if any were removed.
    pub(crate) fn retain(&mut self, keep: impl Fn(&NodeId) -> bool) -> bool {
        let before = self.states.len();
        self.states.retain(|node, _| keep(node));
        self.states.len() != before
    }

    pub(crate) fn states(&self) -> &BTreeMap<NodeId, Arc<NodeState>> {
        &self.states
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::ids::Digest;
    use crate::seams::Entropy;
    use proptest::prelude::*;

    #[derive(Debug)]
    pub(crate) struct FixedEntropy(pub u8);
    impl Entropy for FixedEntropy {
        fn fill(&self, out: &mut [u8]) {
            out.fill(self.0);
        }
    }

    pub(crate) fn key(n: u8) -> NodeKey {
        NodeKey::generate(&FixedEntropy(n))
    }

    pub(crate) fn state(node: NodeId, sequence: u64) -> NodeState {
        NodeState {
            node,
            sequence,
            address: ([10, 0, 0, 1], 7420).into(),
            host_addresses: vec![],
            version: "0.5.0".into(),
            capacity: model::Capacity::default(),
            free: model::Capacity::default(),
            memory_available_bytes: 1 << 30,
            load_millis: 100,
            machine_counts: [1, 0, 0, 0],
            images: vec![Digest([1; 32])],
            raft_role: model::RaftRole::Voter,
            leader: None,
            applied: (1, 2),
            tombstones_digest: Digest([2; 32]),
        }
    }

    #[test]
    fn statement_must_be_signed_by_its_node() {
        let (a, b) = (key(1), key(2));
        let text = sign_and_encode(&a, &state(a.id(), 7)).unwrap();
        assert_eq!(decode_and_verify(a.id(), &text), Ok(state(a.id(), 7)));
        assert_eq!(decode_and_verify(b.id(), &text), Err(StatementError::Forged), "filed under another node");
        let forged = sign_and_encode(&b, &state(a.id(), 8)).unwrap();
        assert_eq!(decode_and_verify(a.id(), &forged), Err(StatementError::Forged), "signed by another node");
        assert_eq!(decode_and_verify(b.id(), &forged), Err(StatementError::Forged), "about another node");
    }

    #[test]
    fn only_newer_statements_replace_older_ones() {
        let a = key(1);
        let mut cache = StateCache::default();
        let statement = |sequence| sign_and_encode(&a, &state(a.id(), sequence)).unwrap();
        assert_eq!(cache.update(a.id(), &statement(5)), Ok(true));
        assert_eq!(cache.update(a.id(), &statement(5)), Ok(false));
        assert_eq!(cache.update(a.id(), &statement(4)), Err(StatementError::Stale { sequence: 4, held: 5 }));
        assert_eq!(cache.update(a.id(), &statement(6)), Ok(true));
        assert_eq!(cache.states()[&a.id()].sequence, 6);
    }

    #[test]
    fn oversized_state_drops_images_or_is_rejected() {
        let a = key(1);
        let mut big = state(a.id(), 1);
        big.images = vec![Digest([3; 32]); 1_000];
        let text = sign_and_encode(&a, &big).unwrap();
        assert!(text.len() <= 2 * GOSSIP_STATE_BYTES_MAX);
        let image_count = decode_and_verify(a.id(), &text).unwrap().images.len();
        assert!((100..128).contains(&image_count), "{image_count} images kept");
        big.version = "v".repeat(5_000);
        assert!(matches!(sign_and_encode(&a, &big), Err(StatementError::Oversized(_))));
        assert!(matches!(decode_and_verify(a.id(), &"00".repeat(5_000)), Err(StatementError::Oversized(5_000))));
    }

    #[test]
    fn hostile_fields_are_refused() {
        let a = key(1);
        let mut hostile = state(a.id(), 1);
        hostile.version = "\u{1b}[2J".into();
        assert_eq!(
            decode_and_verify(a.id(), &sign_and_encode(&a, &hostile).unwrap()),
            Err(StatementError::OutOfBounds)
        );
        let mut many_addresses = state(a.id(), 1);
        many_addresses.host_addresses = vec![[192, 0, 2, 1].into(); HOST_ADDRESSES_MAX + 1];
        assert_eq!(
            decode_and_verify(a.id(), &sign_and_encode(&a, &many_addresses).unwrap()),
            Err(StatementError::OutOfBounds)
        );
    }

    #[test]
    fn newer_format_returns_a_distinct_error() {
        let a = key(1);
        let mut frame = wire::encode(&state(a.id(), 1));
        frame[8] = 2;
        let sum = blake3::Hasher::new().update(&frame[..16]).update(&frame[48..]).finalize();
        frame[16..48].copy_from_slice(sum.as_bytes());
        let signature = a.sign(&[CONTEXT, &frame].concat());
        let statement = wire::encode(&StatementV1 { state: frame, public_key: a.public_key(), signature });
        let text: String = statement.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(decode_and_verify(a.id(), &text), Err(StatementError::NewerVersion));
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "\\PC{0,300}", at in 0usize..2_000, with in any::<char>()) {
            let a = key(1);
            prop_assert!(decode_and_verify(a.id(), &text).is_err());
            let good = sign_and_encode(&a, &state(a.id(), 1)).unwrap();
            let mut bad: Vec<char> = good.chars().collect();
            let at = at % bad.len();
            let changed = with.to_digit(16) != bad[at].to_digit(16);
            bad[at] = with;
            let bad: String = bad.into_iter().collect();
            prop_assert_eq!(decode_and_verify(a.id(), &bad).is_err(), changed);
        }
    }
}
