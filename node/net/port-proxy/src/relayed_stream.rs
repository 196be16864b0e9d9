//! A connection to a machine on another node, on its way between the proxy and the daemon.

use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, send, setsockopt, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// The send buffer of a socket that serves image layers. With the default, a download waits for the other process
/// after every 200 KiB.
const HANDED_OVER_BUFFER_BYTES: usize = 1 << 20;

/// Unix sockets have no reset, so a shutdown means the end of the data, and a close means failure. Otherwise a
/// truncated response without a length would appear complete.
pub struct RelayedStream {
    pub(crate) socket: UnixStream,
    is_shut_down: bool,
    /// Delays the daemon's stop while one of its own servers has the stream.
    _in_flight: Option<TaskTrackerToken>,
}

impl RelayedStream {
    pub(crate) fn new(socket: UnixStream) -> Self {
        RelayedStream { socket, is_shut_down: false, _in_flight: None }
    }

    /// Moves a socket to `runtime`, so that its data does not wake the threads that carry the traffic of machines.
    pub(crate) fn hand_over(
        socket: UnixStream,
        runtime: &Handle,
        in_flight: Option<TaskTrackerToken>,
    ) -> io::Result<Self> {
        // Without CAP_NET_ADMIN, the default stays.
        let _ = setsockopt(&socket, sockopt::SndBufForce, &HANDED_OVER_BUFFER_BYTES);
        let _runtime = runtime.enter();
        Ok(RelayedStream {
            socket: UnixStream::from_std(socket.into_std()?)?,
            is_shut_down: false,
            _in_flight: in_flight,
        })
    }

    fn is_aborted(&self) -> bool {
        !self.is_shut_down && send(self.socket.as_raw_fd(), &[], MsgFlags::MSG_NOSIGNAL) == Err(Errno::EPIPE)
    }
}

impl AsyncRead for RelayedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let space = buffer.remaining();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        let is_at_end = space > 0 && buffer.remaining() == space;
        Poll::Ready(if is_at_end && self.is_aborted() { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) })
    }
}

impl AsyncWrite for RelayedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, parts)
    }
    fn is_write_vectored(&self) -> bool {
        true
    }
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_shut_down = true;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn shutdown_ends_the_data_and_close_is_a_reset() {
        let (near, mut far) = UnixStream::pair().unwrap();
        let (mut near, mut received) = (RelayedStream::new(near), Vec::new());
        far.write_all(b"data").await.unwrap();
        far.shutdown().await.unwrap();
        assert_eq!(near.read_to_end(&mut received).await.unwrap(), 4);
        drop(far);
        assert_eq!(near.read_to_end(&mut received).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
}
