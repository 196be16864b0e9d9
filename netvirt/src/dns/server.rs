//! DNS servers. The one on a network's gateways forwards external queries unchanged to the host's resolvers. The public
//! one on ingress nodes answers only ACME challenges.
#![expect(clippy::disallowed_methods, reason = "real sockets, which the simulator does not use")]

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fabric::{Share, Shares};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::challenges::ChallengeZone;
use super::resolvers::{PORT, Resolvers};
use super::{DnsTransport, DnsZone, Resolution, servfail};
use crate::limits::{
    ACCEPT_RETRY_DELAY, DNS_CLIENT_QUERIES_MAX, DNS_QUERIES_MAX, DNS_QUERY_BYTES_MAX, RESOLVE_TIMEOUT,
};
use crate::netns::Netns;

/// The public server pauses after this many datagrams or connections, so that a flood cannot occupy a thread.
const PUBLIC_BATCH: usize = 16;
const PUBLIC_PAUSE: Duration = Duration::from_millis(1);
/// The pause between queries on one connection, which keeps all connections together below the rate of datagrams.
const PUBLIC_TCP_PAUSE: Duration = Duration::from_millis(50);

/// A network's DNS server, which stops when dropped.
#[derive(Debug)]
pub struct Server {
    zone: watch::Sender<Option<Arc<DnsZone>>>,
    _tasks: JoinSet<()>,
}

/// The public DNS server at one address, which stops when dropped.
#[derive(Debug)]
pub struct ChallengeServer {
    pub address: SocketAddr,
    _tasks: JoinSet<()>,
}

enum Shared {
    Network { zone: watch::Receiver<Option<Arc<DnsZone>>>, rotation: AtomicUsize, resolvers: Resolvers },
    Public { zone: watch::Receiver<Option<ChallengeZone>>, received: AtomicUsize },
}

fn bind(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let (udp, tcp) = (std::net::UdpSocket::bind(address)?, std::net::TcpListener::bind(address)?);
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;
    Ok((UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?))
}

impl ChallengeServer {
    pub fn start(address: SocketAddr, zone: watch::Receiver<Option<ChallengeZone>>) -> io::Result<Self> {
        let ((udp, tcp), mut tasks) = (bind(address)?, JoinSet::new());
        let shared = Arc::new(Shared::Public { zone, received: AtomicUsize::new(0) });
        tasks.spawn(serve_udp(udp, shared.clone()));
        tasks.spawn(serve_tcp(tcp, shared));
        Ok(ChallengeServer { address, _tasks: tasks })
    }
}

impl Server {
    /// Listens at these addresses of a network namespace.
    pub fn start(namespace: &Netns, addresses: &[IpAddr]) -> io::Result<Self> {
        let zone = watch::Sender::default();
        let resolvers = Resolvers::default();
        let shared = Arc::new(Shared::Network { zone: zone.subscribe(), rotation: AtomicUsize::new(0), resolvers });
        let mut tasks = JoinSet::new();
        for address in addresses {
            let (udp, tcp) = namespace.within(|| bind(SocketAddr::new(*address, PORT)))?;
            tasks.spawn(serve_udp(udp, shared.clone()));
            tasks.spawn(serve_tcp(tcp, shared.clone()));
        }
        Ok(Server { zone, _tasks: tasks })
    }

    /// Replaces the zone.
    pub fn set_zone(&self, zone: DnsZone) {
        self.zone.send_replace(Some(Arc::new(zone)));
    }
}

impl Shared {
    async fn pace(&self) {
        if let Shared::Public { received, .. } = self
            && received.fetch_add(1, Ordering::Relaxed).is_multiple_of(PUBLIC_BATCH)
        {
            sleep(PUBLIC_PAUSE).await;
        }
    }

    async fn answer(&self, client: IpAddr, question: &[u8], transport: DnsTransport) -> Option<Vec<u8>> {
        let (zone, rotation, resolvers) = match self {
            Shared::Network { zone, rotation, resolvers } => (zone, rotation, resolvers),
            Shared::Public { zone, .. } => return zone.borrow().as_ref()?.answer(question, transport),
        };
        // Stay silent until the zone is set, since clients would trust a negative response.
        let zone = zone.borrow().clone();
        let (zone, rotation) = (zone?, rotation.fetch_add(1, Ordering::Relaxed));
        match zone.answer(client, question, transport, rotation)? {
            Resolution::Local(answer) => Some(answer),
            // Return SERVFAIL if no resolver responds; otherwise the client would retry for half a minute.
            Resolution::Upstream => resolvers.query(question, transport).await.or_else(|| servfail(question)),
        }
    }
}

/// Limits concurrent queries in total and per machine, so that one machine cannot starve others.
fn client_slots() -> Arc<Shares<IpAddr>> {
    Shares::new(DNS_QUERIES_MAX, DNS_CLIENT_QUERIES_MAX)
}

/// Serves UDP queries. At the concurrency limit they are dropped, and clients retry.
async fn serve_udp(socket: UdpSocket, shared: Arc<Shared>) {
    let (socket, mut queries, slots) = (Arc::new(socket), JoinSet::new(), client_slots());
    let mut buffer = vec![0; DNS_QUERY_BYTES_MAX];
    loop {
        let (length, from) = tokio::select! {
            biased;
            Some(_) = queries.join_next() => continue,
            received = socket.recv_from(&mut buffer) => match received {
                Ok(received) => received,
                // This error means that an earlier response could not be delivered.
                Err(_) => continue,
            },
        };
        shared.pace().await;
        let Some(slot) = slots.try_acquire(&from.ip()) else { continue };
        let (socket, shared, question) = (socket.clone(), shared.clone(), buffer[..length].to_vec());
        queries.spawn(async move {
            let _slot = slot;
            if let Some(answer) = shared.answer(from.ip(), &question, DnsTransport::Udp).await {
                let _ = socket.send_to(&answer, from).await;
            }
        });
    }
}

/// Serves TCP connections. At the limit of concurrent connections a new one is closed.
async fn serve_tcp(listener: TcpListener, shared: Arc<Shared>) {
    let (mut clients, slots) = (JoinSet::new(), client_slots());
    loop {
        tokio::select! {
            biased;
            Some(_) = clients.join_next() => {}
            received = listener.accept() => match received {
                Ok((stream, from)) => {
                    shared.pace().await;
                    let Some(slot) = slots.try_acquire(&from.ip()) else { continue };
                    let _ = stream.set_nodelay(true);
                    clients.spawn(serve_connection(stream, slot, shared.clone()));
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to accept a DNS connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
        }
    }
}

/// Serves one connection's queries in sequence.
async fn serve_connection(mut stream: TcpStream, slot: Share<IpAddr>, shared: Arc<Shared>) {
    let serve = async {
        loop {
            let question = read_message(&mut stream).await?;
            let Some(answer) = shared.answer(*slot.owner(), &question, DnsTransport::Tcp).await else {
                return Ok::<_, io::Error>(());
            };
            write_message(&mut stream, &answer).await?;
            if matches!(*shared, Shared::Public { .. }) {
                sleep(PUBLIC_TCP_PAUSE).await;
            }
        }
    };
    // Ignore the result, since either side may close at any time. One timeout covers the whole connection, because
    // clients send only a few queries on it.
    let _result = timeout(RESOLVE_TIMEOUT * 4, serve).await;
}

/// Reads a length-prefixed message (RFC 1035, 4.2.2).
pub(super) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(super) async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}
