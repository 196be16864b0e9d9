//! The systems that smartnode is compared with. Each has its own directories, namespaces and processes, which are
//! removed on drop.

pub(crate) mod etcd;
pub(crate) mod lxd;
pub(crate) mod podman;
pub(crate) mod proxies;
pub(crate) mod restic;
pub(crate) mod runc;
pub(crate) mod serf;

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

/// Runs a command to completion and returns its stdout. The command gets its own process group, so that Ctrl-C cannot
/// interrupt cleanup commands.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    run_with_stdin(command, "")
}

/// Like [`run`], with input on stdin.
pub(crate) fn run_with_stdin(command: &mut Command, input: &str) -> Result<String> {
    let command_line = format!("{command:?}");
    command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("failed to run {command_line}"))?;
    child.stdin.take().context("stdin is not piped")?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{command_line}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A background process in its own process group, killed on drop.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn start(command: &mut Command) -> Result<Self> {
        let child = command.process_group(0).stdin(Stdio::null()).spawn();
        Ok(Process(child.with_context(|| format!("failed to run {command:?}"))?))
    }

    pub(crate) fn id(&self) -> u32 {
        self.0.id()
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Kills the whole process group, since nginx starts workers.
        let _ = killpg(Pid::from_raw(self.0.id() as i32), Signal::SIGKILL);
        let _ = self.0.wait();
    }
}
