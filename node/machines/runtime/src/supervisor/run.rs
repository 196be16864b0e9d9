//! The supervisor's event loop, the only place where a machine's state changes.
#![expect(clippy::disallowed_methods, reason = "the supervisor works in the machine's own directory")]

mod health;
mod reload;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use fabric::model::{Init, MachineState, PastRun};
use fabric::{Backoff, human};
use nix::errno::Errno;
use nix::fcntl::Flock;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::WaitStatus;

use super::clock::{boottime, unix_ms};
use super::control::{Connection, Listener, WaitingFor, socket_in};
use super::flusher::Flusher;
use super::health_checker::HealthChecker;
use super::history::RunHistory;
use super::lock::lock;
use super::log_writer::LogWriter;
use super::machine::{InitProcess, MachineStdio, Message, PersistentNamespaces, reap};
use super::net;
use crate::FreezeReasons;
use crate::cgroup::{self, Group, Host};
use crate::lease::{self, FreezeState, LEASE_EXPIRED, LeaseAction};
use crate::limits::{FREEZE_POLL_INTERVAL, FREEZE_TIMEOUT, KILL_TIMEOUT};
use crate::process::Process;
use crate::protocol::{Request, StatusLine};
use crate::record::{self, FINAL_STATUS, LAUNCH_FILE, LaunchRecord, PID_FILE, SOCKET, START_FILE, UNUSED_MARKER};
use crate::restart_policy;
use crate::{SecretFiles, restart_reason, rootfs, sys};

/// Default grace period when the supervisor gets SIGTERM at host shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);

/// Supervises the machine in `dir` until it stops permanently.
///
/// # Errors
/// Setup errors are also reported to the daemon.
pub fn supervise(dir: &Path) -> io::Result<()> {
    // The parent exits, so that the supervisor is reparented and the daemon has nothing to reap.
    if sys::fork()?.is_some() {
        return Ok(());
    }
    nix::unistd::setsid()?;
    let mut daemon = Connection::new(sys::take_initial_connection());
    daemon.is_initial = true;
    match Supervisor::new(dir) {
        Ok((mut supervisor, lock)) => {
            supervisor.connections.push(daemon);
            supervisor.start();
            let result = supervisor.run();
            supervisor.finish();
            drop(lock);
            result
        }
        Err(error) => {
            daemon.send_line(&StatusLine::down(MachineState::Failed, Some(error.to_string())).to_string());
            Err(error)
        }
    }
}

struct Supervisor {
    launch: LaunchRecord,
    /// Kept separately from the launch record, so that secrets are never written to disk.
    secrets: SecretFiles,
    group: Box<dyn Group>,
    stdio: MachineStdio,
    writer: LogWriter,
    flusher: Flusher,
    namespaces: Option<PersistentNamespaces>,
    /// The first run waits until the machine is connected to its networks.
    awaiting_network: bool,
    /// PID 1 waits for [`Self::release_disk`].
    awaiting_disk: bool,
    /// No process has run on the machine's disk yet.
    disk_unused: bool,
    host_network: File,
    signals: SignalFd,
    timer: sys::BootTimer,
    listener: Listener,
    connections: Vec<Connection>,
    machine: Option<InitProcess>,
    /// The exit or failure reported by PID 1, held until PID 1 is reaped.
    outcome: Option<Message>,
    /// PID 1 is about to exec the main process.
    exec_pending: bool,
    status: StatusLine,
    started_at: Duration,
    running_since: Duration,
    checks: Option<HealthChecker>,
    history: RunHistory,
    freeze: FreezeState,
    backoff: Backoff,
    restart_at: Duration,
    /// Kill deadline after a stop request.
    kill_at: Option<Duration>,
    /// Kill deadline for an unhealthy process that is being restarted.
    health_kill_at: Option<Duration>,
    killed: bool,
    /// PID 1 has closed its socket but is not reaped yet.
    init_closed: bool,
    /// The machine is stopping because of a host shutdown rather than a request.
    host_shutdown: bool,
    last_status: String,
}

impl Supervisor {
    fn new(dir: &Path) -> io::Result<(Self, Flock<File>)> {
        nix::unistd::chdir(dir)?;
        let _ = nix::sys::prctl::set_name(c"smartnode-sup");
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(PID_FILE)?;
        let lock = lock(file)?;
        let unused = record::is_unused(Path::new("."));
        let launch: LaunchRecord = fabric::extension::decode(&fs::read(START_FILE)?).map_err(io::Error::other)?;
        if launch.spec.exclusive && launch.lease_deadline_ns.is_none() {
            return Err(io::Error::other("an exclusive machine cannot start until its node holds a lease"));
        }
        let secrets = SecretFiles::from_stdout()?;
        let host = Host::detect().map_err(io::Error::other)?;
        let group = host.group(&launch.prefix, &launch.group_name());
        let mut mask = SigSet::empty();
        for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP] {
            mask.add(signal);
        }
        mask.thread_block()?;
        let (output, writer) = LogWriter::start(&*group, &launch)?;
        rootfs::unshare_mounts()?;
        group.create(&launch.spec.resources)?;
        cgroup::Disk::prepare_sync_volumes(&host, &launch.prefix, &launch.spec.options);
        let listener = Listener::bind()?;
        let _ = fs::remove_file(FINAL_STATUS);
        let me = Process::from_pid(std::process::id()).ok_or_else(|| io::Error::other("no /proc"))?;
        lock.set_len(0)?;
        (&*lock).write_all(me.to_string().as_bytes())?;
        let mut status = StatusLine::down(MachineState::Preparing, None);
        status.deadline = launch.lease_deadline_ns.map(Duration::from_nanos);
        status.ready = Some(false);
        status.version = Some(env!("CARGO_PKG_VERSION").to_owned());
        let supervisor = Supervisor {
            group,
            stdio: output,
            writer,
            flusher: Flusher::bind()?,
            namespaces: None,
            awaiting_network: false,
            awaiting_disk: false,
            disk_unused: unused,
            host_network: File::open("/proc/self/ns/net")?,
            signals: SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?,
            timer: sys::BootTimer::new()?,
            listener,
            connections: vec![],
            machine: None,
            outcome: None,
            exec_pending: false,
            status,
            started_at: Duration::ZERO,
            running_since: Duration::ZERO,
            checks: HealthChecker::new(&launch.spec.options.health),
            history: RunHistory::load(unix_ms()),
            freeze: FreezeState::NotRequested,
            backoff: restart_policy::BACKOFF,
            restart_at: Duration::ZERO,
            kill_at: None,
            health_kill_at: None,
            killed: false,
            init_closed: false,
            host_shutdown: false,
            last_status: String::new(),
            launch,
            secrets,
        };
        Ok((supervisor, lock))
    }

    fn run(&mut self) -> io::Result<()> {
        while !self.is_finished() {
            let next = self.tick(boottime());
            self.notify_watchers();
            if self.is_finished() {
                break;
            }
            self.timer.arm(next)?;
            self.poll_events()?;
        }
        Ok(())
    }

    /// Whether the machine has exited and will not be restarted.
    fn is_finished(&self) -> bool {
        use MachineState::{Exited, Failed, Stopped};
        self.machine.is_none() && matches!(self.status.state, Stopped | Exited | Failed)
    }

    fn should_freeze(&self) -> bool {
        self.status.frozen.by_lease || self.status.frozen.by_request
    }

    /// Runs all actions that are due. Returns the next wakeup time.
    fn tick(&mut self, now: Duration) -> Option<Duration> {
        let mut next = self.enforce_lease(now);
        let mut wake_at = |at: Duration| next = Some(next.map_or(at, |next: Duration| next.min(at)));
        if let Some(at) = self.writer.respawn_at {
            if at > now {
                wake_at(at);
            } else if let Err(error) = self.writer.fork(&*self.group) {
                super::log_error(&error);
                wake_at(self.writer.on_exit(now));
            }
        }
        if self.freeze == FreezeState::Requested {
            wake_at(now + FREEZE_POLL_INTERVAL);
        }
        let flush_at = self.machine.as_ref().and_then(|it| self.flusher.tick(now, it.pid, &self.launch.spec.options));
        let health_at = self.poll_health(now);
        health_at.into_iter().chain(flush_at).chain(self.update_readiness(now)).for_each(&mut wake_at);
        if let Some(at) = self.kill_at.into_iter().chain(self.health_kill_at).min()
            && !self.killed
        {
            if at > now {
                wake_at(at);
            } else {
                self.kill();
            }
        }
        let startable = self.status.deadline.is_none_or(|deadline| lease::may_start(now, deadline));
        if self.status.state == MachineState::Restarting && self.machine.is_none() && !self.should_freeze() && startable
        {
            if self.restart_at > now {
                wake_at(self.restart_at);
            } else {
                self.status.restarts = self.status.restarts.saturating_add(1);
                self.start();
            }
        }
        next
    }

    fn enforce_lease(&mut self, now: Duration) -> Option<Duration> {
        self.poll_freezer(now);
        let deadline = self.status.deadline?;
        let freeze = if self.machine.is_none() { FreezeState::Confirmed } else { self.freeze };
        if !lease::may_start(now, deadline) {
            // Stay frozen until the lease is renewed, even if already frozen for another reason.
            self.status.frozen.by_lease = true;
        }
        match lease::decide(now, deadline, freeze) {
            LeaseAction::Wait(until) => Some(until),
            LeaseAction::Hold => None,
            LeaseAction::Freeze => {
                self.apply_freeze();
                Some(now + FREEZE_POLL_INTERVAL)
            }
            LeaseAction::Kill => {
                if !self.killed {
                    self.kill();
                    self.status.reason = Some(fabric::reason!(LeaseKilled).to_string());
                }
                None
            }
        }
    }

    /// Freezes or thaws the machine's cgroup to match `status.frozen`.
    fn apply_freeze(&mut self) {
        // A machine that is being killed must not be frozen again, or it would never exit.
        if self.machine.is_none() || self.killed {
            return;
        }
        let result = match (self.should_freeze(), self.freeze) {
            (true, FreezeState::NotRequested) => {
                self.group.set_frozen(true).map(|()| self.freeze = FreezeState::Requested)
            }
            (false, FreezeState::Requested | FreezeState::Confirmed) => {
                self.group.set_frozen(false).map(|()| self.freeze = FreezeState::NotRequested)
            }
            _ => Ok(()),
        };
        if let Err(error) = result {
            super::log_error(&error);
        }
    }

    fn poll_freezer(&mut self, now: Duration) {
        if self.freeze == FreezeState::Requested && self.group.is_frozen().unwrap_or(false) {
            self.freeze = FreezeState::Confirmed;
        }
        let frozen = self.freeze == FreezeState::Confirmed || self.machine.is_none();
        let mut undo = false;
        for connection in &mut self.connections {
            let WaitingFor::Freeze(until) = connection.waiting_for else { continue };
            if frozen {
                connection.send_line("ok");
            } else if now >= until {
                connection.send_line("err timed out freezing the machine's processes");
                undo = true;
            } else {
                continue;
            }
            connection.waiting_for = WaitingFor::Nothing;
        }
        if undo {
            self.status.frozen.by_request = false;
            self.apply_freeze();
        }
    }

    fn start(&mut self) {
        self.save_history();
        self.outcome = None;
        (self.killed, self.init_closed, self.exec_pending, self.health_kill_at) = (false, false, false, None);
        self.freeze = FreezeState::NotRequested;
        self.status.reason = None;
        self.started_at = boottime();
        self.status.lease_expired =
            self.status.deadline.is_some_and(|deadline| !lease::may_start(self.started_at, deadline));
        if self.status.lease_expired {
            self.fail(LEASE_EXPIRED.into());
            return;
        }
        self.awaiting_network = self.namespaces.is_none() && !self.launch.spec.networks.is_empty();
        let prepared = match self.launch.spec.options.init {
            Init::Systemd => cgroup::delegate_to(&*self.group, self.launch.uid_base()),
            _ => self.group.repair(&self.launch.spec.resources),
        };
        let launch = (&self.launch, &self.secrets);
        let launched =
            prepared.and_then(|()| InitProcess::launch(launch, &*self.group, &self.stdio, &mut self.namespaces));
        match launched {
            Ok(machine) => {
                self.status.pid = u32::try_from(machine.pid.as_raw()).ok();
                (self.machine, self.awaiting_disk) = (Some(machine), true);
                if !self.awaiting_network {
                    self.proceed();
                } else if !self.disk_unused {
                    self.release_disk();
                }
            }
            Err(error) => self.fail(error.to_string()),
        }
    }

    /// Lets PID 1 enter its root and write to it. A new disk needs a flush first, which runs while the daemon attaches
    /// the networks.
    fn release_disk(&mut self) {
        if !std::mem::take(&mut self.awaiting_disk) {
            return;
        }
        if let Err(error) = record::mark_used(Path::new(".")) {
            super::log_error(&error);
            self.outcome = Some(Message::Failed(error.to_string()));
            self.kill();
        } else if let Some(machine) = &self.machine {
            // If PID 1 has already exited, its reason is read when it is reaped.
            let _ = machine.proceed();
        }
    }

    /// Lets PID 1 start the main process. If PID 1 has exited, it is reaped later.
    fn proceed(&mut self) {
        self.release_disk();
        self.awaiting_network = false;
        // By now the network has all its interfaces.
        if let Some(namespaces) = &self.namespaces {
            let (addresses, prepared) =
                net::set_up_return_routes(namespaces.network.as_fd(), self.host_network.as_fd());
            (self.status.addresses, self.status.preserves_client_ip) = (addresses, prepared.is_ok());
            if let Err(error) = prepared {
                super::log_error(&io::Error::other(format!("failed to enable client IP preservation: {error}")));
            }
        }
        if let Some(Err(error)) = self.machine.as_ref().map(InitProcess::proceed) {
            super::log_error(&error);
        }
    }

    /// Stops the machine if the daemon disconnected before attaching its networks. The next daemon restarts it.
    fn abort_orphaned_start(&mut self) {
        if self.awaiting_network && !self.connections.iter().any(|connection| connection.is_initial) {
            self.awaiting_network = false;
            self.stop(libc::SIGKILL, Duration::ZERO);
        }
    }

    fn fail(&mut self, reason: String) {
        self.status.state = MachineState::Failed;
        self.status.reason = Some(reason);
        self.status.pid = None;
    }

    fn kill(&mut self) {
        self.killed = true;
        if let Some(machine) = &self.machine {
            machine.kill();
            self.group.kill();
            self.freeze = FreezeState::NotRequested;
        }
    }

    /// Handles the exit of PID 1. It has been reaped, so the machine has no processes left.
    fn on_exit(&mut self, machine: &InitProcess, status: WaitStatus) {
        // Drain first, so that clients that see the exit find the last lines in the log.
        self.writer.drain();
        while let Some(message) = machine.try_recv() {
            self.handle_message(message);
        }
        self.on_init_closed();
        let was_unhealthy = self.reset_health();
        let started_ms = self.status.started_ms.unwrap_or(0);
        // The disk stays unused only if the main process certainly never ran. A missing start time does not prove that,
        // since the process may have been killed before PID 1 reported it.
        self.disk_unused &=
            self.awaiting_network || (started_ms == 0 && matches!(self.outcome, Some(Message::Failed(_))));
        let code = match self.outcome.take() {
            Some(Message::Exited(code)) => code,
            Some(Message::Failed(reason)) => {
                self.fail(reason);
                127
            }
            _ => {
                let code = sys::exit_code(status).unwrap_or(1);
                if self.status.started_ms.is_none() && !self.killed {
                    self.fail(format!("init exited with code {code} before the command started"));
                }
                code
            }
        };
        // Thaw the empty cgroup for the next run. That run does not start until all freeze reasons are cleared.
        let _ = self.group.set_frozen(false);
        self.freeze = FreezeState::NotRequested;
        self.status.pid = None;
        self.status.started_ms = None;
        self.status.exit_code = Some(code);
        if code != 0 && self.group.oom_kills() > machine.oom_kills_before {
            let cap = self.launch.spec.resources.burst_memory_bytes.filter(|_| self.group.has_hit_cap());
            self.status.reason = Some(oom_reason(code, cap));
        }
        let why = self.status.reason.clone().unwrap_or_else(|| super::describe_exit(code));
        let run = PastRun { started_ms, ended_ms: unix_ms(), exit_code: code, reason: why.clone(), last_lines: vec![] };
        self.history.add(run);
        if self.kill_at.is_some() {
            return self.mark_stopped();
        }
        if self.status.state == MachineState::Failed {
            return;
        }
        let now = boottime();
        let uptime = now.saturating_sub(self.started_at);
        // A process stopped for being unhealthy has failed, whatever its exit code.
        let policy_code = if was_unhealthy { code.max(1) } else { code };
        match restart_policy::should_restart(self.launch.spec.restart, policy_code) {
            true => {
                let wait = restart_policy::restart_delay(&mut self.backoff, uptime);
                self.status.state = MachineState::Restarting;
                let (attempt, delay) = (self.status.restarts.saturating_add(1), human::duration(wait));
                self.status.reason = Some(restart_reason::with_attempt(&why, attempt, &format!("in {delay}")));
                self.restart_at = now + wait;
            }
            // The machine was killed because of its lease and did not exit on its own.
            false if self.killed => self.status.state = MachineState::Failed,
            false => self.status.state = MachineState::Exited,
        }
    }

    fn handle_message(&mut self, message: Message) {
        match message {
            Message::Running => {
                self.status.state = MachineState::Running;
                self.status.started_ms = Some(unix_ms());
                self.running_since = boottime();
                self.checks.iter_mut().for_each(|checks| checks.start_run(self.running_since));
            }
            Message::WillExec => self.exec_pending = true,
            Message::Failed(_) | Message::Exited(_) => self.outcome = Some(message),
        }
    }

    /// Handles EOF from PID 1. A pending exec that reported no failure has succeeded.
    fn on_init_closed(&mut self) {
        if std::mem::take(&mut self.exec_pending) && self.outcome.is_none() {
            self.handle_message(Message::Running);
        }
    }

    /// Saves the run history. The last run's output is in the log by now.
    fn save_history(&mut self) {
        if let Err(error) = self.history.save(unix_ms()) {
            super::log_error(&error);
        }
    }

    /// Waits for and handles the next event: a signal, the timer, a message from PID 1, health check output, a daemon
    /// request or a `sync` call.
    fn poll_events(&mut self) -> io::Result<()> {
        let placeholder = self.host_network.as_fd();
        let connected = self.machine.as_ref().filter(|_| !self.init_closed);
        let machine_fd = connected.map_or(placeholder, InitProcess::fd);
        let check_fd = self.checks.as_ref().and_then(HealthChecker::output);
        let readable = |fd| PollFd::new(fd, PollFlags::POLLIN);
        let mut fds = vec![
            readable(self.signals.as_fd()),
            readable(self.timer.fd()),
            readable(self.listener.fd()),
            // Absent descriptors are replaced by a placeholder that polls no events.
            PollFd::new(machine_fd, if connected.is_some() { PollFlags::POLLIN } else { PollFlags::empty() }),
            PollFd::new(check_fd.unwrap_or(placeholder), check_fd.map_or(PollFlags::empty(), |_| PollFlags::POLLIN)),
        ];
        fds.extend(self.connections.iter().map(|connection| readable(connection.fd())));
        let flusher_start = fds.len();
        fds.extend(self.flusher.fds().map(readable));
        match poll(&mut fds, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let ready: Vec<bool> = fds.iter().map(|fd| fd.any().unwrap_or(true)).collect();
        drop(fds);
        self.timer.clear();
        if ready[flusher_start..].contains(&true) {
            self.flusher.receive();
        }
        if ready[3] {
            match self.machine.as_ref().and_then(InitProcess::try_recv) {
                Some(message) => self.handle_message(message),
                None => {
                    self.init_closed = true;
                    self.on_init_closed();
                }
            }
        }
        if ready[4] {
            self.checks.iter_mut().for_each(HealthChecker::drain_output);
        }
        if ready[0] {
            self.handle_signals();
        }
        for (at, _) in ready[5..flusher_start].iter().enumerate().filter(|(_, ready)| **ready) {
            for line in self.connections[at].read_lines() {
                self.handle_request(at, &line);
            }
        }
        self.connections.retain(|connection| !connection.should_close);
        self.abort_orphaned_start();
        if ready[2] {
            self.listener.accept(&mut self.connections);
        }
        Ok(())
    }

    fn handle_signals(&mut self) {
        while let Ok(Some(info)) = self.signals.read_signal() {
            if info.ssi_signo == Signal::SIGTERM as u32 && self.kill_at.is_none() {
                self.host_shutdown = true;
                let configured = self.launch.spec.options.stop_timeout_ms.map(Duration::from_millis);
                self.stop(self.launch.stop_signal(), configured.unwrap_or(SHUTDOWN_GRACE));
            }
        }
        while let Some((pid, status)) = reap() {
            self.flusher.on_child_exit(pid, status);
            if pid == self.writer.pid {
                self.writer.on_exit(boottime());
            }
            let now = boottime();
            if self.checks.as_mut().is_some_and(|checks| checks.on_child_exit(now, pid, status)) {
                self.on_check_result(now);
            }
            if self.machine.as_ref().is_some_and(|machine| machine.pid == pid)
                && let Some(machine) = self.machine.take()
            {
                self.on_exit(&machine, status);
            }
        }
    }

    fn handle_request(&mut self, index: usize, line: &str) {
        let request = match line.parse::<Request>() {
            Ok(request) => request,
            Err(bad) => return self.connections[index].send_line(&bad.to_string()),
        };
        match request {
            Request::Status => {
                let line = self.status.to_string();
                self.connections[index].send_line(&line);
            }
            Request::Watch => {
                let line = self.status.to_string();
                self.connections[index].is_watching = true;
                self.connections[index].send_line(&line);
            }
            Request::Stop { signal, grace } => {
                self.connections[index].waiting_for = WaitingFor::Stop;
                self.host_shutdown = false;
                self.stop(signal, grace);
            }
            Request::Freeze => {
                self.status.frozen.by_request = true;
                self.apply_freeze();
                self.connections[index].waiting_for = WaitingFor::Freeze(boottime() + FREEZE_TIMEOUT);
            }
            Request::Thaw => {
                self.status.frozen.by_request = false;
                self.enforce_lease(boottime());
                self.apply_freeze();
                self.connections[index].send_line("ok");
            }
            Request::Renew { deadline, thaw } => {
                let response = self.renew(deadline, thaw);
                self.connections[index].send_line(&response);
            }
            Request::Shorten { deadline } => {
                // The loop checks the deadline next, and freezes the machine if it has passed.
                let current = self.status.deadline;
                self.status.deadline = current.map(|current| current.min(deadline));
                self.connections[index].send_line(if current.is_some() {
                    "ok"
                } else {
                    "err the machine is not exclusive"
                });
            }
            Request::RewriteRecord => {
                let written =
                    record::replace_file(Path::new("."), LAUNCH_FILE, &fabric::extension::encode(&self.launch));
                let response = written.map_or_else(|error| format!("err {error}"), |()| "ok".into());
                self.connections[index].send_line(&response);
            }
            Request::Limits { resources, restart } => {
                (self.launch.spec.resources, self.launch.spec.restart) = (resources, restart);
                self.connections[index].send_line("ok");
            }
            Request::Socket { v6 } => self.send_socket(index, v6),
            Request::Network => self.send_network(index),
            Request::Console => self.send_console(index),
            Request::Reload => {
                let volumes = self.reload();
                self.send_fd(index, volumes);
            }
            Request::NetworkReady => {
                self.proceed();
                self.connections[index].send_line("ok");
            }
        }
    }

    fn stop(&mut self, signal: i32, grace: Duration) {
        let now = boottime();
        let Some(machine) = &self.machine else {
            self.kill_at = Some(now);
            return self.mark_stopped();
        };
        // Kill a frozen machine immediately: it cannot handle a stop signal, and must not be allowed to run.
        let grace = if self.should_freeze() { Duration::ZERO } else { grace };
        if !grace.is_zero() {
            machine.signal(signal);
        }
        let at = now + grace;
        self.kill_at = Some(self.kill_at.map_or(at, |before| before.min(at)));
    }

    /// Records a completed stop. After a host shutdown, the restart policy decides whether the machine starts again.
    fn mark_stopped(&mut self) {
        match self.host_shutdown {
            true => self.fail(fabric::reason!(HostShutDown).to_string()),
            false => self.status.state = MachineState::Stopped,
        }
    }

    fn renew(&mut self, deadline: Duration, thaw: bool) -> String {
        let Some(current) = self.status.deadline else { return "err the machine is not exclusive".into() };
        let deadline = current.max(deadline);
        self.status.deadline = Some(deadline);
        if thaw && lease::may_start(boottime(), deadline) {
            self.status.frozen.by_lease = false;
            self.apply_freeze();
        }
        "ok".into()
    }

    fn send_socket(&mut self, index: usize, v6: bool) {
        let socket = match &self.namespaces {
            Some(namespaces) if self.machine.is_some() && self.status.state == MachineState::Running => {
                socket_in(namespaces.network.as_fd(), self.host_network.as_fd(), v6)
            }
            _ => Err(io::Error::other("the machine is not running")),
        };
        self.send_fd(index, socket);
    }

    fn send_network(&mut self, index: usize) {
        let network = self.namespaces.as_ref().map(|namespaces| namespaces.network.try_clone());
        self.send_fd(index, network.unwrap_or_else(|| Err(io::Error::other("the machine has not been started"))));
        self.release_disk();
    }

    fn send_console(&mut self, index: usize) {
        let console = self.writer.open_console();
        self.send_fd(index, console);
    }

    fn send_fd(&mut self, index: usize, result: io::Result<OwnedFd>) {
        match result {
            Ok(fd) => self.connections[index].send_with_fd("ok", &fd),
            Err(error) => self.connections[index].send_line(&format!("err {error}")),
        }
    }

    /// Sends the status to watchers if anything but the lease deadline has changed.
    fn notify_watchers(&mut self) {
        let line = StatusLine { deadline: None, ..self.status.clone() }.to_string();
        if line == self.last_status {
            return;
        }
        let full_line = self.status.to_string();
        self.connections.iter_mut().filter(|connection| connection.is_watching).for_each(|c| c.send_line(&full_line));
        self.last_status = line;
    }

    /// Cleans up everything except the disk, the log and the final status.
    fn finish(&mut self) {
        self.flusher.shut_down();
        let deadline = boottime() + KILL_TIMEOUT;
        while let Err(error) = self.group.remove() {
            self.group.kill();
            if boottime() > deadline {
                super::log_error(&error);
                break;
            }
            // Processes started by `exec` sessions may still be exiting, so wait briefly and retry.
            let _ = poll(&mut [], PollTimeout::from(2u8));
            while reap().is_some() {}
        }
        self.save_history();
        self.writer.shut_down();
        if self.disk_unused
            && let Err(error) = fs::copy(PID_FILE, UNUSED_MARKER)
        {
            super::log_error(&error);
        }
        self.status.frozen = FreezeReasons::default();
        let last = self.status.to_string();
        let temporary = format!("{FINAL_STATUS}.tmp");
        if fs::write(&temporary, &last).and_then(|()| fs::rename(&temporary, FINAL_STATUS)).is_err() {
            super::log_error(&io::Error::other("failed to write the final status"));
        }
        let _ = fs::remove_file(SOCKET);
        let root = rootfs::pin_root(&self.launch.spec.options);
        for connection in &mut self.connections {
            if connection.waiting_for == WaitingFor::Stop {
                match &root {
                    Some(root) => connection.send_with_fd("ok", root),
                    None => connection.send_line("ok"),
                }
            } else if connection.is_watching {
                connection.send_line(&last);
            }
        }
    }
}

/// The exit reason after an OOM kill, either of the main process or of a child that it depended on.
fn oom_reason(code: i32, cap_bytes: Option<u64>) -> String {
    let cap =
        cap_bytes.map_or_else(|| "the node's burst limit".into(), |bytes| format!("the limit of {} MiB", bytes >> 20));
    match code == 128 + libc::SIGKILL {
        true => format!("out of memory: killed at {cap}"),
        false => format!("out of memory: a process was killed at {cap}; the machine {}", super::describe_exit(code)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oom_reason_includes_the_memory_cap() {
        assert_eq!(oom_reason(137, Some(64 << 20)), "out of memory: killed at the limit of 64 MiB");
        assert_eq!(
            oom_reason(1, None),
            "out of memory: a process was killed at the node's burst limit; the machine exited with code 1"
        );
    }
}
