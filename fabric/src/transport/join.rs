//! The join and certificate renewal protocols.
//!
//! A joiner checks the server's certificate chain against the CA fingerprint in its token before it sends the secret.
//! Both requests prove possession of the node key by signing the connection's TLS exporter value, which prevents
//! impersonation and replay.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, ConnectionError};
use thiserror::Error;
use tokio::time::{Instant, timeout};

use super::dial::{handshake, peer_certificate, verify_peer_allow_expired};
use super::link::wait_unresponsive;
use super::protocols::Alpn;
use super::request::{self, RequestError, Tag, call_error};
use super::shared::Shared;
use super::{close_reason, endpoint, inbound, tls, unpooled};
use crate::codes::Code;
use crate::identity::{IdentityError, NodeKey, Trust, verify_signature};
use crate::ids::{Digest, NodeId};
use crate::limits::*;
use crate::model::{Capacity, Labels, Name, check_labels};
use crate::rpc::{CallError, Refusal, RpcKind};
use crate::seams::Seams;
use crate::token::JoinToken;
use crate::wire;

pub use super::admission::{JoinRequest, JoinResponse, RenewRequest, RenewResponse};

const KIND_JOIN: RpcKind = 1;
const KIND_RENEW: RpcKind = 2;
const PROOF_LABEL: &[u8] = b"EXPORTER-smartnode-proof-v1";

/// Describes the joining node.
#[derive(Debug, Clone)]
pub struct Joiner {
    /// The requested node name.
    pub name: Name,
    /// The listen address.
    pub address: SocketAddr,
    pub capacity: Capacity,
    /// Failure domain, or empty.
    pub zone: String,
    /// Operator's labels.
    pub labels: Labels,
}

/// Why a join failed.
#[derive(Debug, Error)]
pub enum JoinError {
    #[error("failed to connect to {peer}: {cause}")]
    Unreachable { peer: SocketAddr, cause: String },
    /// The peer does not support this protocol.
    #[error("{peer} is not running a compatible version of smartnode")]
    NotSmartnode { peer: SocketAddr },
    /// The server's certificate does not match the token. The secret was not sent.
    #[error("failed to verify peer {peer}")]
    Untrusted {
        peer: SocketAddr,
        /// Why verification failed. A token from another cluster yields [`IdentityError::ForeignToken`].
        #[source]
        source: IdentityError,
    },
    /// The clocks of this node and the cluster differ too much.
    #[error("this node's clock is {} {} the cluster's; synchronize the clock and try again", format_skew(*skew), if *ahead { "ahead of" } else { "behind" })]
    ClockSkew {
        skew: Duration,
        /// Whether this node's clock is ahead.
        ahead: bool,
    },
    /// The cluster refused the join.
    #[error(transparent)]
    Refused(Refusal),
    /// The request was sent but no response arrived. Safe to retry.
    #[error("join request to {peer} timed out after {after:?}; retrying is safe")]
    NoResponse { peer: SocketAddr, after: Duration },
    /// The response could not be decoded.
    #[error("invalid response from {peer}: {cause}")]
    Malformed { peer: SocketAddr, cause: String },
    /// A local UDP socket could not be opened.
    #[error("failed to open a UDP socket")]
    Socket(#[source] std::io::Error),
}

fn format_skew(skew: Duration) -> String {
    match skew.as_secs() {
        seconds @ 0..=119 => format!("{seconds} s"),
        // Round to the nearest unit, since network latency makes a five-hour skew appear slightly smaller.
        seconds @ 120..=7199 => format!("{} min", (seconds + 30) / 60),
        seconds @ 7200..=172_799 => format!("{} h", (seconds + 1800) / 3600),
        seconds => format!("{} days", (seconds + 43_200) / 86_400),
    }
}

/// The TLS exporter value that a node signs to prove possession of its key. Only the two ends of the connection know
/// it.
fn channel_binding(connection: &Connection) -> Option<Vec<u8>> {
    let mut out = [0; 32];
    connection.export_keying_material(&mut out, PROOF_LABEL, b"").ok()?;
    Some([PROOF_LABEL, &out].concat())
}

/// If the clock skew exceeds `CLOCK_SKEW_MAX`, returns it and whether the local clock is ahead.
fn excessive_skew(local_ms: u64, remote_ms: u64) -> Option<(Duration, bool)> {
    let skew = Duration::from_millis(local_ms.abs_diff(remote_ms));
    (skew > CLOCK_SKEW_MAX).then_some((skew, local_ms > remote_ms))
}

fn millis(wall: Duration) -> u64 {
    u64::try_from(wall.as_millis()).unwrap_or(u64::MAX)
}

/// Sends a join request to the member at `peer`. Opens its own socket, so no transport needs to be running.
///
/// Safe to retry: a token admits the same node only once.
pub async fn request_join(
    seams: &Seams,
    peer: SocketAddr,
    token: &JoinToken,
    key: &NodeKey,
    joiner: Joiner,
) -> Result<JoinResponse, JoinError> {
    let endpoint = ephemeral_endpoint(seams, peer, key)?;
    let result = match dial(&endpoint, seams, peer, token.ca).await {
        Ok(connection) => send_join(&connection, seams, token, key, joiner).await,
        Err(error) => Err(error),
    };
    close_endpoint(endpoint);
    result
}

/// Returns the id of the voter listening at `peer`. Used by a member whose cached peer addresses are all stale.
pub async fn identify_voter(
    seams: &Seams,
    peer: SocketAddr,
    trust: &Trust,
    key: &NodeKey,
) -> Result<NodeId, JoinError> {
    let endpoint = ephemeral_endpoint(seams, peer, key)?;
    let mut result = Err(JoinError::NotSmartnode { peer });
    for ca in trust.cas().map(Digest::of) {
        result = dial(&endpoint, seams, peer, ca).await.and_then(|connection| {
            let presented = peer_certificate(&connection, trust).ok_or(IdentityError::Untrusted);
            let verified = presented.and_then(|certificate| trust.verify(&certificate, seams.clock.wall()));
            verified.map(|peer| peer.id).map_err(|source| JoinError::Untrusted { peer, source })
        });
        // On a CA mismatch, try the next trusted CA.
        if !matches!(result, Err(JoinError::Untrusted { source: IdentityError::ForeignToken { .. }, .. })) {
            break;
        }
    }
    close_endpoint(endpoint);
    result
}

fn ephemeral_endpoint(seams: &Seams, peer: SocketAddr, key: &NodeKey) -> Result<quinn::Endpoint, JoinError> {
    let any: SocketAddr = if peer.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0u16; 8], 0).into() };
    endpoint::bind(seams, any, key, None).map_err(JoinError::Socket)
}

fn close_endpoint(endpoint: quinn::Endpoint) {
    endpoint.close(close_reason::CLOSE_SHUTDOWN, b"done");
    // Closing takes a few round trips, which the caller need not wait for.
    tokio::spawn(async move {
        let _ = timeout(Duration::from_secs(1), endpoint.wait_idle()).await;
    });
}

/// Connects to a voter whose CA has this fingerprint.
async fn dial(
    endpoint: &quinn::Endpoint,
    seams: &Seams,
    peer: SocketAddr,
    ca: Digest,
) -> Result<Connection, JoinError> {
    let unreachable = |cause: String| JoinError::Unreachable { peer, cause };
    let verifier = Arc::new(tls::JoinVerifier::new(ca));
    let config = endpoint::client_config(seams, tls::join_client_config(seams.clock.clone(), verifier.clone()));
    let connecting = endpoint.connect_with(config, peer, "join.smartnode");
    let connecting = connecting.map_err(|error| unreachable(error.to_string()))?;
    match timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => Ok(connection),
        Ok(Err(error)) => {
            let fault = verifier.rejection.lock().take();
            Err(handshake_error(peer, fault, &error))
        }
        Err(_) => Err(unreachable(format!("timed out after {HANDSHAKE_TIMEOUT:?}"))),
    }
}

async fn send_join(
    connection: &Connection,
    seams: &Seams,
    token: &JoinToken,
    key: &NodeKey,
    joiner: Joiner,
) -> Result<JoinResponse, JoinError> {
    let peer = connection.remote_address();
    let unreachable = |cause: String| JoinError::Unreachable { peer, cause };
    let proof = channel_binding(connection).map(|exported| key.sign(&exported));
    let Joiner { name, address, capacity, zone, labels } = joiner;
    let local_ms = millis(seams.clock.wall());
    let request = JoinRequest {
        token: token.id,
        secret: token.secret,
        public_key: key.public_key(),
        name,
        address,
        capacity,
        zone,
        labels,
        wall_ms: local_ms,
        proof: proof.ok_or_else(|| unreachable("failed to export TLS keying material".into()))?,
    };
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let response = call_while_alive(connection, KIND_JOIN, &wire::encode(&request), deadline).await;
    let response = response.map_err(|error| match error {
        RequestError::NotSent { cause, .. } => unreachable(cause),
        RequestError::Timeout => JoinError::NoResponse { peer, after: JOIN_TIMEOUT },
        RequestError::ConnectionLost(_) => JoinError::NoResponse { peer, after: ACK_TIMEOUT },
        RequestError::Malformed(cause) => JoinError::Malformed { peer, cause },
        RequestError::Refused(refusal) => to_join_error(refusal, local_ms),
    })?;
    verify_response(peer, token, key, &response, local_ms)
}

/// Sends a request, and aborts it if the peer stops acknowledging packets. A peer that is merely slow is waited for,
/// while a dead one is detected early enough to try another peer.
async fn call_while_alive(
    connection: &Connection,
    kind: RpcKind,
    body: &[u8],
    deadline: Instant,
) -> Result<Vec<u8>, RequestError> {
    tokio::select! {
        biased;
        response = request::call(connection, kind, body, deadline) => response,
        () = wait_unresponsive(connection) => Err(RequestError::ConnectionLost("the peer stopped responding".into())),
    }
}

/// Builds the error for a failed handshake from the verifier's result or the peer's close reason.
fn handshake_error(peer: SocketAddr, fault: Option<IdentityError>, error: &ConnectionError) -> JoinError {
    match fault {
        Some(source) => JoinError::Untrusted { peer, source },
        None if close_reason::is_foreign_protocol(error) => JoinError::NotSmartnode { peer },
        None => JoinError::Unreachable { peer, cause: close_reason::describe(error) },
    }
}

/// Converts an error response. A clock skew error carries the server's time and becomes [`JoinError::ClockSkew`].
fn to_join_error(refusal: Refusal, local_ms: u64) -> JoinError {
    let remote_ms =
        refusal.value.as_ref().filter(|_| refusal.code == Code::ClockSkew).and_then(|value| value.parse().ok());
    match remote_ms {
        Some(remote_ms) => JoinError::ClockSkew {
            skew: Duration::from_millis(local_ms.abs_diff(remote_ms)),
            ahead: local_ms > remote_ms,
        },
        None => JoinError::Refused(refusal),
    }
}

/// Accepts a response only if its certificate is for this key and from the token's CA.
fn verify_response(
    peer: SocketAddr,
    token: &JoinToken,
    key: &NodeKey,
    response: &[u8],
    local_ms: u64,
) -> Result<JoinResponse, JoinError> {
    let malformed = |cause: String| JoinError::Malformed { peer, cause };
    let response: JoinResponse = wire::decode(response).map_err(|error| malformed(error.to_string()))?;
    if let Some((skew, ahead)) = excessive_skew(local_ms, response.wall_ms) {
        return Err(JoinError::ClockSkew { skew, ahead });
    }
    let trust = Trust::new(response.cas.clone()).map_err(|error| malformed(error.to_string()))?;
    let subject = trust.verify_allow_expired(&response.certificate).map_err(|error| malformed(error.to_string()))?;
    if subject.id != key.id() || response.node != key.id() || !response.name.is_valid() {
        return Err(malformed("the certificate belongs to another node".into()));
    }
    if !trust.cas().any(|ca| Digest::of(ca) == token.ca) {
        return Err(malformed("the CA list sent by the peer does not include the token's CA".into()));
    }
    Ok(response)
}

/// Requests a new certificate from a member.
pub(super) async fn renew(shared: &Shared, to: NodeId, time_limit: Duration) -> Result<RenewResponse, CallError> {
    let deadline = Instant::now() + time_limit;
    let unreachable = |cause: String| CallError::Unreachable { node: to, cause };
    let address = shared.pool().address_of(to).ok_or_else(|| unreachable("address unknown".into()))?;
    let dialled = timeout(time_limit.min(HANDSHAKE_TIMEOUT), handshake(shared, to, Alpn::Renew, address)).await;
    let connection = dialled
        .map_err(|_| unreachable("connection timed out".into()))?
        .map_err(|error| unreachable(error.to_string()))?;
    let exported =
        channel_binding(&connection).ok_or_else(|| unreachable("failed to export TLS keying material".into()))?;
    let request = RenewRequest { public_key: shared.key.public_key(), proof: shared.key.sign(&exported) };
    let result = call_while_alive(&connection, KIND_RENEW, &wire::encode(&request), deadline).await;
    connection.close(close_reason::CLOSE_SHUTDOWN, b"done");
    let response = result.map_err(|error| call_error(to, time_limit, error))?;
    wire::decode(&response).map_err(|error| CallError::Malformed { node: to, cause: error.to_string() })
}

/// Serves the single request on a join or renewal connection. The renewal protocol also carries [`unpooled`] requests.
pub(super) async fn serve(shared: &Shared, connection: Connection, is_renewal: bool) {
    let Ok(_permit) = shared.joins.clone().try_acquire_owned() else {
        return connection.close(close_reason::CLOSE_REFUSED, b"too many concurrent joins; try again");
    };
    let Ok(Ok((mut send, mut recv))) = timeout(HANDSHAKE_TIMEOUT, connection.accept_bi()).await else { return };
    let Some(incoming) = inbound::read_or_reject(shared, None, &mut send, &mut recv, JOIN_BYTES_MAX).await else {
        return;
    };
    let response = match (incoming.tag, incoming.kind, is_renewal) {
        (Tag::Request, KIND_JOIN, false) => serve_join(shared, &connection, &incoming.body).await,
        (Tag::Request, KIND_RENEW, true) => serve_renewal(shared, &connection, &incoming.body).await,
        (Tag::Request, kind, true) => unpooled::serve(shared, &connection, kind, incoming.body).await,
        _ => Err(Refusal::new(Code::UnknownRequest, "unsupported request for this protocol")),
    };
    request::respond(&mut send, response.as_deref(), HANDSHAKE_TIMEOUT).await;
    // The client closes the connection once it has the response.
    let _ = timeout(HANDSHAKE_TIMEOUT, connection.closed()).await;
}

fn malformed(error: wire::WireError) -> Refusal {
    Refusal::new(Code::RequestGarbled, format!("failed to decode the request: {error}"))
}

fn verify_proof(connection: &Connection, public_key: &[u8; 32], proof: &[u8]) -> Result<(), Refusal> {
    let is_valid = channel_binding(connection).is_some_and(|exported| verify_signature(public_key, &exported, proof));
    let refusal = || Refusal::new(Code::ProofFailed, "the request signature does not match the public key");
    if is_valid { Ok(()) } else { Err(refusal()) }
}

async fn serve_join(shared: &Shared, connection: &Connection, body: &[u8]) -> Result<Vec<u8>, Refusal> {
    let request: JoinRequest = wire::decode(body).map_err(malformed)?;
    verify_proof(connection, &request.public_key, &request.proof)?;
    if !request.name.is_valid() {
        return Err(Refusal::new(Code::Invalid, "invalid node name").field("name", &request.name));
    }
    if request.zone.len() > LABEL_VALUE_BYTES_MAX {
        return Err(
            Refusal::new(Code::Invalid, "the zone name exceeds the limit of 255 bytes").field("zone", &request.zone)
        );
    }
    check_labels(&request.labels)?;
    let now_ms = millis(shared.seams.clock.wall());
    if excessive_skew(now_ms, request.wall_ms).is_some() {
        let message = "clock skew between the joining node and the cluster is too large";
        return Err(Refusal::new(Code::ClockSkew, message).field("wall_ms", now_ms));
    }
    let handler =
        shared.join.as_ref().ok_or_else(|| Refusal::new(Code::NoJoins, "this node does not accept join requests"))?;
    let admitted = timeout(JOIN_TIMEOUT, handler(request, connection.remote_address())).await;
    let response = admitted.unwrap_or_else(|_| Err(Refusal::new(Code::Timeout, "timed out waiting for the ledger")))?;
    Ok(wire::encode(&response))
}

async fn serve_renewal(shared: &Shared, connection: &Connection, body: &[u8]) -> Result<Vec<u8>, Refusal> {
    let request: RenewRequest = wire::decode(body).map_err(malformed)?;
    verify_proof(connection, &request.public_key, &request.proof)?;
    let peer = verify_peer_allow_expired(shared, connection)?;
    if peer.id != NodeId::from_public_key(&request.public_key) {
        return Err(Refusal::new(Code::NotTrusted, "the certificate does not match the public key"));
    }
    let handler =
        shared.renew.as_ref().ok_or_else(|| Refusal::new(Code::NoRenewals, "this node does not renew certificates"))?;
    let renewed = timeout(JOIN_TIMEOUT, handler(peer, request)).await;
    let response = renewed.unwrap_or_else(|_| Err(Refusal::new(Code::Timeout, "timed out waiting for the ledger")))?;
    Ok(wire::encode(&response))
}
