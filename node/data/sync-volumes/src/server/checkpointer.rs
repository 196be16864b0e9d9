//! Runs a store's checkpoints in the background, so that writers seldom find its log full.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::store::Store;

/// Recovery cannot distinguish corruption of the last flushed records from a torn write, so they leave the log soon.
const INTERVAL: Duration = Duration::from_secs(5);
const LOG_USAGE_MAX: f64 = 0.25;

/// Dropping it waits for a last checkpoint.
#[derive(Debug)]
pub(super) struct Checkpointer {
    store: Arc<Store>,
    running: Option<(SyncSender<()>, JoinHandle<()>)>,
}

impl Checkpointer {
    pub(super) fn start(store: Arc<Store>) -> io::Result<Self> {
        let ((wake, woken), own) = (mpsc::sync_channel(1), store.clone());
        let thread = thread::Builder::new().name("checkpoint".into()).spawn(move || {
            loop {
                let event = woken.recv_timeout(INTERVAL);
                if event.is_ok() && own.log_usage() < LOG_USAGE_MAX {
                    continue;
                }
                if let Err(error) = own.checkpoint() {
                    return tracing::error!(error = &error as &dyn std::error::Error, "failed to checkpoint a volume");
                }
                if event == Err(RecvTimeoutError::Disconnected) {
                    return;
                }
            }
        })?;
        Ok(Checkpointer { store, running: Some((wake, thread)) })
    }

    /// Call this after each change.
    pub(super) fn wake_if_due(&self) {
        if let Some((wake, _)) = self.running.as_ref().filter(|_| self.store.log_usage() >= LOG_USAGE_MAX) {
            // A full channel means that the thread will wake anyway.
            let _ = wake.try_send(());
        }
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        if let Some((wake, thread)) = self.running.take() {
            drop(wake);
            let _ = thread.join();
        }
    }
}
