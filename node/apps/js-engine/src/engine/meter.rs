//! Measures the CPU time of the engine's thread, and decides when to interrupt its JavaScript.

use std::cell::Cell;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// CPU time that this thread has used.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from).unwrap_or_default()
}

/// Measures the CPU time of one event.
#[derive(Debug, Default)]
pub(crate) struct CpuMeter {
    start: Cell<Duration>,
    deadline: Cell<Duration>,
}

impl CpuMeter {
    pub(crate) fn begin(&self, budget: Duration) {
        self.start.set(cpu_time());
        self.deadline.set(self.start.get() + budget);
    }

    /// Whether the budget is used up. The engine polls this and then interrupts the JavaScript.
    pub(crate) fn is_spent(&self) -> bool {
        cpu_time() >= self.deadline.get()
    }

    /// CPU time since [`Self::begin`].
    pub(crate) fn used(&self) -> Duration {
        cpu_time().saturating_sub(self.start.get())
    }
}
