//! Keys that are derived from those of the cluster's CA. They are never stored, and only nodes with a key of the CA can
//! derive them.

use raft_store::state::State;
use raft_store::state::encryption::derive_key;

/// Derives the keys for one purpose from the cluster's CA keys and a further part: newest first, and none if this node
/// has no key of the CA.
pub fn derive_keys(state: &State, purpose: &str, part: &[u8]) -> Vec<[u8; 32]> {
    let cas = state.current_ca().into_iter().chain(state.previous_ca());
    cas.filter_map(|(_, ca)| derive_key(ca, purpose, part)).collect()
}
