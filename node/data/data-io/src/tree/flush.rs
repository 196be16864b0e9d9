//! Flushes files in parallel, so that many files take about as long as one or two.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Files that are flushed at the same time.
const THREADS_MAX: usize = 8;

/// Flushes all of these files and directories to the disk.
pub fn fsync_all(files: Vec<OwnedFd>) -> io::Result<()> {
    let next = AtomicUsize::new(0);
    let work = || -> io::Result<()> {
        while let Some(file) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
            rustix::fs::fsync(file)?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        // If no thread can be spawned, the calling thread does all the work.
        let helper = |_| std::thread::Builder::new().spawn_scoped(scope, work).ok();
        let others: Vec<_> = (1..files.len().min(THREADS_MAX)).filter_map(helper).collect();
        let panicked = |_| Err(io::Error::other("an fsync thread panicked"));
        others.into_iter().map(|other| other.join().unwrap_or_else(panicked)).fold(work(), io::Result::and)
    })
}
