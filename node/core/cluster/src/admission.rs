//! Handles join and certificate renewal requests: the ledger admits a node, and a node with the CA key signs its
//! certificate. Nodes without the CA key request the signature from a voter.
//!
//! Peers authenticate a node by its certificate alone, because a member list would not yet contain a node that just
//! joined. A certificate is revoked by a tombstone, which is a removal record signed by the CA. Tombstones propagate
//! independently of the ledger, so removal works during a partition.

use std::net::SocketAddr;

use fabric::limits::CERTIFICATE_TTL;
use fabric::model::{NodeRecord, Role, Tombstone};
use fabric::{
    CaKey, Code, Digest, JoinRequest, JoinResponse, JoinToken, NodeId, Peer, Refusal, RenewRequest, RenewResponse,
    RpcKind, TokenId, wire,
};
use raft_store::command::{Actor, Command, Outcome};
use raft_store::state::CaRecord;

use super::cluster::Cluster;
use super::rpc::{ISSUE_RPC, IssueRequestV1, IssueResponseV1, REVOKE_RPC, RevokeRequestV1, TombstonesV1};
use crate::starting::{Starting, require_started};

/// Maximum number of peer addresses sent to a joining node.
const PEERS_MAX: usize = 16;
/// Like [`ISSUE_RPC`], but requests a certificate from the new CA during a CA rotation.
pub(crate) const ISSUE_NEWEST: RpcKind = 396;

/// Selects the signing CA during a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Issuer {
    /// The CA that every node trusts already.
    Oldest,
    /// The new CA, which is the only one left after the rotation.
    Newest,
}

/// Admits a joining node. Idempotent by (token, node): a node that crashes before its certificate arrives can use the
/// token again.
///
/// # Errors
/// The ledger's refusal (unknown, expired or used-up token, a name in use), or that no leader can be reached. Fails
/// with a transient error if this node's replica or the signer's lags.
pub async fn admit(
    starting: Starting<Cluster>,
    request: JoinRequest,
    _from: SocketAddr,
) -> Result<JoinResponse, Refusal> {
    let cluster = require_started(&starting)?;
    let id = NodeId::from_public_key(&request.public_key);
    let token = JoinToken { id: request.token, secret: request.secret, ca: Digest::default() };
    let node = NodeRecord {
        zone: request.zone,
        labels: request.labels,
        capacity: request.capacity,
        address: request.address.to_string(),
        // The role is a placeholder: the ledger replaces it with the token's role.
        ..NodeRecord::new((id, request.public_key), request.name, Role::Worker)
    };
    validate_token(&cluster, request.token, token.secret_hash()).await?;
    let command = Command::AdmitNode { token: request.token, secret_hash: token.secret_hash(), node: Box::new(node) };
    let written = cluster.ledger().write(Actor::system(cluster.me()), None, command).await?;
    let admitted = match written.outcome {
        Outcome::Admitted { node } => node,
        other => return Err(Refusal::new(Code::Internal, format!("unexpected ledger response: {other:?}"))),
    };
    cluster.transport().set_peer_address(id, request.address);
    // A lagging replica may still list a retired CA. Its certificate would lock the node out, and the leader could not
    // connect to replace it. A later retirement is safe, because it waits for every admitted node.
    cluster.ledger().wait_applied(written.index).await?;
    let issued = issue_certificate(&cluster, &admitted, Issuer::Oldest).await?;
    check_issuer(&cluster, &issued)?;
    Ok(JoinResponse {
        cluster: cluster.id(),
        certificate: issued.certificate,
        ca: issued.ca,
        cas: trusted_cas(&cluster),
        node: id,
        name: admitted.name.clone(),
        peers: initial_peers(&cluster),
        wall_ms: cluster.now_ms(),
    })
}

/// Rejects a certificate from a retired CA. A node without the CA key gets its certificates from a voter that may lag.
fn check_issuer(cluster: &Cluster, issued: &IssueResponseV1) -> Result<(), Refusal> {
    let ca = Digest::of(&issued.ca);
    if cluster.ledger().read(|state| state.cas.contains_key(&ca)) {
        return Ok(());
    }
    Err(Refusal::new(Code::NotReady, "the voter that signed the certificate does not have the latest CA change yet"))
}

/// Checks the join token with a read, so that unauthenticated requests with invalid tokens cause no ledger writes.
async fn validate_token(cluster: &Cluster, token: TokenId, secret_hash: Digest) -> Result<(), Refusal> {
    let check = || cluster.ledger().read(|state| state.check_token(token, secret_hash).map(drop));
    if check().is_err() {
        // The token may be too new for the local replica, so catch up and check again.
        cluster.ledger().linearizable().await?;
        check()?;
    }
    Ok(())
}

/// Renews the certificate of an admitted node.
///
/// # Errors
/// When the node is not admitted (any more), or no node with the CA key can be reached.
pub async fn renew(starting: Starting<Cluster>, peer: Peer, request: RenewRequest) -> Result<RenewResponse, Refusal> {
    let cluster = require_started(&starting)?;
    if NodeId::from_public_key(&request.public_key) != peer.id {
        return Err(Refusal::new(Code::Denied, "a node can only renew its own certificate"));
    }
    let record = cluster.ledger().read(|state| state.nodes.get(&peer.id).cloned());
    let record = record.ok_or_else(|| Refusal::new(Code::Denied, "this node is not a cluster member"))?;
    let issued = issue_certificate(&cluster, &record, Issuer::Oldest).await?;
    Ok(RenewResponse { certificate: issued.certificate, ca: issued.ca, cas: trusted_cas(&cluster) })
}

/// Signs locally if this node holds the CA key, otherwise through a voter.
pub(crate) async fn issue_certificate(
    cluster: &Cluster,
    node: &NodeRecord,
    issuer: Issuer,
) -> Result<IssueResponseV1, Refusal> {
    let kind = if issuer == Issuer::Newest { ISSUE_NEWEST } else { ISSUE_RPC };
    match sign_locally(cluster, node, issuer) {
        Some(response) => Ok(response),
        None => cluster.call_voters(kind, wire::encode(&IssueRequestV1 { public_key: node.public_key })).await,
    }
}

/// Signs a node's tombstone, locally if this node holds the CA key and otherwise through a voter. It takes effect once
/// it is in the ledger.
///
/// # Errors
/// Fails if no node with the CA key is reachable.
pub async fn sign_tombstone(cluster: &Cluster, node: NodeId) -> Result<Tombstone, Refusal> {
    if let Some(ca) = ca_key(cluster, Issuer::Newest) {
        return Ok(ca.sign_tombstone(node, cluster.now_ms()));
    }
    let response: TombstonesV1 = cluster.call_voters(REVOKE_RPC, wire::encode(&RevokeRequestV1 { node })).await?;
    let signed = response.tombstones.into_iter().find(|tombstone| tombstone.node == node);
    signed.ok_or_else(|| {
        Refusal::new(
            Code::Internal,
            "asked a voter to sign a node's removal, but the response has no removal record for that node",
        )
    })
}

/// Signs a new certificate for an admitted node. Returns `None` if the local node lacks the CA key.
pub(crate) fn sign_locally(cluster: &Cluster, node: &NodeRecord, issuer: Issuer) -> Option<IssueResponseV1> {
    Some(sign_with(cluster, &ca_key(cluster, issuer)?, node))
}

pub(crate) fn sign_with(cluster: &Cluster, ca: &CaKey, node: &NodeRecord) -> IssueResponseV1 {
    let certificate =
        ca.issue_for_revision(&node.public_key, node.role, node.revision, cluster.clock().wall(), CERTIFICATE_TTL);
    IssueResponseV1 { certificate, ca: ca.cert_der().to_vec() }
}

/// Serves [`ISSUE_RPC`], but only for keys that the ledger has already admitted.
///
/// # Errors
/// Fails if the key is not admitted or this node has no CA key.
pub(crate) async fn serve_issue(
    starting: Starting<Cluster>,
    issuer: Issuer,
    body: Vec<u8>,
) -> Result<Vec<u8>, Refusal> {
    let cluster = require_started(&starting)?;
    let request: IssueRequestV1 = super::rpc::decode_message(&body)?;
    let id = NodeId::from_public_key(&request.public_key);
    let find = || cluster.ledger().read(|state| state.nodes.get(&id).cloned());
    let mut record = find();
    if record.is_none() {
        // Another node may have just admitted this key, so let the local replica catch up and check again.
        cluster.ledger().linearizable().await?;
        record = find();
    }
    let record = record.ok_or_else(|| Refusal::new(Code::Denied, "the key does not belong to a cluster member"))?;
    let response = sign_locally(&cluster, &record, issuer)
        .ok_or_else(|| Refusal::new(Code::NotReady, "this node has no CA key"))?;
    Ok(wire::encode(&response))
}

/// Serves [`REVOKE_RPC`] by signing a tombstone. A voter may request one for any node. A worker may request only its
/// own, in order to leave the cluster.
///
/// # Errors
/// Fails if the peer is not authorized or this node has no CA key.
pub(crate) async fn serve_revoke(starting: Starting<Cluster>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let cluster = require_started(&starting)?;
    let request: RevokeRequestV1 = super::rpc::decode_message(&body)?;
    if peer.role != Role::Voter && peer.id != request.node {
        return Err(Refusal::new(Code::Denied, "a worker cannot remove other nodes"));
    }
    let ca = ca_key(&cluster, Issuer::Newest).ok_or_else(|| Refusal::new(Code::NotReady, "this node has no CA key"))?;
    Ok(wire::encode(&TombstonesV1 { tombstones: vec![ca.sign_tombstone(request.node, cluster.now_ms())] }))
}

/// Loads a CA signing key from the local ledger replica. A stale replica may still contain a retired CA, so only CAs in
/// the trust store qualify as the oldest.
fn ca_key(cluster: &Cluster, issuer: Issuer) -> Option<CaKey> {
    let cas = cluster.ledger().read(|state| state.cas.clone());
    let trust = cluster.trust().read();
    let (_, oldest) = cas.iter().filter(|(id, _)| trust.has_ca(**id)).min_by_key(|(_, ca)| ca.revision)?;
    signing_key(if issuer == Issuer::Newest { cas.values().max_by_key(|ca| ca.revision)? } else { oldest })
}

/// The signing key of a CA; `None` if the replica lacks it.
pub(crate) fn signing_key(ca: &CaRecord) -> Option<CaKey> {
    CaKey::from_parts(ca.cert_der.clone(), ca.key_pkcs8.as_ref()?).ok()
}

/// Serves [`TOMBSTONES`]: returns all tombstones in this node's trust store.
pub(crate) async fn serve_tombstones(starting: Starting<Cluster>) -> Result<Vec<u8>, Refusal> {
    let cluster = require_started(&starting)?;
    let trust = cluster.trust().read();
    let tombstones = trust.tombstones().values().cloned().collect();
    Ok(wire::encode(&TombstonesV1 { tombstones }))
}

fn trusted_cas(cluster: &Cluster) -> Vec<Vec<u8>> {
    let trust = cluster.trust().read();
    trust.cas().map(<[u8]>::to_vec).collect()
}

fn initial_peers(cluster: &Cluster) -> Vec<(NodeId, SocketAddr)> {
    let own = (cluster.me(), cluster.advertise().current());
    let others = cluster.membership().active().into_iter().filter(|(node, _)| *node != cluster.me());
    std::iter::once(own).chain(others).take(PEERS_MAX).collect()
}
