//! Messages and handler types for joining a cluster and for renewing a certificate.

use std::net::SocketAddr;
use std::sync::Arc;

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{ClusterId, NodeId, TokenId};
use crate::model::{Capacity, Labels, Name};
use crate::records;
use crate::rpc::{BoxFuture, Peer, Refusal};

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("JoinRequest({:?} with token {:?})", self.name, self.token)]
pub struct JoinRequestV1 {
    pub token: TokenId,
    pub secret: [u8; 16],
    /// The joiner's raw Ed25519 public key.
    pub public_key: [u8; 32],
    /// The requested node name.
    pub name: Name,
    /// The joiner's listen address.
    pub address: SocketAddr,
    pub capacity: Capacity,
    /// Failure domain, or empty.
    pub zone: String,
    /// Operator's labels.
    pub labels: Labels,
    /// The joiner's wall clock, Unix milliseconds.
    pub wall_ms: u64,
    /// Proves possession of the node key: a signature over this connection's TLS exporter value.
    pub proof: Vec<u8>,
}
pub type JoinRequest = JoinRequestV1;

/// The response to a successful join.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct JoinResponseV1 {
    pub cluster: ClusterId,
    /// The joiner's certificate, DER.
    pub certificate: Vec<u8>,
    /// Certificate of the CA that issued it, DER.
    pub ca: Vec<u8>,
    /// All trusted CAs, DER.
    pub cas: Vec<Vec<u8>>,
    /// The joiner's id.
    pub node: NodeId,
    /// The name under which it was admitted.
    pub name: Name,
    /// Initial members to connect to.
    pub peers: Vec<(NodeId, SocketAddr)>,
    /// The server's wall clock, Unix milliseconds.
    pub wall_ms: u64,
}
pub type JoinResponse = JoinResponseV1;

/// A member's request for a new certificate.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RenewRequestV1 {
    /// The member's raw Ed25519 public key.
    pub public_key: [u8; 32],
    /// Proves possession of the node key: a signature over this connection's TLS exporter value.
    pub proof: Vec<u8>,
}
pub type RenewRequest = RenewRequestV1;

/// The new certificate.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RenewResponseV1 {
    /// The certificate, DER.
    pub certificate: Vec<u8>,
    /// Certificate of the CA that issued it, DER.
    pub ca: Vec<u8>,
    /// All trusted CAs, DER.
    pub cas: Vec<Vec<u8>>,
}
pub type RenewResponse = RenewResponseV1;

records!(JoinRequestV1 = (33, 1), JoinResponseV1 = (34, 1), RenewRequestV1 = (35, 1), RenewResponseV1 = (36, 1));

/// Admits a joining node. The caller has checked the proof of key possession, clock skew and size limits; the handler
/// must check the token.
pub(crate) type JoinHandler =
    Arc<dyn Fn(JoinRequest, SocketAddr) -> BoxFuture<Result<JoinResponse, Refusal>> + Send + Sync>;

/// Renews a member's certificate, which may have expired. The caller has checked the proof of key possession.
pub(crate) type RenewHandler =
    Arc<dyn Fn(Peer, RenewRequest) -> BoxFuture<Result<RenewResponse, Refusal>> + Send + Sync>;
