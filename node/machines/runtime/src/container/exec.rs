//! Runs additional commands in a machine.
//!
//! The daemon starts a helper process (`supervisor::exec_helper`) that enters the machine and runs the command. The
//! helper relays no data: the command either inherits its pipes or gets a terminal whose master end is passed to the
//! daemon. File copies work the same way, using `supervisor::copy_helper`.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::client::read_response;
use crate::ExecStream;
use crate::limits::{CONTROL_TIMEOUT, REASON_BYTES_MAX};
use crate::process::Process;
use crate::session::{CopySpec, ExecSpec, ExportSpec, PtyMaster, Session, Terminal};
use crate::supervisor::{ARGV0_COPY, ARGV0_EXEC, ARGV0_EXPORT, copy_helper, exec_helper};

/// Builds the command that runs `program` in the machine whose pid 1 is `process`.
fn exec_command(exe: &Path, process: Process, dir: &Path, program: &ExecSpec) -> Command {
    let mut command = Command::new(exe);
    command.arg0(ARGV0_EXEC).arg(process.pid.to_string()).arg(process.start_ticks.to_string()).arg(dir);
    let window = program.terminal.map(|window| window.to_string()).unwrap_or_default();
    command.args([&program.user, &program.workdir, &window]).args(&program.argv);
    command.envs(program.env.iter().map(|(key, value)| (format!("{}{key}", exec_helper::ENV_PREFIX), value)));
    command
}

/// Starts a command with pipes.
pub(crate) fn start(exe: &Path, process: Process, dir: &Path, program: &ExecSpec) -> io::Result<ExecStream> {
    spawn_piped(exec_command(exe, process, dir, program))
}

/// Starts a child of the daemon, which is killed when the returned stream is dropped.
pub(crate) fn spawn_piped(mut command: Command) -> io::Result<ExecStream> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;
    let missing = || io::Error::other("the child process has no stdio pipe");
    let stdin = child.stdin.take().ok_or_else(missing)?;
    let stdout = child.stdout.take().ok_or_else(missing)?;
    let stderr = child.stderr.take().ok_or_else(missing)?;
    let (mut exit_tx, exit) = oneshot::channel();
    tokio::spawn(async move {
        tokio::select! {
            biased;
            status = child.wait() => {
                let _ = exit_tx.send(status.ok().map_or(1, exit_code));
            }
            // The client is gone: dropping the child kills it, and the command with it.
            () = exit_tx.closed() => {}
        }
    });
    Ok(ExecStream { stdin: Box::new(stdin), stdout: Box::new(stdout), stderr: Box::new(stderr), exit })
}

/// Starts a command with a terminal.
///
/// # Errors
/// When the machine has exited or has no terminals, or this binary cannot be executed.
pub(crate) async fn start_in_terminal(
    exe: &Path,
    process: Process,
    dir: &Path,
    program: &ExecSpec,
) -> io::Result<Session> {
    let (control, child_end) = UnixStream::pair()?;
    let child_end: OwnedFd = child_end.into_std()?.into();
    let mut command = exec_command(exe, process, dir, program);
    command.stdin(Stdio::from(child_end)).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    // `command` owns the child's end of the socket, which must be closed in this process.
    drop(command);
    let mut errors = child.stderr.take().ok_or_else(|| io::Error::other("the child process has no stdio pipe"))?;
    let exit = wait_detached(child);
    let opened = timeout(CONTROL_TIMEOUT, read_response(&control)).await;
    let Ok(Ok((_, Some(master)))) = opened else {
        let mut message = vec![];
        let _ = timeout(CONTROL_TIMEOUT, (&mut errors).take(REASON_BYTES_MAX as u64).read_to_end(&mut message)).await;
        return Err(io::Error::other(format!(
            "failed to open a terminal: {}",
            String::from_utf8_lossy(&message).trim()
        )));
    };
    let pty = PtyMaster::new(master)?;
    let program = ExecStream {
        stdin: Box::new(pty.clone()),
        stdout: Box::new(pty.clone()),
        // The command's own errors arrive through its terminal.
        stderr: Box::new(errors),
        exit,
    };
    Ok(Session { process: program, terminal: Some(Terminal::new(pty, Some(control))), has_input: true })
}

/// Starts copying files out of or into a machine, running or not.
pub(crate) fn start_copy(exe: &Path, process: Option<Process>, dir: &Path, files: &CopySpec) -> io::Result<Session> {
    let mut command = Command::new(exe);
    let process = process.map(|process| process.to_string()).unwrap_or_default();
    command.arg0(ARGV0_COPY).arg(process).arg(dir).arg(copy_helper::encode_switches(files)).arg(&files.path);
    Ok(Session { process: spawn_piped(command)?, terminal: None, has_input: files.upload })
}

/// Starts exporting an image from a running builder.
pub(crate) fn start_export(exe: &Path, process: Process, dir: &Path, image: &ExportSpec) -> io::Result<Session> {
    let mut command = Command::new(exe);
    command.arg0(ARGV0_EXPORT).arg(process.to_string()).arg(dir);
    command.args([&image.storage, &image.image, &image.tag]).args(&image.omitted);
    Ok(Session { process: spawn_piped(command)?, terminal: None, has_input: false })
}

/// Waits in the background for the exit code of a child that may outlive its client, and even the daemon.
fn wait_detached(mut child: Child) -> oneshot::Receiver<i32> {
    let (exit_tx, exit) = oneshot::channel();
    tokio::spawn(async move {
        let _ = exit_tx.send(child.wait().await.ok().map_or(1, exit_code));
    });
    exit
}

fn exit_code(status: ExitStatus) -> i32 {
    use std::os::unix::process::ExitStatusExt;
    status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(1)
}
