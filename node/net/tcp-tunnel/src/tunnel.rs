//! One end of a connection, which can switch from the QUIC stream to TCP between any two bytes.

use std::io::{self, IoSlice, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use smartnode_runtime::Duplex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::oneshot;
use tokio_rustls::TlsStream;

use crate::handshake::Tls;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Client,
    Server,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Output {
    Quic,
    /// Shut down before the switch. The peer gets no offset, and reads the QUIC stream to its end.
    Finished,
    Tcp,
}

/// Only one task at a time may use it, since a read can also write.
pub(crate) struct Tunnel {
    side: Side,
    quic: Box<dyn Duplex>,
    /// Bytes on the QUIC stream.
    sent: u64,
    received: u64,
    /// Delivers the authenticated TCP connection.
    handshake: Option<oneshot::Receiver<Tls>>,
    tls: Option<Tls>,
    output: Output,
    has_unflushed_offset: bool,
    /// The peer's final value of `sent`, as far as it has arrived.
    peer_offset: [u8; 8],
    peer_offset_bytes: usize,
    /// Reported after the data that preceded it.
    tcp_error: Option<io::ErrorKind>,
}

impl Tunnel {
    pub(crate) fn new(side: Side, quic: Box<dyn Duplex>) -> Self {
        Tunnel {
            side,
            quic,
            sent: 0,
            received: 0,
            handshake: None,
            tls: None,
            output: Output::Quic,
            has_unflushed_offset: false,
            peer_offset: [0; 8],
            peer_offset_bytes: 0,
            tcp_error: None,
        }
    }

    pub(crate) fn can_start_handshake(&self) -> bool {
        self.output == Output::Quic && self.handshake.is_none()
    }

    pub(crate) fn start_handshake(&mut self) -> oneshot::Sender<Tls> {
        let (sender, receiver) = oneshot::channel();
        self.handshake = Some(receiver);
        sender
    }

    pub(crate) fn quic_bytes(&self) -> u64 {
        self.sent + self.received
    }

    pub(crate) fn writes_to_tcp(&self) -> bool {
        self.output == Output::Tcp
    }

    fn peer_offset(&self) -> Option<u64> {
        (self.peer_offset_bytes == self.peer_offset.len()).then(|| u64::from_le_bytes(self.peer_offset))
    }

    fn reads_from_tcp(&self) -> bool {
        self.peer_offset() == Some(self.received)
    }

    /// Whether the QUIC stream has ended after its last data, which revokes the TCP connection.
    pub(crate) fn is_revoked(&mut self, cx: &mut Context<'_>) -> bool {
        self.reads_from_tcp() && Pin::new(&mut *self.quic).poll_read(cx, &mut ReadBuf::new(&mut [0])).is_ready()
    }

    fn check_handshake(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(Poll::Ready(tls)) = self.handshake.as_mut().map(|it| Pin::new(it).poll(cx)) else { return Ok(()) };
        (self.handshake, self.tls) = (None, tls.ok());
        if let Some(tls) = &mut self.tls {
            tls.get_mut().0.set_authenticated();
            // A read that is already waiting has not polled the new connection.
            cx.waker().wake_by_ref();
        }
        if self.side == Side::Client { self.switch_output() } else { Ok(()) }
    }

    fn switch_output(&mut self) -> io::Result<()> {
        let (Some(tls), Output::Quic) = (self.tls.as_deref_mut(), self.output) else { return Ok(()) };
        (self.output, self.has_unflushed_offset) = (Output::Tcp, true);
        let mut writer = match tls {
            TlsStream::Client(tls) => tls.get_mut().1.writer(),
            TlsStream::Server(tls) => tls.get_mut().1.writer(),
        };
        writer.write_all(&self.sent.to_le_bytes())
    }

    fn read_peer_offset(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.tls.is_some() && self.peer_offset().is_none() {
            let mut bytes = self.peer_offset;
            let mut rest = ReadBuf::new(&mut bytes[self.peer_offset_bytes..]);
            if self.poll_read_tcp(cx, &mut rest).is_pending() {
                break;
            }
            if rest.filled().is_empty() {
                match self.side {
                    Side::Client => self.tcp_error = Some(io::ErrorKind::ConnectionReset),
                    // The client has abandoned the attempt, and continues on QUIC.
                    Side::Server => (self.tls, self.tcp_error) = (None, None),
                }
                break;
            }
            self.peer_offset_bytes += rest.filled().len();
            self.peer_offset = bytes;
        }
        if self.peer_offset().is_some() { self.switch_output() } else { Ok(()) }
    }

    /// Returns all records that have arrived, so that the caller forwards them with one system call.
    fn poll_read_tcp(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (tls, start) = (self.tls.as_deref_mut().ok_or(io::ErrorKind::NotConnected)?, buffer.remaining());
        while self.tcp_error.is_none() && buffer.remaining() > 0 {
            let space = buffer.remaining();
            match Pin::new(&mut *tls).poll_read(cx, buffer).map_err(|error| error.kind()) {
                Poll::Pending if space == start => return Poll::Pending,
                // The peer closed the connection without a shutdown.
                Poll::Ready(Err(io::ErrorKind::UnexpectedEof)) => self.tcp_error = Some(io::ErrorKind::ConnectionReset),
                Poll::Ready(Err(kind)) => self.tcp_error = Some(kind),
                _ if buffer.remaining() == space => break,
                _ => {}
            }
        }
        Poll::Ready(self.tcp_error.filter(|_| buffer.remaining() == start).map_or(Ok(()), |kind| Err(kind.into())))
    }

    fn poll_read_quic(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let space = buffer.remaining();
        if Pin::new(&mut *self.quic).poll_read(cx, buffer)?.is_pending() {
            return self.tcp_error.map_or(Poll::Pending, |kind| Poll::Ready(Err(kind.into())));
        }
        self.received += (space - buffer.remaining()) as u64;
        let is_at_end = space > 0 && buffer.remaining() == space;
        match self.peer_offset() {
            Some(offset) if is_at_end || self.received > offset => {
                Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
            }
            // The end of the stream may have overtaken the client's offset and last data.
            None if is_at_end && self.side == Side::Server && self.tls.is_some() => Poll::Pending,
            _ => Poll::Ready(Ok(())),
        }
    }

    fn writer(&mut self) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        match (self.tls.as_deref_mut(), self.output) {
            (Some(tls), Output::Tcp) => Pin::new(tls),
            _ => Pin::new(&mut *self.quic),
        }
    }

    /// The client may have switched already. Closing its TCP connection could overtake the data on the QUIC stream.
    async fn reset_quic(self) {
        drop(self.quic);
        let tls = match self.handshake {
            Some(handshake) => handshake.await.ok(),
            None => self.tls,
        };
        if let Some(mut tls) = tls {
            let socket = tls.get_mut().0;
            socket.set_authenticated();
            let _closed = tokio::io::copy(socket, &mut tokio::io::sink()).await;
        }
    }

    /// Waits until the client closes the QUIC stream. An earlier end of that stream could overtake the last data.
    pub(crate) async fn linger(mut self) {
        if self.output == Output::Quic {
            return self.reset_quic().await;
        }
        let (Some(tls), Output::Tcp, None) = (&mut self.tls, self.output, self.tcp_error) else { return };
        let (mut tcp_sink, mut quic_sink) = (tokio::io::sink(), tokio::io::sink());
        let discard = async {
            tls.flush().await?;
            // Unless TLS was shut down first, the client reads this as a reset.
            let socket = tls.get_mut().0;
            let _already_closed = socket.shutdown().await;
            tokio::io::copy(socket, &mut tcp_sink).await
        };
        tokio::select! {
            biased;
            _ = tokio::io::copy(&mut self.quic, &mut quic_sink) => {}
            Err(_) = discard => {}
        }
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.peer_offset().is_none() {
            self.check_handshake(cx)?;
            self.read_peer_offset(cx)?;
        }
        if self.has_unflushed_offset {
            self.has_unflushed_offset = self.writer().poll_flush(cx).is_pending();
        }
        if self.reads_from_tcp() { self.poll_read_tcp(cx, buffer) } else { self.poll_read_quic(cx, buffer) }
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_handshake(cx)?;
        let written = ready!(self.writer().poll_write_vectored(cx, parts))?;
        if self.output == Output::Quic {
            self.sent += written as u64;
        }
        Poll::Ready(Ok(written))
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.output == Output::Quic {
            self.output = Output::Finished;
        }
        if self.side == Side::Client {
            self.handshake = None;
        }
        self.writer().poll_shutdown(cx)
    }
}
