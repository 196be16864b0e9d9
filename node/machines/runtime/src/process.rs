//! Identifies processes by PID *and* start time, since PIDs are reused.
#![expect(clippy::disallowed_methods, reason = "accesses /proc, not the data directory")]

use nix::unistd::Pid;

/// The process that runs a machine's `sync` is named this, followed by the host PID of its machine's PID 1.
pub(crate) const FLUSHER_NAME_PREFIX: &str = "sync:";

/// A process that cannot be mistaken for a later one with the same pid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("{} {}", self.pid, self.start_ticks)]
pub struct Process {
    pub pid: u32,
    /// The process's start time, in clock ticks since boot.
    pub start_ticks: u64,
}

impl Process {
    /// The process that has this pid now.
    pub fn from_pid(pid: u32) -> Option<Self> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        Some(Process { pid, start_ticks: start_time(&stat)? })
    }

    /// Zombies count as dead.
    pub fn is_alive(self) -> bool {
        let Ok(stat) = std::fs::read_to_string(format!("/proc/{}/stat", self.pid)) else { return false };
        start_time(&stat) == Some(self.start_ticks) && !matches!(state(&stat), Some("Z" | "X") | None)
    }

    pub fn nix_pid(self) -> Pid {
        Pid::from_raw(i32::try_from(self.pid).unwrap_or(i32::MAX))
    }

    /// Reads `"pid start"`.
    pub fn parse(text: &str) -> Option<Self> {
        let (pid, start) = text.trim_end().split_once(' ')?;
        Some(Process { pid: pid.parse().ok()?, start_ticks: start.parse().ok()? })
    }
}

/// Start and end address of this process's argument strings.
pub(crate) fn argv_range() -> Option<(usize, usize)> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let mut addresses = stat_fields(&stat)?.skip(45).map(|field| field.parse().ok());
    Some((addresses.next()??, addresses.next()??))
}

/// The fields of `/proc/PID/stat` after the process name. The name is in parentheses and may contain spaces and
/// parentheses itself.
fn stat_fields(stat: &str) -> Option<std::str::SplitWhitespace<'_>> {
    Some(stat.rsplit_once(')')?.1.split_whitespace())
}

fn state(stat: &str) -> Option<&str> {
    stat_fields(stat)?.next()
}

fn start_time(stat: &str) -> Option<u64> {
    stat_fields(stat)?.nth(19)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_parsing_handles_own_process_and_odd_names() {
        let me = Process::from_pid(std::process::id()).unwrap();
        assert!(me.is_alive());
        assert!(!Process { start_ticks: me.start_ticks + 1, ..me }.is_alive());
        assert_eq!(Process::parse(&me.to_string()), Some(me));
        let stat = "7 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 777 20";
        assert_eq!(start_time(stat), Some(777));
        assert_eq!(state(stat), Some("S"));
        let (start, end) = argv_range().unwrap();
        let arguments = std::fs::read("/proc/self/cmdline").unwrap();
        assert!(start > 0 && end - start == arguments.len());
    }
}
