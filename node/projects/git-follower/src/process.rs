//! Child processes, and the follower's log.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use smartnode_settings::stdio::print_diagnostic;
use tokio::process::{Child, Command};

/// How long an interrupted client has to cancel its build.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Writes a line about a branch to the machine's log.
pub(super) fn log(branch: &str, message: &str) {
    print_diagnostic(&format!("[{branch}] {message}"));
}

/// A process with those that it has started. Dropping it kills them, unless the process has exited.
#[derive(Debug)]
pub(super) struct ProcessGroup(pub Child);

impl ProcessGroup {
    /// Standard error is a pipe.
    pub(super) fn spawn(command: &mut Command) -> io::Result<Self> {
        command.process_group(0).stderr(Stdio::piped()).spawn().map(ProcessGroup)
    }

    fn signal(&self, signal: Signal) {
        if let Some(id) = self.0.id() {
            let _ = killpg(Pid::from_raw(id.cast_signed()), signal);
        }
    }

    /// Interrupts the processes as Ctrl-C would, and kills them if they do not exit.
    pub(super) async fn interrupt(mut self) {
        self.signal(Signal::SIGINT);
        let _ = tokio::time::timeout(INTERRUPT_TIMEOUT, self.0.wait()).await;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
    }
}
