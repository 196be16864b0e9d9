//! Completes a machine's `sync` calls by flushing only the file systems that it can write to.
//!
//! The main process, each `exec` command and each health check pass a seccomp listener (see `confine::sync`). The
//! supervisor receives calls at once, because a signal can interrupt a call until then. A child process flushes, since
//! that can block for as long as a volume does. One pass runs at a time, and completes the calls received before it.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use fabric::model::MachineOptions;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::sys::wait::WaitStatus;
use nix::unistd::{Pid, unlink};

use super::log_error;
use crate::process::FLUSHER_NAME_PREFIX;
use crate::record::SYNC_SOCKET;
use crate::{fd_passing, rootfs, sys};

/// Minimum time between the starts of two passes, whose CPU time is not charged to the machine.
const PASS_INTERVAL: Duration = Duration::from_millis(10);
/// The calls of killed processes are not looked for in a shorter list.
const PRUNE_LEN_MIN: usize = 64;

/// The suspended calls of one listener: the kernel's id of each, and the number of the pass that completes it.
#[derive(Debug, Default)]
struct Calls {
    passes: BTreeMap<u64, u64>,
    len_after_prune: usize,
}

impl Calls {
    /// Adds a call. A machine could otherwise grow the list without limit, by killing callers while a pass is blocked.
    fn add(&mut self, id: u64, pass: u64, is_waiting: impl Fn(u64) -> bool) {
        if self.passes.len() >= PRUNE_LEN_MIN.max(2 * self.len_after_prune) {
            self.passes.retain(|id, _| is_waiting(*id));
            self.len_after_prune = self.passes.len();
        }
        self.passes.insert(id, pass);
    }

    /// Removes and returns the calls that were received before `pass` started.
    fn take_completed(&mut self, pass: u64) -> Vec<u64> {
        self.passes.extract_if(.., |_, needed| *needed <= pass).map(|(id, _)| id).collect()
    }
}

/// Serves one process tree, and is closed when the last of its processes has exited.
struct Listener {
    fd: OwnedFd,
    calls: Calls,
}

pub(crate) struct Flusher {
    socket: UnixDatagram,
    listeners: Vec<Listener>,
    /// The process that runs the latest pass, until it exits.
    child: Option<Pid>,
    latest_pass: u64,
    next_pass_at: Duration,
    /// Only the first failure is logged, since a machine could fill the disk with them.
    has_failed: bool,
}

impl Flusher {
    /// Creates the socket in the current directory, replacing one left by an earlier supervisor.
    pub(crate) fn bind() -> io::Result<Self> {
        let _ = unlink(SYNC_SOCKET);
        let socket = UnixDatagram::bind(SYNC_SOCKET)?;
        let (listeners, child, next_pass_at) = (vec![], None, Duration::ZERO);
        Ok(Flusher { socket, listeners, child, latest_pass: 0, next_pass_at, has_failed: false })
    }

    /// The descriptors to poll. Call [`Self::receive`] if any has an event.
    pub(crate) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.listeners.iter().map(|listener| listener.fd.as_fd()).chain([self.socket.as_fd()])
    }

    /// Receives new calls and listeners without blocking, and closes unused listeners.
    pub(crate) fn receive(&mut self) {
        let mut fds: Vec<PollFd<'_>> = self.fds().map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        if poll(&mut fds, PollTimeout::ZERO).is_err() {
            return;
        }
        let events: Vec<PollFlags> = fds.iter().map(|fd| fd.revents().unwrap_or(PollFlags::empty())).collect();
        let (mut events, next_pass) = (events.into_iter(), self.latest_pass + 1);
        self.listeners.retain_mut(|Listener { fd, calls }| {
            let events = events.next().unwrap_or(PollFlags::empty());
            // Receiving fails if the caller was interrupted meanwhile.
            if events.contains(PollFlags::POLLIN)
                && let Ok(id) = sys::receive_call(fd)
            {
                calls.add(id, next_pass, |id| sys::is_call_waiting(fd, id));
            }
            !events.contains(PollFlags::POLLHUP)
        });
        if let Ok((_, Some(fd))) = fd_passing::receive(&self.socket, 1) {
            self.listeners.push(Listener { fd, calls: Calls::default() });
        }
    }

    /// Starts a pass if one is due for the machine whose PID 1 is `machine`. Returns the next wakeup time.
    pub(crate) fn tick(&mut self, now: Duration, machine: Pid, options: &MachineOptions) -> Option<Duration> {
        if self.child.is_some() || self.listeners.iter().all(|listener| listener.calls.passes.is_empty()) {
            return None;
        }
        if now >= self.next_pass_at {
            self.next_pass_at = now + PASS_INTERVAL;
            match sys::fork() {
                Ok(None) => run_pass(machine, options, self.has_failed),
                Ok(Some(child)) => (self.child, self.latest_pass) = (Some(child), self.latest_pass + 1),
                Err(error) if !std::mem::replace(&mut self.has_failed, true) => log_failure(&error),
                Err(_) => {}
            }
        }
        self.child.is_none().then_some(self.next_pass_at)
    }

    /// Completes the calls of a pass if `pid` ran it. A pass that was killed is repeated.
    pub(crate) fn on_child_exit(&mut self, pid: Pid, status: WaitStatus) {
        let (Some(_), WaitStatus::Exited(_, code)) = (self.child.take_if(|child| *child == pid), status) else {
            return;
        };
        // Like the kernel's `sync`, this one reports no errors to its caller.
        self.has_failed |= code != 0;
        for Listener { fd, calls } in &mut self.listeners {
            for id in calls.take_completed(self.latest_pass) {
                let _caller_was_killed = sys::complete_call(fd, id);
            }
        }
    }

    /// Removes the socket, and kills a running pass without waiting for it. The pass releases the machine's mounts when
    /// its current flush returns, for which their unmounting would have to wait anyway.
    pub(crate) fn shut_down(&mut self) {
        let _ = unlink(SYNC_SOCKET);
        if let Some(child) = self.child.take() {
            let _ = sys::signal(child, libc::SIGKILL);
        }
    }
}

/// Runs in the forked child, which shares the supervisor's mounts. It stays outside the machine's cgroup: if it were
/// frozen there, its callers could never be.
fn run_pass(machine: Pid, options: &MachineOptions, is_quiet: bool) -> ! {
    let _ = prctl::set_pdeathsig(Signal::SIGKILL);
    if let Ok(name) = std::ffi::CString::new(format!("{FLUSHER_NAME_PREFIX}{machine}")) {
        let _ = prctl::set_name(&name);
    }
    // A blocked pass must not hold the machine's lock or the daemon's connections.
    let closed = sys::close_all_except([]);
    let result = rootfs::flush(options).and(closed);
    if let (Err(error), false) = (&result, is_quiet) {
        log_failure(error);
    }
    sys::exit_now(i32::from(result.is_err()))
}

fn log_failure(error: &io::Error) {
    log_error(&io::Error::other(format!("failed to sync the machine's file systems: {error}")));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_received_during_a_pass_waits_for_the_next() {
        let mut calls = Calls::default();
        [(7, 1), (8, 2), (9, 2)].into_iter().for_each(|(id, pass)| calls.add(id, pass, |_| true));
        assert_eq!(calls.take_completed(1), [7]);
        // The second pass was killed.
        assert_eq!(calls.take_completed(3), [8, 9]);
        assert!(calls.passes.is_empty());
    }

    #[test]
    fn calls_of_killed_processes_do_not_accumulate() {
        let mut calls = Calls::default();
        (0..10_000).for_each(|id| calls.add(id, 1, |id| id < 100));
        let completed = calls.take_completed(1);
        assert!(completed.len() <= 200 && (0..100).all(|id| completed.contains(&id)));
    }
}
