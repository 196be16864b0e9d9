//! Tracks the process of a local daemon, which exits some time after it closes its ports and releases its lock.
#![expect(clippy::disallowed_methods, reason = "reads /proc on the client's host")]

use std::path::Path;

use tokio::net::UnixStream;

/// A process on this host. The start time distinguishes it from a later process with the same PID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DaemonProcess {
    pid: u32,
    start_ticks: u64,
}

impl DaemonProcess {
    /// Finds the process that listens on `socket`. Returns `None` if it is this process or is not visible in `/proc`.
    pub async fn listening_on(socket: &Path) -> Option<Self> {
        let peer = UnixStream::connect(socket).await.ok()?.peer_cred().ok()?;
        let pid = u32::try_from(peer.pid()?).ok().filter(|pid| *pid != std::process::id())?;
        Self::find_running(pid)
    }

    /// Whether the process has exited. A zombie counts as exited, because its parent may not reap it until this command
    /// returns.
    pub fn has_exited(self) -> bool {
        Self::find_running(self.pid) != Some(self)
    }

    fn find_running(pid: u32) -> Option<Self> {
        // Field numbers from proc_pid_stat(5).
        const STATE: usize = 3;
        const THREADS: usize = 20;
        const START_TIME: usize = 22;
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (_, after_name) = stat.rsplit_once(") ")?;
        let field = |number: usize| after_name.split(' ').nth(number - STATE);
        // The main thread can be a zombie while other threads still hold files open.
        if matches!(field(STATE)?, "Z" | "X") && matches!(field(THREADS)?, "0" | "1") {
            return None;
        }
        Some(DaemonProcess { pid, start_ticks: field(START_TIME)?.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use nix::sys::wait::{Id, WaitPidFlag, waitid};
    use nix::unistd::Pid;

    use super::*;

    #[test]
    fn a_process_has_exited_before_its_parent_reaps_it() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let process = DaemonProcess::find_running(child.id()).unwrap();
        assert!(!process.has_exited());
        assert!(DaemonProcess { start_ticks: process.start_ticks + 1, ..process }.has_exited(), "a reused PID");

        drop(child.stdin.take());
        waitid(Id::Pid(Pid::from_raw(child.id() as i32)), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).unwrap();
        assert!(process.has_exited());
        child.wait().unwrap();
        assert!(process.has_exited());
    }
}
