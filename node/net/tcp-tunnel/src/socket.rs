//! The TCP connection underneath TLS.

use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

use crate::buffer::Buffer;

/// The most data that a peer may send before it is authenticated.
const HANDSHAKE_BYTES_MAX: usize = 16 * 1024;
/// Consecutive retransmissions after which the path counts as blocked. They take 13 s, just over QUIC's idle timeout.
/// `TCP_USER_TIMEOUT` is not used because it also closes a connection whose reader has only paused.
const RETRANSMISSIONS_MAX: u8 = 6;
const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_IDLE_SECS: u32 = 5;
const KEEPALIVE_INTERVAL_SECS: u32 = 2;
const KEEPALIVE_PROBES: u32 = 5;

/// Buffers its input, because rustls reads 4 KiB at a time, and fails if packets no longer arrive.
pub(crate) struct Socket {
    stream: TcpStream,
    input: Buffer,
    /// `None` once the peer is authenticated.
    handshake_bytes_left: Option<usize>,
    /// Runs from a write until the peer has acknowledged everything.
    path_check: Option<Pin<Box<Sleep>>>,
}

impl Socket {
    pub(crate) fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        setsockopt(&stream, sockopt::KeepAlive, &true)?;
        setsockopt(&stream, sockopt::TcpKeepIdle, &KEEPALIVE_IDLE_SECS)?;
        setsockopt(&stream, sockopt::TcpKeepInterval, &KEEPALIVE_INTERVAL_SECS)?;
        setsockopt(&stream, sockopt::TcpKeepCount, &KEEPALIVE_PROBES)?;
        Ok(Socket {
            stream,
            input: Buffer::default(),
            handshake_bytes_left: Some(HANDSHAKE_BYTES_MAX),
            path_check: None,
        })
    }

    pub(crate) fn set_authenticated(&mut self) {
        self.handshake_bytes_left = None;
    }

    pub(crate) fn round_trip(&self) -> io::Result<Duration> {
        Ok(Duration::from_micros(tcp_info(&self.stream)?.tcpi_rtt.into()))
    }

    /// Resolves only with an error, and then on every call.
    fn poll_blocked<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        while let Some(timer) = &mut self.path_check {
            ready!(timer.as_mut().poll(cx));
            let info = tcp_info(&self.stream)?;
            if info.tcpi_retransmits.max(info.tcpi_probes) >= RETRANSMISSIONS_MAX {
                // The caller may retry the request, so it must not arrive later.
                self.stream.set_zero_linger()?;
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            let is_waiting = info.tcpi_unacked > 0 || info.tcpi_backoff > 0 || info.tcpi_probes > 0;
            self.path_check = is_waiting.then(|| Box::pin(sleep(PATH_CHECK_INTERVAL)));
        }
        Poll::Pending
    }
}

#[expect(unsafe_code, reason = "nix has no wrapper for TCP_INFO")]
fn tcp_info(stream: &TcpStream) -> io::Result<libc::tcp_info> {
    // SAFETY: the struct contains only integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let (fd, mut length) = (stream.as_raw_fd(), size_of_val(&info) as libc::socklen_t);
    // SAFETY: the kernel writes at most `length` bytes to `info`.
    let status =
        unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length) };
    if status == 0 { Ok(info) } else { Err(io::Error::last_os_error()) }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.input.data().is_empty() && this.input.poll_fill(cx, &mut this.stream)?.is_pending() {
            return this.poll_blocked(cx);
        }
        let count = this.input.data().len().min(buffer.remaining());
        if let Some(left) = &mut this.handshake_bytes_left {
            *left = left.checked_sub(count).ok_or_else(|| io::Error::other("the handshake is too large"))?;
        }
        buffer.put_slice(&this.input.data()[..count]);
        this.input.consume(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.path_check.is_none() {
            self.path_check = Some(Box::pin(sleep(PATH_CHECK_INTERVAL)));
            // A read that is already waiting has not polled this timer.
            let _ = self.poll_blocked::<()>(cx)?;
        }
        let written = match parts {
            // `send` is cheaper than `writev`.
            [part] => Pin::new(&mut self.stream).poll_write(cx, part),
            _ => Pin::new(&mut self.stream).poll_write_vectored(cx, parts),
        };
        if written.is_ready() { written } else { self.poll_blocked(cx) }
    }
    fn is_write_vectored(&self) -> bool {
        true
    }
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
