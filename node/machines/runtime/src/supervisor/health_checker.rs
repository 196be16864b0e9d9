//! Runs a machine's health checks one at a time. Each runs in a child process, so that it cannot delay a freeze on
//! lease expiry.

use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use fabric::human;
use fabric::model::{Health, HealthCheck, Probe};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::sys::wait::WaitStatus;
use nix::unistd::{Pid, dup2_stderr, dup2_stdout, pipe2};

use super::health::HealthTracker;
use super::{exec_helper, net};
use crate::limits::HEALTH_TEXT_BYTES_MAX;
use crate::process::Process;
use crate::record::LaunchRecord;
use crate::restart_reason::HEALTH_CHECK_FAILED;
use crate::sys;

/// Delay between process start and the first check.
const INITIAL_DELAY: Duration = Duration::from_millis(200);
/// The same for a TCP check, which costs the machine almost nothing.
const INITIAL_TCP_DELAY: Duration = Duration::from_millis(40);

/// Time of the next check.
pub(crate) enum NextCheck {
    /// A check is due. Start it with [`HealthChecker::spawn_check`].
    Now,
    /// Poll again at this time.
    At(Duration),
    /// Nothing is due until a running check or the process exits.
    AfterExit,
}

struct RunningCheck {
    pid: Pid,
    /// `None` after EOF.
    output: Option<OwnedFd>,
    text: Vec<u8>,
    /// `None` once the check was killed for timing out.
    deadline: Option<Duration>,
}

pub(crate) struct HealthChecker {
    check: HealthCheck,
    probe: Probe,
    /// None before the first run.
    tracker: Option<HealthTracker>,
    next_at: Duration,
    running: Option<RunningCheck>,
    last_error: String,
}

impl HealthChecker {
    /// Returns `None` if no probe is configured.
    pub(crate) fn new(check: &HealthCheck) -> Option<Self> {
        let probe = check.probe().ok().flatten()?;
        let (tracker, next_at, running, last_error) = (None, Duration::ZERO, None, String::new());
        Some(HealthChecker { check: check.clone(), probe, tracker, next_at, running, last_error })
    }

    pub(crate) fn health(&self) -> Health {
        self.tracker.as_ref().map_or(Health::Starting, |tracker| tracker.health)
    }

    /// The health in the machine's status. A port check shows only while a running process has not passed it.
    pub(crate) fn reported_health(&self, is_running: bool) -> Option<Health> {
        let is_hidden = matches!(self.probe, Probe::Ports(_)) && (!is_running || self.is_finished());
        (!is_hidden).then(|| self.health())
    }

    fn is_finished(&self) -> bool {
        matches!(self.probe, Probe::Ports(_)) && self.health() == Health::Healthy
    }

    /// Whether the process must be restarted because it is unhealthy.
    pub(crate) fn needs_restart(&self, now: Duration) -> bool {
        !self.check.report_only && self.tracker.as_ref().is_some_and(|tracker| tracker.needs_restart(now))
    }

    /// User-facing reason why the process is unhealthy.
    pub(crate) fn failure_reason(&self) -> String {
        if let Probe::Ports(groups) = &self.probe {
            let describe = |ports: &Vec<u16>| Vec::from_iter(ports.iter().map(u16::to_string)).join(" or ");
            let ports = Vec::from_iter(groups.iter().map(describe)).join(" and ");
            let period = human::duration(Duration::from_millis(self.check.start_period_ms));
            return format!("not listening on port {ports} after {period}");
        }
        format!("{HEALTH_CHECK_FAILED} {} times: {}", self.check.retries, self.last_error)
    }

    /// Resets the health state for a new run.
    pub(crate) fn start_run(&mut self, now: Duration) {
        self.tracker = Some(HealthTracker::new(&self.check, now));
        self.next_at = now + self.initial_delay();
    }

    /// Suspends checks while the process is down or frozen. A running check is discarded.
    pub(crate) fn pause(&mut self, now: Duration) {
        if let Some(running) = self.running.take() {
            let _ = sys::signal(running.pid, libc::SIGKILL);
        }
        self.next_at = self.next_at.max(now + self.initial_delay());
    }

    fn initial_delay(&self) -> Duration {
        if matches!(self.probe, Probe::Tcp(_) | Probe::Ports(_)) { INITIAL_TCP_DELAY } else { INITIAL_DELAY }
    }

    /// Returns when the next check is due. Kills a check that has timed out.
    pub(crate) fn poll_next_check(&mut self, now: Duration) -> NextCheck {
        if self.is_finished() {
            return NextCheck::AfterExit;
        }
        let Some(running) = &mut self.running else {
            return if self.next_at > now { NextCheck::At(self.next_at) } else { NextCheck::Now };
        };
        if running.deadline.is_none_or(|deadline| deadline > now) {
            return running.deadline.map_or(NextCheck::AfterExit, NextCheck::At);
        }
        let _ = sys::signal(running.pid, libc::SIGKILL);
        let timeout = human::duration(Duration::from_millis(self.check.timeout_ms));
        (running.text, running.output, running.deadline) = (format!("timed out after {timeout}").into(), None, None);
        NextCheck::AfterExit
    }

    /// Starts a check of the machine whose PID 1 is `machine`.
    pub(crate) fn spawn_check(
        &mut self,
        now: Duration,
        launch: &LaunchRecord,
        machine: Pid,
        network: &OwnedFd,
    ) -> io::Result<()> {
        let timeout = Duration::from_millis(self.check.timeout_ms);
        self.next_at = now + timeout;
        let process = u32::try_from(machine.as_raw()).ok().and_then(Process::from_pid);
        let process = process.ok_or_else(|| io::Error::other("the machine has exited"))?;
        let (output, pipe_tx) = pipe2(OFlag::O_CLOEXEC)?;
        fcntl(&output, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let Some(pid) = sys::fork()? else {
            let fds = sys::close_all_except([&pipe_tx, network]);
            sys::exit_now(fds.map_or(1, |fds| run_probe(&self.probe, launch, process, &fds, timeout)));
        };
        self.running = Some(RunningCheck { pid, output: Some(output), text: vec![], deadline: Some(now + timeout) });
        Ok(())
    }

    /// The running check's output, for polling.
    pub(crate) fn output(&self) -> Option<BorrowedFd<'_>> {
        self.running.as_ref()?.output.as_ref().map(AsFd::as_fd)
    }

    /// Drains the output, so that the check never blocks on a full pipe.
    pub(crate) fn drain_output(&mut self) {
        if let Some(running) = &mut self.running {
            running.drain_output();
        }
    }

    /// Handles a child's exit. Returns true if it was a check, in which case the health may have changed.
    pub(crate) fn on_child_exit(&mut self, now: Duration, pid: Pid, status: WaitStatus) -> bool {
        let Some(mut running) = self.running.take_if(|running| running.pid == pid) else { return false };
        running.drain_output();
        let code = sys::exit_code(status).unwrap_or(1);
        if code != 0 {
            let text = String::from_utf8_lossy(&running.text);
            let last = text.lines().map(str::trim).rfind(|line| !line.is_empty());
            self.last_error = last.map_or_else(|| format!("exit code {code}"), str::to_owned);
        }
        if let Some(tracker) = &mut self.tracker {
            self.next_at = tracker.record(now, code == 0);
        }
        true
    }
}

impl RunningCheck {
    fn drain_output(&mut self) {
        let mut chunk = [0; 4_096];
        while let Some(output) = &self.output {
            match nix::unistd::read(output, &mut chunk) {
                Ok(0) => self.output = None,
                Ok(count) => self.text.extend_from_slice(&chunk[..count]),
                Err(_) => break,
            }
            let excess = self.text.len().saturating_sub(HEALTH_TEXT_BYTES_MAX);
            self.text.drain(..excess);
        }
    }
}

/// Runs in the check's child process. Returns the exit code and prints the reason for a failure.
fn run_probe(
    probe: &Probe,
    launch: &LaunchRecord,
    machine: Process,
    [pipe_tx, network]: &[OwnedFd; 2],
    timeout: Duration,
) -> i32 {
    let enter = || setns(network, CloneFlags::CLONE_NEWNET).map_err(io::Error::from);
    let prepare = || -> io::Result<()> {
        prctl::set_pdeathsig(Signal::SIGKILL)?;
        dup2_stdout(pipe_tx)?;
        dup2_stderr(pipe_tx)?;
        Ok(())
    };
    let guest = launch.spec.options.guest_address();
    let result = prepare().and_then(|()| match probe {
        Probe::Exec(command) => exec_helper::run_command(machine, launch, command),
        Probe::Tcp(port) => enter().and_then(|()| net::dial((guest, *port), timeout)).map(|_| 0),
        Probe::Http(port, path) => enter().and_then(|()| net::http_check((guest, *port), path, timeout)).map(|()| 0),
        Probe::Ports(groups) => enter().map(|()| {
            let is_open = |port: &u16| net::dial((guest, *port), timeout).is_ok();
            i32::from(!groups.iter().all(|ports| ports.iter().any(is_open)))
        }),
    });
    result.unwrap_or_else(|error| {
        let _ = writeln!(io::stderr(), "{error}");
        1
    })
}
