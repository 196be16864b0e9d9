//! Carries the informational responses (1xx) of one request to the task that writes to its client.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use hyper::header::{CONTENT_LENGTH, HeaderMap};
use hyper::{Response, StatusCode};
use parking_lot::Mutex;

use crate::headers;
use crate::limits::{EARLY_HINTS_MAX, HEAD_BYTES_MAX};

#[derive(Debug, Default)]
struct Queue {
    responses: VecDeque<Response<()>>,
    reader: Option<Waker>,
    hints: usize,
    hint_bytes: usize,
}

#[derive(Debug, Default, Clone)]
pub(crate) struct Interim(Arc<Mutex<Queue>>);

impl Queue {
    fn push(&mut self, status: StatusCode, headers: HeaderMap) {
        let mut response = Response::new(());
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        self.responses.push_back(response);
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

impl Interim {
    pub(crate) fn send_continue(&self) {
        self.0.lock().push(StatusCode::CONTINUE, HeaderMap::new());
    }

    /// Forwards a machine's informational response if it is `103 Early Hints` and within the limits.
    pub(crate) fn forward(&self, status: StatusCode, fields: &HeaderMap) {
        if status != StatusCode::EARLY_HINTS {
            return;
        }
        let mut queue = self.0.lock();
        queue.hints += 1;
        queue.hint_bytes += fields.iter().map(|(name, value)| name.as_str().len() + value.len()).sum::<usize>();
        if queue.hints <= EARLY_HINTS_MAX && queue.hint_bytes <= HEAD_BYTES_MAX {
            let mut fields = fields.clone();
            headers::rewrite_response(&mut fields, false);
            fields.remove(CONTENT_LENGTH);
            queue.push(status, fields);
        }
    }

    /// Returns the next informational response, or `None` once `last` is complete and all have been returned.
    pub(crate) async fn next_before(&self, mut last: impl Future<Output = ()> + Unpin) -> Option<Response<()>> {
        poll_fn(|cx| {
            let progress = std::pin::Pin::new(&mut last).poll(cx);
            let mut queue = self.0.lock();
            let next = queue.responses.pop_front();
            if next.is_some() || progress.is_ready() {
                return Poll::Ready(next);
            }
            queue.reader = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }
}

/// Encodes an informational response for HTTP/1.1.
pub(crate) fn encode(response: &Response<()>) -> Vec<u8> {
    let mut bytes = format!("HTTP/1.1 {}\r\n", response.status()).into_bytes();
    headers::encode(response.headers().iter(), &mut bytes);
    bytes.extend_from_slice(b"\r\n");
    bytes
}
