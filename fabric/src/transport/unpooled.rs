//! One-off requests to a specific address, bypassing the connection pool.
//!
//! When a host's disk is cloned, two daemons share one identity, but the pool holds connections to only one of them.
//! Clone detection therefore opens a separate connection over the renewal protocol, sends one request, and leaves
//! pooled connections untouched. Expired certificates are accepted, because a node that was offline for a long time
//! checks for clones before it renews.

use std::net::SocketAddr;
use std::time::Duration;

use quinn::Connection;
use tokio::time::{Instant, timeout_at};

use super::close_reason;
use super::dial::{handshake, verify_peer_allow_expired};
use super::protocols::Alpn;
use super::request::{self, call_error};
use super::shared::Shared;
use crate::codes::Code;
use crate::ids::NodeId;
use crate::rpc::{CallError, Refusal, RpcKind};

/// Sends one request to the node `to` at an address.
pub(super) async fn call(
    shared: &Shared,
    (to, address): (NodeId, SocketAddr),
    kind: RpcKind,
    body: &[u8],
    time_limit: Duration,
) -> Result<Vec<u8>, CallError> {
    let deadline = Instant::now() + time_limit;
    let unreachable = |cause: String| CallError::Unreachable { node: to, cause };
    let dialled = timeout_at(deadline, handshake(shared, to, Alpn::Renew, address)).await;
    let connection = dialled
        .map_err(|_| unreachable("connection timed out".into()))?
        .map_err(|error| unreachable(error.to_string()))?;
    let result = request::call(&connection, kind, body, deadline).await;
    connection.close(close_reason::CLOSE_SHUTDOWN, b"done");
    result.map_err(|error| call_error(to, time_limit, error))
}

/// Serves one unpooled request.
pub(super) async fn serve(
    shared: &Shared,
    connection: &Connection,
    kind: RpcKind,
    body: Vec<u8>,
) -> Result<Vec<u8>, Refusal> {
    let peer = verify_peer_allow_expired(shared, connection)?;
    let router = shared.unpooled_router.get().ok_or_else(|| Refusal::new(Code::NotReady, "this node is starting"))?;
    router.serve(peer, kind, body).await
}
