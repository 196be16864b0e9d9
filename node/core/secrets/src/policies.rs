//! Encrypts policy secrets, such as a sink's address, and ingress session cookies.

use fabric::{Entropy, Refusal};
use raft_store::state::State;
use raft_store::state::encryption::POLICIES_CONTEXT;
use smartnode_repository::seal;

use crate::keys::{derive_keys, missing_key_error};

/// Encrypts `content`, bound to `label`. Fails without a CA key.
pub fn encrypt_policy(state: &State, label: &str, content: Vec<u8>, entropy: &dyn Entropy) -> Result<Vec<u8>, Refusal> {
    let key = derive_keys(state, POLICIES_CONTEXT, &[]).into_iter().next().ok_or_else(missing_key_error)?;
    Ok(seal::seal(&key, label, content, entropy))
}

/// Returns `None` if the data was tampered with or bound to another label. Fails without a CA key.
pub fn decrypt_policy(state: &State, label: &str, sealed: &[u8]) -> Result<Option<Vec<u8>>, Refusal> {
    let keys = derive_keys(state, POLICIES_CONTEXT, &[]);
    keys.first().ok_or_else(missing_key_error)?;
    Ok(keys.iter().find_map(|key| seal::open(key, label, sealed.to_vec())))
}
