//! Validates and filters messages before they reach chitchat. No IO.
//!
//! chitchat trusts its peers. It stores every node listed in a digest, so memory could grow without bound. It
//! decompresses deltas of any size. It also keeps old generations of a node, so nodes in a restart loop
//! would grow every message until its arithmetic overflows. This module therefore parses each message first (format
//! version 0, chitchat 0.11):
//!
//! ```text
//! magic u16, version u8,
//! kind u8 (0 SYN: digest, cluster; 1 SYN-ACK: digest, delta; 2 ACK: delta; 3 BAD CLUSTER)
//! digest: count u16, then the entries
//! entry: name (length u16, text), generation u64, address (4|6, bytes), port u16,
//! heartbeat u64, last collected version u64, newest version u64
//! delta: blocks: 0 end | 1 compressed (length u16, bytes) | 2 plain (length u16, bytes)
//! ```
//!
//! chitchat identifies a node by its generation (boot stamp) and an "address", which is really a node id prefix, so
//! nothing here depends on listen addresses. Only the newest generation of each node passes, in either direction.
//! chitchat would offer a peer every old generation missing from the peer's digest, so this module adds them to the
//! digest as if the peer had them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use thiserror::Error;

use crate::ids::NodeId;
use crate::limits::CELL_NODES_MAX;

/// Fits a full digest and chitchat's largest delta (64 KiB), with a margin.
pub(super) const MESSAGE_BYTES_MAX: usize = 128 * 1024;
const ENTRIES_MAX: usize = 4 * CELL_NODES_MAX;
/// Maximum blocks per delta. Each decompresses to at most 64 KiB.
const BLOCKS_MAX: usize = 64;

#[derive(Debug, Error, PartialEq, Eq)]
pub(super) enum EnvelopeError {
    #[error("message of {0} bytes exceeds the limit of {MESSAGE_BYTES_MAX} bytes")]
    Oversized(usize),
    #[error("truncated message")]
    Truncated,
    #[error("not a chitchat 0.11 message")]
    UnknownFormat,
    #[error("the digest in a gossip message exceeds the limit of {ENTRIES_MAX} entries")]
    TooManyEntries,
    #[error("the update in a gossip message exceeds the limit of {BLOCKS_MAX} blocks")]
    TooManyBlocks,
    #[error("unexpected trailing bytes")]
    Trailing,
    #[error("invalid size or version of a gossip value")]
    InvalidValue,
}

/// The first 18 bytes of a node id. chitchat identifies nodes by socket address, so these bytes are presented to it as
/// an IPv6 address and a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot(pub [u8; 18]);

impl Slot {
    pub(crate) fn of(node: NodeId) -> Self {
        Slot(*node.0.first_chunk().expect("an id has 32 bytes"))
    }
    /// The address for chitchat. No node ever dials it.
    pub(crate) fn address(self) -> SocketAddr {
        let [ip @ .., high, low] = self.0;
        SocketAddr::new(IpAddr::V6(Ipv6Addr::from(ip)), u16::from_be_bytes([high, low]))
    }
    pub(crate) fn from_address(address: SocketAddr) -> Option<Self> {
        let IpAddr::V6(ip) = address.ip() else { return None };
        let mut slot = [0; 18];
        slot[..16].copy_from_slice(&ip.octets());
        slot[16..].copy_from_slice(&address.port().to_be_bytes());
        Some(Slot(slot))
    }
}

/// The newest known generation of each node. The map stays bounded because callers only record cluster members.
#[derive(Debug, Default)]
pub(super) struct Generations(BTreeMap<Slot, u64>);

impl Generations {
    /// Records a generation. Returns false if a newer one is known.
    pub(crate) fn record(&mut self, slot: Slot, generation: u64) -> bool {
        let newest = self.0.entry(slot).or_insert(generation);
        *newest = (*newest).max(generation);
        *newest == generation
    }
    pub(crate) fn newest(&self, slot: Slot) -> Option<u64> {
        self.0.get(&slot).copied()
    }
    pub(crate) fn retain(&mut self, keep: impl Fn(Slot) -> bool) {
        self.0.retain(|slot, _| keep(*slot));
    }
}

/// Validates a message and drops digest entries that `admits` rejects or that a newer generation supersedes. The
/// superseded generations in `old` are added to the digest, so that chitchat does not offer them to the peer.
pub(super) fn sanitize(
    message: &[u8],
    generations: &mut Generations,
    old: &BTreeSet<(Slot, u64)>,
    admits: impl Fn(Slot, u64) -> bool,
) -> Result<Vec<u8>, EnvelopeError> {
    if message.len() > MESSAGE_BYTES_MAX {
        return Err(EnvelopeError::Oversized(message.len()));
    }
    let mut input = Input(message);
    if (input.u16()?, input.u8()?) != (45_139, 0) {
        return Err(EnvelopeError::UnknownFormat);
    }
    let kind = input.u8()?;
    let mut out = message[..4].to_vec();
    if kind == 0 || kind == 1 {
        sanitize_digest(&mut input, &mut out, generations, old, admits)?;
    }
    out.extend_from_slice(input.0);
    match kind {
        0 => {
            let length = input.u16()?;
            input.bytes(length.into())?;
        }
        1 | 2 => check_delta(&mut input)?,
        3 => {}
        _ => return Err(EnvelopeError::UnknownFormat),
    }
    if input.0.is_empty() { Ok(out) } else { Err(EnvelopeError::Trailing) }
}

fn sanitize_digest(
    input: &mut Input<'_>,
    out: &mut Vec<u8>,
    generations: &mut Generations,
    old: &BTreeSet<(Slot, u64)>,
    admits: impl Fn(Slot, u64) -> bool,
) -> Result<(), EnvelopeError> {
    let count = usize::from(input.u16()?);
    if count > ENTRIES_MAX {
        return Err(EnvelopeError::TooManyEntries);
    }
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let start = input.0;
        let name_length = input.u16()?;
        input.bytes(name_length.into())?;
        let generation = input.u64()?;
        let ip = match input.u8()? {
            4 => input.bytes(4)?,
            6 => input.bytes(16)?,
            _ => return Err(EnvelopeError::UnknownFormat),
        };
        let (ip, port) = (<[u8; 16]>::try_from(ip).ok(), input.u16()?);
        input.bytes(24)?;
        let entry = &start[..start.len() - input.0.len()];
        // smartnode only sends addresses that encode a `Slot`, so other entries are dropped.
        let slot =
            ip.filter(|_| name_length == 0).and_then(|ip| Slot::from_address(SocketAddr::new(IpAddr::from(ip), port)));
        if let Some(slot) = slot.filter(|slot| admits(*slot, generation)) {
            generations.record(slot, generation);
            entries.push((slot, generation, entry));
        }
    }
    entries.retain(|(slot, generation, _)| generations.newest(*slot) == Some(*generation));
    let old = || old.iter().filter(|(slot, life)| generations.newest(*slot).is_some_and(|newest| newest > *life));
    let total = (entries.len() + old().count()).min(u16::MAX.into()) as u16;
    out.extend_from_slice(&total.to_le_bytes());
    entries.iter().for_each(|(_, _, entry)| out.extend_from_slice(entry));
    old().take(usize::from(total) - entries.len()).for_each(|(slot, life)| push_up_to_date_entry(out, *slot, *life));
    Ok(())
}

/// Appends a digest entry which claims that the peer has every version of this generation. Its heartbeat is zero, so
/// chitchat does not treat it as an update.
fn push_up_to_date_entry(out: &mut Vec<u8>, slot: Slot, generation: u64) {
    let [ip @ .., high, low] = slot.0;
    out.extend_from_slice(&[0, 0]);
    out.extend_from_slice(&generation.to_le_bytes());
    out.push(6);
    out.extend_from_slice(&ip);
    out.extend_from_slice(&[low, high]);
    out.extend_from_slice(&[0; 16]);
    out.extend_from_slice(&u64::MAX.to_le_bytes());
}

fn check_delta(input: &mut Input<'_>) -> Result<(), EnvelopeError> {
    for _ in 0..=BLOCKS_MAX {
        match input.u8()? {
            0 => return Ok(()),
            1 | 2 => {
                let length = input.u16()?;
                input.bytes(length.into())?;
            }
            _ => return Err(EnvelopeError::UnknownFormat),
        }
    }
    Err(EnvelopeError::TooManyBlocks)
}

pub(super) struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    pub(super) fn bytes(&mut self, count: usize) -> Result<&'a [u8], EnvelopeError> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(EnvelopeError::Truncated)?;
        self.0 = rest;
        Ok(taken)
    }
    fn array<const N: usize>(&mut self) -> Result<[u8; N], EnvelopeError> {
        Ok(*self.bytes(N)?.first_chunk().expect("the slice has N bytes"))
    }
    pub(super) fn u8(&mut self) -> Result<u8, EnvelopeError> {
        self.array().map(u8::from_le_bytes)
    }
    pub(super) fn u16(&mut self) -> Result<u16, EnvelopeError> {
        self.array().map(u16::from_le_bytes)
    }
    pub(super) fn u64(&mut self) -> Result<u64, EnvelopeError> {
        self.array().map(u64::from_le_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chitchat::{ChitchatMessage, Deserializable, Serializable};
    use proptest::prelude::*;

    fn node(n: u8) -> NodeId {
        NodeId([n; 32])
    }

    fn entry(node: NodeId, generation: u64) -> Vec<u8> {
        let mut out = vec![0, 0];
        out.extend(generation.to_le_bytes());
        out.push(6);
        out.extend(&node.0[..16]);
        out.extend([node.0[17], node.0[16]]);
        out.extend([1; 24]);
        out
    }

    fn syn(entries: &[Vec<u8>]) -> Vec<u8> {
        let mut out = 45_139u16.to_le_bytes().to_vec();
        out.extend([0, 0]);
        out.extend((entries.len() as u16).to_le_bytes());
        entries.iter().for_each(|entry| out.extend(entry));
        out.extend([1, 0, b'c']);
        out
    }

    fn admit_all(_: Slot, _: u64) -> bool {
        true
    }

    #[test]
    fn slot_round_trips_through_an_address() {
        let slot = Slot::of(NodeId::from_public_key(b"any"));
        assert_eq!(Slot::from_address(slot.address()), Some(slot));
    }

    #[test]
    fn chitchat_parses_sanitized_messages() {
        let message = syn(&[entry(node(2), 3), entry(node(1), 5)]);
        let sanitized = sanitize(&message, &mut Generations::default(), &BTreeSet::new(), admit_all).unwrap();
        assert_eq!(sanitized, message);
        let read = ChitchatMessage::deserialize(&mut &sanitized[..]).unwrap();
        assert_eq!(read.serialize_to_vec(), message);
    }

    #[test]
    fn only_the_newest_generation_passes() {
        let mut generations = Generations::default();
        let message = syn(&[entry(node(1), 5), entry(node(1), 7), entry(node(2), 3)]);
        let want = syn(&[entry(node(1), 7), entry(node(2), 3)]);
        assert_eq!(sanitize(&message, &mut generations, &BTreeSet::new(), admit_all), Ok(want));
        // Old generations are also dropped from subsequent messages.
        assert_eq!(sanitize(&syn(&[entry(node(1), 6)]), &mut generations, &BTreeSet::new(), admit_all), Ok(syn(&[])));
        // A refused entry does not count as the newest generation.
        let sanitized =
            sanitize(&syn(&[entry(node(1), u64::MAX)]), &mut generations, &BTreeSet::new(), |_, generation| {
                generation < 100
            });
        assert_eq!(sanitized, Ok(syn(&[])));
        assert_eq!(generations.newest(Slot::of(node(1))), Some(7));
    }

    #[test]
    fn old_generations_are_not_offered_to_peers() {
        let mut generations = Generations::default();
        let old = BTreeSet::from([(Slot::of(node(1)), 5), (Slot::of(node(1)), 6), (Slot::of(node(2)), 3)]);
        let sanitized = sanitize(&syn(&[entry(node(1), 7)]), &mut generations, &old, admit_all).unwrap();
        // Node 1's two old generations are added as up to date. Node 2's generation is not added, because no newer one
        // supersedes it.
        let read = format!("{:?}", ChitchatMessage::deserialize(&mut &sanitized[..]).unwrap());
        assert_eq!(read.matches("max_version: 18446744073709551615").count(), 2, "{read}");
        assert_eq!(read.matches("NodeDigest").count(), 3, "{read}");
    }

    #[test]
    fn oversized_and_malformed_messages_are_rejected() {
        let mut generations = Generations::default();
        let mut bomb = 45_139u16.to_le_bytes().to_vec();
        bomb.extend([0, 2]);
        (0..=BLOCKS_MAX).for_each(|_| bomb.extend([1, 1, 0, 9]));
        bomb.push(0);
        assert_eq!(sanitize(&bomb, &mut generations, &BTreeSet::new(), admit_all), Err(EnvelopeError::TooManyBlocks));
        let flood = syn(&vec![entry(node(1), 1); ENTRIES_MAX + 1]);
        assert_eq!(sanitize(&flood, &mut generations, &BTreeSet::new(), admit_all), Err(EnvelopeError::TooManyEntries));
        let large = vec![0; MESSAGE_BYTES_MAX + 1];
        assert_eq!(
            sanitize(&large, &mut generations, &BTreeSet::new(), admit_all),
            Err(EnvelopeError::Oversized(large.len()))
        );
        assert_eq!(
            sanitize(b"garbage!", &mut generations, &BTreeSet::new(), admit_all),
            Err(EnvelopeError::UnknownFormat)
        );
        let mut trailing = syn(&[]);
        trailing.push(0);
        assert_eq!(sanitize(&trailing, &mut generations, &BTreeSet::new(), admit_all), Err(EnvelopeError::Trailing));
    }

    proptest! {
        /// Covers both `sanitize` and chitchat's parser, which reads its output.
        #[test]
        fn arbitrary_messages_never_panic(kind in 0u8..5, body in proptest::collection::vec(any::<u8>(), 0..300)) {
            let mut message = 45_139u16.to_le_bytes().to_vec();
            message.extend([0, kind]);
            message.extend(body);
            if let Ok(sanitized) = sanitize(&message, &mut Generations::default(), &BTreeSet::new(), admit_all) {
                let _ = ChitchatMessage::deserialize(&mut &sanitized[..]);
            }
        }
    }
}
