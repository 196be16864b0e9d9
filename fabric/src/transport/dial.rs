//! Connecting to a peer: uses an open connection or dials. All tasks that need the same peer wait for the same attempt.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_ok;
use quinn::Connection;
use rustls::pki_types::CertificateDer;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::close_reason::{self, CLOSE_REFUSED};
use super::link::Link;
use super::pool::{Checkout, Pool};
use super::protocols::{Alpn, ConnectionClass};
use super::shared::Shared;
use super::{nat, serving};
use crate::identity::{IdentityError, Trust, server_name};
use crate::ids::NodeId;
use crate::limits::{HANDSHAKE_TIMEOUT, RELAY_FALLBACK_DELAY, RELAY_FALLBACK_DELAY_NAT};
use crate::rpc::{Peer, Refusal};

#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    /// The pool declined to dial, or a dial that this task was waiting for has failed.
    #[error("{cause}")]
    Unavailable { cause: String },
    #[error("connection timed out")]
    TimedOut,
    #[error("{address} belongs to a different node ({node:?})")]
    WrongNode { node: NodeId, address: SocketAddr },
    #[error("too many relayed peers")]
    RelayFull,
    #[error(transparent)]
    Connect(#[from] quinn::ConnectError),
    #[error("{}", close_reason::describe(.0))]
    Handshake(quinn::ConnectionError),
    #[error("the peer presented no certificate")]
    NoCertificate,
    #[error(transparent)]
    Untrusted(#[from] IdentityError),
}

/// Returns an open connection to a peer, dialing if needed.
pub(super) async fn connect(
    shared: &Arc<Shared>,
    to: NodeId,
    class: ConnectionClass,
    deadline: Instant,
) -> Result<Arc<Link>, DialError> {
    let mut first_attempt = None;
    loop {
        let checkout = shared.pool().checkout(to, class);
        let (attempt, mut status) = match checkout {
            Checkout::Ready(link) => return Ok(link),
            Checkout::Unavailable(cause) => return Err(DialError::Unavailable { cause }),
            Checkout::Wait(attempt, status) => (attempt, status),
            Checkout::Dial(attempt, address, status) => {
                tokio::spawn(dial(shared.clone(), to, class, attempt, address));
                (attempt, status)
            }
        };
        let first = *first_attempt.get_or_insert(attempt);
        let changed = timeout_at(deadline, status.changed()).await;
        if changed.is_err() {
            return Err(DialError::TimedOut);
        }
        if let Some(cause) = Pool::dial_error(first, &status) {
            // The peer may have connected to this node at the same moment.
            return shared.pool().live_link(to, class).ok_or(DialError::Unavailable { cause });
        }
    }
}

/// Dials a peer and reports the result to the pool. Falls back to a relay for overlay data connections, and for any
/// connection where either node is behind NAT.
pub(super) async fn dial(shared: Arc<Shared>, to: NodeId, class: ConnectionClass, attempt: u64, address: SocketAddr) {
    let direct = connect_direct(&shared, to, class, address);
    let involves_nat = shared.nat().involves_nat(shared.me.id, to);
    let relay_delay = if involves_nat {
        Some(RELAY_FALLBACK_DELAY_NAT)
    } else {
        (class == ConnectionClass::Data).then_some(RELAY_FALLBACK_DELAY)
    };
    let result = match relay_delay {
        Some(relay_delay) => {
            timeout(HANDSHAKE_TIMEOUT, direct_or_relayed(&shared, (to, class), direct, relay_delay)).await
        }
        None => timeout(HANDSHAKE_TIMEOUT, direct).await,
    };
    finish_dial(&shared, (to, class), attempt, address, result);
}

/// Dials a peer that is reached through a relay, to replace the relayed connection by a direct one.
pub(super) async fn dial_directly(
    shared: Arc<Shared>,
    to: NodeId,
    class: ConnectionClass,
    attempt: u64,
    address: SocketAddr,
) {
    let result = timeout(HANDSHAKE_TIMEOUT, connect_direct(&shared, to, class, address)).await;
    finish_dial(&shared, (to, class), attempt, address, result);
}

/// Dials a peer at its known address and, if it is behind NAT, at its public addresses.
async fn connect_direct(
    shared: &Shared,
    to: NodeId,
    class: ConnectionClass,
    advertised: SocketAddr,
) -> Result<Connection, DialError> {
    let public = shared.nat().nodes.get(&to).map(|nat| nat.address);
    let observed = shared.pool().observed_address(to);
    let candidates: BTreeSet<SocketAddr> = [advertised].into_iter().chain(observed).chain(public).collect();
    if candidates.len() == 1 && public.is_none() {
        return handshake(shared, to, Alpn::of(class), advertised).await;
    }
    // Private address ranges overlap, so a different node may be listening at the advertised address.
    let try_address = |address| async move {
        let connection = handshake(shared, to, Alpn::of(class), address).await?;
        let (peer, _) = verify_peer(shared, &connection)?;
        if peer.id == to { Ok(connection) } else { Err(DialError::WrongNode { node: peer.id, address }) }
    };
    select_ok(candidates.into_iter().map(|address| try_address(address).boxed()))
        .await
        .map(|(connection, _)| connection)
}

/// Races a direct connection against a relayed one that starts after `relay_delay`.
async fn direct_or_relayed(
    shared: &Shared,
    (to, class): (NodeId, ConnectionClass),
    direct: impl Future<Output = Result<Connection, DialError>> + Send,
    relay_delay: Duration,
) -> Result<Connection, DialError> {
    let relayed = async {
        sleep(relay_delay).await;
        let address = shared.relay.prepare_dial(to).ok_or(DialError::RelayFull)?;
        handshake(shared, to, Alpn::of(class), address).await
    };
    select_ok([direct.boxed(), relayed.boxed()]).await.map(|(connection, _)| connection)
}

/// Adds a connection to the pool and serves it. If it is relayed and either node is behind NAT, direct dials are
/// retried in the background. Both nodes schedule these from the start of the connection, so that they dial
/// simultaneously for NAT hole punching.
pub(super) fn install(shared: &Arc<Shared>, link: Link) {
    let (to, class, relayed) = (link.peer.id, link.class, link.is_relayed().then(|| link.connection.clone()));
    serving::install(shared, link);
    let Some(connection) = relayed else { return };
    let shared = shared.clone();
    let tries = async move {
        for tries in 0.. {
            let involves_nat = shared.nat().involves_nat(shared.me.id, to);
            let next = involves_nat.then(|| shared.pool().start_direct_dial(to, class)).flatten();
            if let Some((attempt, address)) = next {
                tokio::spawn(dial_directly(shared.clone(), to, class, attempt, address));
            }
            if timeout(nat::retry_delay(tries), connection.closed()).await.is_ok() {
                return;
            }
        }
    };
    tokio::spawn(tries.boxed());
}

fn finish_dial(
    shared: &Arc<Shared>,
    (to, class): (NodeId, ConnectionClass),
    attempt: u64,
    address: SocketAddr,
    result: Result<Result<Connection, DialError>, Elapsed>,
) {
    match result {
        Ok(Ok(connection)) => match verify_peer(shared, &connection) {
            Ok((peer, certificate)) if peer.id == to => {
                install(shared, Link::new(connection, peer, class, true, certificate));
                // A no-op if the pool accepted the connection. If the pool rejected it, this reports the failure to the
                // waiting tasks.
                shared.pool().dial_failed(to, class, attempt, "connection pool is full".into());
            }
            Ok((peer, _)) => {
                connection.close(CLOSE_REFUSED, b"connected to the wrong node");
                shared.pool().dial_failed(
                    to,
                    class,
                    attempt,
                    DialError::WrongNode { node: peer.id, address }.to_string(),
                );
            }
            Err(error) => {
                let cause = error.to_string();
                connection.close(CLOSE_REFUSED, cause.as_bytes());
                shared.pool().dial_failed(to, class, attempt, cause);
            }
        },
        Ok(Err(cause)) => shared.pool().dial_failed(to, class, attempt, format!("{address}: {cause}")),
        Err(_) => shared.pool().dial_failed(
            to,
            class,
            attempt,
            format!("connection to {address} timed out after {HANDSHAKE_TIMEOUT:?}"),
        ),
    }
}

pub(super) async fn handshake(
    shared: &Shared,
    to: NodeId,
    alpn: Alpn,
    address: SocketAddr,
) -> Result<Connection, DialError> {
    let config = shared.clients.get(alpn);
    let connect = || shared.endpoint.connect_with(config, address, &server_name(to));
    let connecting = crate::traffic_threads::enter_if(matches!(alpn, Alpn::Published), connect);
    connecting?.await.map_err(DialError::Handshake)
}

/// Verifies the remote certificate at the current time, and returns the peer and that certificate.
pub(super) fn verify_peer(shared: &Shared, connection: &Connection) -> Result<(Peer, Vec<u8>), DialError> {
    let now = shared.seams.clock.wall();
    let trust = shared.trust.read();
    let certificate = peer_certificate(connection, &trust).ok_or(DialError::NoCertificate)?;
    let peer = trust.verify(&certificate, now)?;
    Ok((peer, certificate))
}

/// Like [`verify_peer`], but accepts an expired certificate.
pub(super) fn verify_peer_allow_expired(shared: &Shared, connection: &Connection) -> Result<Peer, Refusal> {
    let trust = shared.trust.read();
    let certificate = peer_certificate(connection, &trust)
        .ok_or_else(|| Refusal::new("no-certificate", "the peer presented no certificate"))?;
    let verified = trust.verify_allow_expired(&certificate);
    verified.map_err(|error| Refusal::new("not-trusted", error.to_string()))
}

pub(super) fn peer_certificate(connection: &Connection, trust: &Trust) -> Option<Vec<u8>> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.split_first().map(|(leaf, rest)| trust.select_certificate(leaf, rest).to_vec())
}
