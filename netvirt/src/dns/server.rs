//! DNS servers. The one on a network's gateways forwards external queries unchanged to the host's resolvers. The public
//! one on ingress nodes answers only ACME challenges.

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
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::challenges::ChallengeZone;
use super::queue::ForwardQueue;
use super::resolvers::Resolvers;
use super::sockets::{GatewaySockets, bind};
use super::{DnsTransport, DnsZone, Resolution, servfail};
use crate::limits::{
    ACCEPT_RETRY_DELAY, DNS_CLIENT_QUERIES_MAX, DNS_QUERIES_MAX, DNS_QUERY_BYTES_MAX,
    PUBLIC_DNS_CLIENT_CONNECTIONS_MAX, PUBLIC_DNS_CONNECTIONS_MAX, RESOLVE_TIMEOUT,
};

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

/// Stops the servers of a process without losing a query, when another process serves the same sockets.
#[derive(Debug, Clone, Default)]
pub struct Drain {
    started: CancellationToken,
    work: TaskTracker,
}

impl Drain {
    /// Stops receiving, and waits up to [`RESOLVE_TIMEOUT`] for the queries in progress.
    pub async fn run(&self) {
        self.started.cancel();
        self.work.close();
        let _timed_out = timeout(RESOLVE_TIMEOUT, self.work.wait()).await;
    }
}

enum Zone {
    Network(watch::Receiver<Option<Arc<DnsZone>>>),
    Public(watch::Receiver<Option<ChallengeZone>>),
}

struct Shared {
    zone: Zone,
    /// Rotates the addresses in a network's responses, and paces the public server.
    received: AtomicUsize,
    connections: Arc<Shares<IpAddr>>,
    resolvers: Resolvers,
    queue: ForwardQueue,
    drain: Drain,
}

impl ChallengeServer {
    pub fn start(address: SocketAddr, zone: watch::Receiver<Option<ChallengeZone>>) -> io::Result<Self> {
        let ((udp, tcp), mut tasks) = (bind(address)?, JoinSet::new());
        let connections = Shares::new(PUBLIC_DNS_CONNECTIONS_MAX, PUBLIC_DNS_CLIENT_CONNECTIONS_MAX);
        Shared::new(Zone::Public(zone), connections, Drain::default()).spawn(udp, tcp, &mut tasks)?;
        Ok(ChallengeServer { address, _tasks: tasks })
    }
}

impl Server {
    /// Serves the sockets once the zone is set. Until then, queries wait in them or go to another process.
    pub fn start(sockets: &[Arc<GatewaySockets>], drain: &Drain) -> io::Result<Self> {
        let (zone, mut tasks) = (watch::Sender::default(), JoinSet::new());
        let connections = Shares::new(DNS_QUERIES_MAX, DNS_CLIENT_QUERIES_MAX);
        let shared = Shared::new(Zone::Network(zone.subscribe()), connections, drain.clone());
        for pair in sockets {
            shared.spawn(pair.udp.try_clone()?, pair.tcp.try_clone()?, &mut tasks)?;
        }
        Ok(Server { zone, _tasks: tasks })
    }

    /// Replaces the zone.
    pub fn set_zone(&self, zone: DnsZone) {
        self.zone.send_replace(Some(Arc::new(zone)));
    }
}

impl Shared {
    fn new(zone: Zone, connections: Arc<Shares<IpAddr>>, drain: Drain) -> Arc<Self> {
        let (received, resolvers, queue) = Default::default();
        Arc::new(Shared { zone, received, connections, resolvers, queue, drain })
    }

    fn spawn(
        self: &Arc<Self>,
        udp: std::net::UdpSocket,
        tcp: std::net::TcpListener,
        tasks: &mut JoinSet<()>,
    ) -> io::Result<()> {
        tasks.spawn(self.drain.work.track_future(serve_udp(UdpSocket::from_std(udp)?, self.clone())));
        tasks.spawn(self.drain.work.track_future(serve_tcp(TcpListener::from_std(tcp)?, self.clone())));
        Ok(())
    }

    async fn wait_for_zone(&self) {
        if let Zone::Network(zone) = &self.zone {
            let mut zone = zone.clone();
            let is_set = async { zone.wait_for(Option::is_some).await.is_ok() };
            self.drain.started.run_until_cancelled(is_set).await;
        }
    }

    async fn pace(&self) {
        if matches!(self.zone, Zone::Public(_))
            && self.received.fetch_add(1, Ordering::Relaxed).is_multiple_of(PUBLIC_BATCH)
        {
            sleep(PUBLIC_PAUSE).await;
        }
    }

    fn resolve(&self, client: IpAddr, question: &[u8], transport: DnsTransport) -> Option<Resolution> {
        match &self.zone {
            Zone::Public(zone) => zone.borrow().as_ref()?.answer(question, transport).map(Resolution::Local),
            Zone::Network(zone) => {
                let zone = zone.borrow().clone()?;
                zone.answer(client, question, transport, self.received.fetch_add(1, Ordering::Relaxed))
            }
        }
    }

    /// Returns SERVFAIL if no resolver responds; otherwise the client would retry for half a minute.
    async fn forward(&self, question: &[u8], transport: DnsTransport) -> Option<Vec<u8>> {
        self.resolvers.query(question, transport).await.or_else(|| servfail(question))
    }
}

/// Responds to local names at once, and queues the others. If the queue is full, they are dropped and clients retry.
async fn serve_udp(socket: UdpSocket, shared: Arc<Shared>) {
    let (socket, mut queries) = (Arc::new(socket), JoinSet::new());
    let mut buffer = vec![0; DNS_QUERY_BYTES_MAX];
    shared.wait_for_zone().await;
    // Responses never wait for buffer space, which an unreachable client could occupy. Sending without waiting needs
    // one earlier readiness event.
    let _ = socket.writable().await;
    loop {
        let (length, from) = tokio::select! {
            biased;
            () = shared.drain.started.cancelled() => break,
            Some(_) = queries.join_next() => continue,
            received = socket.recv_from(&mut buffer) => match received {
                Ok(received) => received,
                // This error means that an earlier response could not be delivered.
                Err(_) => continue,
            },
        };
        shared.pace().await;
        match shared.resolve(from.ip(), &buffer[..length], DnsTransport::Udp) {
            None => {}
            Some(Resolution::Local(answer)) => drop(socket.try_send_to(&answer, from)),
            Some(Resolution::Upstream) => {
                let Some(ticket) = shared.queue.enter(from.ip()) else { continue };
                let (socket, shared, question) = (socket.clone(), shared.clone(), buffer[..length].to_vec());
                queries.spawn(async move {
                    let answer = ticket.run(shared.forward(&question, DnsTransport::Udp)).await;
                    if let Some(answer) = answer.unwrap_or_else(|| servfail(&question)) {
                        let _ = socket.try_send_to(&answer, from);
                    }
                });
            }
        }
    }
    while queries.join_next().await.is_some() {}
}

/// Serves TCP connections. At the limit of concurrent connections a new one is closed.
async fn serve_tcp(listener: TcpListener, shared: Arc<Shared>) {
    let mut clients = JoinSet::new();
    shared.wait_for_zone().await;
    loop {
        tokio::select! {
            biased;
            () = shared.drain.started.cancelled() => break,
            Some(_) = clients.join_next() => {}
            received = listener.accept() => match received {
                Ok((stream, from)) => {
                    shared.pace().await;
                    let Some(slot) = shared.connections.try_acquire(&from.ip()) else { continue };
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
    while clients.join_next().await.is_some() {}
}

/// Serves one connection's queries in sequence.
async fn serve_connection(mut stream: TcpStream, slot: Share<IpAddr>, shared: Arc<Shared>) {
    let serve = async {
        loop {
            let question = read_message(&mut stream).await?;
            let answer = match shared.resolve(*slot.owner(), &question, DnsTransport::Tcp) {
                Some(Resolution::Local(answer)) => Some(answer),
                Some(Resolution::Upstream) => shared.forward(&question, DnsTransport::Tcp).await,
                None => None,
            };
            let Some(answer) = answer else { return Ok::<_, io::Error>(()) };
            write_message(&mut stream, &answer).await?;
            if matches!(shared.zone, Zone::Public(_)) {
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
