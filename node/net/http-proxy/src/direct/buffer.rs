//! Response buffers, shared by the connections of a thread.
//!
//! A connection holds a buffer only while it contains data. Waiting requests thus use no buffer, and most responses
//! pass through the same one, which stays in the CPU cache.

use std::cell::RefCell;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::{io, mem};

use tokio_util::io::poll_read_buf;

use crate::Duplex;
use crate::limits::{RESPONSE_BUFFER_BYTES, SPARE_BUFFERS_MAX};

thread_local! {
    static SPARE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

#[derive(Default)]
pub(super) struct Buffer {
    pub bytes: Vec<u8>,
}

impl Buffer {
    /// Appends data from `stream`.
    pub(super) fn poll_fill(&mut self, cx: &mut Context<'_>, stream: &mut dyn Duplex) -> Poll<io::Result<usize>> {
        if self.bytes.capacity() == 0 {
            self.bytes = SPARE.with_borrow_mut(Vec::pop).unwrap_or_else(|| Vec::with_capacity(RESPONSE_BUFFER_BYTES));
        }
        let read = poll_read_buf(Pin::new(stream), cx, &mut self.bytes);
        if self.bytes.is_empty() {
            self.release();
        }
        read
    }

    /// Discards the data.
    pub(super) fn release(&mut self) {
        let mut bytes = mem::take(&mut self.bytes);
        bytes.clear();
        SPARE.with_borrow_mut(|spare| {
            if bytes.capacity() > 0 && spare.len() < SPARE_BUFFERS_MAX {
                spare.push(bytes);
            }
        });
    }
}
