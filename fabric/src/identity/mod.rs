//! Identity: a node's key and certificate, the cluster's CA, and the CAs and nodes that this node trusts.
//!
//! A node is authenticated by a certificate that chains to a trusted CA, names the blake3 of its own public key, and
//! belongs to no removed node. There is no list of admitted nodes: it would be out of date after a join and in a
//! partition, while a tombstone is signed and can be passed on by any node. Nothing here reads a clock: the caller
//! passes the time.

mod ca;
mod certificate;
mod credentials;
mod key;
mod trust;

use std::time::Duration;

use ring::signature::{ED25519, UnparsedPublicKey};
use thiserror::Error;

use crate::ids::{Digest, NodeId};
use crate::wire::WireError;

pub use ca::CaKey;
pub use credentials::{Credentials, FILE as CERTIFICATE_FILE};
pub use key::{FILE as KEY_FILE, NodeKey};
pub use trust::{FILE as TRUST_FILE, SharedTrust, Trust};

pub(crate) use certificate::{parse_server_name as wanted_node, server_name};

/// Why a key or certificate was refused.
#[derive(Debug, Error)]
pub enum IdentityError {
    /// Not a certificate of this fabric.
    #[error("not a node certificate: {0}")]
    Malformed(&'static str),
    /// No trusted CA has signed it.
    #[error("certificate not trusted: it was issued by another cluster, or the CA was rotated")]
    Untrusted,
    /// It names another node than the expected one, or than the one that its own key gives.
    #[error("certificate of node {found:?}, expected node {want:?}")]
    WrongNode {
        /// The node that the certificate names.
        found: NodeId,
        /// The expected node.
        want: NodeId,
    },
    /// Its node was removed.
    #[error("node {0:?} was removed from the cluster")]
    Removed(NodeId),
    /// A worker answers a join. It cannot admit nodes, and must not be shown the token.
    #[error("a worker answers there, which admits nobody: join by the address of a voter")]
    Worker,
    /// It has run out.
    #[error("certificate expired {} ago: it must be renewed (or this node's clock is ahead)", format_duration(.0))]
    Expired(Duration),
    /// The token was made by another cluster than that of the answering node.
    #[error(
        "this token is of another cluster: it names CA {want:?}, the peer shows CA {found:?} (after a CA rotation, create a new token)"
    )]
    ForeignToken {
        /// Fingerprint in the token.
        want: Digest,
        /// Fingerprint that the peer shows.
        found: Digest,
    },
    /// A tombstone's signature is not a trusted CA's.
    #[error("tombstone of node {0:?} is not signed by a trusted CA")]
    ForgedTombstone(NodeId),
    /// A limit was exceeded.
    #[error("{0}")]
    LimitExceeded(&'static str),
    /// A stored record cannot be read.
    #[error("{file} is damaged")]
    Damaged {
        /// Name of the file.
        file: &'static str,
        /// The error.
        #[source]
        source: WireError,
    },
    /// The disk failed.
    #[error("cannot access {file}")]
    Disk {
        /// Name of the file.
        file: &'static str,
        /// Why.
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
