//! Guards that end a test's background work, even if the test fails.

use std::process::Child;
use std::sync::atomic::{AtomicBool, Ordering};

/// Kills and reaps a process on drop.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sets a thread's stop flag on drop, so that a failed assertion does not hang the test.
#[derive(Debug)]
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
