//! Wraps an upstream connection so that a response can still be read after a write fails.
//!
//! A server that rejects an upload may respond and close the connection without reading the rest. Without this wrapper,
//! hyper would stop at the first failed write and drop that response.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// After a write error, discards further writes until the read side reaches EOF.
#[derive(Debug)]
pub(crate) struct EarlyResponseStream<S> {
    stream: S,
    write_failed: bool,
    read_done: bool,
}

impl<S> EarlyResponseStream<S> {
    pub(crate) fn new(stream: S) -> Self {
        EarlyResponseStream { stream, write_failed: false, read_done: false }
    }

    /// Reports a failed write of `bytes` bytes as successful while there is still data to read.
    fn mask_error(&mut self, written: io::Result<usize>, bytes: usize) -> io::Result<usize> {
        self.write_failed |= written.is_err();
        if self.write_failed && !self.read_done { Ok(bytes) } else { written }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for EarlyResponseStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        self.read_done |= read.is_err() || (buffer.filled().len() == before && buffer.remaining() > 0);
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for EarlyResponseStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.write_failed && !self.read_done {
            return Poll::Ready(Ok(bytes.len()));
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes));
        Poll::Ready(self.mask_error(written, bytes.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes = parts.iter().map(|part| part.len()).sum();
        if self.write_failed && !self.read_done {
            return Poll::Ready(Ok(bytes));
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts));
        Poll::Ready(self.mask_error(written, bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.write_failed {
            return Poll::Ready(Ok(()));
        }
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        Poll::Ready(self.mask_error(flushed.map(|()| 0), 0).map(drop))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn response_is_readable_after_write_fails() {
        let (near, mut far) = tokio::io::duplex(64);
        far.write_all(b"enough").await.unwrap();
        drop(far);
        let mut stream = EarlyResponseStream::new(near);
        for _ in 0..3 {
            stream.write_all(&[7; 100]).await.unwrap();
        }
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, "enough");
        assert_eq!(stream.write_all(b"more").await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
