//! The client's side of a connection on the direct path: reads requests and writes responses.

use std::future::poll_fn;
use std::io::{IoSlice, Write};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::SystemTime;

use httpdate::HttpDate;
use tokio::io::AsyncWriteExt;
use tokio_util::io::poll_read_buf;

use super::buffer::Buffer;
use super::framing::Framing;
use super::head::ResponseHead;
use crate::Duplex;
use crate::limits::DIRECT_BYTES_MAX;

/// Up to this size, copying a body behind its head costs less than a vectored write.
const COPY_BYTES_MAX: usize = 2048;

pub(super) struct Client {
    pub stream: Box<dyn Duplex>,
    /// Starts with the current request until its response is complete, so that hyper can take over.
    pub input: Vec<u8>,
    /// Size of the current request.
    pub request_bytes: usize,
    /// The unsent start of the response.
    pub output: Vec<u8>,
}

impl Client {
    pub(super) fn new(stream: Box<dyn Duplex>) -> Self {
        Client { stream, input: Vec::with_capacity(DIRECT_BYTES_MAX), request_bytes: 0, output: Vec::new() }
    }

    /// Reads more input. Returns false if the connection is closed.
    pub(super) fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        poll_read_buf(Pin::new(&mut *self.stream), cx, &mut self.input).map(|read| matches!(read, Ok(1..)))
    }

    /// Detects a client that disconnects while it waits. Like hyper, stops reading at a pipelined request.
    pub(super) fn has_disconnected(&mut self, cx: &mut Context<'_>) -> bool {
        self.input.len() == self.request_bytes
            && self.input.len() < DIRECT_BYTES_MAX
            && self.poll_fill(cx) == Poll::Ready(false)
    }

    /// Completes the response head in `output`.
    #[expect(clippy::disallowed_methods, reason = "the Date header has the host's time, as in hyper's responses")]
    pub(super) fn finish_head(&mut self, head: &ResponseHead, closes: bool) {
        if !head.has_date {
            let _ = write!(self.output, "Date: {}\r\n", HttpDate::from(SystemTime::now()));
        }
        self.output.extend_from_slice(if closes { b"Connection: close\r\n\r\n" } else { b"\r\n" });
    }

    /// Sends the head in `output` and the body, which starts in `buffer`. Returns whether the connection to the machine
    /// can be reused, or `None` if either side failed.
    pub(super) async fn relay(
        &mut self,
        head: &ResponseHead,
        buffer: &mut Buffer,
        machine: &mut dyn Duplex,
    ) -> Option<bool> {
        let (mut framing, mut start) = (head.framing, head.bytes);
        loop {
            let received = &mut buffer.bytes[start..];
            let decoded = framing.decode(received)?;
            let suffix: &[u8] = match (framing, decoded.data, decoded.is_last) {
                (Framing::Length(_), ..) | (_, 0, false) => b"",
                (_, 0, true) => b"0\r\n\r\n",
                (_, size, is_last) => {
                    let _ = write!(self.output, "{size:X}\r\n");
                    if is_last { b"\r\n0\r\n\r\n" } else { b"\r\n" }
                }
            };
            self.send(&received[..decoded.data], suffix).await?;
            // Bytes after the end of the body must not become another client's response.
            let has_excess = decoded.consumed < received.len();
            buffer.release();
            if decoded.is_last {
                return Some(!head.closes && !has_excess);
            }
            start = 0;
            poll_fn(|cx| match buffer.poll_fill(cx, machine) {
                Poll::Pending if self.has_disconnected(cx) => Poll::Ready(None),
                read => read.map(|read| read.ok().filter(|count| *count > 0)),
            })
            .await?;
        }
    }

    /// Sends `output`, `data` and `suffix`, normally with one system call.
    async fn send(&mut self, data: &[u8], suffix: &[u8]) -> Option<()> {
        if data.len() <= COPY_BYTES_MAX {
            self.output.extend_from_slice(data);
            self.output.extend_from_slice(suffix);
            self.stream.write_all(&self.output).await.ok()?;
        } else {
            let mut parts = &mut [&self.output[..], data, suffix].map(IoSlice::new)[..];
            while !parts.is_empty() {
                let written = self.stream.write_vectored(parts).await.ok().filter(|count| *count > 0)?;
                IoSlice::advance_slices(&mut parts, written);
            }
        }
        self.output.clear();
        self.stream.flush().await.ok()
    }
}
