//! Witnesses: Raft members that vote on entries they cannot read.
//!
//! Two voters cannot distinguish a dead peer from a broken link, so a witness provides a third vote. If one voter and
//! the witness acknowledge a write and that voter then fails, the other voter must get the write from the witness. A
//! witness therefore stores the log, with every command encrypted under a key derived from the CA key. It applies no
//! commands, and its snapshots have no records. If elected leader, it replicates its log and then transfers leadership.
//! In all other respects it is a worker.
//!
//! Witnesses are marked in the Raft membership, because a membership takes effect without waiting for entries to be
//! applied.

use fabric::NodeId;
use fabric::model::Role;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::codec::{AppendV1, EntryV1, LogIdV1, PayloadV1};
use crate::state::State;
use crate::types::{Member, Membership};

/// Placeholder for a witness's address in the Raft membership.
pub(crate) const ADDRESS_MARKER: &str = "witness";
/// Prefix of an encrypted command. No plain frame starts with it.
const SEALED_PREFIX: &[u8] = b"\0sealed1";

/// Whether `members` marks `node` as a witness.
pub(crate) fn is_marked(members: &Membership, node: NodeId) -> bool {
    members.get_node(&Member(node)).is_some_and(|address| address == ADDRESS_MARKER)
}

/// Command encryption keys. The first is used to encrypt, and all are tried to decrypt. Empty on a node without a CA
/// key.
pub(crate) struct Keys(Vec<[u8; 32]>);

fn cipher(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the cipher takes 32-byte keys"))
}

/// Associated data that binds a command to its log position, so that a witness cannot replay it elsewhere.
fn log_position(id: LogIdV1) -> [u8; 16] {
    (u128::from(id.term) << 64 | u128::from(id.index)).to_be_bytes()
}

/// Whether an entry has a command that is not encrypted.
pub(crate) fn is_plain(entry: &EntryV1) -> bool {
    matches!(&entry.payload, PayloadV1::Command(bytes) if !bytes.starts_with(SEALED_PREFIX))
}

/// Whether an entry has a command that is encrypted.
pub(crate) fn is_sealed(entry: &EntryV1) -> bool {
    matches!(&entry.payload, PayloadV1::Command(bytes) if bytes.starts_with(SEALED_PREFIX))
}

/// Drops already applied entries from an append, because a witness may resend entries whose key has been retired. The
/// last dropped entry becomes `previous`, so Raft still checks it against the local log.
pub(crate) fn skip_applied(append: &mut AppendV1, applied: u64) {
    let count = append.entries.iter().take_while(|entry| entry.id.index <= applied).count();
    if let Some(last) = append.entries.drain(..count).next_back() {
        append.previous = Some(last.id);
    }
}

impl Keys {
    pub(crate) fn from_state(state: &State) -> Self {
        let mut cas: Vec<_> = state.cas.values().filter_map(|ca| Some((ca.revision, ca.key_pkcs8.as_ref()?))).collect();
        cas.sort();
        // Encrypt with the new key as soon as every voter has it, so that recent entries stay readable when the old key
        // is retired.
        if !state.nodes_pending_ca().any(|node| state.nodes[&node].role == Role::Voter) {
            cas.reverse();
        }
        Keys(cas.into_iter().map(|(_, key)| blake3::derive_key("smartnode witness log v1", key)).collect())
    }

    /// Encrypts an entry's command in place. Returns `None` if there is no key.
    pub(crate) fn seal(&self, entry: &mut EntryV1) -> Option<()> {
        let PayloadV1::Command(bytes) = &mut entry.payload else { return Some(()) };
        let (key, position) = (self.0.first()?, log_position(entry.id));
        // Derive the nonce from the content: two clusters restored from one backup reuse the same log positions.
        let mut nonce = [0; NONCE_LEN];
        let mut hash = blake3::Hasher::new_keyed(&blake3::derive_key("smartnode witness nonce v1", key));
        hash.update(&position).update(bytes).finalize_xof().fill(&mut nonce);
        cipher(key).seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(position), bytes).ok()?;
        *bytes = [SEALED_PREFIX, &nonce, bytes].concat();
        Some(())
    }

    /// Decrypts an entry's command in place, if it is encrypted. Returns `None` if no key authenticates it.
    pub(crate) fn open(&self, entry: &mut EntryV1) -> Option<()> {
        let PayloadV1::Command(bytes) = &mut entry.payload else { return Some(()) };
        let Some(sealed) = bytes.strip_prefix(SEALED_PREFIX) else { return Some(()) };
        let (nonce, sealed) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let try_key = |key| {
            let (nonce, mut text) = (Nonce::assume_unique_for_key(*nonce), sealed.to_vec());
            let length = cipher(key).open_in_place(nonce, Aad::from(log_position(entry.id)), &mut text).ok()?.len();
            text.truncate(length);
            Some(text)
        };
        *bytes = self.0.iter().find_map(try_key)?;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_needs_the_right_key_and_log_position() {
        let plain =
            EntryV1 { id: LogIdV1 { term: 3, index: 9 }, payload: PayloadV1::Command(b"the key of the CA".to_vec()) };
        let mut sealed = plain.clone();
        assert_eq!(Keys(vec![]).seal(&mut sealed), None);
        Keys(vec![[1; 32]]).seal(&mut sealed).unwrap();
        assert!(is_plain(&plain) && is_sealed(&sealed) && !is_plain(&sealed));
        let PayloadV1::Command(bytes) = &sealed.payload else { panic!("{sealed:?}") };
        assert!(!bytes.windows(3).any(|part| part == b"key"));
        let open = |keys: &[[u8; 32]], mut entry: EntryV1| Keys(keys.to_vec()).open(&mut entry).map(|()| entry);
        assert_eq!(open(&[[2; 32], [1; 32]], sealed.clone()), Some(plain));
        assert_eq!(open(&[[2; 32]], sealed.clone()), None);
        assert_eq!(open(&[[1; 32]], EntryV1 { id: LogIdV1 { term: 3, index: 10 }, ..sealed.clone() }), None);
        assert_eq!(open(&[[1; 32]], EntryV1 { payload: PayloadV1::Command(SEALED_PREFIX.to_vec()), ..sealed }), None);
    }
}
