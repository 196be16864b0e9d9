//! Keeps a tenant's threads off one core. With `cpu.idle` alone, a few percent of other tenants' wakeups still wait for
//! a timer tick.
//!
//! Affinity works alike on both cgroup versions, unlike cpusets, and leaves alone the threads that chose their cores.

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

/// A thread that starts during a pass inherits the old affinity, so passes repeat up to this many times.
const PASSES_MAX: usize = 8;

/// The node's cores.
#[derive(Debug)]
pub(super) struct Cores {
    all: CpuSet,
    all_but_first: CpuSet,
    /// The capacity of `all_but_first`, in thousandths of a core.
    pub confined_millis: u64,
}

impl Cores {
    /// `None` on a node with a single core.
    pub(super) fn detect() -> Option<Self> {
        let all = sched_getaffinity(Pid::from_raw(0)).ok()?;
        let (mut cores, mut all_but_first) = ((0..CpuSet::count()).filter(|core| all.is_set(*core) == Ok(true)), all);
        all_but_first.unset(cores.next()?).ok()?;
        let confined_millis = cores.count() as u64 * 1_000;
        (confined_millis > 0).then_some(Cores { all, all_but_first, confined_millis })
    }

    pub(super) fn set_confined(&self, threads: &dyn Fn() -> Vec<u32>, is_confined: bool) {
        let (from, to) = if is_confined { (self.all, self.all_but_first) } else { (self.all_but_first, self.all) };
        for _ in 0..PASSES_MAX {
            let mut has_changed = false;
            for thread in threads().into_iter().map(|id| Pid::from_raw(id.cast_signed())) {
                has_changed |= sched_getaffinity(thread) == Ok(from) && sched_setaffinity(thread, &to).is_ok();
            }
            if !has_changed {
                return;
            }
        }
    }
}
