//! Connects from this node to machines' TCP ports, preserving the client's address where possible.

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use fabric::MachineId;
use fabric::model::PortKind;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::client::call;
use super::entry::LastStatus;
use super::reply_routing::{FallbackPorts, UdpReplyRules, in_namespace};
use crate::client_ip::{self, LOOPBACK_ADDRESSES, WILDCARD_ADDRESSES};
use crate::limits::{CLIENT_IP_CONNECT_TIMEOUT, CONNECT_TIMEOUT, CONTROL_TIMEOUT};
use crate::protocol::Request;
use crate::supervisor::control::socket_in;
use crate::{Duplex, RuntimeError};

/// The source address that a machine sees.
#[derive(Clone, Copy)]
enum Source {
    /// The kernel's choice, which for a container is the destination itself.
    Local,
    /// One of [`client_ip::NODE_ADDRESSES`].
    Node,
    Client(SocketAddr),
}

pub(super) fn is_external(client: SocketAddr) -> bool {
    !client.ip().to_canonical().is_loopback()
}

/// The addresses at which a client's address can be preserved, in order. A server may listen only on its network address.
fn client_destinations(machine_ips: &[IpAddr], client: SocketAddr) -> Vec<IpAddr> {
    LOOPBACK_ADDRESSES.iter().chain(machine_ips).copied().filter(|ip| ip.is_ipv4() == client.is_ipv4()).collect()
}

fn failure(dialled: &io::Result<TcpStream>) -> Option<io::ErrorKind> {
    dialled.as_ref().err().map(io::Error::kind)
}

fn is_refused(dialled: &io::Result<TcpStream>) -> bool {
    failure(dialled) == Some(io::ErrorKind::ConnectionRefused)
}

/// The network namespaces of a machine and of this process.
#[derive(Debug)]
pub(super) struct Namespaces {
    pub machine: OwnedFd,
    pub host: OwnedFd,
}

/// A running machine to connect to.
#[derive(Debug)]
pub(super) struct Destination {
    pub id: MachineId,
    pub dir: PathBuf,
    pub status: watch::Receiver<LastStatus>,
    pub is_vm: bool,
    pub has_connect_check: bool,
    pub guest_address: Option<IpAddr>,
    /// Without these, each socket is requested from the supervisor.
    pub namespaces: Option<Namespaces>,
    pub fallback_ports: Arc<FallbackPorts>,
    pub udp_rules: Arc<UdpReplyRules>,
}

impl Destination {
    pub(super) async fn connect(
        &self,
        kind: PortKind,
        port: u16,
        client: Option<SocketAddr>,
    ) -> Result<Box<dyn Duplex>, RuntimeError> {
        if kind == PortKind::Udp {
            return self.connect_udp(port, client).await;
        }
        let dialled = match self.preservable(client) {
            Some(client) if !self.fallback_ports.contains(self.id, port) => self.dial_for_client(port, client).await,
            _ if client.is_some_and(is_external) => self.dial_from_network(port).await,
            _ => self.dial_locally(port).await,
        };
        let is_published = kind == PortKind::Proxy || client.is_some();
        self.wrap(dialled, port, if is_published { Purpose::Published } else { Purpose::Other })
    }

    pub(super) async fn connect_from_network(&self, port: u16) -> Result<Box<dyn Duplex>, RuntimeError> {
        self.wrap(self.dial_from_network(port).await, port, Purpose::Other)
    }

    pub(super) async fn connect_ingress(&self, port: u16, from_network: bool) -> Result<Box<dyn Duplex>, RuntimeError> {
        let dialled = if from_network { self.dial_from_network(port).await } else { self.dial_locally(port).await };
        self.wrap(dialled, port, Purpose::Ingress)
    }

    fn wrap(
        &self,
        dialled: io::Result<TcpStream>,
        port: u16,
        purpose: Purpose,
    ) -> Result<Box<dyn Duplex>, RuntimeError> {
        let stream = dialled.map_err(|source| RuntimeError::Connect { id: self.id, port, source })?;
        Ok(Box::new(MachineStream::new(stream, purpose)))
    }

    /// Machines started by an earlier version lack the routing needed to preserve client addresses, and VMs do not
    /// support it.
    pub(super) fn preservable(&self, client: Option<SocketAddr>) -> Option<SocketAddr> {
        let is_prepared = self.status.borrow().line.preserves_client_ip && !self.is_vm;
        client.filter(|_| is_prepared).and_then(client_ip::routable)
    }

    /// Requests a file descriptor from the supervisor.
    pub(super) async fn request(&self, request: Request) -> Result<OwnedFd, RuntimeError> {
        let passed = call(self.id, &self.dir, request, "connect", CONTROL_TIMEOUT).await?;
        passed.ok_or_else(|| RuntimeError::Supervisor {
            id: self.id,
            reason: "the supervisor did not return a socket for connecting to the machine".into(),
        })
    }

    fn addresses(&self) -> Vec<IpAddr> {
        self.status.borrow().line.addresses.clone()
    }

    async fn in_network<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        match &self.namespaces {
            Some(namespaces) => in_namespace(&namespaces.machine, work),
            None => in_namespace(&self.request(Request::Network).await.map_err(io::Error::other)?, work),
        }
    }

    async fn dial_locally(&self, port: u16) -> io::Result<TcpStream> {
        let addresses: Vec<IpAddr> = match self.is_vm {
            true => self.guest_address.into_iter().collect(),
            false => LOOPBACK_ADDRESSES.into_iter().chain(self.addresses()).collect(),
        };
        self.dial_any(&addresses, port, Source::Local).await
    }

    /// Uses a loopback address only if the port is closed at all others.
    async fn dial_from_network(&self, port: u16) -> io::Result<TcpStream> {
        if self.is_vm {
            return self.dial_locally(port).await;
        }
        let dialled = self.dial_as_node(port).await;
        if !is_refused(&dialled) {
            return dialled;
        }
        let local = self.dial_any(&LOOPBACK_ADDRESSES, port, Source::Local).await?;
        // A wildcard listener may have started between the two attempts.
        let again = self.dial_as_node(port).await;
        if is_refused(&again) { Ok(local) } else { again }
    }

    async fn dial_as_node(&self, port: u16) -> io::Result<TcpStream> {
        let [v4, v6] = WILDCARD_ADDRESSES.map(|ip| SocketAddr::new(ip, port));
        let mut first = self.dial(v4, Source::Node).await;
        if !matches!(failure(&first), None | Some(io::ErrorKind::ConnectionRefused | io::ErrorKind::TimedOut)) {
            // The first connection adds the routes, so they do not depend on the supervisor's version.
            self.in_network(client_ip::add_node_routes).await?;
            first = self.dial(v4, Source::Node).await;
        }
        if !is_refused(&first) {
            return first;
        }
        // A timeout means a busy listener. Other errors mean that the machine lacks IPv6 or one of its addresses.
        let second = self.dial(v6, Source::Node).await;
        if matches!(failure(&second), None | Some(io::ErrorKind::TimedOut)) {
            return second;
        }
        self.dial_any(&self.addresses(), port, Source::Node).await.or(first)
    }

    /// Connects with the client's address as the source. If that fails, connects without preserving it.
    async fn dial_for_client(&self, port: u16, client: SocketAddr) -> io::Result<TcpStream> {
        let mut has_timed_out = false;
        for ip in client_destinations(&self.addresses(), client) {
            let dialled = self.dial_as_client(SocketAddr::new(ip, port), client).await;
            let Some(failed) = failure(&dialled) else { return dialled };
            if failed != io::ErrorKind::ConnectionRefused {
                has_timed_out = failed == io::ErrorKind::TimedOut;
                break;
            }
        }
        let dialled = self.dial_from_network(port).await;
        if has_timed_out && dialled.is_ok() {
            self.fallback_ports.add(self.id, port);
        }
        // An FTP server binds its data sockets to the address at which the kernel delivered the control connection.
        if is_refused(&dialled)
            && let Ok(Some(link)) = self.in_network(move || client_ip::port_link_address(client.ip())).await
        {
            return self.dial_as_client(SocketAddr::new(link, port), client).await;
        }
        dialled
    }

    async fn dial_as_client(&self, to: SocketAddr, client: SocketAddr) -> io::Result<TcpStream> {
        let dialled = self.dial(to, Source::Client(client)).await;
        if failure(&dialled) != Some(io::ErrorKind::AddrNotAvailable) {
            return dialled;
        }
        // The client already uses this port for a connection through another node.
        self.dial(to, Source::Client(SocketAddr::new(client.ip(), 0))).await
    }

    /// Tries each address in turn. Returns the first error if all fail.
    async fn dial_any(&self, addresses: &[IpAddr], port: u16, source: Source) -> io::Result<TcpStream> {
        let mut first_error = None;
        for ip in addresses {
            match self.dial(SocketAddr::new(*ip, port), source).await {
                Ok(stream) => return Ok(stream),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| io::ErrorKind::ConnectionRefused.into()))
    }

    async fn dial(&self, to: SocketAddr, source: Source) -> io::Result<TcpStream> {
        let socket = match &self.namespaces {
            Some(Namespaces { machine, host }) => socket_in(machine.as_fd(), host.as_fd(), to.is_ipv6())?,
            None => Box::pin(self.request(Request::Socket { v6: to.is_ipv6() })).await.map_err(io::Error::other)?,
        };
        let socket = TcpSocket::from_std_stream(std::net::TcpStream::from(socket));
        match source {
            Source::Local => {}
            Source::Node => client_ip::bind_as_node(&socket, to.ip())?,
            Source::Client(client) => {
                // The machine may have the same port open on another address.
                socket.set_reuseaddr(true)?;
                client_ip::bind_as(&socket, client)?;
            }
        }
        let limit = if matches!(source, Source::Client(_)) { CLIENT_IP_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
        timeout(limit, socket.connect(to)).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

/// After this time without data, a machine's earlier data has been forwarded, and a reset cannot destroy it.
const SILENCE_MIN: Duration = Duration::from_millis(200);

/// Selects the resets that a [`MachineStream`] reports.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Reports every reset, as the kernel does.
    Published,
    /// Also reports a reset that follows the machine's data, since it may truncate a response without a length.
    Ingress,
    Other,
}

/// A connection to a machine. If the machine closes it with unread data, the kernel resets it. Everything that the
/// machine sent has arrived by then, so the reset is treated as end of stream.
///
/// The exception is a reset after a request that got no response. It tells the ingress that the request was not read.
/// [`Purpose`] adds further exceptions.
struct MachineStream {
    socket: TcpStream,
    purpose: Purpose,
    /// The kernel reports a reset only once. After a write has received it, reads would see a clean end of stream.
    is_write_reset: bool,
    /// Data was written after the last read.
    is_unanswered: bool,
    silent_since: Option<Instant>,
}

impl MachineStream {
    fn new(stream: TcpStream, purpose: Purpose) -> Self {
        // Nagle's algorithm would delay a request body until the headers are acknowledged, which takes up to 40 ms.
        let _ = stream.set_nodelay(true);
        if purpose == Purpose::Published {
            // Dropping the stream without a shutdown passes the client's reset on.
            let _ = stream.set_zero_linger();
        }
        MachineStream { socket: stream, purpose, is_write_reset: false, is_unanswered: false, silent_since: None }
    }

    fn record_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.is_unanswered = true;
        self.is_write_reset |=
            matches!(&written, Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset);
        written
    }

    fn reports_reset(&self) -> bool {
        match self.purpose {
            Purpose::Published => true,
            Purpose::Ingress => !self.is_unanswered || self.has_ignored_request(),
            Purpose::Other => self.has_ignored_request(),
        }
    }

    fn has_ignored_request(&self) -> bool {
        self.is_unanswered && self.silent_since.is_some_and(|at| at.elapsed() >= SILENCE_MIN)
    }
}

impl AsyncRead for MachineStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let remaining = buffer.remaining();
        let Poll::Ready(read) = Pin::new(&mut self.socket).poll_read(cx, buffer) else {
            self.silent_since.get_or_insert_with(Instant::now);
            return Poll::Pending;
        };
        if self.purpose == Purpose::Published && self.is_write_reset && buffer.remaining() == remaining {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let is_reset = read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset);
        let read = if is_reset && !self.reports_reset() { Ok(()) } else { read };
        (self.is_unanswered, self.silent_since) = (false, None);
        Poll::Ready(read)
    }
}

impl AsyncWrite for MachineStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(cx, bytes);
        self.record_write(written)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.purpose == Purpose::Published {
            let _ = setsockopt(&self.socket, sockopt::Linger, &libc::linger { l_onoff: 0, l_linger: 0 });
        }
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(cx, parts);
        self.record_write(written)
    }
    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn client_address_is_preserved_at_destinations_of_its_ip_version() {
        let own: [IpAddr; 2] = ["10.9.0.5".parse().unwrap(), "fd09::5".parse().unwrap()];
        let tried = |client: &str| format!("{:?}", client_destinations(&own, client.parse().unwrap()));
        assert_eq!(tried("192.0.2.7:5000"), "[127.0.0.1, 10.9.0.5]");
        assert_eq!(tried("[2001:db8::7]:5000"), "[::1, fd09::5]");
    }

    #[tokio::test]
    async fn reset_after_a_response_reads_as_end_of_stream() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut stream =
            MachineStream::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), Purpose::Other);
        stream.write_all(&[7; 1_000]).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        server.read_u8().await.unwrap();
        server.write_all(b"enough").await.unwrap();
        drop(server);
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, "enough");
    }

    #[tokio::test]
    async fn reset_after_an_unread_request_is_an_error() {
        for purpose in [Purpose::Published, Purpose::Ingress, Purpose::Other] {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let mut stream = MachineStream::new(socket, purpose);
            stream.write_all(b"request").await.unwrap();
            let (server, _) = listener.accept().await.unwrap();
            server.readable().await.unwrap();
            assert!(timeout(2 * SILENCE_MIN, stream.read_u8()).await.is_err());
            drop(server);
            assert!(stream.read(&mut [0]).await.is_err());
        }
    }

    #[tokio::test]
    async fn connections_to_machines_set_tcp_nodelay() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let stream =
            MachineStream::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), Purpose::Other);
        assert!(stream.socket.nodelay().unwrap());
    }
}
