//! Read buffers that the connections of a thread share, so that an idle connection holds none.

use std::cell::RefCell;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::{io, mem};

use tokio::io::AsyncRead;
use tokio_util::io::poll_read_buf;

/// The most data per system call.
pub(crate) const BUFFER_BYTES: usize = 128 * 1024;
const SPARE_BUFFERS_MAX: usize = 4;

thread_local! {
    static SPARE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

#[derive(Default)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    consumed: usize,
}

impl Buffer {
    pub(crate) fn data(&self) -> &[u8] {
        &self.bytes[self.consumed..]
    }

    /// Reads into an empty buffer.
    pub(crate) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut (dyn AsyncRead + Unpin),
    ) -> Poll<io::Result<usize>> {
        self.bytes = SPARE.with_borrow_mut(Vec::pop).unwrap_or_else(|| Vec::with_capacity(BUFFER_BYTES));
        let read = poll_read_buf(Pin::new(source), cx, &mut self.bytes);
        self.consume(0);
        read
    }

    pub(crate) fn consume(&mut self, count: usize) {
        self.consumed += count;
        if self.consumed < self.bytes.len() {
            return;
        }
        let mut bytes = mem::take(self).bytes;
        bytes.clear();
        SPARE.with_borrow_mut(|spare| {
            if bytes.capacity() > 0 && spare.len() < SPARE_BUFFERS_MAX {
                spare.push(bytes);
            }
        });
    }
}
