//! Lets hyper read a message from its start after the direct path has declined it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::Duplex;

/// A stream that first returns bytes that were already read from it.
pub(super) struct Replay {
    received: Bytes,
    stream: Box<dyn Duplex>,
    discards_writes: bool,
    /// hyper rejects a response that arrives before it has written a request.
    awaits_write: bool,
}

impl Replay {
    pub(super) fn of_client(received: &[u8], stream: Box<dyn Duplex>) -> Self {
        Replay { received: Bytes::copy_from_slice(received), stream, discards_writes: false, awaits_write: false }
    }

    /// The machine already has the request, so the one that hyper writes is discarded.
    pub(super) fn of_machine(received: &[u8], stream: Box<dyn Duplex>) -> Self {
        Replay { discards_writes: true, awaits_write: true, ..Replay::of_client(received, stream) }
    }
}

impl AsyncRead for Replay {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.awaits_write {
            // One task reads and writes, and the write wakes it.
            return Poll::Pending;
        }
        if self.received.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }
        let count = self.received.len().min(buffer.remaining());
        buffer.put_slice(&self.received.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Replay {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.discards_writes {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        }
        self.awaits_write = false;
        cx.waker().wake_by_ref();
        Poll::Ready(Ok(parts.iter().map(|part| part.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
