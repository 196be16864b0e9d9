//! Encrypts secrets for the ledger, and decrypts them for the machines that use them.
//!
//! Start with `encryption`. All keys and service tokens derive from the cluster's CA key (`keys`), so there is no
//! second key to distribute or back up.

mod api;
mod encryption;
mod handlers;
mod keys;
mod policies;
mod service_tokens;

pub use encryption::{Secrets, decrypt_for_machine, decrypt_secret, register, require_ca_key};
pub use handlers::routes;
pub use keys::derive_keys;
pub use policies::{decrypt_policy, encrypt_policy};
pub use service_tokens::verify_service_token;

#[doc(hidden)]
pub mod messages {
    pub use crate::encryption::{DecryptRequestV1, EncryptRequestV1, EncryptResponseV1, MatchingVersionsV1};
}
