//! The life of a member's connection, from its entry in the pool to its end: passes everything that arrives to the
//! handlers.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use quinn::ConnectionError;
use tokio::time::{Instant, timeout};

use super::fault::{self, CLOSE_REFUSED};
use super::handlers::DataTaker;
use super::link::{DATAGRAM_CONTENT, Link, POKE};
use super::protocols::Class;
use super::shared::Shared;
use super::socket::{self, Tag};
use super::{nat, pool, questions};
use crate::limits::DATA_BURST;
use crate::model::Role;

/// Adds a connection to the pool and serves it. If the pool refuses it, the peer is told.
pub(super) fn install(shared: &Arc<Shared>, link: Link) {
    let link = Arc::new(link);
    let installed = shared.pool().install(&link);
    match installed {
        Ok(waiting) => {
            waiting.iter().for_each(|datagram| link.send_datagram(datagram));
            tokio::spawn(run(shared.clone(), link));
        }
        Err(pool::Refused::Removed) => link.close(CLOSE_REFUSED, "removed from the cluster, or shutting down"),
        Err(pool::Refused::Full) => link.close(CLOSE_REFUSED, "this node has too many connections"),
    }
}

/// Serves a connection that is in the pool.
async fn run(shared: Arc<Shared>, link: Arc<Link>) {
    let reason = match link.class {
        Class::Data => serve_data(&link, &shared).await,
        _ => serve(&link, &shared).await,
    };
    // Only a voter is believed that this node was removed: a worker's host is trusted with its own machines only.
    if fault::says_removed(&reason) && link.peer.role == Role::Voter {
        shared.expelled.send_replace(true);
    }
    shared.pool().remove(&link);
    tracing::debug!(peer = ?link.peer.id, class = ?link.class, reason = fault::text(&reason), "connection ended");
}

/// Serves the connection until it ends, and returns the reason.
async fn serve(link: &Arc<Link>, shared: &Arc<Shared>) -> ConnectionError {
    let keep_alive = link.keep_alive::<ConnectionError>();
    tokio::pin!(keep_alive);
    let mut told = None;
    loop {
        // Yields now and then, even if the peer floods this node.
        tokio::task::coop::consume_budget().await;
        tokio::select! {
            biased;
            reason = link.connection.closed() => return reason,
            stream = link.connection.accept_bi() => match stream {
                Ok((send, recv)) => {
                    tokio::spawn(questions::serve(shared.clone(), link.clone(), send, recv));
                }
                Err(reason) => return reason,
            },
            stream = link.connection.accept_uni() => match stream {
                Ok(recv) => {
                    tokio::spawn(questions::receive_message(shared.clone(), link.clone(), recv));
                }
                Err(reason) => return reason,
            },
            datagram = link.connection.read_datagram() => match datagram {
                Ok(datagram) => take_datagram(link, shared, datagram, &mut told),
                Err(reason) => return reason,
            },
            never = &mut keep_alive => return never,
        }
    }
}

/// Serves a connection that carries only frames of overlay networks.
async fn serve_data(link: &Link, shared: &Shared) -> ConnectionError {
    tokio::select! {
        biased;
        reason = receive(link, shared) => reason,
        never = link.keep_alive() => never,
    }
}

/// Tells a peer from where its packets come, if this node knows it by another address.
fn tell_address(link: &Link, shared: &Shared) {
    let (known, seen) = (shared.pool().address_of(link.peer.id), link.address());
    if !link.is_relayed() && known.is_some_and(|known| known.ip().to_canonical() != seen.ip().to_canonical()) {
        let _ = link.connection.send_datagram(nat::seen(seen));
    }
}

/// `told` is when the peer's address was last looked at. That happens only when the peer has sent content, so that an unused
/// connection still ends.
fn take_datagram(link: &Link, shared: &Shared, mut datagram: Bytes, told: &mut Option<Instant>) {
    match datagram.first().filter(|_| link.class == Class::Control) {
        Some(&DATAGRAM_CONTENT) => {}
        Some(&nat::SEEN) => return shared.nat().hear(link.peer, &datagram, Instant::now()),
        _ => return,
    }
    // In a connection's first seconds, the known address may still be the one from which it has come.
    if link.since.elapsed() < nat::TELL_AGAIN || told.is_none_or(|at| at.elapsed() > nat::TELL_AGAIN) {
        *told = Some(Instant::now());
        tell_address(link, shared);
    }
    let _ = datagram.split_to(1);
    if shared.datagrams.try_send((link.peer.id, datagram)).is_err() {
        tracing::trace!(peer = ?link.peer.id, "a datagram was dropped: nobody takes them");
    }
}

/// Passes the datagrams to a receiver until the connection ends, and returns the reason.
async fn receive(link: &Link, shared: &Shared) -> ConnectionError {
    let Some(service) = &shared.data else { return link.connection.closed().await };
    match take_all(link, shared, &mut *service.taker(link.peer.id)).await {
        Err(reason) => reason,
        Ok(never) => match never {},
    }
}

async fn take_all(link: &Link, shared: &Shared, taker: &mut dyn DataTaker) -> Result<Infallible, ConnectionError> {
    let is_member = |tag: &Tag| shared.pool().member(tag).is_some();
    let mut half = None;
    let mut take = |datagram: Bytes, taker: &mut dyn DataTaker| {
        link.took();
        let Some(datagram) = socket::whole(&mut half, datagram) else { return };
        let is_poke = datagram.first().is_none_or(|kind| *kind == POKE);
        if !is_poke && !shared.relay.take(link.peer.id, &datagram, is_member) {
            taker.take(datagram);
        }
    };
    let (connection, mut ask_after) = (&link.connection, None);
    loop {
        let mut next = match ask_after {
            None => Some(connection.read_datagram().await?),
            Some(Duration::ZERO) => connection.read_datagram().now_or_never().transpose()?,
            Some(after) => timeout(after, connection.read_datagram()).await.ok().transpose()?,
        };
        let mut more = DATA_BURST;
        while let Some(datagram) = next {
            take(datagram, taker);
            more -= 1;
            next = if more > 0 { connection.read_datagram().now_or_never().transpose()? } else { None };
        }
        ask_after = taker.rest();
        if more == 0 || ask_after == Some(Duration::ZERO) {
            // Yields now and then, even if the peer floods this node.
            tokio::task::yield_now().await;
        }
    }
}
