//! Accepts incoming connections. Handshakes have a timeout and are limited in total and per address, so that half-open
//! handshakes and floods cannot lock out other peers.

use std::net::Ipv4Addr;
use std::sync::Arc;

use quinn::{Connection, Incoming};
use tokio::time::timeout;

use super::close_reason::{self, CLOSE_REFUSED};
use super::dial::{install, verify_peer};
use super::endpoint::{DATA_INITIAL_ID_BYTES, PUBLISHED_INITIAL_ID_BYTES};
use super::handshake_limit::HandshakePermit;
use super::link::Link;
use super::protocols::{Alpn, ConnectionClass};
use super::shared::Shared;
use super::{join, socket};
use crate::limits::{HANDSHAKE_LINGER, HANDSHAKE_TIMEOUT};

/// Accepts connections until the endpoint is closed.
pub(super) async fn run(shared: Arc<Shared>) {
    while let Some(incoming) = shared.endpoint.accept().await {
        // While many handshakes are under way, a client must first prove that it receives packets at its address, so
        // that forged addresses cannot use up the remaining slots.
        if shared.handshakes.is_busy() && !incoming.remote_address_validated() && incoming.may_retry() {
            let _ = incoming.retry();
            continue;
        }
        let from = incoming.remote_address();
        // All relayed connections count as one address, since a relay could invent any number of addresses.
        let from = if socket::is_relayed(from) { Ipv4Addr::UNSPECIFIED.into() } else { from.ip() };
        let Some(permit) = shared.handshakes.try_acquire(from) else {
            // Drop the attempt silently. The client retries after a second.
            incoming.ignore();
            continue;
        };
        let shared = shared.clone();
        tokio::spawn(async move {
            match complete_handshake(&shared, incoming).await {
                Some((connection, alpn)) => dispatch(shared, connection, alpn, permit).await,
                None => {
                    // QUIC keeps the state of a failed handshake for a while, so hold the permit that long. Otherwise a
                    // burst of failures would bypass the limit.
                    tokio::time::sleep(HANDSHAKE_LINGER).await;
                    drop(permit);
                }
            }
        });
    }
}

async fn complete_handshake(shared: &Shared, incoming: Incoming) -> Option<(Connection, Alpn)> {
    let from = incoming.remote_address();
    let id_bytes = incoming.orig_dst_cid().len();
    let connecting = match id_bytes {
        DATA_INITIAL_ID_BYTES => incoming.accept_with(shared.data_server.clone()),
        _ => crate::traffic_threads::enter_if(id_bytes == PUBLISHED_INITIAL_ID_BYTES, || incoming.accept()),
    };
    let connection = match timeout(HANDSHAKE_TIMEOUT, async { connecting?.await }).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => {
            tracing::debug!(%from, me = ?shared.me.id, reason = close_reason::describe(&error), "handshake failed");
            return None;
        }
        Err(_) => return None,
    };
    let data = connection.handshake_data()?.downcast::<quinn::crypto::rustls::HandshakeData>().ok()?;
    let alpn = Alpn::ALL.into_iter().find(|alpn| data.protocol.as_deref() == Some(alpn.name()))?;
    Some((connection, alpn))
}

/// Dispatches a connection by its ALPN protocol.
async fn dispatch(shared: Arc<Shared>, connection: Connection, alpn: Alpn, permit: HandshakePermit) {
    let class = match alpn {
        Alpn::Join | Alpn::Renew => {
            // Hold the handshake permit until the request is served, since unauthenticated clients can use this
            // protocol.
            join::serve(&shared, connection, alpn == Alpn::Renew).await;
            return drop(permit);
        }
        Alpn::Site => {
            super::site::serve(&shared, connection).await;
            return drop(permit);
        }
        Alpn::Control => ConnectionClass::Control,
        Alpn::Bulk => ConnectionClass::Bulk,
        Alpn::Session => ConnectionClass::Session,
        Alpn::Published => ConnectionClass::Published,
        Alpn::Data => ConnectionClass::Data,
    };
    match verify_peer(&shared, &connection) {
        Ok((peer, _)) if peer.id == shared.me.id => connection.close(CLOSE_REFUSED, b"a node cannot connect to itself"),
        Ok((peer, certificate)) => install(&shared, Link::new(connection, peer, class, false, certificate)),
        Err(error) => {
            let cause = error.to_string();
            tracing::info!(from = %connection.remote_address(), cause, "rejected a peer");
            connection.close(CLOSE_REFUSED, cause.as_bytes());
        }
    }
}
