//! PID 1 of a machine: enters the root, starts the main process, reaps children, forwards signals and reports the exit
//! code.
//!
//! It runs as the machine's root user in all of the machine's namespaces. The only host resources that it holds are the
//! output pipes and a socket to the supervisor. If that socket closes, the supervisor is dead and init exits, which
//! kills all of the machine's processes.
//!
//! If the main process must be PID 1, init execs it as the last step, which closes the socket.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::stat::Mode;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::{Gid, Pid, Uid, dup2_stderr, dup2_stdin, dup2_stdout, read, setgroups, setresgid, setresuid, write};

use super::launcher;
use crate::cgroup::Group;
use crate::confine::sync::SyncRedirect;
use crate::record::LaunchRecord;
use crate::{SecretFiles, kernel_tables, process, rootfs, sys, terminal};

/// From the supervisor, twice: when the overlay is mounted and may be written to, and when the networks are attached.
pub(crate) const PROCEED: u8 = b'G';
/// From the supervisor: forward the signal in the next byte to the main process.
pub(crate) const SIGNAL: u8 = b'S';
/// From PID 1: the main process is running.
pub(crate) const RUNNING: u8 = b'R';
/// From PID 1: the start failed; the reason follows.
pub(crate) const FAILED: u8 = b'F';
/// From PID 1: the main process exited; a four-byte exit code follows.
pub(crate) const EXITED: u8 = b'X';
/// From PID 1: about to exec the main process. It is running once the socket closes, unless [`FAILED`] arrives first.
pub(crate) const WILL_EXEC: u8 = b'Y';

/// Process title of PID 1. Replaces the supervisor's arguments, which contain a host path.
const PROCESS_TITLE: &CStr = c"init";

pub(crate) struct InitArguments<'a> {
    pub launch: &'a LaunchRecord,
    /// Files whose content is not in the launch record.
    pub secrets: &'a SecretFiles,
    /// The cgroup to join. `None` if the process was cloned into it.
    pub join_cgroup: Option<&'a dyn Group>,
    /// A `SOCK_SEQPACKET` socket to the supervisor.
    pub supervisor: OwnedFd,
    /// `None` means /dev/null.
    pub stdin: Option<OwnedFd>,
    pub stdout: OwnedFd,
    pub stderr: OwnedFd,
}

impl InitArguments<'_> {
    /// The main process's terminal, if configured.
    fn terminal(&self) -> Option<&OwnedFd> {
        self.stdin.as_ref().filter(|_| self.launch.spec.options.tty)
    }
}

/// Runs pid 1. Never returns: the caller is a fork of the supervisor.
pub(crate) fn main(args: &InitArguments<'_>) -> ! {
    let code = match run(args) {
        Ok(()) => 0,
        Err(error) => {
            let mut message = vec![FAILED];
            message.extend_from_slice(error.to_string().as_bytes());
            let _ = write(&args.supervisor, &message);
            1
        }
    };
    sys::exit_now(code)
}

fn run(args: &InitArguments<'_>) -> io::Result<()> {
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    prctl::set_name(PROCESS_TITLE)?;
    if let Some(range) = process::argv_range() {
        sys::set_process_title(PROCESS_TITLE.to_bytes(), range);
    }
    // Join the cgroup while this process still has the host's mounts and privileges. The supervisor mounts the root
    // meanwhile.
    args.join_cgroup.map_or(Ok(()), |group| group.join())?;
    let sync = SyncRedirect::connect()?;
    wait_to_proceed(args)?;
    // The daemon attaches the networks meanwhile. Report a failure only afterwards, or the daemon would report its own
    // error in place of this one.
    let root = enter_root(args);
    wait_to_proceed(args)?;
    rootfs::configure(root?, args.launch, args.secrets)?;
    sys::loopback_up()?;
    if args.launch.spec.options.init.is_main_process() {
        write(&args.supervisor, &[WILL_EXEC])?;
        return Err(exec_main_process(args, sync));
    }
    let child = spawn_main_process(args, sync)?;
    write(&args.supervisor, &[RUNNING])?;
    let code = wait_for_main_process(args, child)?;
    let mut message = vec![EXITED];
    message.extend_from_slice(&code.to_le_bytes());
    write(&args.supervisor, &message)?;
    Ok(())
}

fn wait_to_proceed(args: &InitArguments<'_>) -> io::Result<()> {
    let mut message = [0; 2];
    if read(&args.supervisor, &mut message)? == 0 || message[0] != PROCEED {
        return Err(io::Error::other("the supervisor has exited"));
    }
    Ok(())
}

fn enter_root(args: &InitArguments<'_>) -> io::Result<rootfs::RootMounts> {
    let options = &args.launch.spec.options;
    rootfs::sysctl::set_early(&options.sysctls);
    // Unshare only now, so that the cgroup namespace is rooted at the machine's cgroup and the mount namespace includes
    // the overlay.
    let flags = nix::sched::CloneFlags::CLONE_NEWNS | nix::sched::CloneFlags::CLONE_NEWCGROUP;
    nix::sched::unshare(flags)?;
    let mut root = rootfs::open_root(options)?;
    if let Some(terminal) = args.terminal() {
        root.add_console(terminal)?;
    }
    become_root()?;
    // Changing UIDs cleared the parent-death signal.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    kernel_tables::set_machine_limits();
    rootfs::enter(&root, args.launch)?;
    Ok(root)
}

/// Makes this process root of its user namespace.
pub(crate) fn become_root() -> io::Result<()> {
    setgroups(&[])?;
    setresgid(Gid::from_raw(0), Gid::from_raw(0), Gid::from_raw(0))?;
    setresuid(Uid::from_raw(0), Uid::from_raw(0), Uid::from_raw(0))?;
    Ok(())
}

/// Forks the main process and waits for its exec.
fn spawn_main_process(args: &InitArguments<'_>, sync: SyncRedirect) -> io::Result<Pid> {
    let (error_rx, error_tx) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC)?;
    let Some(child) = sys::fork()? else {
        let error = exec_main_process(args, sync);
        let _ = write(&error_tx, error.to_string().as_bytes());
        sys::exit_now(127);
    };
    drop((error_tx, sync));
    // A successful exec closes the pipe; otherwise the reason of the failure comes through it.
    let mut reason = [0; 512];
    match read(&error_rx, &mut reason)? {
        0 => Ok(child),
        count => Err(io::Error::other(String::from_utf8_lossy(&reason[..count]).into_owned())),
    }
}

fn exec_main_process(args: &InitArguments<'_>, sync: SyncRedirect) -> io::Error {
    let prepare = || -> io::Result<()> {
        nix::unistd::setsid()?;
        if let Some(terminal) = args.terminal() {
            return terminal::take_over(terminal);
        }
        // Use the machine's /dev/null, so that the process holds no host file.
        let dev_null = nix::fcntl::open("/dev/null", OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())?;
        dup2_stdin(args.stdin.as_ref().unwrap_or(&dev_null))?;
        dup2_stdout(&args.stdout)?;
        dup2_stderr(&args.stderr)?;
        Ok(())
    };
    match prepare() {
        Err(error) => error,
        Ok(()) => launcher::execute(&args.launch.command, args.launch, sync),
    }
}

/// Reaps children and forwards signals until the main process exits. Returns its exit code.
fn wait_for_main_process(args: &InitArguments<'_>, main_pid: Pid) -> io::Result<i32> {
    let mut mask = SigSet::empty();
    mask.add(Signal::SIGCHLD);
    // SIGCHLD has been blocked since the supervisor started, so none is lost after the fork.
    let children = SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    loop {
        while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            match (status.pid(), sys::exit_code(status)) {
                (Some(pid), Some(code)) if pid == main_pid => return Ok(code),
                (None, _) => break,
                _ => {}
            }
        }
        let mut fds =
            [PollFd::new(children.as_fd(), PollFlags::POLLIN), PollFd::new(args.supervisor.as_fd(), PollFlags::POLLIN)];
        match poll(&mut fds, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let has_message = fds[1].any().unwrap_or(false);
        while let Ok(Some(_)) = children.read_signal() {}
        if has_message {
            let mut message = [0; 2];
            if read(&args.supervisor, &mut message)? == 0 {
                return Err(io::Error::other("the supervisor has exited"));
            }
            if message[0] == SIGNAL {
                let _ = sys::signal(main_pid, i32::from(message[1]));
            }
        }
    }
}
