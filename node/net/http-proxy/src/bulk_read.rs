//! Reads uploads over TLS in large pieces.
//!
//! rustls reads 4 KiB from the socket at a time and returns one record. Each record would then take its own wake-up and
//! its own write to the machine. Connections with small requests pay nothing for these wrappers, not even a buffer.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use crate::limits::{BULK_READ_BYTES_MIN, READ_AHEAD_BYTES};

/// Goes below TLS. After a read that fills the caller's buffer, it reads ahead until the socket is empty.
pub(crate) struct ReadAhead<S> {
    stream: S,
    is_bulk: bool,
    /// Freed when the socket is empty.
    unread: BytesMut,
}

impl<S> ReadAhead<S> {
    pub(crate) fn new(stream: S) -> Self {
        ReadAhead { stream, is_bulk: false, unread: BytesMut::new() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let ReadAhead { stream, is_bulk, unread } = self.get_mut();
        if !*is_bulk {
            ready!(Pin::new(stream).poll_read(cx, buffer))?;
            *is_bulk = buffer.remaining() == 0;
            return Poll::Ready(Ok(()));
        }
        if unread.is_empty() {
            unread.reserve(READ_AHEAD_BYTES);
            if pin!(stream.read_buf(unread)).poll(cx)?.is_pending() {
                (*is_bulk, *unread) = (false, BytesMut::new());
                return Poll::Pending;
            }
        }
        let length = unread.len().min(buffer.remaining());
        buffer.put_slice(&unread[..length]);
        unread.advance(length);
        Poll::Ready(Ok(()))
    }
}

/// Goes above TLS. After a large record, it adds those that have already arrived.
pub(crate) struct JoinedRecords<S> {
    stream: S,
    /// Reported after the bytes that preceded it.
    error: Option<io::Error>,
}

impl<S> JoinedRecords<S> {
    pub(crate) fn new(stream: S) -> Self {
        JoinedRecords { stream, error: None }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for JoinedRecords<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let JoinedRecords { stream, error } = self.get_mut();
        error.take().map_or(Ok(()), Err)?;
        let space = buffer.remaining();
        ready!(Pin::new(&mut *stream).poll_read(cx, buffer))?;
        let is_bulk = space - buffer.remaining() >= BULK_READ_BYTES_MIN;
        while is_bulk && let space @ 1.. = buffer.remaining() {
            if let Poll::Ready(Err(failed)) = Pin::new(&mut *stream).poll_read(cx, buffer) {
                *error = Some(failed);
            }
            if buffer.remaining() == space || error.is_some() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

macro_rules! forward_writes {
    ($wrapper:ident) => {
        impl<S: AsyncWrite + Unpin> AsyncWrite for $wrapper<S> {
            fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
                Pin::new(&mut self.stream).poll_write(cx, bytes)
            }
            fn poll_write_vectored(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                parts: &[IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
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
    };
}

forward_writes!(ReadAhead);
forward_writes!(JoinedRecords);

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::{FutureExt, stream};
    use tokio::io::{AsyncWriteExt, duplex};
    use tokio_util::io::StreamReader;

    use super::*;

    #[tokio::test]
    async fn read_ahead_keeps_the_bytes_and_frees_its_buffer_when_idle() {
        let sent: Vec<u8> = (0..3 * READ_AHEAD_BYTES + 5).map(|at| (at % 251) as u8).collect();
        let (mut client, socket) = duplex(sent.len());
        let (mut reader, mut buffer, mut received) = (ReadAhead::new(socket), [0; 4096], Vec::new());
        client.write_all(b"small").await.unwrap();
        assert_eq!((reader.read(&mut buffer).await.unwrap(), reader.is_bulk), (5, false));
        client.write_all(&sent).await.unwrap();
        while received.len() < sent.len() {
            let length = reader.read(&mut buffer).await.unwrap();
            received.extend_from_slice(&buffer[..length]);
        }
        assert!(received == sent && reader.is_bulk);
        assert!(reader.read(&mut buffer).now_or_never().is_none() && reader.unread.capacity() == 0);
        drop(client);
        assert_eq!(reader.read(&mut buffer).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn records_after_a_large_one_are_joined_and_an_error_follows_them() {
        let record = |length| Ok(Bytes::from(vec![0; length]));
        let records = [record(1), record(BULK_READ_BYTES_MIN), record(2), Err(io::Error::other("reset"))];
        let (mut reader, mut buffer) = (JoinedRecords::new(StreamReader::new(stream::iter(records))), [0; 1 << 16]);
        assert_eq!(reader.read(&mut buffer).await.unwrap(), 1);
        assert_eq!(reader.read(&mut buffer).await.unwrap(), BULK_READ_BYTES_MIN + 2);
        assert_eq!(reader.read(&mut buffer).await.unwrap_err().to_string(), "reset");
    }
}
