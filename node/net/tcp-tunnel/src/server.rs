//! The side of the machine's node: accepts TCP connections and assigns them to their QUIC streams.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use fabric::{Digest, Shares};
use netvirt::limits::ACCEPT_RETRY_DELAY;
use netvirt::proxy::ProxyTimeouts;
use parking_lot::Mutex;
use smartnode_runtime::Duplex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use crate::copy::copy;
use crate::handshake::{self, Endpoint, HANDSHAKE_TIMEOUT, Ticket, Tls};
use crate::tunnel::{Side, Tunnel};

/// Limits on unauthenticated connections.
const HANDSHAKES_MAX: usize = 256;
pub(crate) const HANDSHAKES_PER_ADDRESS_MAX: usize = 32;

/// Streams by the hash of their ticket, so that the duration of a lookup reveals no ticket.
type Streams = Arc<Mutex<BTreeMap<Digest, oneshot::Sender<Tls>>>>;

pub struct Server {
    address: SocketAddr,
    streams: Streams,
    listener: Mutex<Option<Listener>>,
}

struct Listener {
    endpoint: Endpoint,
    _task: AbortOnDropHandle<()>,
}

/// Invalidates a ticket when dropped.
struct Registration {
    streams: Streams,
    key: Digest,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.streams.lock().remove(&self.key);
    }
}

impl Server {
    pub fn new(address: SocketAddr) -> Self {
        Server { address, streams: Streams::default(), listener: Mutex::default() }
    }

    /// Opens the port, unless it is open already.
    pub fn listen(&self) -> io::Result<Endpoint> {
        let mut listener = self.listener.lock();
        if let Some(listener) = &*listener {
            return Ok(listener.endpoint.clone());
        }
        let _runtime = fabric::enter_traffic_threads();
        let socket = netvirt::proxy::listen(self.address).map_err(io::Error::other)?;
        let (acceptor, certificate) = handshake::new_acceptor()?;
        let endpoint = Endpoint { address: socket.local_addr()?, certificate };
        let task = tokio::spawn(accept_loop(socket, acceptor, self.streams.clone()));
        *listener = Some(Listener { endpoint: endpoint.clone(), _task: AbortOnDropHandle::new(task) });
        Ok(endpoint)
    }

    /// Copies between an authorized stream and its machine, in a task that inherits the caller's CPU budget. The caller
    /// must drop the handle if the peer abandons the stream.
    pub fn serve(&self, ticket: &Ticket, quic: Box<dyn Duplex>, mut machine: Box<dyn Duplex>) -> AbortOnDropHandle<()> {
        let mut tunnel = Tunnel::new(Side::Server, quic);
        let registration = Registration { streams: self.streams.clone(), key: Digest::of(ticket) };
        self.streams.lock().insert(registration.key, tunnel.start_handshake());
        AbortOnDropHandle::new(netvirt::budget::spawn(async move {
            // Either side may close the connection at any time, so errors are normal.
            let _ = copy(&mut tunnel, &mut *machine, ProxyTimeouts::DEFAULT).await;
            drop(registration);
            // `machine` stays open meanwhile, because it may hold a token that delays a stop of the daemon.
            let _ = timeout(ProxyTimeouts::DEFAULT.half_closed, tunnel.linger()).await;
        }))
    }
}

async fn accept_loop(listener: TcpListener, acceptor: TlsAcceptor, streams: Streams) {
    let slots = Shares::new(HANDSHAKES_MAX, HANDSHAKES_PER_ADDRESS_MAX);
    loop {
        let Ok((socket, from)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Some(slot) = slots.try_acquire(&from.ip()) else { continue };
        let authenticated = timeout(HANDSHAKE_TIMEOUT, authenticate(socket, acceptor.clone(), streams.clone()));
        tokio::spawn(async move {
            if let Ok(Err(error)) = authenticated.await {
                tracing::debug!(%from, %error, "failed to accept a TCP tunnel");
            }
            drop(slot);
        });
    }
}

async fn authenticate(socket: TcpStream, acceptor: TlsAcceptor, streams: Streams) -> io::Result<()> {
    let (mut tls, ticket) = handshake::accept(&acceptor, socket).await?;
    let stream = streams.lock().remove(&Digest::of(&ticket));
    handshake::respond(&mut tls, stream.is_some()).await?;
    if let Some(stream) = stream {
        let _stream_ended = stream.send(tls);
    }
    Ok(())
}
