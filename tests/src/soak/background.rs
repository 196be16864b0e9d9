//! Work that repeats on its own thread while the steps run.
#![expect(clippy::disallowed_methods, reason = "starts real threads")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::poll;

/// Dropping this waits for the current repetition, so the work never outlives the hosts.
pub(super) struct Background {
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Background {
    /// Runs `work` at least once. The thread inherits the caller's network namespace.
    pub(super) fn repeat(pause: Duration, mut work: impl FnMut() + Send + 'static) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_stopped);
        let repetition = move || {
            work();
            flag.load(Ordering::SeqCst).then_some(())
        };
        let thread = std::thread::spawn(move || {
            poll::until_every(pause, Duration::MAX, repetition, String::new);
        });
        Background { is_stopped, thread: Some(thread) }
    }

    /// Waits for the last repetition, and passes on a panic of the work.
    pub(super) fn stop(mut self) {
        if let Err(panic) = self.join() {
            std::panic::resume_unwind(panic);
        }
    }

    fn join(&mut self) -> std::thread::Result<()> {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.thread.take().map_or(Ok(()), JoinHandle::join)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // The thread has already printed any panic.
        let _ = self.join();
    }
}
