//! A UDP socket that normally polls only for readability.
//!
//! tokio's socket also polls for writability, which causes a useless wakeup for every packet sent. This socket polls
//! for it only after the send buffer has filled up.
#![expect(unsafe_code, reason = "tokio cannot verify that the file descriptor is valid")]

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

#[derive(Debug)]
pub(super) struct Socket {
    state: UdpSocketState,
    read_fd: AsyncFd<UdpSocket>,
    /// Set when a send would block, and cleared once the socket is writable again.
    send_buffer_full: AtomicBool,
}

fn register(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    // SAFETY: a `UdpSocket` keeps its descriptor until it is dropped, and no code gets a mutable reference to it.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest) }?)
}

impl Socket {
    /// Needs a tokio runtime with IO.
    pub(super) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Socket { state, read_fd: register(socket, Interest::READABLE)?, send_buffer_full: AtomicBool::new(false) })
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritePoller { socket: self, write_fd: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let sent = self.state.send(self.read_fd.get_ref().into(), transmit);
        if sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.send_buffer_full.store(true, Ordering::Relaxed);
        }
        sent
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut ready = ready!(self.read_fd.poll_read_ready(context))?;
            let result = ready.try_io(|socket| self.state.recv(socket.get_ref().into(), buffers, meta));
            if let Ok(received) = result {
                // A partial batch has emptied the queue, so another system call would only delay these packets.
                if received.as_ref().is_ok_and(|count| *count < buffers.len().min(quinn::udp::BATCH_SIZE)) {
                    ready.clear_ready();
                }
                return Poll::Ready(received);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.read_fd.get_ref().local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }
}

/// Lets one sender wait for space in the send buffer.
#[derive(Debug)]
struct WritePoller {
    socket: Arc<Socket>,
    /// A duplicate descriptor polled for writability while the send buffer is full.
    write_fd: Option<AsyncFd<UdpSocket>>,
}

impl UdpPoller for WritePoller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.socket.send_buffer_full.load(Ordering::Relaxed) {
            let write_fd = match self.write_fd.take() {
                Some(write_fd) => write_fd,
                None => register(self.socket.read_fd.get_ref().try_clone()?, Interest::WRITABLE)?,
            };
            if write_fd.poll_write_ready(context)?.is_pending() {
                self.write_fd = Some(write_fd);
                return Poll::Pending;
            }
            self.socket.send_buffer_full.store(false, Ordering::Relaxed);
        }
        self.write_fd = None;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "a socket of the host is what this is about")]
    async fn blocked_sender_wakes_when_writable() {
        let socket = Arc::new(Socket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap());
        let mut poller = socket.clone().create_io_poller();
        socket.send_buffer_full.store(true, Ordering::Relaxed);
        poll_fn(|context| poller.as_mut().poll_writable(context)).await.unwrap();
        assert!(!socket.send_buffer_full.load(Ordering::Relaxed));
    }
}
