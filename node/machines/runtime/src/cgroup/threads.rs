//! Works around kernel threads in a machine's cgroup.
//!
//! Before Linux 6.12, KVM adds a kernel thread to QEMU's group. The version 2 freezer counts that thread but never
//! freezes it, so `cgroup.events` never reports the group as frozen. Moving the thread out before each freeze is not
//! enough: QEMU may create it during the freeze, and the kernel does not count again when it leaves.
#![expect(clippy::disallowed_methods, reason = "reads /proc, not the data directory")]

/// Limits the time that a supervisor spends on one check. Larger groups rely on the kernel's report.
const THREADS_MAX: usize = 1_024;
/// The pid of `kthreadd`, the parent of all kernel threads.
const KTHREADD: &str = "2";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ThreadState {
    Kernel,
    /// Sleeping interruptibly, stopped or dead.
    Halted,
    /// Running, waiting for I/O, or unknown.
    Active,
}

impl ThreadState {
    /// Reads `status`, because reading `stat` blocks while the process is in `execve`.
    pub(super) fn read(thread: u32) -> Self {
        Self::parse(&String::from_utf8_lossy(&std::fs::read(format!("/proc/{thread}/status")).unwrap_or_default()))
    }

    fn parse(status: &str) -> Self {
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        if field("PPid:") == Some(KTHREADD) && field("VmSize:").is_none() {
            Self::Kernel
        } else if field("State:").is_some_and(|state| state.starts_with(['S', 'T', 't', 'Z'])) {
            Self::Halted
        } else {
            Self::Active
        }
    }
}

/// Whether all user threads have halted. Meaningful only during a freeze, which interrupts every interruptible sleep
/// and traps each thread before it returns to user space. A thread that sleeps then is therefore frozen.
pub(super) fn have_halted(threads: &[u32], state_of: impl Fn(u32) -> ThreadState) -> bool {
    (1..=THREADS_MAX).contains(&threads.len()) && threads.iter().all(|thread| state_of(*thread) != ThreadState::Active)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_active_user_threads_delay_a_freeze() {
        let statuses = [
            "Name:\tkvm-nx-lpage-recovery-9\nState:\tR (running)\nPPid:\t2\n",
            "Name:\tqemu\nState:\tS (sleeping)\nPPid:\t8\nVmSize:\t4 kB\n",
            "Name:\tqemu\nState:\tD (disk sleep)\nPPid:\t8\nVmSize:\t4 kB\n",
            "Name:\tState: S\nState:\tR (running)\nPPid:\t2\nVmSize:\t4 kB\n",
            "",
        ];
        let check = |threads: &[u32]| have_halted(threads, |thread| ThreadState::parse(statuses[thread as usize]));
        assert!(check(&[0, 1]));
        assert!((2..=4).all(|active| !check(&[0, 1, active])));
        assert!(!check(&[]) && !check(&[1; THREADS_MAX + 1]));
    }
}
