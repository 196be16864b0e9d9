//! Node keys and certificates, the cluster CA, and the trust store.
//!
//! A node authenticates with a certificate that chains to a trusted CA, contains the blake3 hash of its own public key,
//! and has not been revoked by a tombstone. There is no allowlist of nodes: it would be stale after a join or during a
//! partition, whereas a signed tombstone can be forwarded by any node. This module never reads a clock; callers pass
//! the time.

mod ca;
mod certificate;
mod credentials;
mod host_names;
mod key;
mod trust;

use std::time::Duration;

use ring::signature::{ED25519, UnparsedPublicKey};
use thiserror::Error;

use crate::ids::{Digest, NodeId};
use crate::wire::WireError;

pub use ca::CaKey;
pub use credentials::{CERTIFICATE_FILE, Credentials};
pub use host_names::{server_names, server_names_in_pem};
pub use key::{KEY_FILE, NodeKey};
pub use trust::{SharedTrust, TRUST_FILE, Trust};

pub(crate) use certificate::{parse_server_name, server_name};

/// Why a key or certificate was refused.
#[derive(Debug, Error)]
pub enum IdentityError {
    /// Not a valid node certificate.
    #[error("invalid node certificate: {0}")]
    Malformed(&'static str),
    /// Not signed by a trusted CA.
    #[error("untrusted certificate: issued by another cluster, or the CA was rotated")]
    Untrusted,
    /// The certificate's node id differs from the expected one, or from the id derived from its key.
    #[error("certificate belongs to node {found:?}, expected node {want:?}")]
    WrongNode { found: NodeId, want: NodeId },
    #[error("node {0:?} was removed from the cluster")]
    Removed(NodeId),
    /// The join target is a worker, which cannot admit nodes and must not see the token.
    #[error("cannot join through a worker; use the address of a voter")]
    Worker,
    /// The issuer and the node are at different steps of a role change.
    #[error("the certificate was issued for another role")]
    WrongRole,
    #[error("certificate expired {} ago and must be renewed (or this node's clock is ahead)", format_duration(.0))]
    Expired(Duration),
    /// The token belongs to a different cluster than the peer.
    #[error(
        "the token belongs to another cluster (token CA {want:?}, peer CA {found:?}); if the CA was rotated, create \
         a new token"
    )]
    ForeignToken {
        /// Fingerprint in the token.
        want: Digest,
        /// Fingerprint presented by the peer.
        found: Digest,
    },
    /// The tombstone is not signed by a trusted CA.
    #[error("the removal record of node {0:?} is not signed by a trusted CA")]
    ForgedTombstone(NodeId),
    #[error("{0}")]
    LimitExceeded(&'static str),
    /// A stored record cannot be read.
    #[error("{file} is corrupt")]
    Damaged {
        file: &'static str,
        #[source]
        source: WireError,
    },
    #[error("failed to access {file}")]
    Disk {
        file: &'static str,
        #[source]
        source: std::io::Error,
    },
}

fn format_duration(span: &Duration) -> String {
    crate::human::duration(*span)
}

/// Whether `signature` is `public_key`'s Ed25519 signature of `message`.
pub fn verify_signature(public_key: &[u8; 32], message: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, public_key).verify(message, signature).is_ok()
}

#[cfg(test)]
mod tests;
