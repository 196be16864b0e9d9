//! The exec helper, `smartnode-exec PID START DIR USER WORKDIR WINDOW PROGRAM...`: a short-lived child of the daemon
//! that runs a command in a machine. Empty arguments default to the machine's values.
//!
//! The helper enters the machine's namespaces but not its cgroup. Its child joins both, is confined like the main
//! process, and dies with the helper. Stdio uses the daemon's pipes. With a window size, the command gets a PTY inside
//! the machine, whose master is sent to the daemon. The helper then hangs up the terminal when the daemon disconnects,
//! unless the user has detached.
#![expect(clippy::disallowed_methods, reason = "reads the machine's own directory and opens control group files")]

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, read};

use super::control::Connection;
use super::{init, launcher, log_writer};
use crate::cgroup;
use crate::confine::sync::SyncRedirect;
use crate::confine::{apparmor, raise_oom_score};
use crate::limits::HANG_UP_GRACE;
use crate::process::Process;
use crate::record::{LAUNCH_FILE, LaunchRecord};
use crate::session::DETACH;
use crate::sys;
use crate::terminal::{self, WindowSize};

/// Exit code if the command could not be executed, as in shells.
const EXEC_FAILED: i32 = 127;

/// The daemon passes the command's environment variables in the helper's environment, with this prefix so that they do
/// not affect the helper itself. They are not passed as arguments, which other host users could read.
pub const ENV_PREFIX: &str = "SMARTNODE_GIVES_";

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    match run(args) {
        Ok(code) => code,
        Err(error) => {
            let _ = writeln!(io::stderr(), "exec: {error}");
            EXEC_FAILED
        }
    }
}

fn run(args: &[OsString]) -> io::Result<i32> {
    let texts: Vec<String> = args.iter().filter_map(|arg| arg.clone().into_string().ok()).collect();
    let [pid, start, dir, user, workdir, window, command @ ..] = texts.as_slice() else {
        return Err(io::Error::other("usage: PID START DIR USER WORKDIR WINDOW PROGRAM..."));
    };
    let process =
        Process::parse(&format!("{pid} {start}")).ok_or_else(|| io::Error::other("invalid PID or start time"))?;
    let mut launch = read_launch(Path::new(dir))?;
    nix::unistd::chdir(dir.as_str())?;
    let extra_env = std::env::vars_os().filter_map(|(key, value)| {
        let key = key.into_string().ok()?.strip_prefix(ENV_PREFIX)?.to_owned();
        Some((key, value.into_string().ok()?))
    });
    apply_overrides(&mut launch, user, workdir, extra_env);
    match window.parse::<WindowSize>() {
        Ok(window) => run_in_terminal(process, &launch, command, window),
        Err(_) => run_command(process, &launch, command),
    }
}

/// Reads the launch record in a machine's directory.
pub fn read_launch(dir: &Path) -> io::Result<LaunchRecord> {
    fabric::extension::decode(&std::fs::read(dir.join(LAUNCH_FILE))?).map_err(io::Error::other)
}

/// Overrides the main process's user, working directory and environment.
fn apply_overrides(
    launch: &mut LaunchRecord,
    user: &str,
    workdir: &str,
    extra_env: impl Iterator<Item = (String, String)>,
) {
    for (key, value) in extra_env {
        match launch.env.iter_mut().find(|(name, _)| *name == key) {
            Some(entry) => entry.1 = value,
            None => launch.env.push((key, value)),
        }
    }
    if !user.is_empty() {
        user.clone_into(&mut launch.spec.options.user);
    }
    if !workdir.is_empty() {
        workdir.clone_into(&mut launch.workdir);
    }
}

/// Runs a command as the machine's user and returns its exit code. `process` is the machine's PID 1. The caller must be
/// single-threaded, and in the machine's directory.
///
/// # Errors
/// Fails if the machine has exited or reached its process limit.
pub fn run_command(process: Process, launch: &LaunchRecord, command: &[String]) -> io::Result<i32> {
    log_writer::share_pipe(io::stdin(), launch.uid_base())?;
    log_writer::share_pipe(io::stdout(), launch.uid_base())?;
    log_writer::share_pipe(io::stderr(), launch.uid_base())?;
    let sync = SyncRedirect::connect()?;
    let cgroup_files = enter_namespaces(process, launch, CloneFlags::CLONE_NEWPID | EXEC_NAMESPACES)?;
    // Entering a PID namespace only affects children, so fork.
    let Some(child) = sys::fork()? else { execute(cgroup_files, None, command, launch, sync) };
    Ok(sys::exit_code(waitpid(child, None)?).unwrap_or(EXEC_FAILED))
}

/// The namespaces shared by all of a machine's processes, except the PID namespace.
const EXEC_NAMESPACES: CloneFlags = CloneFlags::CLONE_NEWUSER
    .union(CloneFlags::CLONE_NEWNS)
    .union(CloneFlags::CLONE_NEWNET)
    .union(CloneFlags::CLONE_NEWUTS)
    .union(CloneFlags::CLONE_NEWIPC)
    .union(CloneFlags::CLONE_NEWCGROUP);

/// Enters namespaces of the machine whose PID 1 is `process`, and returns the files for joining its cgroups. The caller
/// must be single-threaded.
pub fn enter_namespaces(process: Process, launch: &LaunchRecord, namespaces: CloneFlags) -> io::Result<Vec<File>> {
    let host = cgroup::Host::detect().map_err(io::Error::other)?;
    let group = host.group(&launch.prefix, &launch.group_name());
    let cgroup_files = cgroup::task_files_for_pid(&*group, process.pid)
        .iter()
        .map(|path| OpenOptions::new().write(true).open(path))
        .collect::<io::Result<Vec<File>>>()?;
    let target = sys::pidfd(process.nix_pid())?;
    // The machine may have exited unnoticed by the daemon, and another machine may have reused its PID.
    let in_cgroup = cgroup::contains_pid(&launch.prefix, &launch.group_name(), process.pid);
    // The pidfd pins the process that has the PID now, so this check cannot race with PID reuse.
    if !in_cgroup || !process.is_alive() {
        return Err(io::Error::other("the machine has exited"));
    }
    raise_oom_score("self");
    apparmor::enter_on_exec();
    // Prevent ptrace. Until exec, this process and its child are more privileged than the machine's processes, which
    // may have `SYS_PTRACE`.
    prctl::set_dumpable(false)?;
    setns(&target, namespaces)?;
    Ok(cgroup_files)
}

/// Runs in the child and execs the command.
fn execute(
    cgroup_files: Vec<File>,
    terminal: Option<&OwnedFd>,
    command: &[String],
    launch: &LaunchRecord,
    sync: SyncRedirect,
) -> ! {
    let ready = prepare_child(cgroup_files).and_then(|()| terminal.map_or(Ok(()), terminal::claim));
    let error = match ready {
        Ok(()) => launcher::execute(command, launch, sync),
        Err(error) => error,
    };
    let _ = writeln!(io::stderr(), "exec: {error}");
    sys::exit_now(EXEC_FAILED);
}

fn prepare_child(groups: Vec<File>) -> io::Result<()> {
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    join_groups(groups)?;
    nix::unistd::setsid()?;
    init::become_root()?;
    // Changing UIDs cleared the parent-death signal.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    // getppid returns 0 while the parent lives in the outer PID namespace, and 1 once it has exited.
    if nix::unistd::getppid().as_raw() == 1 { Err(io::Error::other("the parent process has exited")) } else { Ok(()) }
}

/// Joins the cgroups returned by [`enter_namespaces`].
pub fn join_groups(groups: Vec<File>) -> io::Result<()> {
    // "0" means the writing process. Permissions were checked when the file was opened.
    groups.into_iter().try_for_each(|mut group| group.write_all(b"0"))
}

/// Like [`run_command`], with a PTY whose master is sent to the daemon over stdin.
fn run_in_terminal(process: Process, launch: &LaunchRecord, command: &[String], window: WindowSize) -> io::Result<i32> {
    let mut daemon = Connection::new(sys::take_initial_connection());
    let sync = SyncRedirect::connect()?;
    let cgroup_files = enter_namespaces(process, launch, CloneFlags::CLONE_NEWPID | EXEC_NAMESPACES)?;
    // The machine's root must own the terminal.
    init::become_root()?;
    let (master, terminal) = terminal::open(window)?;
    let Some(child) = sys::fork()? else { execute(cgroup_files, Some(&terminal), command, launch, sync) };
    drop(terminal);
    daemon.send_with_fd("ok", &master);
    wait_for_exit(child, daemon, master)
}

/// Waits for a terminal command to exit and returns its exit code.
fn wait_for_exit(child: Pid, mut daemon: Connection, master: OwnedFd) -> io::Result<i32> {
    let pidfd = sys::pidfd(child)?;
    let mut detached = false;
    loop {
        let other = if detached { master.as_fd() } else { daemon.fd() };
        let mut fds = [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN), PollFd::new(other, PollFlags::POLLIN)];
        match poll(&mut fds, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let [has_exited, is_readable] = fds.map(|fd| fd.any().unwrap_or(true));
        if has_exited {
            break;
        }
        if !is_readable {
            continue;
        }
        if detached {
            // Discard the output of a detached process so that it does not block.
            if matches!(read(&master, &mut [0; 4_096]), Ok(0) | Err(Errno::EIO)) {
                break;
            }
        } else if daemon.read_lines().iter().any(|line| line == DETACH) {
            detached = true;
        } else if daemon.should_close {
            // Closing the master hangs up the terminal. Processes that should survive have already detached from it.
            drop(master);
            let grace = PollTimeout::try_from(HANG_UP_GRACE).unwrap_or(PollTimeout::MAX);
            if poll(&mut [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)], grace) == Ok(0) {
                let _ = sys::signal(child, libc::SIGKILL);
            }
            break;
        }
    }
    Ok(sys::exit_code(waitpid(child, None)?).unwrap_or(EXEC_FAILED))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_overrides_fall_back_to_machine_values() {
        let machine = crate::record::sample();
        let mut launch = machine.clone();
        apply_overrides(&mut launch, "", "", std::iter::empty());
        assert_eq!(launch, machine);
        let extra_env = [("A", "given"), ("TERM", "xterm")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        apply_overrides(&mut launch, "web", "/srv", extra_env.into_iter());
        let value = |key: &str| launch.env.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str());
        assert_eq!((value("A"), value("TERM"), value("HOSTNAME")), (Some("given"), Some("xterm"), Some("web")));
        assert_eq!((launch.spec.options.user.as_str(), launch.workdir.as_str()), ("web", "/srv"));
    }
}
