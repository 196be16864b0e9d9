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
use crate::codes::Code;
use crate::identity::{IdentityError, Trust, server_name};
use crate::ids::NodeId;
use crate::limits::{HANDSHAKE_TIMEOUT, RELAY_FALLBACK_DELAY, RELAY_FALLBACK_DELAY_NAT};
use crate::rpc::{BoxFuture, Peer, Refusal};

/// How long a keep-alive may go unacknowledged, beyond two round trips, before the paths to the peer are probed.
const KEEPALIVE_GRACE: Duration = Duration::from_millis(250);
/// The interval between the steps of a path probe.
const PROBE_STEP: Duration = Duration::from_millis(100);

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
            // A request that meets a reset cannot be repeated, since a peer that has restarted may have served it.
            Checkout::Ready(link) if link.may_expire() => {
                timeout_at(deadline, link.refresh()).await.map_err(|_| DialError::TimedOut)?;
                continue;
            }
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

/// Dials a peer and reports the result to the pool. Falls back to a relay for tenant traffic, and for any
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
        None if class == ConnectionClass::Published => {
            timeout(HANDSHAKE_TIMEOUT, dial_published(&shared, to, address).boxed()).await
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

/// Dials a connection for published ports. QUIC retransmits a handshake only after seconds, so a new one starts once
/// the peer is known to be up. Otherwise the relay would often win the race to a peer that has just restarted.
async fn dial_published(shared: &Shared, to: NodeId, address: SocketAddr) -> Result<Connection, DialError> {
    let class = ConnectionClass::Published;
    let responds_through_relay = async {
        sleep(RELAY_FALLBACK_DELAY).await;
        probe_relay(shared, to).await
    };
    let relay_delay = tokio::select! {
        biased;
        direct = connect_direct(shared, to, class, address) => return direct,
        () = wait_reconnected(shared, to) => RELAY_FALLBACK_DELAY,
        true = responds_through_relay => RELAY_FALLBACK_DELAY_NAT,
    };
    direct_or_relayed(shared, (to, class), connect_direct(shared, to, class, address), relay_delay).await
}

/// Waits for a new control connection, which a restarted peer opens. Ignores one that was dialed at about this time.
async fn wait_reconnected(shared: &Shared, peer: NodeId) {
    let start = Instant::now();
    loop {
        sleep(PROBE_STEP).await;
        let link = shared.pool().live_link(peer, ConnectionClass::Control);
        if link.is_some_and(|link| link.opened_at > start + PROBE_STEP + 3 * link.connection.rtt()) {
            return;
        }
    }
}

/// Whether a peer completes a handshake at an address. The renewal protocol leaves both nodes' pools untouched.
async fn probe(shared: &Shared, to: NodeId, address: SocketAddr) -> bool {
    let Ok(connection) = handshake(shared, to, Alpn::Renew, address).await else { return false };
    connection.close(close_reason::CLOSE_SHUTDOWN, b"done");
    verify_peer(shared, &connection).is_ok_and(|(peer, _)| peer.id == to)
}

async fn probe_relay(shared: &Shared, to: NodeId) -> bool {
    let Some(address) = shared.relay.prepare_dial(to) else { return false };
    // Each of the two hops drops packets while it dials, which would delay the handshake by seconds.
    for _ in 0..2 {
        shared.relay.open_next_hop(to);
        sleep(PROBE_STEP).await;
    }
    probe(shared, to, address).await
}

/// Whether a peer responds through a relay both before and after a period in which it does not respond directly. A
/// peer that is down, paused or overloaded is equally slow on both paths.
async fn only_relay_works(shared: &Shared, link: &Link) -> bool {
    let (to, acked, round_trips) = (link.peer.id, link.acked_bytes(), 2 * link.connection.rtt());
    link.send_keepalive();
    sleep(KEEPALIVE_GRACE + round_trips).await;
    let acknowledged = async {
        while link.acked_bytes() == acked {
            link.send_keepalive();
            sleep(PROBE_STEP).await;
        }
    };
    let compare_paths = async {
        if !probe_relay(shared, to).await {
            return false;
        }
        let probe_again = async {
            sleep(RELAY_FALLBACK_DELAY + round_trips).await;
            probe_relay(shared, to).await
        };
        // The connection alone proves nothing: its threads may be busy, or its congestion window full.
        tokio::select! {
            biased;
            _ = probe(shared, to, link.address()) => false,
            has_responded = probe_again => has_responded,
        }
    };
    tokio::select! {
        biased;
        () = acknowledged => false,
        result = timeout(HANDSHAKE_TIMEOUT, compare_paths.boxed()) => result == Ok(true) && link.acked_bytes() == acked,
    }
}

/// Replaces a direct connection for published ports once its peer responds only through a relay. If the peer does not
/// respond at all, the connection keeps its long timeout, so that streams survive a short outage.
async fn relay_when_path_fails(shared: &Arc<Shared>, link: &Link) {
    link.missed_check.notified().await;
    while !only_relay_works(shared, link).await {
        link.missed_check.notified().await;
    }
    let (to, class) = (link.peer.id, link.class);
    tracing::info!(peer = %to.short(), "the direct path failed; relaying connections to machines");
    let mut pool = shared.pool();
    // Both nodes may have dialed.
    for other in pool.links().iter().filter(|it| (it.peer.id, it.class, it.address()) == (to, class, link.address())) {
        other.close(close_reason::CLOSE_SILENT, "the direct path failed");
    }
    if let Checkout::Dial(attempt, address, _) = pool.checkout(to, class) {
        tokio::spawn(redial_published(shared.clone(), to, attempt, address));
    }
}

/// Dials a peer whose paths have just been probed.
fn redial_published(shared: Arc<Shared>, to: NodeId, attempt: u64, address: SocketAddr) -> BoxFuture<()> {
    Box::pin(async move {
        let class = ConnectionClass::Published;
        let direct = connect_direct(&shared, to, class, address);
        let either = direct_or_relayed(&shared, (to, class), direct, RELAY_FALLBACK_DELAY_NAT);
        let result = timeout(HANDSHAKE_TIMEOUT, either).await;
        finish_dial(&shared, (to, class), attempt, address, result);
    })
}

/// Adds a connection to the pool and serves it. If it is relayed, direct dials are retried in the background. If either
/// node is behind NAT, both schedule these from the start of the connection, so that they dial simultaneously for hole
/// punching.
pub(super) fn install(shared: &Arc<Shared>, link: Link) {
    let (to, class, relayed) = (link.peer.id, link.class, link.is_relayed().then(|| link.connection.clone()));
    let (is_published, is_dialled, link) = (class == ConnectionClass::Published, link.dialled, Arc::new(link));
    serving::install(shared, link.clone());
    if is_published && relayed.is_none() {
        let shared = shared.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = link.connection.closed() => {}
                () = relay_when_path_fails(&shared, &link) => {}
            }
        });
    }
    let Some(connection) = relayed else { return };
    let shared = shared.clone();
    let tries = async move {
        for tries in 0.. {
            let should_dial = (is_published && is_dialled) || shared.nat().involves_nat(shared.me.id, to);
            let next = should_dial.then(|| shared.pool().start_direct_dial(to, class)).flatten();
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

/// Records whether a dial failed on the peer's CA, and logs the first such failure in a row.
fn record_trust(shared: &Shared, peer: NodeId, is_untrusted: bool) {
    if !is_untrusted {
        shared.untrusted.lock().remove(&peer);
    } else if shared.untrusted.lock().insert(peer) {
        tracing::warn!(
            peer = %peer.short(),
            "failed to connect to a peer: its certificate is from another CA; a node that was offline during \
             `ca retire` must rejoin (see `smartnode doctor`)"
        );
    }
}

fn finish_dial(
    shared: &Arc<Shared>,
    (to, class): (NodeId, ConnectionClass),
    attempt: u64,
    address: SocketAddr,
    result: Result<Result<Connection, DialError>, Elapsed>,
) {
    let is_untrusted = matches!(&result, Ok(Err(DialError::Handshake(error)))
        if close_reason::is_own_rejection(error, &IdentityError::Untrusted));
    record_trust(shared, to, is_untrusted);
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
        .ok_or_else(|| Refusal::new(Code::NoCertificate, "the peer presented no certificate"))?;
    let verified = trust.verify_allow_expired(&certificate);
    verified.map_err(|error| Refusal::new(Code::NotTrusted, error.to_string()))
}

pub(super) fn peer_certificate(connection: &Connection, trust: &Trust) -> Option<Vec<u8>> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.split_first().map(|(leaf, rest)| trust.select_certificate(leaf, rest).to_vec())
}
