//! Executes a program beside a machine's own: a short-lived process of the daemon,
//! `smartnode-exec PID START DIR USER WORKDIR WINDOW PROGRAM...`. Empty arguments stand for the machine's own values.
//!
//! It enters the machine's namespaces and stays outside its control group. Its child is in both, confined like the machine's
//! program, and dies with this process. Standard input and output are the daemon's pipes. With a window, the program has a
//! terminal of the machine's own, whose other end goes to the daemon, and this process keeps the program: it hangs up the
//! terminal when the daemon closes the connection, unless the user at the terminal has left the program running.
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
use super::{init, program, writer};
use crate::cgroup;
use crate::confine::volunteer_for_oom;
use crate::limits::HANG_UP_GRACE;
use crate::process::Process;
use crate::record::{LAUNCH, LaunchRecord};
use crate::session::LEAVE;
use crate::sys;
use crate::terminal::{self, Window};

/// Exit code if the program could not be executed, as in shells.
const NOT_EXECUTED: i32 = 127;

/// Prefix of the program's variables in the environment of this process. They are not among its arguments, which other
/// users of the host may read; and with the prefix, none of them has an effect on this process.
pub const ENV_PREFIX: &str = "SMARTNODE_GIVES_";

/// Runs the program, and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    match run(args) {
        Ok(code) => code,
        Err(error) => {
            let _ = writeln!(io::stderr(), "exec: {error}");
            NOT_EXECUTED
        }
    }
}

fn run(args: &[OsString]) -> io::Result<i32> {
    let texts: Vec<String> = args.iter().filter_map(|arg| arg.clone().into_string().ok()).collect();
    let [pid, start, dir, user, workdir, window, command @ ..] = texts.as_slice() else {
        return Err(io::Error::other("usage: PID START DIR USER WORKDIR WINDOW PROGRAM..."));
    };
    let process = Process::parse(&format!("{pid} {start}")).ok_or_else(|| io::Error::other("no process"))?;
    let mut launch = launch_in(Path::new(dir))?;
    let given = std::env::vars_os().filter_map(|(key, value)| {
        let key = key.into_string().ok()?.strip_prefix(ENV_PREFIX)?.to_owned();
        Some((key, value.into_string().ok()?))
    });
    adapt(&mut launch, user, workdir, given);
    match window.parse::<Window>() {
        Ok(window) => in_terminal(process, &launch, command, window),
        Err(_) => beside(process, &launch, command),
    }
}

/// The launch record in a machine's directory.
///
/// # Errors
/// When it is missing or damaged.
pub fn launch_in(dir: &Path) -> io::Result<LaunchRecord> {
    fabric::extension::decode(&std::fs::read(dir.join(LAUNCH))?).map_err(io::Error::other)
}

/// Replaces values of the machine's own program by those for this one.
fn adapt(launch: &mut LaunchRecord, user: &str, workdir: &str, given: impl Iterator<Item = (String, String)>) {
    for (key, value) in given {
        match launch.env.iter_mut().find(|(have, _)| *have == key) {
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

/// Runs a program in the machine whose pid 1 is `process`, as its user. Returns its exit code. The caller has one thread.
///
/// # Errors
/// When the machine has ended, or has no room for another process.
pub fn beside(process: Process, launch: &LaunchRecord, command: &[String]) -> io::Result<i32> {
    writer::share(io::stdin(), launch.uid_base())?;
    writer::share(io::stdout(), launch.uid_base())?;
    writer::share(io::stderr(), launch.uid_base())?;
    let joins = enter(process, launch, CloneFlags::CLONE_NEWPID | OF_A_PROGRAM)?;
    // Only a child is in the pid namespace.
    let Some(child) = sys::fork()? else { execute(joins, None, command, launch) };
    Ok(sys::exit_code(waitpid(child, None)?).unwrap_or(NOT_EXECUTED))
}

/// Namespaces of a machine that each of its programs is in, besides the one for pids.
const OF_A_PROGRAM: CloneFlags = CloneFlags::CLONE_NEWUSER
    .union(CloneFlags::CLONE_NEWNS)
    .union(CloneFlags::CLONE_NEWNET)
    .union(CloneFlags::CLONE_NEWUTS)
    .union(CloneFlags::CLONE_NEWIPC)
    .union(CloneFlags::CLONE_NEWCGROUP);

/// Enters namespaces of the machine whose pid 1 is `process`. Returns the files by which a process joins its control
/// groups. The caller has one thread.
///
/// # Errors
/// When the machine has ended.
pub fn enter(process: Process, launch: &LaunchRecord, namespaces: CloneFlags) -> io::Result<Vec<File>> {
    let host = cgroup::Host::detect().map_err(io::Error::other)?;
    let group = host.group(&launch.prefix, &launch.group_name());
    let joins = cgroup::join_files_of(&*group, process.pid)
        .iter()
        .map(|path| OpenOptions::new().write(true).open(path))
        .collect::<io::Result<Vec<File>>>()?;
    let target = sys::pidfd(process.nix())?;
    // The daemon may not know yet that the machine has ended, and its pid may belong to another machine already.
    let is_its = cgroup::has(&launch.prefix, &launch.group_name(), process.pid);
    // The descriptor stands for the process that has the pid now. If that is still the machine's, it stays the machine's.
    if !is_its || !process.lives() {
        return Err(io::Error::other("the machine has ended"));
    }
    volunteer_for_oom("self");
    // Until it executes another program, this process and its child have more rights than the machine, whose programs may have been
    // given the right to trace each other (`SYS_PTRACE`).
    prctl::set_dumpable(false)?;
    setns(&target, namespaces)?;
    Ok(joins)
}

/// The child, which becomes the program.
fn execute(joins: Vec<File>, terminal: Option<&OwnedFd>, command: &[String], launch: &LaunchRecord) -> ! {
    let ready = join(joins).and_then(|()| terminal.map_or(Ok(()), terminal::claim));
    let error = match ready {
        Ok(()) => program::execute(command, launch),
        Err(error) => error,
    };
    let _ = writeln!(io::stderr(), "exec: {error}");
    sys::exit_now(NOT_EXECUTED);
}

fn join(groups: Vec<File>) -> io::Result<()> {
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    join_groups(groups)?;
    nix::unistd::setsid()?;
    init::become_root()?;
    // The change of user ids has cleared it.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    // A parent in an outer pid namespace is 0 here; 1 means that it has died already.
    if nix::unistd::getppid().as_raw() == 1 { Err(io::Error::other("the caller is gone")) } else { Ok(()) }
}

/// Puts this process into the control groups of [`enter`].
///
/// # Errors
/// When they are gone, or full.
pub fn join_groups(groups: Vec<File>) -> io::Result<()> {
    // "0" stands for the process that writes. Its right to do so was checked when the file was opened.
    groups.into_iter().try_for_each(|mut group| group.write_all(b"0"))
}

/// The same as [`beside`] in a terminal, whose other end goes to the daemon by standard input.
fn in_terminal(process: Process, launch: &LaunchRecord, command: &[String], window: Window) -> io::Result<i32> {
    let mut daemon = Connection::new(sys::first_connection());
    let joins = enter(process, launch, CloneFlags::CLONE_NEWPID | OF_A_PROGRAM)?;
    // The terminal is to belong to the machine's root.
    init::become_root()?;
    let (seat, terminal) = terminal::open(window)?;
    let Some(child) = sys::fork()? else { execute(joins, Some(&terminal), command, launch) };
    drop(terminal);
    daemon.say_with("ok", &seat);
    keep(child, daemon, seat)
}

/// Waits for the end of a program in a terminal. Returns its exit code.
fn keep(child: Pid, mut daemon: Connection, seat: OwnedFd) -> io::Result<i32> {
    let end = sys::pidfd(child)?;
    let mut is_left = false;
    loop {
        let other = if is_left { seat.as_fd() } else { daemon.fd() };
        let mut fds = [PollFd::new(end.as_fd(), PollFlags::POLLIN), PollFd::new(other, PollFlags::POLLIN)];
        match poll(&mut fds, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let [has_ended, has_word] = fds.map(|fd| fd.any().unwrap_or(true));
        if has_ended {
            break;
        }
        if !has_word {
            continue;
        }
        if is_left {
            // The program's output has no reader any more. It is read here, so that it does not block the program.
            if matches!(read(&seat, &mut [0; 4_096]), Ok(0) | Err(Errno::EIO)) {
                break;
            }
        } else if daemon.lines().iter().any(|line| line == LEAVE) {
            is_left = true;
        } else if daemon.over {
            // This hangs up the terminal, which its programs notice. Those that are to go on have detached themselves from it.
            drop(seat);
            let grace = PollTimeout::try_from(HANG_UP_GRACE).unwrap_or(PollTimeout::MAX);
            if poll(&mut [PollFd::new(end.as_fd(), PollFlags::POLLIN)], grace) == Ok(0) {
                let _ = sys::signal(child, libc::SIGKILL);
            }
            break;
        }
    }
    Ok(sys::exit_code(waitpid(child, None)?).unwrap_or(NOT_EXECUTED))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_has_what_it_is_given_and_else_what_the_machine_has() {
        let machine = crate::record::sample();
        let mut launch = machine.clone();
        adapt(&mut launch, "", "", std::iter::empty());
        assert_eq!(launch, machine);
        let given = [("A", "given"), ("TERM", "xterm")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        adapt(&mut launch, "web", "/srv", given.into_iter());
        let value = |key: &str| launch.env.iter().find(|(have, _)| have == key).map(|(_, value)| value.as_str());
        assert_eq!((value("A"), value("TERM"), value("HOSTNAME")), (Some("given"), Some("xterm"), Some("web")));
        assert_eq!((launch.spec.options.user.as_str(), launch.workdir.as_str()), ("web", "/srv"));
    }
}
