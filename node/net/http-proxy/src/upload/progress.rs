//! The state of an upload, shared by the request's task and the task that writes to the machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct UploadProgress {
    since: Instant,
    /// When data was last sent, in milliseconds after `since`.
    last_sent_ms: AtomicU64,
    ended: AtomicBool,
    is_too_large: AtomicBool,
    awaits_continue: AtomicBool,
    writer: AtomicWaker,
}

impl UploadProgress {
    pub(super) fn new(ended: bool, awaits_continue: bool) -> Arc<Self> {
        Arc::new(UploadProgress {
            since: Instant::now(),
            last_sent_ms: AtomicU64::new(0),
            ended: AtomicBool::new(ended),
            is_too_large: AtomicBool::new(false),
            awaits_continue: AtomicBool::new(awaits_continue && !ended),
            writer: AtomicWaker::new(),
        })
    }

    pub(super) fn record_frame(&self, ended: bool) {
        self.last_sent_ms.store(self.since.elapsed().as_millis() as u64, Ordering::Relaxed);
        self.ended.store(ended, Ordering::Relaxed);
    }

    /// Whether the whole request was sent.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    /// Deadline for the next request chunk or for the response.
    pub(crate) fn deadline(&self, timeout: Duration) -> Instant {
        self.since + Duration::from_millis(self.last_sent_ms.load(Ordering::Relaxed)) + timeout
    }

    pub(super) fn set_too_large(&self) {
        self.is_too_large.store(true, Ordering::Relaxed);
    }

    /// Whether the upload was aborted at the route's limit.
    pub(crate) fn is_too_large(&self) -> bool {
        self.is_too_large.load(Ordering::Relaxed)
    }

    /// Whether the client is waiting for `100 Continue` before it sends the body.
    pub(crate) fn awaits_continue(&self) -> bool {
        self.awaits_continue.load(Ordering::Acquire)
    }

    /// Lets the body start.
    pub(crate) fn allow_body(&self) {
        if self.awaits_continue.swap(false, Ordering::AcqRel) {
            self.writer.wake();
        }
    }

    pub(super) fn poll_allowed(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.writer.register(cx.waker());
        if self.awaits_continue() { Poll::Pending } else { Poll::Ready(()) }
    }
}
