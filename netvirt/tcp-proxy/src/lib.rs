//! Listens on TCP ports of the host, and copies data between a client and a machine.
//!
//! Half-close is propagated, and a connection lives until both sides have finished. If one side stops reading, its
//! output is still forwarded, so that a server can explain why it rejects an upload.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;

/// Listen backlog per port.
const BACKLOG: u32 = 4_096;
/// Maximum copy buffer size per connection and direction.
const COPY_BUFFER_BYTES_MAX: usize = 64 * 1024;
/// Initial copy buffer size per connection and direction.
const COPY_BYTES_INITIAL: usize = 4 * 1024;
/// After one side has closed its half, the connection is closed when nothing is transferred for this long.
const HALF_CLOSED_IDLE_MAX: Duration = Duration::from_secs(300);
/// How long a write may stall before the connection is closed. While a write is blocked, a disconnect of the other side
/// cannot be detected.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long to keep reading and discarding client data after the machine has closed the connection. Closing earlier
/// would send a TCP reset, which could destroy the response.
pub const LINGER_MAX: Duration = Duration::from_secs(30);

/// Why a port cannot be opened.
#[derive(Debug, Error)]
pub enum ProxyError {
    #[error("port {} is already in use on this host ({})", .0.port(), .0.ip())]
    InUse(SocketAddr),
    /// The address does not belong to this host.
    #[error("address {} is not assigned to this host", .0.ip())]
    NotLocal(SocketAddr),
    /// The user lacks the right to listen there.
    #[error("permission denied to listen on port {} ({})", .0.port(), .0.ip())]
    Denied(SocketAddr),
    #[error("failed to listen on {listen}")]
    Io {
        listen: SocketAddr,
        #[source]
        source: io::Error,
    },
}

/// Listens on a host port, even if its previous listener has only just closed.
pub fn listen(address: SocketAddr) -> Result<TcpListener, ProxyError> {
    try_bind(address).and_then(|socket| socket.listen(BACKLOG)).map_err(|source| listen_error(address, source))
}

/// Like [`listen`], for a socket that is passed to another process.
pub fn bind(address: SocketAddr) -> Result<std::net::TcpListener, ProxyError> {
    listen(address)?.into_std().map_err(|source| listen_error(address, source))
}

/// Whether [`listen`] would succeed. No client can connect during the check.
pub fn is_free(address: SocketAddr) -> bool {
    try_bind(address).is_ok()
}

fn try_bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let (socket, address) = match TcpSocket::new_v6() {
        _ if address.is_ipv4() => (TcpSocket::new_v4()?, address),
        // IPv6 is disabled on this host, so fall back to IPv4.
        Err(_) if address.ip().is_unspecified() => {
            (TcpSocket::new_v4()?, SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port())))
        }
        socket => (socket?, address),
    };
    // Allow binding while old connections are in TIME_WAIT. Binding still fails if another process is listening.
    socket.set_reuseaddr(true)?;
    // Accepted connections inherit TCP keepalive, which frees the slots of clients that have vanished.
    socket.set_keepalive(true)?;
    socket.bind(address)?;
    Ok(socket)
}

pub fn listen_error(address: SocketAddr, source: io::Error) -> ProxyError {
    match source.kind() {
        io::ErrorKind::AddrInUse => ProxyError::InUse(address),
        io::ErrorKind::AddrNotAvailable => ProxyError::NotLocal(address),
        io::ErrorKind::PermissionDenied => ProxyError::Denied(address),
        _ => ProxyError::Io { listen: address, source },
    }
}

/// A TCP connection that ends with a reset unless it was shut down, even if this process is killed.
#[derive(Debug)]
pub struct ResetOnDrop {
    socket: TcpStream,
    /// The kernel reports a reset only once. If a write gets it, later reads see a normal end.
    was_reset: bool,
}

impl ResetOnDrop {
    pub fn new(socket: TcpStream) -> io::Result<Self> {
        socket.set_zero_linger()?;
        Ok(ResetOnDrop { socket, was_reset: false })
    }
}

impl AsyncRead for ResetOnDrop {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let space = buffer.remaining();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        let is_at_end = space > 0 && buffer.remaining() == space;
        Poll::Ready(if is_at_end && self.was_reset { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) })
    }
}

impl AsyncWrite for ResetOnDrop {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.socket).poll_write(cx, bytes));
        self.was_reset |= written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset);
        Poll::Ready(written)
    }
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        setsockopt(&self.socket, sockopt::Linger, &libc::linger { l_onoff: 0, l_linger: 0 })
            .map_err(io::Error::from)?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// Time-outs for a connection that may be dead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProxyTimeouts {
    /// Idle timeout after one side has half-closed.
    pub half_closed: Duration,
    /// How long a write may make no progress.
    pub stalled: Duration,
    /// How long to keep discarding client data after the server has stopped reading and finished its response.
    pub linger: Duration,
}

impl ProxyTimeouts {
    /// Time-outs of forwarded connections.
    pub const DEFAULT: ProxyTimeouts =
        ProxyTimeouts { half_closed: HALF_CLOSED_IDLE_MAX, stalled: WRITE_STALL_TIMEOUT, linger: LINGER_MAX };
}

/// The state of one direction of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HalfState {
    Open,
    /// The sender has finished and all data was delivered.
    Finished,
    /// The receiver has stopped reading.
    ReceiverClosed,
}

/// Copies in both directions until both sides have finished. After a half-close the other side may continue, subject to
/// `timeouts`.
///
/// If one side stops reading, only that direction ends: further data for it is discarded and its response is still
/// forwarded. Client data is drained for a while even after the response, because closing with unread data sends a TCP
/// reset that could destroy the response.
///
/// # Errors
/// If either side fails or times out, both are closed.
pub async fn copy_bidirectional<A, B>(client: A, server: B, timeouts: ProxyTimeouts) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    copy_duplex(client, server, timeouts, ClientReset::EndsInput).await
}

/// Like [`copy_bidirectional`], but a failure never shuts down the other side. Both sides must treat a drop without a
/// shutdown as a reset, as [`ResetOnDrop`] does.
pub async fn copy_with_resets(
    client: impl AsyncRead + AsyncWrite + Unpin,
    server: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    copy_duplex(client, server, ProxyTimeouts::DEFAULT, ClientReset::Forwarded).await
}

/// How the server sees a reset by the client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientReset {
    EndsInput,
    Forwarded,
}

async fn copy_duplex(
    client: impl AsyncRead + AsyncWrite + Unpin,
    server: impl AsyncRead + AsyncWrite + Unpin,
    timeouts: ProxyTimeouts,
    reset: ClientReset,
) -> io::Result<()> {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let (upstream, downstream) = (watch::Sender::new(HalfState::Open), watch::Sender::new(HalfState::Open));
    let upload = async {
        let states = (&upstream, downstream.subscribe());
        let result = copy_one_direction(&mut from_client, &mut to_server, states, timeouts, timeouts.linger).await;
        if reset == ClientReset::EndsInput
            && matches!(&result, Err(error) if error.kind() == io::ErrorKind::ConnectionReset)
        {
            // A client that closes with unread data causes a reset. Try to shut down the server side cleanly, so that
            // it still receives the earlier data, but do not wait for a stalled server.
            let _ = tokio::time::timeout(Duration::ZERO, to_server.shutdown()).await;
        }
        result
    };
    let download = copy_one_direction(
        &mut from_server,
        &mut to_client,
        (&downstream, upstream.subscribe()),
        timeouts,
        Duration::ZERO,
    );
    tokio::try_join!(upload, download).map(|_| ())
}

/// Copies until EOF. If the receiver stops reading, the remaining input is discarded until `linger` after the other
/// direction has finished.
async fn copy_one_direction(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    (own, mut other): (&watch::Sender<HalfState>, watch::Receiver<HalfState>),
    timeouts: ProxyTimeouts,
    linger: Duration,
) -> io::Result<()> {
    if forward(from, to, other.clone(), timeouts).await? {
        own.send_replace(HalfState::Finished);
        return Ok(());
    }
    own.send_replace(HalfState::ReceiverClosed);
    let finished = async {
        let other_state = other.wait_for(|other| *other != HalfState::Open).await.map(|other| *other);
        // If neither side is reading, there is nothing to wait for.
        if matches!(other_state, Ok(HalfState::Finished)) {
            tokio::time::sleep(linger).await;
        }
    };
    let discarding = async {
        let mut buffer = vec![0; COPY_BYTES_INITIAL];
        while from.read(&mut buffer).await? > 0 {}
        Ok::<_, io::Error>(())
    };
    tokio::select! {
        biased;
        () = finished => Ok(()),
        discarded = discarding => discarded,
    }
}

/// Forwards data until EOF. Returns false if the receiver stops reading.
async fn forward(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    mut other: watch::Receiver<HalfState>,
    timeouts: ProxyTimeouts,
) -> io::Result<bool> {
    let mut buffer = vec![0; COPY_BYTES_INITIAL];
    // One registration serves all reads.
    let mut other_ended = pin!(async {
        let _ = other.wait_for(|other| *other != HalfState::Open).await;
    });
    let mut is_half_closed = false;
    loop {
        let read = if is_half_closed {
            tokio::time::timeout(timeouts.half_closed, from.read(&mut buffer)).await??
        } else {
            tokio::select! {
                biased;
                read = from.read(&mut buffer) => read?,
                () = &mut other_ended => {
                    is_half_closed = true;
                    continue;
                }
            }
        };
        if read == 0 {
            // Ignore shutdown errors: all data has already been written.
            let _ = to.shutdown().await;
            return Ok(true);
        }
        let mut left = &buffer[..read];
        while !left.is_empty() {
            let written = tokio::time::timeout(timeouts.stalled, to.write(left)).await;
            match written.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))? {
                Ok(0) | Err(_) => return Ok(false),
                Ok(written) => left = &left[written..],
            }
        }
        if to.flush().await.is_err() {
            return Ok(false);
        }
        if read == buffer.len() && read < COPY_BUFFER_BYTES_MAX {
            buffer.resize(2 * read, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::DuplexStream;

    use super::*;

    fn any_port() -> SocketAddr {
        (Ipv4Addr::LOCALHOST, 0).into()
    }

    /// Returns the client's and the server's end of a proxied connection.
    async fn proxied_pair() -> (TcpStream, DuplexStream) {
        let (listener, (machine, server)) = (listen(any_port()).unwrap(), tokio::io::duplex(1 << 12));
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::spawn(copy_bidirectional(listener.accept().await.unwrap().0, machine, ProxyTimeouts::DEFAULT));
        (client, server)
    }

    #[tokio::test]
    async fn response_arrives_after_client_half_close() {
        let (mut client, mut server) = proxied_pair().await;
        tokio::spawn(async move {
            let mut all = Vec::new();
            server.read_to_end(&mut all).await.unwrap();
            server.write_all(&all).await.unwrap();
        });
        let sent = vec![9; 300_000];
        client.write_all(&sent).await.unwrap();
        client.shutdown().await.unwrap();
        let mut got = Vec::new();
        client.read_to_end(&mut got).await.unwrap();
        assert_eq!(got, sent);
    }

    async fn resetting_pair() -> (TcpStream, ResetOnDrop) {
        let listener = listen(any_port()).unwrap();
        let outer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (outer, ResetOnDrop::new(listener.accept().await.unwrap().0).unwrap())
    }

    #[tokio::test]
    async fn close_and_reset_reach_the_other_side_after_the_data() {
        for (is_client, is_reset) in [(true, true), (true, false), (false, true), (false, false)] {
            let ((client, near), (server, far)) = (resetting_pair().await, resetting_pair().await);
            tokio::spawn(copy_with_resets(near, far));
            let (mut sender, mut receiver) = if is_client { (client, server) } else { (server, client) };
            sender.write_u8(7).await.unwrap();
            if is_reset {
                sender.set_zero_linger().unwrap();
            }
            drop(sender);
            assert_eq!(receiver.read_u8().await.unwrap(), 7);
            let expected = if is_reset { io::ErrorKind::ConnectionReset } else { io::ErrorKind::UnexpectedEof };
            assert_eq!(receiver.read_u8().await.unwrap_err().kind(), expected);
        }
    }

    #[tokio::test]
    async fn port_in_use_fails_until_closed() {
        let first = bind(any_port()).unwrap();
        let address = first.local_addr().unwrap();
        let error = bind(address).unwrap_err();
        assert_eq!(error.to_string(), format!("port {} is already in use on this host (127.0.0.1)", address.port()));
        assert!(!is_free(address));
        drop(first);
        assert!(is_free(address));
        bind(address).unwrap();
        assert!(matches!(bind("192.0.2.1:9".parse().unwrap()), Err(ProxyError::NotLocal(_))));
    }

    #[tokio::test]
    async fn idle_half_closed_connection_times_out() {
        let (near, mut client) = tokio::io::duplex(64);
        let (machine, _silent) = tokio::io::duplex(64);
        client.shutdown().await.unwrap();
        let timeouts = ProxyTimeouts { half_closed: Duration::from_millis(20), ..ProxyTimeouts::DEFAULT };
        let error = copy_bidirectional(near, machine, timeouts).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn stalled_receiver_times_out() {
        let (near, mut client) = tokio::io::duplex(64);
        let (machine, _stalled) = tokio::io::duplex(64);
        let timeouts = ProxyTimeouts { stalled: Duration::from_millis(20), ..ProxyTimeouts::DEFAULT };
        let joined = tokio::spawn(copy_bidirectional(near, machine, timeouts));
        // Fill all buffers, so that the proxy blocks on writing and never reads the client's EOF.
        let flood = tokio::spawn(async move { client.write_all(&vec![0; 4 * COPY_BUFFER_BYTES_MAX]).await });
        assert_eq!(joined.await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(flood.await.unwrap().is_err());
    }

    #[tokio::test]
    async fn uploading_client_receives_the_early_response() {
        for _ in 0..20 {
            let (client, mut server) = proxied_pair().await;
            tokio::spawn(async move {
                server.read_u8().await.unwrap();
                server.write_all(b"too large").await.unwrap();
            });
            let (mut reader, mut writer) = client.into_split();
            let sending = tokio::spawn(async move { writer.write_all(&vec![7; 4 << 20]).await });
            let mut got = Vec::new();
            reader.read_to_end(&mut got).await.unwrap();
            assert_eq!(got, b"too large");
            sending.await.unwrap().unwrap();
        }
    }

    #[tokio::test]
    async fn client_data_arrives_after_the_client_disconnects() {
        let (near, mut client) = tokio::io::duplex(1 << 12);
        let (machine, mut server) = tokio::io::duplex(64);
        client.write_all(&[7; 1_000]).await.unwrap();
        drop(client);
        let joined = tokio::spawn(copy_bidirectional(near, machine, ProxyTimeouts::DEFAULT));
        server.write_all(&[1; 1_000]).await.unwrap();
        let mut got = Vec::new();
        server.read_to_end(&mut got).await.unwrap();
        assert_eq!(got, [7; 1_000]);
        joined.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_client_that_never_stops_sending_is_closed() {
        let (near, mut client) = tokio::io::duplex(64);
        let (machine, server) = tokio::io::duplex(64);
        drop(server);
        let timeouts = ProxyTimeouts { linger: Duration::from_millis(20), ..ProxyTimeouts::DEFAULT };
        let joined = tokio::spawn(copy_bidirectional(near, machine, timeouts));
        while client.write_all(&[0; 64]).await.is_ok() {}
        joined.await.unwrap().unwrap();
    }
}
