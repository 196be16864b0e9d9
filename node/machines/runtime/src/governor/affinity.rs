//! Lengthens the time slices of a tenant's threads, and keeps them off one core. With `cpu.idle` alone, a few percent of
//! other tenants' wakeups still wait for a timer tick.
//!
//! Affinity works alike on both cgroup versions, unlike cpusets, and leaves alone the threads that chose their cores.

use std::time::Duration;

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use crate::sys;

/// A thread with a shorter slice preempts one with a longer slice. The kernel threads behind other tenants' volumes
/// need that, because `cpu.idle` ranks a tenant only among machines. The default slice is at most 3 ms.
pub(super) const LONG_SLICE: Duration = Duration::from_millis(8);
/// Behind a thread that never sleeps, some of those wakeups still wait for a tick, unless its slice is much longer. This
/// is the longest that the kernel accepts.
const BUSY_SLICE_MAX: Duration = Duration::from_millis(100);
/// The sum of the slices of a tenant's busy threads, which bounds how long they wait for each other.
const BUSY_ROTATION: Duration = Duration::from_millis(400);
/// Finding the busy ones among more threads would cost too much CPU time.
const INSPECTED_THREADS_MAX: usize = 128;
/// A thread that starts during a pass inherits the old affinity, so passes repeat up to this many times.
const PASSES_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct Cores {
    all: CpuSet,
    all_but_last: CpuSet,
    /// The capacity of `all_but_last`, in thousandths of a core.
    confined_millis: u64,
}

impl Cores {
    pub(super) fn detect() -> Option<Self> {
        let all = sched_getaffinity(Pid::from_raw(0)).ok()?;
        let (mut cores, mut all_but_last) = ((0..CpuSet::count()).filter(|core| all.is_set(*core) == Ok(true)), all);
        // The last core tends to handle the interrupts of a disk with a single queue.
        all_but_last.unset(cores.next_back()?).ok()?;
        Some(Cores { all, all_but_last, confined_millis: cores.count() as u64 * 1_000 })
    }

    /// Lengthens the slices of a tenant's threads. They also leave a core free if the other cores cover
    /// `guaranteed_millis`.
    pub(super) fn restrict(&self, threads: &dyn Fn() -> Vec<u32>, guaranteed_millis: u64) {
        let is_confined = guaranteed_millis < self.confined_millis;
        let (from, to) = if is_confined { (self.all, self.all_but_last) } else { (self.all_but_last, self.all) };
        let threads = move_threads(threads, from, to);
        // The tenant's other threads get a shorter slice, so they also preempt the busy ones.
        let mut busy = if threads.len() <= INSPECTED_THREADS_MAX { threads.clone() } else { Vec::new() };
        busy.retain(|thread| is_runnable(*thread));
        for thread in threads {
            // The thread may have exited.
            let _ =
                sys::set_time_slice(thread, if busy.contains(&thread) { busy_slice(busy.len()) } else { LONG_SLICE });
        }
    }

    /// Undoes [`Cores::restrict`].
    pub(super) fn release(&self, threads: &dyn Fn() -> Vec<u32>) {
        for thread in move_threads(threads, self.all_but_last, self.all) {
            let _ = sys::set_time_slice(thread, Duration::ZERO);
        }
    }
}

/// Changes the affinity `from` to `to`, and returns all threads that then have `to`.
fn move_threads(threads: &dyn Fn() -> Vec<u32>, from: CpuSet, to: CpuSet) -> Vec<Pid> {
    let mut found = Vec::new();
    for _ in 0..PASSES_MAX {
        let mut has_changed = false;
        found = threads().into_iter().map(|id| Pid::from_raw(id.cast_signed())).collect();
        found.retain(|thread| {
            let affinity = sched_getaffinity(*thread);
            let is_moved = affinity == Ok(from) && sched_setaffinity(*thread, &to).is_ok();
            has_changed |= is_moved;
            is_moved || affinity == Ok(to)
        });
        if !has_changed {
            break;
        }
    }
    found
}

fn busy_slice(busy_threads: usize) -> Duration {
    (BUSY_ROTATION / busy_threads.max(1) as u32).clamp(LONG_SLICE, BUSY_SLICE_MAX)
}

#[expect(clippy::disallowed_methods, reason = "accesses /proc, not the data directory")]
fn is_runnable(thread: Pid) -> bool {
    std::fs::read_to_string(format!("/proc/{thread}/status")).is_ok_and(|status| status.contains("\nState:\tR"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_threads_share_one_rotation() {
        assert_eq!([1, 4, 10, 128].map(|count| busy_slice(count).as_millis()), [100, 100, 40, 8]);
        assert!(is_runnable(nix::unistd::gettid()) && !is_runnable(Pid::from_raw(0)));
    }

    #[test]
    fn threads_of_an_unconfined_tenant_are_found() {
        let (cores, own) = (Cores::detect().unwrap(), nix::unistd::gettid());
        let threads = || vec![own.as_raw().cast_unsigned()];
        assert_eq!(move_threads(&threads, cores.all_but_last, cores.all), [own]);
        assert_eq!(move_threads(&threads, cores.all_but_last, cores.all_but_last), []);
    }
}
