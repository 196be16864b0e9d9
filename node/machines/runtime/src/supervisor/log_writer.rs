//! The main process's stdio (pipes or a terminal), and the handle to the log writer process that forwards its output to
//! the log and consoles.
#![expect(clippy::disallowed_methods, reason = "the supervisor works in the machine's own directory")]

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use nix::sys::stat::{Mode, fchmod, fstat};
use nix::unistd::{Gid, Pid, Uid, fchown, pipe2};

use super::clock::boottime;
use super::lock::lock;
use super::logger;
use super::machine::MachineStdio;
use crate::cgroup::Group;
use crate::limits::{KILL_TIMEOUT, LOG_BYTES_PER_SECOND_MAX, LOG_BYTES_PER_SECOND_RESTRICTED, LOG_FLUSH_TIMEOUT};
use crate::record::{LaunchRecord, PID_FILE};
use crate::terminal::{self, WindowSize};
use crate::{fd_passing, sys};

/// Delay before a dead log writer is respawned. The machine's output blocks meanwhile.
const RESPAWN_DELAY: Duration = Duration::from_millis(100);

/// Handle to the log writer process. The supervisor keeps the read ends of the output pipes open, so that the machine
/// does not get SIGPIPE while a dead writer is being replaced.
pub(crate) struct LogWriter {
    /// Rate limit for the machine's output.
    bytes_per_second: u64,
    pub pid: Pid,
    /// The descriptors that the writer reads: stdout, stderr and the control socket.
    fds: [OwnedFd; 3],
    /// The supervisor's end of the control socket; see [`logger`].
    control: OwnedFd,
    /// The write end of the machine's stdin, if the machine has one.
    input: Option<OwnedFd>,
    /// When to respawn a dead writer.
    pub respawn_at: Option<Duration>,
}

impl LogWriter {
    /// Starts a log writer. Also returns the machine's stdio.
    pub(crate) fn start(group: &dyn Group, launch: &LaunchRecord) -> io::Result<(MachineStdio, Self)> {
        let StdioFds { machine_ends: output, read_ends: [stdout, stderr], input } = match launch.spec.options.tty {
            true => StdioFds::pty(launch.uid_base())?,
            false => StdioFds::pipes(launch.uid_base(), launch.spec.options.stdin)?,
        };
        let (control, child_end) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        let (pid, fds) = (Pid::from_raw(0), [stdout, stderr, child_end]);
        let bytes_per_second =
            if launch.spec.options.guarded { LOG_BYTES_PER_SECOND_RESTRICTED } else { LOG_BYTES_PER_SECOND_MAX };
        let mut writer = LogWriter { pid, fds, control, input, bytes_per_second, respawn_at: None };
        writer.fork(group)?;
        Ok((output, writer))
    }

    pub(crate) fn fork(&mut self, group: &dyn Group) -> io::Result<()> {
        let Some(pid) = sys::fork()? else {
            let _ = nix::sys::prctl::set_name(c"smartnode-log");
            let fds = sys::close_all_except(self.fds.each_ref());
            let result = fds.and_then(|fds| logger::run(fds, self.bytes_per_second, || kill_orphans(group)));
            sys::exit_now(i32::from(result.is_err()));
        };
        (self.pid, self.respawn_at) = (pid, None);
        Ok(())
    }

    /// Records the writer's exit and returns the respawn time.
    pub(crate) fn on_exit(&mut self, now: Duration) -> Duration {
        *self.respawn_at.insert(now + RESPAWN_DELAY)
    }

    /// Waits, with a timeout, until all output of a run is in the log. Must be called while the machine has no
    /// processes.
    pub(crate) fn drain(&self) {
        if self.respawn_at.is_some() {
            return;
        }
        // Discard late replies to earlier requests.
        while fd_passing::receive(&self.control, 1).is_ok_and(|(reply, _)| !reply.is_empty()) {}
        if fd_passing::send(&self.control, &[logger::DRAIN], None).is_ok() {
            let timeout = PollTimeout::try_from(LOG_FLUSH_TIMEOUT).unwrap_or(PollTimeout::MAX);
            let _ = poll(&mut [PollFd::new(self.control.as_fd(), PollFlags::POLLIN)], timeout);
        }
    }

    /// Opens a console; see [`crate::protocol::Request::Console`].
    pub(crate) fn open_console(&self) -> io::Result<OwnedFd> {
        let (console, writer_end) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        fd_passing::send(&writer_end, &[logger::ADD_CONSOLE], self.input.as_ref().map(AsFd::as_fd))?;
        fd_passing::send(&self.control, &[logger::ADD_CONSOLE], Some(writer_end.as_fd()))?;
        Ok(console)
    }

    /// Reports a clean shutdown to the writer.
    pub(crate) fn shut_down(&self) {
        let _ = fd_passing::send(&self.control, &[logger::SHUTDOWN], None);
    }
}

/// Both ends of the main process's stdio.
struct StdioFds {
    machine_ends: MachineStdio,
    read_ends: [OwnedFd; 2],
    input: Option<OwnedFd>,
}

impl StdioFds {
    fn pipes(uid_base: u32, has_input: bool) -> io::Result<Self> {
        let ((out_read, stdout), (err_read, stderr)) = (output_pipe(uid_base)?, output_pipe(uid_base)?);
        let (stdin, input) = match has_input {
            true => {
                let (read, write) = pipe2(OFlag::O_CLOEXEC)?;
                share_pipe(&read, uid_base)?;
                (Some(read), Some(write))
            }
            false => (None, None),
        };
        Ok(StdioFds { machine_ends: MachineStdio { stdin, stdout, stderr }, read_ends: [out_read, err_read], input })
    }

    /// Uses a host PTY, so that it exists before the machine and outlives each run.
    fn pty(uid_base: u32) -> io::Result<Self> {
        let (master, terminal) = terminal::open(WindowSize::default())?;
        fchown(&terminal, Some(Uid::from_raw(uid_base)), Some(Gid::from_raw(uid_base)))?;
        fcntl(&master, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        // A terminal has no separate standard error.
        let (empty, _) = pipe2(OFlag::O_CLOEXEC)?;
        let output =
            MachineStdio { stdin: Some(terminal.try_clone()?), stdout: terminal.try_clone()?, stderr: terminal };
        Ok(StdioFds { machine_ends: output, read_ends: [master.try_clone()?, empty], input: Some(master) })
    }
}

/// Creates an output pipe. The read end is non-blocking, because a process in the machine could reopen the pipe and
/// drain it between the log writer's `poll` and `read`.
fn output_pipe(uid_base: u32) -> io::Result<(OwnedFd, OwnedFd)> {
    let (read, write) = pipe2(OFlag::O_CLOEXEC)?;
    share_pipe(&write, uid_base)?;
    fcntl(&read, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok((read, write))
}

/// Lets a machine's processes reopen a pipe by path, such as `/dev/stdout`, even after changing user. The machine's
/// root becomes its owner. Does nothing for other file types.
pub(crate) fn share_pipe(pipe: impl AsFd, uid_base: u32) -> io::Result<()> {
    if fstat(&pipe)?.st_mode & libc::S_IFMT != libc::S_IFIFO {
        return Ok(());
    }
    fchmod(&pipe, Mode::from_bits_truncate(0o666))?;
    fchown(&pipe, Some(Uid::from_raw(uid_base)), Some(Gid::from_raw(uid_base)))?;
    Ok(())
}

/// Kills the processes left by a dead supervisor. The parent-death signal handles most of them, but frozen processes
/// must be sent SIGKILL and then thawed. Does nothing if another supervisor has taken over.
fn kill_orphans(group: &dyn Group) {
    let Ok(file) = OpenOptions::new().write(true).open(PID_FILE) else { return };
    // The dead supervisor's socket may close before the kernel releases its lock.
    let Ok(_lock) = lock(file) else { return };
    let deadline = boottime() + KILL_TIMEOUT;
    while let Err(error) = group.remove() {
        group.kill();
        if boottime() > deadline {
            return super::log_error(&error);
        }
        let _ = poll(&mut [], PollTimeout::from(2u8));
    }
}
