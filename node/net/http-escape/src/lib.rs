//! Percent-encodes the characters in request targets that hyper rejects, as in `/?a="b"`.
//!
//! Browsers encode them, but curl does not. The app sees the same URL either way, since URL parsing encodes them too.

pub mod edge_headers;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use percent_encoding::percent_encode_byte;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Enough of a header line to read the framing headers.
const LINE_PREFIX_BYTES: usize = 64;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Position {
    #[default]
    Method,
    Path,
    Query,
    Headers,
    Body,
    /// The start of the next request is unknown, so nothing is changed any more.
    Opaque,
}

/// Follows the requests of an HTTP/1 connection, so that only their targets are changed. hyper validates them.
#[derive(Debug, Default)]
struct Scanner {
    position: Position,
    line: Vec<u8>,
    body_bytes: u64,
}

impl Scanner {
    /// Consumes input, and returns the offsets of the bytes to encode.
    fn scan(&mut self, input: &[u8]) -> Vec<usize> {
        let (mut found, mut at) = (Vec::new(), 0);
        while let Some(&byte) = input.get(at) {
            match (self.position, byte) {
                (Position::Opaque, _) => break,
                (Position::Body, _) => {
                    let skipped = self.body_bytes.min((input.len() - at) as u64);
                    self.body_bytes -= skipped;
                    self.position = if self.body_bytes == 0 { Position::Method } else { Position::Body };
                    at += skipped as usize;
                    continue;
                }
                (Position::Method, b' ') => self.position = Position::Path,
                (Position::Path, b'?') => self.position = Position::Query,
                (Position::Path | Position::Query, b'\n') => self.position = Position::Headers,
                (Position::Path, b'<' | b'>' | b'`') | (Position::Query, b'"' | b'<' | b'>') => found.push(at),
                (Position::Headers, b'\n') => self.end_line(),
                (Position::Headers, _) if self.line.len() < LINE_PREFIX_BYTES => self.line.push(byte),
                _ => {}
            }
            at += 1;
        }
        found
    }

    fn end_line(&mut self) {
        let value = |name: &[u8]| {
            let (start, value) = self.line.split_at_checked(name.len())?;
            start.eq_ignore_ascii_case(name).then_some(value)
        };
        if matches!(self.line[..], [] | [b'\r']) {
            self.position = Position::Body;
        } else if value(b"transfer-encoding:").or(value(b"upgrade:")).is_some() {
            self.position = Position::Opaque;
        } else if let Some(length) = value(b"content-length:") {
            match str::from_utf8(length.trim_ascii()).ok().and_then(|length| length.parse().ok()) {
                Some(length) if self.line.len() < LINE_PREFIX_BYTES => self.body_bytes = length,
                _ => self.position = Position::Opaque,
            }
        }
        self.line.clear();
    }
}

fn encode(input: &[u8], offsets: &[usize]) -> Vec<u8> {
    let (mut output, mut start) = (Vec::new(), 0);
    for &at in offsets {
        output.extend_from_slice(&input[start..at]);
        output.extend_from_slice(percent_encode_byte(input[at]).as_bytes());
        start = at + 1;
    }
    output.extend_from_slice(&input[start..]);
    output
}

/// A client's connection, with encoded request targets.
pub struct EscapedStream<S> {
    stream: S,
    scanner: Scanner,
    /// Encoded input that has not been read yet.
    pending: Vec<u8>,
}

impl<S> EscapedStream<S> {
    pub fn new(stream: S) -> Self {
        EscapedStream { stream, scanner: Scanner::default(), pending: Vec::new() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for EscapedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.pending.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
            let offsets = self.scanner.scan(&buffer.filled()[start..]);
            if offsets.is_empty() {
                return Poll::Ready(Ok(()));
            }
            self.pending = encode(&buffer.filled()[start..], &offsets);
            buffer.set_filled(start);
        }
        let count = self.pending.len().min(buffer.remaining());
        buffer.put_slice(self.pending.drain(..count).as_slice());
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for EscapedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    async fn read_in_steps(input: &str, step: usize) -> String {
        let (mut stream, mut output, mut buffer) = (EscapedStream::new(input.as_bytes()), Vec::new(), vec![0; step]);
        while let count @ 1.. = stream.read(&mut buffer).await.unwrap() {
            output.extend_from_slice(&buffer[..count]);
        }
        String::from_utf8(output).unwrap()
    }

    #[tokio::test]
    async fn only_request_targets_are_encoded() {
        let (raw, encoded) = ("/<`?a=\"`>", "/%3C%60?a=%22`%3E");
        let body = format!("GET {raw} HTTP/1.1\r\n\r\n");
        for framing in ["Transfer-Encoding: chunked", "upgrade: websocket", "Content-Length: x"] {
            let requests = |target: &str| {
                format!(
                    "GET {target} HTTP/1.1\r\nETag: \"a\"\r\n\r\n\r\nPUT {target} HTTP/1.1\ncontent-LENGTH: {}\n\n{body}\
                     PUT {target} HTTP/1.1\r\n{framing}\r\n\r\n{body}",
                    body.len()
                )
            };
            for step in [1, 2, 7, 4096] {
                assert_eq!(read_in_steps(&requests(raw), step).await, requests(encoded));
            }
        }
    }
}
