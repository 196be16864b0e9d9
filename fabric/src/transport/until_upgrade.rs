//! Distinguishes WebSockets from requests in a tunnel to an HTTP server. A stopping daemon waits only for requests.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Requests are not pipelined, so each response starts a new read.
const SWITCHING_PROTOCOLS: &[u8] = b"HTTP/1.1 101 ";

/// A connection to a server that holds a guard until the server switches protocols. Never changes the data.
#[derive(Debug)]
pub struct UntilUpgrade<S, G> {
    server: S,
    guard: Option<G>,
}

impl<S, G> UntilUpgrade<S, G> {
    pub fn new(server: S, guard: Option<G>) -> Self {
        UntilUpgrade { server, guard }
    }
}

impl<S: AsyncRead + Unpin, G: Unpin> AsyncRead for UntilUpgrade<S, G> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let result = Pin::new(&mut self.server).poll_read(cx, buffer);
        if buffer.filled()[start..].starts_with(SWITCHING_PROTOCOLS) {
            drop(self.guard.take());
        }
        result
    }
}

impl<S: AsyncWrite + Unpin, G: Unpin> AsyncWrite for UntilUpgrade<S, G> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.server).poll_write(cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.server).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.server).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn only_an_upgrade_releases_the_guard() {
        let (page, upgrade) = (&b"HTTP/1.1 200 OK\r\n\r\nHTTP/1.1 101 "[..], &b"HTTP/1.1 101 Switching"[..]);
        let mut stream = UntilUpgrade::new(page.chain(upgrade), Some(()));
        for (response, is_held) in [(page, true), (upgrade, false)] {
            assert_eq!(stream.read(&mut [0; 99]).await.unwrap(), response.len());
            assert_eq!(stream.guard.is_some(), is_held);
        }
    }
}
