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
use crate::access_log::Entry;
use crate::half_close::ClientStream;
use crate::limits::DIRECT_BYTES_MAX;

/// Up to this size, copying a body behind its head costs less than a vectored write.
const COPY_BYTES_MAX: usize = 2048;

pub(super) struct Client {
    pub stream: ClientStream,
    /// Starts with the current request until its response is complete, so that hyper can take over.
    pub input: Vec<u8>,
    /// Size of the current request.
    pub request_bytes: usize,
    /// The unsent start of the response.
    pub output: Vec<u8>,
}

impl Client {
    pub(super) fn new(stream: Box<dyn Duplex>) -> Self {
        let stream = ClientStream::new(stream);
        Client { stream, input: Vec::with_capacity(DIRECT_BYTES_MAX), request_bytes: 0, output: Vec::new() }
    }

    /// Reads more input. Returns false if the connection is closed.
    pub(super) fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.input).map(|read| matches!(read, Ok(1..)))
    }

    /// Detects a client that disconnects while it waits. Like hyper, stops reading at a pipelined request.
    pub(super) fn has_disconnected(&mut self, cx: &mut Context<'_>, awaits_head: bool) -> bool {
        self.input.len() == self.request_bytes
            && self.input.len() < DIRECT_BYTES_MAX
            && match poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.input) {
                Poll::Ready(Ok(0)) => self.stream.poll_disconnected(cx, awaits_head).is_ready(),
                read => matches!(read, Poll::Ready(Err(_))),
            }
    }

    /// Completes the response head in `output`.
    #[expect(clippy::disallowed_methods, reason = "the Date header has the host's time, as in hyper's responses")]
    pub(super) fn finish_head(&mut self, head: &ResponseHead, closes: bool) {
        if !head.has_date {
            let _ = write!(self.output, "Date: {}\r\n", HttpDate::from(SystemTime::now()));
        }
        self.output.extend_from_slice(if closes { b"Connection: close\r\n\r\n" } else { b"\r\n" });
    }

    /// Sends the head in `output` and the body, which starts in `buffer`. Returns `None` if either side failed.
    ///
    /// `release` receives the connection to the machine, if it can be reused. It runs before the last write, because
    /// another thread can receive the client's next request before that write returns.
    pub(super) async fn relay(
        &mut self,
        head: &ResponseHead,
        buffer: &mut Buffer,
        mut machine: Box<dyn Duplex>,
        entry: &mut Entry,
        release: impl FnOnce(Option<Box<dyn Duplex>>),
    ) -> Option<()> {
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
            if decoded.is_last {
                // Bytes after the end of the body must not become another client's response.
                let has_excess = decoded.consumed < received.len();
                release((!head.closes && !has_excess).then_some(machine));
                self.send(&received[..decoded.data], suffix).await?;
                entry.add_bytes(decoded.data);
                buffer.release();
                return Some(());
            }
            self.send(&received[..decoded.data], suffix).await?;
            entry.add_bytes(decoded.data);
            buffer.release();
            start = 0;
            poll_fn(|cx| match buffer.poll_fill(cx, &mut *machine) {
                Poll::Pending if self.has_disconnected(cx, false) => Poll::Ready(None),
                read => read.map(|read| read.ok().filter(|count| *count > 0)),
            })
            .await?;
        }
    }

    pub(super) async fn send_interim(&mut self, response: &[u8]) -> Option<()> {
        self.output.clear();
        self.send(response, b"").await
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
