//! The secrets of a link, and the proofs with which sites authenticate each other.

use fabric::{Digest, Entropy};
use raft_store::command::SiteLink;
use raft_store::state::State;
use raft_store::state::encryption::site_label;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_secrets::{decrypt_policy, encrypt_policy};

#[derive(Clone, Copy)]
pub(crate) struct LinkSecrets {
    /// The secret of the last token.
    pub token: [u8; 32],
    /// Chosen by the site that used the token, so the token alone no longer gives access.
    pub key: Option<[u8; 32]>,
}

impl LinkSecrets {
    /// Fails on a node without the CA key.
    pub(crate) fn open(state: &State, site: &str, link: &SiteLink) -> Result<Self> {
        let content = decrypt_policy(state, &site_label(site), &link.sealed)?.unwrap_or_default();
        let damaged = || Failure::internal(format!("failed to decrypt the key of the link to {site}"));
        let (token, key) = content.split_first_chunk().ok_or_else(damaged)?;
        Ok(LinkSecrets { token: *token, key: key.try_into().ok() })
    }

    pub(crate) fn seal(&self, state: &State, site: &str, entropy: &dyn Entropy) -> Result<Vec<u8>> {
        let content = [self.token].into_iter().chain(self.key).flatten().collect();
        Ok(encrypt_policy(state, &site_label(site), content, entropy)?)
    }
}

/// Each end has its own proof, so that neither can echo the other's.
#[derive(Clone, Copy)]
pub(crate) enum End {
    Dialer,
    Acceptor,
}

pub(crate) fn proof(secret: &[u8; 32], end: End, binding: &[u8; 32]) -> blake3::Hash {
    blake3::Hasher::new_keyed(secret).update(&[end as u8]).update(binding).finalize()
}

/// Compares in constant time.
pub(crate) fn is_valid_proof(secret: &[u8; 32], end: End, binding: &[u8; 32], presented: Digest) -> bool {
    proof(secret, end, binding) == blake3::Hash::from(presented.0)
}

/// Changes whenever the link's open connections must be closed.
pub(crate) fn terms(state: &State, site: &str) -> Option<Digest> {
    let link = state.site_link(site)?;
    let key = LinkSecrets::open(state, site, link).ok()?.key?;
    Some(Digest::of(&[&key, format!("{:?}", state.link_claims(site)).as_bytes()].concat()))
}
