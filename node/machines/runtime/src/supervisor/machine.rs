//! One run of a machine: manages its PID 1 from `clone` until it exits.
#![expect(clippy::disallowed_methods, reason = "writes id maps and opens namespaces in /proc")]

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::fcntl::OFlag;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, recv, socketpair};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, pipe2, read, write};
use std::os::fd::AsRawFd;

use super::init;
use crate::cgroup::Group;
use crate::confine::{apparmor, raise_oom_score};
use crate::limits::UIDS_PER_MACHINE;
use crate::record::LaunchRecord;
use crate::{SecretFiles, rootfs, sys};

/// Namespaces that are recreated for each run.
const RUN_NAMESPACES: i32 = libc::CLONE_NEWPID | libc::CLONE_NEWUTS | libc::CLONE_NEWIPC;
/// Namespaces that the first run creates and later runs enter.
const MACHINE_NAMESPACES: i32 = libc::CLONE_NEWUSER | libc::CLONE_NEWNET;

/// Namespaces that persist across restarts, so that a machine stays connected even while no daemon runs. A network
/// namespace is owned by the user namespace that created it, so both are needed.
#[derive(Debug)]
pub(crate) struct PersistentNamespaces {
    pub user: OwnedFd,
    pub network: OwnedFd,
}

impl PersistentNamespaces {
    fn open(pid: Pid) -> io::Result<Self> {
        let network = File::open(format!("/proc/{pid}/ns/net"))?;
        Ok(PersistentNamespaces { user: rootfs::user_namespace(pid)?, network: network.into() })
    }

    fn enter(&self) -> io::Result<()> {
        setns(&self.user, CloneFlags::CLONE_NEWUSER)?;
        setns(&self.network, CloneFlags::CLONE_NEWNET)?;
        Ok(())
    }
}

/// Input and outputs of the machine, kept across its restarts.
#[derive(Debug)]
pub(crate) struct MachineStdio {
    /// `None` means /dev/null.
    pub stdin: Option<OwnedFd>,
    pub stdout: OwnedFd,
    pub stderr: OwnedFd,
}

/// A message from pid 1.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// The main process is running.
    Running,
    /// The main process failed to start.
    Failed(String),
    /// The main process exited with this code.
    Exited(i32),
    /// PID 1 is about to exec the main process. It is running once the socket closes, unless a failure arrives first.
    WillExec,
}

/// A running pid 1. It must be reaped by the supervisor's loop.
#[derive(Debug)]
pub(crate) struct InitProcess {
    /// Host PID. It cannot be reused until the process is reaped.
    pub pid: Pid,
    /// OOM kill count before this run.
    pub oom_kills_before: u64,
    socket: OwnedFd,
    /// PID 1 is the main process itself.
    is_main_process: bool,
}

impl InitProcess {
    /// Clones PID 1 into its namespaces and cgroup, and mounts the overlay on the first run. PID 1 then waits
    /// for [`Self::proceed`]. On error, nothing is left running.
    pub(crate) fn launch(
        (launch, secrets): (&LaunchRecord, &SecretFiles),
        group: &dyn Group,
        stdio: &MachineStdio,
        persistent: &mut Option<PersistentNamespaces>,
    ) -> io::Result<Self> {
        let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        let cgroup_fd = group.dir_for_clone3();
        // The supervisor itself never calls exec.
        apparmor::enter_on_exec();
        let forked = match persistent {
            None => sys::fork_into(MACHINE_NAMESPACES | RUN_NAMESPACES, cgroup_fd.as_ref().map(AsFd::as_fd)),
            Some(persistent) => fork_for_restart(persistent, cgroup_fd.as_ref().map(AsFd::as_fd)),
        };
        let Some(pid) = forked? else {
            // The array below has a fixed size, so pass stdout as a placeholder if there is no stdin.
            let stdin = stdio.stdin.as_ref().unwrap_or(&stdio.stdout);
            let persistent = sys::close_all_except([&theirs, stdin, &stdio.stdout, &stdio.stderr]);
            let Ok([supervisor, stdin, stdout, stderr]) = persistent else { sys::exit_now(1) };
            let stdin = stdio.stdin.is_some().then_some(stdin);
            let join_cgroup = cgroup_fd.is_none().then_some(group);
            init::main(&init::InitArguments { launch, secrets, join_cgroup, supervisor, stdin, stdout, stderr });
        };
        let is_main_process = launch.spec.options.init.is_main_process();
        let machine = InitProcess { pid, oom_kills_before: group.oom_kills(), socket: ours, is_main_process };
        match machine.set_up(launch, persistent) {
            Ok(()) => Ok(machine),
            Err(error) => {
                machine.kill();
                let _ = waitpid(pid, None);
                Err(error)
            }
        }
    }

    fn set_up(&self, launch: &LaunchRecord, persistent: &mut Option<PersistentNamespaces>) -> io::Result<()> {
        raise_oom_score(self.pid);
        if persistent.is_some() {
            return Ok(());
        }
        let base = launch.uid_base();
        for map in ["uid_map", "gid_map"] {
            let path = format!("/proc/{}/{map}", self.pid);
            std::fs::write(&path, format!("0 {base} {UIDS_PER_MACHINE}"))
                .map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))?;
        }
        let namespaces = PersistentNamespaces::open(self.pid)?;
        let image = CString::new(launch.rootfs.as_bytes())?;
        let disk = rootfs::volumes::mount_disk(&launch.spec.options, base)?;
        rootfs::mount_overlay(&image, launch.spec.options.engine_image.as_ref(), &namespaces.user, base, disk)?;
        rootfs::devices::create(&launch.spec.options.devices)?;
        rootfs::volumes::mount(&launch.spec.options, &namespaces.user)?;
        *persistent = Some(namespaces);
        Ok(())
    }

    /// Lets PID 1 take its next step; see [`init::PROCEED`].
    pub(crate) fn proceed(&self) -> io::Result<()> {
        write(&self.socket, &[init::PROCEED])?;
        Ok(())
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// The next message, if there is one.
    pub(crate) fn try_recv(&self) -> Option<Message> {
        let mut bytes = [0; 512];
        let count = recv(self.socket.as_raw_fd(), &mut bytes, MsgFlags::MSG_DONTWAIT).ok()?;
        match bytes[..count] {
            [init::RUNNING] => Some(Message::Running),
            [init::WILL_EXEC] => Some(Message::WillExec),
            [init::EXITED, a, b, c, d] => Some(Message::Exited(i32::from_le_bytes([a, b, c, d]))),
            [init::FAILED, ref text @ ..] => Some(Message::Failed(String::from_utf8_lossy(text).into_owned())),
            _ => None,
        }
    }

    /// Signals the main process, through PID 1 if that is a different process.
    pub(crate) fn signal(&self, signal: i32) {
        if self.is_main_process {
            let _ = sys::signal(self.pid, signal);
        } else {
            let _ = write(&self.socket, &[init::SIGNAL, u8::try_from(signal).unwrap_or(0)]);
        }
    }

    /// Kills pid 1, and so everything in its pid namespace.
    pub(crate) fn kill(&self) {
        let _ = kill(self.pid, Signal::SIGKILL);
    }
}

/// Forks into the persistent namespaces and new per-run ones. Returns `None` in the child.
///
/// A new PID namespace is owned by its creator's user namespace. An intermediate process therefore enters the
/// persistent namespaces first, forks the new process as a child of the caller, and exits.
fn fork_for_restart(persistent: &PersistentNamespaces, cgroup_fd: Option<BorrowedFd<'_>>) -> io::Result<Option<Pid>> {
    let (pipe_rx, pipe_tx) = pipe2(OFlag::O_CLOEXEC)?;
    let Some(intermediate) = sys::fork_into(0, cgroup_fd)? else {
        let reply = match persistent.enter().and_then(|()| sys::fork_sibling(RUN_NAMESPACES)) {
            Ok(None) => return Ok(None),
            Ok(Some(pid)) => pid.as_raw(),
            Err(error) => -error.raw_os_error().unwrap_or(libc::EIO),
        };
        let written = write(&pipe_tx, &reply.to_le_bytes());
        sys::exit_now(i32::from(written.is_err()));
    };
    drop(pipe_tx);
    let mut reply = [0; 4];
    let read = read(&pipe_rx, &mut reply);
    let _ = waitpid(intermediate, None);
    match (read, i32::from_le_bytes(reply)) {
        (Ok(4), pid) if pid > 0 => Ok(Some(Pid::from_raw(pid))),
        (Ok(4), errno) => Err(io::Error::from_raw_os_error(-errno)),
        _ => Err(io::Error::other("the process exited before entering the machine's namespaces")),
    }
}

/// Reaps one exited child.
pub(crate) fn reap() -> Option<(Pid, WaitStatus)> {
    let status = waitpid(None, Some(nix::sys::wait::WaitPidFlag::WNOHANG)).ok()?;
    Some((status.pid()?, status))
}
