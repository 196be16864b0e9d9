//! Encrypts the secrets of policies, such as the address of a sink, and the passes of front doors.

use fabric::rpc::Refusal;
use fabric::seams::Entropy;
use raft_store::state::State;
use raft_store::state::encryption::POLICIES_CONTEXT;
use smartnode_storage::repository::seal;

use super::keys::derive_keys;

/// Encrypts a text for a purpose.
///
/// # Errors
/// When this node has no key of the CA.
pub fn encrypt(state: &State, label: &str, content: Vec<u8>, entropy: &dyn Entropy) -> Result<Vec<u8>, Refusal> {
    let key = derive_keys(state, POLICIES_CONTEXT, &[]).into_iter().next().ok_or_else(no_key)?;
    Ok(seal::seal(&key, label, content, entropy))
}

/// Decrypts it; none if it was made for another purpose, or changed.
///
/// # Errors
/// When this node has no key of the CA.
pub fn decrypt(state: &State, label: &str, sealed: &[u8]) -> Result<Option<Vec<u8>>, Refusal> {
    let keys = derive_keys(state, POLICIES_CONTEXT, &[]);
    keys.first().ok_or_else(no_key)?;
    Ok(keys.iter().find_map(|key| seal::open(key, label, sealed.to_vec())))
}

fn no_key() -> Refusal {
    Refusal::new("not-ready", "this node does not have the key with which the ledger keeps secrets")
        .hint("send the request to a voter: smartnode status names them")
}
