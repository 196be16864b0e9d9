//! Connects from this node to machines' TCP ports, preserving the client's address where possible.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use fabric::MachineId;
use fabric::model::PortKind;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::client::call;
use super::entry::LastStatus;
use super::reply_routing::{FallbackPorts, UdpReplyRules};
use crate::client_ip;
use crate::limits::{CLIENT_IP_CONNECT_TIMEOUT, CONNECT_TIMEOUT, CONTROL_TIMEOUT};
use crate::protocol::Request;
use crate::supervisor::control::socket_in;
use crate::{Duplex, RuntimeError};

/// Lists the addresses to try, in order. Each is paired with the client's address if that can be used as the source.
fn candidate_addresses(machine_ips: &[IpAddr], client: Option<SocketAddr>) -> Vec<(IpAddr, Option<SocketAddr>)> {
    // A server may listen only on IPv6, or only on its network address.
    let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST), IpAddr::from(Ipv6Addr::LOCALHOST)];
    let with_client = |ip: IpAddr| (ip, client.filter(|client| client.is_ipv4() == ip.is_ipv4()));
    let mut attempts: Vec<_> = loopback.into_iter().chain(machine_ips.iter().copied()).map(with_client).collect();
    attempts.sort_by_key(|(_, with_client)| with_client.is_none());
    attempts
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
    pub is_app_with_tcp_check: bool,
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
        // Machines started by an earlier version lack the routing needed to preserve client addresses, and VMs do not
        // support it.
        let is_prepared = self.status.borrow().line.preserves_client_ip && !self.is_vm;
        let client = client.filter(|_| is_prepared).and_then(client_ip::routable);
        match kind {
            PortKind::Tcp | PortKind::Proxy => self.connect_tcp(kind, port, client).await,
            PortKind::Udp => self.connect_udp(port, client).await,
        }
    }

    /// Requests a file descriptor from the supervisor.
    pub(super) async fn request(&self, request: Request) -> Result<OwnedFd, RuntimeError> {
        let passed = call(self.id, &self.dir, request, "connect", CONTROL_TIMEOUT).await?;
        passed.ok_or_else(|| RuntimeError::Supervisor {
            id: self.id,
            reason: "the supervisor did not return a socket for connecting to the machine".into(),
        })
    }

    async fn connect_tcp(
        &self,
        kind: PortKind,
        port: u16,
        client: Option<SocketAddr>,
    ) -> Result<Box<dyn Duplex>, RuntimeError> {
        let (id, is_published) = (self.id, kind == PortKind::Proxy || client.is_some());
        let client = client.filter(|_| !self.fallback_ports.contains(id, port));
        let mut first_error = None;
        let attempts = match self.is_vm {
            true => self.guest_address.map(|ip| (ip, None)).into_iter().collect(),
            false => candidate_addresses(&self.status.borrow().line.addresses, client),
        };
        for (ip, client) in attempts {
            match self.dial(SocketAddr::new(ip, port), client).await? {
                Ok(stream) => return Ok(Box::new(MachineStream::new(stream, !is_published))),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        let source = first_error.unwrap_or_else(|| io::ErrorKind::ConnectionRefused.into());
        Err(RuntimeError::Connect { id, port, source })
    }

    /// Connects with the client's address as the source. If that fails, connects without preserving it.
    async fn dial(&self, to: SocketAddr, client: Option<SocketAddr>) -> Result<io::Result<TcpStream>, RuntimeError> {
        let Some(client) = client else { return self.dial_as(to, None, CONNECT_TIMEOUT).await };
        let failure = |dialled: &io::Result<TcpStream>| dialled.as_ref().err().map(io::Error::kind);
        let mut dialled = self.dial_as(to, Some(client), CLIENT_IP_CONNECT_TIMEOUT).await?;
        if failure(&dialled) == Some(io::ErrorKind::AddrNotAvailable) {
            // The client already uses this port for a connection through another node.
            let client = SocketAddr::new(client.ip(), 0);
            dialled = self.dial_as(to, Some(client), CLIENT_IP_CONNECT_TIMEOUT).await?;
        }
        let failed = failure(&dialled);
        if matches!(failed, None | Some(io::ErrorKind::ConnectionRefused)) {
            return Ok(dialled);
        }
        let plain = self.dial_as(to, None, CONNECT_TIMEOUT).await?;
        if failed == Some(io::ErrorKind::TimedOut) && plain.is_ok() {
            self.fallback_ports.add(self.id, to.port());
        }
        Ok(plain)
    }

    async fn dial_as(
        &self,
        to: SocketAddr,
        client: Option<SocketAddr>,
        limit: Duration,
    ) -> Result<io::Result<TcpStream>, RuntimeError> {
        let socket = match &self.namespaces {
            Some(Namespaces { machine, host }) => socket_in(machine.as_fd(), host.as_fd(), to.is_ipv6()),
            None => Ok(self.request(Request::Socket { v6: to.is_ipv6() }).await?),
        };
        let socket = socket.map_err(|source| RuntimeError::Connect { id: self.id, port: to.port(), source })?;
        let socket = TcpSocket::from_std_stream(std::net::TcpStream::from(socket));
        if let Some(client) = client {
            // The machine may have the same port open on another address.
            let bound = socket.set_reuseaddr(true).and_then(|()| client_ip::bind_as(&socket, client));
            if let Err(error) = bound {
                return Ok(Err(error));
            }
        }
        let connected = timeout(limit, socket.connect(to)).await;
        Ok(connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())))
    }
}

/// After this time without data, a machine's earlier data has been forwarded, and a reset cannot destroy it.
const SILENCE_MIN: Duration = Duration::from_millis(200);

/// A connection to a machine. If the machine closes it with unread data, the kernel resets it. Everything that the
/// machine sent has arrived by then, so the reset is treated as end of stream.
///
/// The exception is a reset after a request that got no response. It tells the ingress that the request was not read.
struct MachineStream {
    socket: TcpStream,
    /// False for a published port.
    reports_resets: bool,
    /// Data was written after the last read.
    is_unanswered: bool,
    silent_since: Option<Instant>,
}

impl MachineStream {
    fn new(stream: TcpStream, reports_resets: bool) -> Self {
        // Nagle's algorithm would delay a request body until the headers are acknowledged, which takes up to 40 ms.
        let _ = stream.set_nodelay(true);
        MachineStream { socket: stream, reports_resets, is_unanswered: false, silent_since: None }
    }

    fn has_ignored_request(&self) -> bool {
        self.reports_resets && self.is_unanswered && self.silent_since.is_some_and(|at| at.elapsed() >= SILENCE_MIN)
    }
}

impl AsyncRead for MachineStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Poll::Ready(read) = Pin::new(&mut self.socket).poll_read(cx, buffer) else {
            self.silent_since.get_or_insert_with(Instant::now);
            return Poll::Pending;
        };
        let is_reset = read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset);
        let read = if is_reset && !self.has_ignored_request() { Ok(()) } else { read };
        (self.is_unanswered, self.silent_since) = (false, None);
        Poll::Ready(read)
    }
}

impl AsyncWrite for MachineStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.is_unanswered = true;
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.is_unanswered = true;
        Pin::new(&mut self.socket).poll_write_vectored(cx, parts)
    }
    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn addresses_that_preserve_the_client_are_tried_first() {
        let own: [IpAddr; 2] = ["10.9.0.5".parse().unwrap(), "fd09::5".parse().unwrap()];
        let tried = |client: Option<&str>| {
            let attempts = candidate_addresses(&own, client.map(|client| client.parse().unwrap()));
            let labels =
                attempts.iter().map(|(ip, client)| if client.is_some() { format!("{ip}!") } else { ip.to_string() });
            labels.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(tried(None), "127.0.0.1 ::1 10.9.0.5 fd09::5");
        assert_eq!(tried(Some("192.0.2.7:5000")), "127.0.0.1! 10.9.0.5! ::1 fd09::5");
        assert_eq!(tried(Some("[2001:db8::7]:5000")), "::1! fd09::5! 127.0.0.1 10.9.0.5");
    }

    #[tokio::test]
    async fn reset_after_a_response_reads_as_end_of_stream() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut stream = MachineStream::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), true);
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
    async fn reset_after_an_unread_request_is_an_error_except_at_published_ports() {
        for reports_resets in [true, false] {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let mut stream = MachineStream::new(socket, reports_resets);
            stream.write_all(b"request").await.unwrap();
            let (server, _) = listener.accept().await.unwrap();
            server.readable().await.unwrap();
            assert!(timeout(2 * SILENCE_MIN, stream.read_u8()).await.is_err());
            drop(server);
            assert_eq!(stream.read(&mut [0]).await.is_err(), reports_resets);
        }
    }

    #[tokio::test]
    async fn connections_to_machines_set_tcp_nodelay() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let stream = MachineStream::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), false);
        assert!(stream.socket.nodelay().unwrap());
    }
}
