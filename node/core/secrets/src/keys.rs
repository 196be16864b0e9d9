//! Keys derived from the cluster's CA keys. They are never stored, and only nodes with a CA key can derive them.

use fabric::{Code, Refusal};
use raft_store::state::State;
use raft_store::state::encryption::derive_key;

/// Derives one key from each CA key, newest first. `purpose` is the derivation context and `part` is additional key
/// material. Empty if this node has no CA key.
pub fn derive_keys(state: &State, purpose: &str, part: &[u8]) -> Vec<[u8; 32]> {
    let cas = state.current_ca().into_iter().chain(state.previous_ca());
    cas.filter_map(|(_, ca)| derive_key(ca, purpose, part)).collect()
}

pub(crate) fn missing_key_error() -> Refusal {
    Refusal::new(Code::NotReady, "this node does not have the encryption key for secrets")
        .hint("run the command on a voter (see `smartnode status`)")
}
