//! Polling helpers. All waits in tests go through these.
#![expect(clippy::disallowed_methods, reason = "the only module that sleeps")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fabric::testing::deadline;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Set when the user interrupts the run.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Makes every wait of this process panic from now on, so that the test cleans up.
pub fn interrupt() {
    INTERRUPTED.store(true, Ordering::Relaxed);
}

/// Calls [`interrupt`] on the first Ctrl-C or SIGTERM, so that hosts and files are removed before exit.
pub fn handle_signals() -> anyhow::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut signals =
        runtime.block_on(async { anyhow::Ok((signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)) })?;
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! { _ = signals.0.recv() => {}, _ = signals.1.recv() => {} }
        });
        interrupt();
        eprintln!("interrupted; cleaning up");
    });
    Ok(())
}

/// Whether [`interrupt`] was called.
pub fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// Polls until `condition` returns a value, and returns it with the elapsed time. Panics with `what` when the
/// [`deadline`] passes.
pub fn until<T>(what: &str, condition: impl FnMut() -> Option<T>) -> (T, Duration) {
    within(what, deadline(), condition)
}

/// Like [`until`], for a condition that yields no value.
pub fn until_true(what: &str, mut condition: impl FnMut() -> bool) {
    until(what, || condition().then_some(()));
}

/// Like [`until`], with an explicit timeout. Use it to test a time limit that smartnode guarantees, or to wait longer
/// than the default deadline.
pub fn within<T>(what: &str, limit: Duration, condition: impl FnMut() -> Option<T>) -> (T, Duration) {
    until_every(POLL_INTERVAL, limit, condition, || what.to_owned())
}

/// Like [`until`], with a message that is only computed when it is needed.
pub fn until_or<T>(condition: impl FnMut() -> Option<T>, message: impl FnOnce() -> String) -> (T, Duration) {
    until_every(POLL_INTERVAL, deadline(), condition, message)
}

/// Like [`until_or`], with an explicit poll interval and timeout.
pub fn until_every<T>(
    interval: Duration,
    limit: Duration,
    mut condition: impl FnMut() -> Option<T>,
    message: impl FnOnce() -> String,
) -> (T, Duration) {
    let start = Instant::now();
    loop {
        if let Some(value) = condition() {
            return (value, start.elapsed());
        }
        if start.elapsed() >= limit {
            panic!("timed out after {limit:?}: {}", message());
        }
        assert!(!is_interrupted(), "interrupted");
        std::thread::sleep(interval);
    }
}

/// Checks that `condition` stays true until `limit` has passed.
pub fn holds_for(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while start.elapsed() < limit {
        assert!(condition(), "condition failed after {:?}: {what}", start.elapsed());
        assert!(!is_interrupted(), "interrupted");
        std::thread::sleep(POLL_INTERVAL);
    }
}
