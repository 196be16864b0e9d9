//! Counts the responses of this process's app. Its node compares them between versions, since it cannot see the
//! responses that pass through a published port.
//!
//! A report is one connection with two big-endian 64-bit numbers: all responses, and those with a 5xx status.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use hyper::StatusCode;
use hyper::header::{HeaderMap, USER_AGENT};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

static IS_REPORTING: AtomicBool = AtomicBool::new(false);
static SERVER_ERRORS: AtomicU64 = AtomicU64::new(0);
static OTHER_RESPONSES: AtomicU64 = AtomicU64::new(0);

/// Whether a request is a health check of the node. Those may fail while the app starts, and are not counted.
pub fn is_health_check(headers: &HeaderMap) -> bool {
    headers.get(USER_AGENT).is_some_and(|agent| agent == "smartnode")
}

pub fn record(status: StatusCode) {
    let counter = if status.is_server_error() { &SERVER_ERRORS } else { &OTHER_RESPONSES };
    counter.fetch_add(1, Ordering::Relaxed);
}

pub fn is_reporting() -> bool {
    IS_REPORTING.load(Ordering::Relaxed)
}

/// Reports to the node's socket until the process exits.
pub fn start_reporting(socket: PathBuf) {
    IS_REPORTING.store(true, Ordering::Relaxed);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let errors = SERVER_ERRORS.swap(0, Ordering::Relaxed);
            let total = errors + OTHER_RESPONSES.swap(0, Ordering::Relaxed);
            if total > 0 {
                // The daemon may be restarting. A lost report only delays its decision.
                let _ = send(&socket, total, errors).await;
            }
        }
    });
}

async fn send(socket: &Path, total: u64, errors: u64) -> io::Result<()> {
    UnixStream::connect(socket).await?.write_all(&[total.to_be_bytes(), errors.to_be_bytes()].concat()).await
}
