//! Serves a pooled connection until it closes, dispatching everything that arrives to the handlers.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use quinn::ConnectionError;
use tokio::time::{Instant, timeout};

use super::channel::{Hop, Message, NodeTag};
use super::close_reason::{self, CLOSE_REFUSED};
use super::handlers::DatagramHandler;
use super::link::{DATAGRAM_CONTENT, KEEPALIVE, Link};
use super::protocols::ConnectionClass;
use super::shared::Shared;
use super::socket::{self, node_tag};
use super::{inbound, nat, pool};
use crate::limits::DATAGRAM_READ_BATCH;
use crate::model::Role;
use crate::seams::random_bytes;

/// Adds a connection to the pool and serves it, or closes it with a reason if the pool rejects it.
pub(super) fn install(shared: &Arc<Shared>, link: Arc<Link>) {
    let installed = shared.pool().install(&link);
    match installed {
        Ok(waiting) => {
            waiting.iter().for_each(|datagram| link.send_datagram(datagram));
            crate::traffic_threads::enter_if(link.class == ConnectionClass::Published, || {
                tokio::spawn(run(shared.clone(), link))
            });
        }
        Err(pool::InstallError::Removed) => link.close(CLOSE_REFUSED, "removed from the cluster, or shutting down"),
        Err(pool::InstallError::Full) => link.close(CLOSE_REFUSED, "this node has too many connections"),
    }
}

/// Serves a connection that is in the pool.
async fn run(shared: Arc<Shared>, link: Arc<Link>) {
    let reason = match link.class {
        ConnectionClass::Data => serve_data(&link, &shared).await,
        _ => serve(&link, &shared).await,
    };
    // Only trust a voter's claim that this node was removed. A worker is trusted only with its own machines.
    if close_reason::indicates_removal(&reason) && link.peer.role == Role::Voter {
        shared.self_removed.send_replace(true);
    }
    shared.pool().remove(&link);
    tracing::debug!(peer = ?link.peer.id, class = ?link.class, reason = close_reason::describe(&reason), "connection closed");
}

/// Serves the connection until it ends, and returns the reason.
async fn serve(link: &Arc<Link>, shared: &Arc<Shared>) -> ConnectionError {
    let keep_alive = link.keep_alive::<ConnectionError>(shared.timer_grid);
    tokio::pin!(keep_alive);
    let mut last_report = None;
    if let Some(credits) = link.credits.clone() {
        tokio::spawn(credits.send_grants());
    }
    loop {
        // Yield periodically, so that a flooding peer cannot starve other tasks.
        tokio::task::coop::consume_budget().await;
        tokio::select! {
            biased;
            reason = link.connection.closed() => return reason,
            stream = link.connection.accept_bi() => match stream {
                Ok((send, recv)) => {
                    tokio::spawn(inbound::serve(shared.clone(), link.clone(), send, recv));
                }
                Err(reason) => return reason,
            },
            stream = link.connection.accept_uni() => match stream {
                Ok(recv) => {
                    match link.credits.clone() {
                        Some(credits) => tokio::spawn(credits.receive_grants(recv)),
                        None => tokio::spawn(inbound::receive_message(shared.clone(), link.clone(), recv)),
                    };
                }
                Err(reason) => return reason,
            },
            datagram = link.connection.read_datagram() => match datagram {
                Ok(datagram) => handle_datagram(link, shared, datagram, &mut last_report),
                Err(reason) => return reason,
            },
            never = &mut keep_alive => return never,
        }
    }
}

/// Serves a connection that carries only frames of overlay networks.
async fn serve_data(link: &Arc<Link>, shared: &Shared) -> ConnectionError {
    // A separate task, so that its timer is not polled for every frame.
    let (monitored, grid) = (link.clone(), shared.timer_grid);
    let keep_alive = tokio::spawn(async move { monitored.keep_alive::<()>(grid).await });
    let reason = receive(link, shared).await;
    keep_alive.abort();
    shared.relay.close_channels(link.connection.stable_id());
    reason
}

/// Handles a message about a relay channel, as its relay or as one of its ends.
fn handle_channel_message(link: &Link, shared: &Shared, datagram: &[u8]) {
    let Some(message) = Message::decode(datagram).filter(|_| !link.is_relayed()) else { return };
    let (local_ip, connection) = (link.connection.local_ip(), link.connection.stable_id());
    let from = Hop { node: link.peer.id, address: link.address(), local_ip, connection };
    match message {
        Message::Request { peer } => {
            let Some(to) = shared.pool().find_by_tag(&peer) else { return };
            let id = shared.relay.allocations().request(from, to, random_bytes(&*shared.seams.entropy), Instant::now());
            // The other end needs the id before the first packet arrives.
            let other = id.and_then(|_| shared.pool().live_link(to, ConnectionClass::Data));
            if let Some(other) = other {
                other.send_if_space(Message::Response { peer: node_tag(from.node), id }.encode());
            }
            link.send_if_space(Message::Response { peer, id }.encode());
        }
        Message::Response { peer, id } => {
            if shared.relay.handle_channel_response(from, peer, id) {
                let peer = shared.pool().find_by_tag(&peer).unwrap_or_default();
                tracing::info!(peer = %peer.short(), relay = %from.node.short(), "opened a relay channel");
            }
        }
    }
}

/// Reports a peer's observed address to it, if that differs from the advertised one.
fn report_address(link: &Link, shared: &Shared) {
    let (advertised, observed) = (shared.pool().address_of(link.peer.id), link.address());
    if !link.is_relayed()
        && advertised.is_some_and(|advertised| advertised.ip().to_canonical() != observed.ip().to_canonical())
    {
        let _ = link.connection.send_datagram(nat::encode_observed(observed));
    }
}

/// Handles a datagram on a control connection, and occasionally reports the peer's observed address back to it.
/// `last_report` is the time of the last such check. Keep-alives do not trigger reports, so that idle connections still
/// time out.
fn handle_datagram(link: &Link, shared: &Shared, mut datagram: Bytes, last_report: &mut Option<Instant>) {
    match datagram.first().filter(|_| link.class == ConnectionClass::Control) {
        Some(&DATAGRAM_CONTENT) => {}
        Some(&nat::OBSERVED_ADDRESS) => return shared.nat().handle_report(link.peer, &datagram, Instant::now()),
        _ => return,
    }
    // Check on every datagram while the connection is new: until membership reports the peer's advertised address, the
    // pool may hold the connection's source address instead.
    if link.opened_at.elapsed() < nat::REPORT_INTERVAL
        || last_report.is_none_or(|at| at.elapsed() > nat::REPORT_INTERVAL)
    {
        *last_report = Some(Instant::now());
        report_address(link, shared);
    }
    let _ = datagram.split_to(1);
    if shared.datagrams.try_send((link.peer.id, datagram)).is_err() {
        tracing::trace!(peer = ?link.peer.id, "dropped a datagram: receive queue is full or closed");
    }
}

/// Passes datagrams to a handler until the connection closes, and returns the reason.
async fn receive(link: &Link, shared: &Shared) -> ConnectionError {
    let Some(service) = &shared.data else { return link.connection.closed().await };
    match receive_loop(link, shared, &mut *service.new_handler(link.peer.id)).await {
        Err(reason) => reason,
        Ok(never) => match never {},
    }
}

async fn receive_loop(
    link: &Link,
    shared: &Shared,
    handler: &mut dyn DatagramHandler,
) -> Result<Infallible, ConnectionError> {
    let is_member = |tag: &NodeTag| shared.pool().find_by_tag(tag).is_some();
    let mut half = None;
    let mut dispatch = |datagram: Bytes, handler: &mut dyn DatagramHandler| {
        link.count_received();
        let Some(datagram) = socket::reassemble(&mut half, datagram) else { return };
        if datagram.first().is_none_or(|kind| *kind == KEEPALIVE) {
            handle_channel_message(link, shared, &datagram);
        } else if !shared.relay.handle(link.peer.id, &datagram, is_member) {
            handler.handle(datagram);
        }
    };
    let (connection, mut idle_delay) = (&link.connection, None);
    loop {
        let mut next = match idle_delay {
            None => Some(connection.read_datagram().await?),
            Some(Duration::ZERO) => connection.read_datagram().now_or_never().transpose()?,
            Some(after) => timeout(after, connection.read_datagram()).await.ok().transpose()?,
        };
        let mut budget = DATAGRAM_READ_BATCH;
        while let Some(datagram) = next {
            dispatch(datagram, handler);
            budget -= 1;
            next = if budget > 0 { connection.read_datagram().now_or_never().transpose()? } else { None };
        }
        idle_delay = handler.on_idle();
        if budget == 0 || idle_delay == Some(Duration::ZERO) {
            // Yield after each burst, so that a flooding peer cannot starve other tasks.
            tokio::task::yield_now().await;
        }
    }
}
