//! Connecting to a peer: uses an open connection or dials. All tasks that need the same peer wait for the same attempt.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_ok;
use quinn::Connection;
use rustls::pki_types::CertificateDer;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::fault::{self, CLOSE_REFUSED};
use super::link::Link;
use super::pool::{Pool, Way};
use super::protocols::{Alpn, Class};
use super::shared::Shared;
use super::{nat, serving};
use crate::identity::{Trust, server_name};
use crate::ids::NodeId;
use crate::limits::{HANDSHAKE_TIMEOUT, RELAY_AFTER, RELAY_HIDDEN_AFTER};
use crate::rpc::{Peer, Refusal};

/// A connection to a peer: the open one, or a new one. The error is the cause, in words for people.
pub(super) async fn connect(
    shared: &Arc<Shared>,
    to: NodeId,
    class: Class,
    deadline: Instant,
) -> Result<Arc<Link>, String> {
    let mut waited_for = None;
    loop {
        let way = shared.pool().way(to, class);
        let (attempt, mut news) = match way {
            Way::Ready(link) => return Ok(link),
            Way::None(cause) => return Err(cause),
            Way::Wait(attempt, news) => (attempt, news),
            Way::Dial(attempt, address, news) => {
                tokio::spawn(dial(shared.clone(), to, class, attempt, address));
                (attempt, news)
            }
        };
        let first = *waited_for.get_or_insert(attempt);
        let changed = timeout_at(deadline, news.changed()).await;
        if changed.is_err() {
            return Err("no connection in time".into());
        }
        if let Some(cause) = Pool::failure(first, &news) {
            // The peer may have connected to this node at the same moment.
            return shared.pool().ready(to, class).ok_or(cause);
        }
    }
}

/// Dials a peer and reports the result to the pool. A data connection may go through a relay, and so may every connection
/// from or to a node behind NAT.
pub(super) async fn dial(shared: Arc<Shared>, to: NodeId, class: Class, attempt: u64, address: SocketAddr) {
    let direct = directly(&shared, to, class, address);
    let is_hidden = shared.nat().is_between(shared.me.id, to);
    let after = if is_hidden { Some(RELAY_HIDDEN_AFTER) } else { (class == Class::Data).then_some(RELAY_AFTER) };
    let made = match after {
        Some(after) => timeout(HANDSHAKE_TIMEOUT, direct_or_relayed(&shared, (to, class), direct, after)).await,
        None => timeout(HANDSHAKE_TIMEOUT, direct).await,
    };
    report(&shared, (to, class), attempt, address, made);
}

/// Dials a peer that is reached through a relay, to replace the relayed connection by a direct one.
pub(super) async fn dial_directly(shared: Arc<Shared>, to: NodeId, class: Class, attempt: u64, address: SocketAddr) {
    let made = timeout(HANDSHAKE_TIMEOUT, directly(&shared, to, class, address)).await;
    report(&shared, (to, class), attempt, address, made);
}

/// Dials a peer at its known address and, if it is behind NAT, at those of its router.
async fn directly(shared: &Shared, to: NodeId, class: Class, known: SocketAddr) -> Result<Connection, String> {
    let public = shared.nat().hidden.get(&to).map(|hidden| hidden.address);
    let observed = shared.pool().observed(to);
    let all: BTreeSet<SocketAddr> = [known].into_iter().chain(observed).chain(public).collect();
    if all.len() == 1 && public.is_none() {
        return handshake(shared, to, Alpn::of(class), known).await;
    }
    // Private networks have equal addresses, so another node may answer at the known one.
    let at = |address| async move {
        let connection = handshake(shared, to, Alpn::of(class), address).await?;
        let (peer, _) = identify(shared, &connection)?;
        if peer.id == to { Ok(connection) } else { Err(format!("node {:?} answers at {address}", peer.id)) }
    };
    select_ok(all.into_iter().map(|address| at(address).boxed())).await.map(|(connection, _)| connection)
}

/// The first connection that succeeds. Relays are tried when the peer has not answered for a moment.
async fn direct_or_relayed(
    shared: &Shared,
    (to, class): (NodeId, Class),
    direct: impl Future<Output = Result<Connection, String>> + Send,
    after: Duration,
) -> Result<Connection, String> {
    let relayed = async {
        sleep(after).await;
        let address = shared.relay.address_of(to).ok_or("too many peers are reached through others")?;
        handshake(shared, to, Alpn::of(class), address).await
    };
    select_ok([direct.boxed(), relayed.boxed()]).await.map(|(connection, _)| connection)
}

/// Adds a connection to the pool and serves it. While one from or to a node behind NAT is relayed, direct ones are tried. Both
/// ends count from the connection's beginning, so their tries meet.
pub(super) fn install(shared: &Arc<Shared>, link: Link) {
    let (to, class, relayed) = (link.peer.id, link.class, link.is_relayed().then(|| link.connection.clone()));
    serving::install(shared, link);
    let Some(connection) = relayed else { return };
    let shared = shared.clone();
    let tries = async move {
        for tries in 0.. {
            let is_hidden = shared.nat().is_between(shared.me.id, to);
            let next = is_hidden.then(|| shared.pool().directly(to, class)).flatten();
            if let Some((attempt, address)) = next {
                tokio::spawn(dial_directly(shared.clone(), to, class, attempt, address));
            }
            if timeout(nat::pause_after(tries), connection.closed()).await.is_ok() {
                return;
            }
        }
    };
    tokio::spawn(tries.boxed());
}

fn report(
    shared: &Arc<Shared>,
    (to, class): (NodeId, Class),
    attempt: u64,
    address: SocketAddr,
    made: Result<Result<Connection, String>, Elapsed>,
) {
    match made {
        Ok(Ok(connection)) => match identify(shared, &connection) {
            Ok((peer, certificate)) if peer.id == to => {
                install(shared, Link::new(connection, peer, class, true, certificate));
                // This has no effect if the connection was installed. Otherwise it notifies the waiting tasks.
                shared.pool().failed(to, class, attempt, "no room for its connection".into());
            }
            Ok((peer, _)) => {
                connection.close(CLOSE_REFUSED, b"another node was wanted");
                shared.pool().failed(to, class, attempt, format!("node {:?} answers at {address}", peer.id));
            }
            Err(cause) => {
                connection.close(CLOSE_REFUSED, cause.as_bytes());
                shared.pool().failed(to, class, attempt, cause);
            }
        },
        Ok(Err(cause)) => shared.pool().failed(to, class, attempt, format!("{address}: {cause}")),
        Err(_) => {
            shared.pool().failed(to, class, attempt, format!("{address}: no answer within {HANDSHAKE_TIMEOUT:?}"))
        }
    }
}

pub(super) async fn handshake(
    shared: &Shared,
    to: NodeId,
    alpn: Alpn,
    address: SocketAddr,
) -> Result<Connection, String> {
    let config = shared.clients.of(alpn);
    let connecting = shared.endpoint.connect_with(config, address, &server_name(to));
    connecting.map_err(|error| error.to_string())?.await.map_err(|error| fault::text(&error))
}

/// The peer at the other end, if its certificate is valid now.
pub(super) fn identify(shared: &Shared, connection: &Connection) -> Result<(Peer, Vec<u8>), String> {
    let now = shared.seams.clock.wall();
    let trust = shared.trust.read().unwrap_or_else(PoisonError::into_inner);
    let certificate = shown_by(connection, &trust).ok_or("it showed no certificate")?;
    let peer = trust.verify(&certificate, now).map_err(|error| error.to_string())?;
    Ok((peer, certificate))
}

/// The member at the other end. Its certificate may have expired.
pub(super) fn member(shared: &Shared, connection: &Connection) -> Result<Peer, Refusal> {
    let trust = shared.trust.read().unwrap_or_else(PoisonError::into_inner);
    let shown =
        shown_by(connection, &trust).ok_or_else(|| Refusal::new("no-certificate", "no certificate was shown"))?;
    let judged = trust.verify_any_age(&shown);
    judged.map_err(|error| Refusal::new("not-trusted", error.to_string()))
}

pub(super) fn shown_by(connection: &Connection, trust: &Trust) -> Option<Vec<u8>> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.split_first().map(|(leaf, rest)| trust.select(leaf, rest).to_vec())
}
