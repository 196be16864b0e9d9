//! The supervisor's loop: one place where the machine's state changes.
#![expect(clippy::disallowed_methods, reason = "the supervisor works in the machine's own directory")]

mod health;
mod reload;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use fabric::human;
use fabric::model::{Init, MachineState, PastRun};
use nix::errno::Errno;
use nix::fcntl::Flock;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::WaitStatus;

use super::checks::Checks;
use super::clock::{boottime, unix_ms};
use super::control::{Connection, Listener, Waits, socket_in};
use super::lock::lock;
use super::machine::{KeptNamespaces, Machine, Message, Output, reap};
use super::net;
use super::past::Past;
use super::writer::Writer;
use crate::Frozen;
use crate::cgroup::{self, Group, Host};
use crate::lease::{self, Act, Freeze, LEASE_OVER};
use crate::limits::{BACKOFF_FIRST, FREEZE_RECHECK, FREEZE_TIMEOUT, KILL_TIMEOUT};
use crate::line::{Request, StatusLine};
use crate::policy::{self, Next};
use crate::process::Process;
use crate::record::{self, ENDED, LAUNCH, LaunchRecord, PID, SOCKET, START, UNUSED};
use crate::{SecretFiles, rootfs, sys};

/// Default grace period when the host shuts down, and the supervisor itself is asked to end.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);

/// Supervises the machine of `dir` until it ends for good.
///
/// # Errors
/// When it could not even begin. The daemon is told, too.
pub fn supervise(dir: &Path) -> io::Result<()> {
    // The parent ends, so that the supervisor belongs to no process, and the daemon has nothing to reap.
    if sys::fork()?.is_some() {
        return Ok(());
    }
    nix::unistd::setsid()?;
    let mut daemon = Connection::new(sys::first_connection());
    daemon.begins = true;
    match Supervisor::begin(dir) {
        Ok((mut supervisor, lock)) => {
            supervisor.connections.push(daemon);
            supervisor.start();
            let result = supervisor.run();
            supervisor.finish();
            drop(lock);
            result
        }
        Err(error) => {
            daemon.say(&StatusLine::down(MachineState::Failed, Some(error.to_string())).to_string());
            Err(error)
        }
    }
}

struct Supervisor {
    launch: LaunchRecord,
    /// Only in memory, since the launch record is written to the disk.
    secrets: SecretFiles,
    group: Box<dyn Group>,
    output: Output,
    writer: Writer,
    kept: Option<KeptNamespaces>,
    /// The first run waits until the machine is connected to its networks.
    unplugged: bool,
    /// No program has run on its disk.
    unused: bool,
    own_network: File,
    signals: SignalFd,
    timer: sys::BootTimer,
    listener: Listener,
    connections: Vec<Connection>,
    machine: Option<Machine>,
    /// The last message of pid 1 about its program, until pid 1 is reaped.
    said: Option<Message>,
    /// The program takes the place of pid 1.
    yields: bool,
    status: StatusLine,
    started_at: Duration,
    /// Since when the program runs.
    runs_since: Duration,
    checks: Option<Checks>,
    past: Past,
    freeze: Freeze,
    wait: Duration,
    restart_at: Duration,
    /// The machine was asked to stop: kill at this time.
    kill_at: Option<Duration>,
    /// The program is stuck and has to be restarted: kill at this time.
    replace_at: Option<Duration>,
    killed: bool,
    /// Pid 1 has closed its end, and is to be reaped.
    silent: bool,
    /// Its host shuts down: the machine ends without having been asked to.
    host_ends: bool,
    told: String,
}

impl Supervisor {
    fn begin(dir: &Path) -> io::Result<(Self, Flock<File>)> {
        nix::unistd::chdir(dir)?;
        let _ = nix::sys::prctl::set_name(c"smartnode-sup");
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(PID)?;
        let lock = lock(file)?;
        let unused = record::is_unused(Path::new("."));
        let launch: LaunchRecord = fabric::extension::decode(&fs::read(START)?).map_err(io::Error::other)?;
        if launch.spec.exclusive && launch.lease_deadline_ns.is_none() {
            return Err(io::Error::other("an exclusive machine needs a lease"));
        }
        let secrets = SecretFiles::take()?;
        let host = Host::detect().map_err(io::Error::other)?;
        let group = host.group(&launch.prefix, &launch.group_name());
        let mut mask = SigSet::empty();
        for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP] {
            mask.add(signal);
        }
        mask.thread_block()?;
        let (output, writer) = Writer::start(&*group, &launch)?;
        rootfs::own_mounts()?;
        group.create(&launch.spec.resources)?;
        let listener = Listener::bind()?;
        let _ = fs::remove_file(ENDED);
        let me = Process::of(std::process::id()).ok_or_else(|| io::Error::other("no /proc"))?;
        lock.set_len(0)?;
        (&*lock).write_all(me.to_string().as_bytes())?;
        let mut status = StatusLine::down(MachineState::Preparing, None);
        status.deadline = launch.lease_deadline_ns.map(Duration::from_nanos);
        status.ready = Some(false);
        let supervisor = Supervisor {
            group,
            output,
            writer,
            kept: None,
            unplugged: false,
            unused,
            own_network: File::open("/proc/self/ns/net")?,
            signals: SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?,
            timer: sys::BootTimer::new()?,
            listener,
            connections: vec![],
            machine: None,
            said: None,
            yields: false,
            status,
            started_at: Duration::ZERO,
            runs_since: Duration::ZERO,
            checks: Checks::of(&launch.spec.options.health),
            past: Past::load(unix_ms()),
            freeze: Freeze::No,
            wait: BACKOFF_FIRST,
            restart_at: Duration::ZERO,
            kill_at: None,
            replace_at: None,
            killed: false,
            silent: false,
            host_ends: false,
            told: String::new(),
            launch,
            secrets,
        };
        Ok((supervisor, lock))
    }

    fn run(&mut self) -> io::Result<()> {
        while !self.is_over() {
            let next = self.decide(boottime());
            self.tell();
            if self.is_over() {
                break;
            }
            self.timer.arm(next)?;
            self.wait()?;
        }
        Ok(())
    }

    /// Whether nothing runs, and nothing will be started.
    fn is_over(&self) -> bool {
        use MachineState::{Exited, Failed, Stopped};
        self.machine.is_none() && matches!(self.status.state, Stopped | Exited | Failed)
    }

    fn held(&self) -> bool {
        self.status.frozen.by_lease || self.status.frozen.by_order
    }

    /// Does everything that is due. Returns the time of the next step.
    fn decide(&mut self, now: Duration) -> Option<Duration> {
        let mut next = self.decide_lease(now);
        let mut also = |at: Duration| next = Some(next.map_or(at, |next: Duration| next.min(at)));
        if let Some(at) = self.writer.again_at {
            if at > now {
                also(at);
            } else if let Err(error) = self.writer.fork(&*self.group) {
                super::report(&error);
                also(self.writer.died(now));
            }
        }
        if self.freeze == Freeze::Asked {
            also(now + FREEZE_RECHECK);
        }
        let health_at = self.decide_health(now);
        health_at.into_iter().chain(self.decide_ready(now)).for_each(&mut also);
        if let Some(at) = self.kill_at.into_iter().chain(self.replace_at).min()
            && !self.killed
        {
            if at > now {
                also(at);
            } else {
                self.kill();
            }
        }
        let startable = self.status.deadline.is_none_or(|deadline| lease::may_start(now, deadline));
        if self.status.state == MachineState::Restarting && self.machine.is_none() && !self.held() && startable {
            if self.restart_at > now {
                also(self.restart_at);
            } else {
                self.status.restarts = self.status.restarts.saturating_add(1);
                self.start();
            }
        }
        next
    }

    fn decide_lease(&mut self, now: Duration) -> Option<Duration> {
        self.look_at_freezer(now);
        let deadline = self.status.deadline?;
        let freeze = if self.machine.is_none() { Freeze::Confirmed } else { self.freeze };
        if !lease::may_start(now, deadline) {
            // The lease holds the machine, too, until it is renewed: even if it was frozen for another reason.
            self.status.frozen.by_lease = true;
        }
        match lease::decide(now, deadline, freeze) {
            Act::Wait(until) => Some(until),
            Act::Hold => None,
            Act::Freeze => {
                self.apply_freeze();
                Some(now + FREEZE_RECHECK)
            }
            Act::Kill => {
                if !self.killed {
                    self.kill();
                    self.status.reason = Some("killed: it could not be frozen before its lease ended".into());
                }
                None
            }
        }
    }

    /// Freezes or thaws the machine, as its status demands.
    fn apply_freeze(&mut self) {
        // A machine that is being killed must not be frozen again, or it would never end.
        if self.machine.is_none() || self.killed {
            return;
        }
        let result = match (self.held(), self.freeze) {
            (true, Freeze::No) => self.group.set_frozen(true).map(|()| self.freeze = Freeze::Asked),
            (false, Freeze::Asked | Freeze::Confirmed) => {
                self.group.set_frozen(false).map(|()| self.freeze = Freeze::No)
            }
            _ => Ok(()),
        };
        if let Err(error) = result {
            super::report(&error);
        }
    }

    fn look_at_freezer(&mut self, now: Duration) {
        if self.freeze == Freeze::Asked && self.group.is_frozen().unwrap_or(false) {
            self.freeze = Freeze::Confirmed;
        }
        let still = self.freeze == Freeze::Confirmed || self.machine.is_none();
        let mut undo = false;
        for connection in &mut self.connections {
            let Waits::Freeze(until) = connection.waits else { continue };
            if still {
                connection.say("ok");
            } else if now >= until {
                connection.say("err the kernel did not freeze every process in time");
                undo = true;
            } else {
                continue;
            }
            connection.waits = Waits::Nothing;
        }
        if undo {
            self.status.frozen.by_order = false;
            self.apply_freeze();
        }
    }

    fn start(&mut self) {
        self.remember();
        self.said = None;
        (self.killed, self.silent, self.yields, self.replace_at) = (false, false, false, None);
        self.freeze = Freeze::No;
        self.status.reason = None;
        self.started_at = boottime();
        self.status.lease_over =
            self.status.deadline.is_some_and(|deadline| !lease::may_start(self.started_at, deadline));
        if self.status.lease_over {
            self.fail(LEASE_OVER.into());
            return;
        }
        if self.unused
            && let Err(error) = record::begin_use(Path::new("."))
        {
            return self.fail(error.to_string());
        }
        self.unplugged = self.kept.is_none() && !self.launch.spec.networks.is_empty();
        let lent = match self.launch.spec.options.init {
            Init::Systemd => cgroup::lend(&*self.group, self.launch.uid_base()),
            _ => Ok(()),
        };
        let launch = (&self.launch, &self.secrets);
        let launched = lent.and_then(|()| Machine::launch(launch, &*self.group, &self.output, &mut self.kept));
        match launched {
            Ok(machine) => {
                self.status.pid = u32::try_from(machine.pid.as_raw()).ok();
                self.machine = Some(machine);
                if !self.unplugged {
                    self.let_go();
                }
            }
            Err(error) => self.fail(error.to_string()),
        }
    }

    /// Lets pid 1 start the program. If pid 1 has ended, it is reaped later.
    fn let_go(&mut self) {
        self.unplugged = false;
        // By now the network has all its interfaces.
        if let Some(kept) = &self.kept {
            let (addresses, prepared) = net::prepare(kept.network.as_fd(), self.own_network.as_fd());
            (self.status.addresses, self.status.shows_clients) = (addresses, prepared.is_ok());
            if let Err(error) = prepared {
                super::report(&io::Error::other(format!("programs see no addresses of clients: {error}")));
            }
        }
        if let Some(Err(error)) = self.machine.as_ref().map(Machine::let_go) {
            super::report(&error);
        }
    }

    /// Stops a machine whose daemon has gone before it had its networks. The next daemon starts it anew.
    fn give_up_plugging(&mut self) {
        if self.unplugged && !self.connections.iter().any(|connection| connection.begins) {
            self.unplugged = false;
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
            self.freeze = Freeze::No;
        }
    }

    /// Handles the end of pid 1. It was reaped, so nothing of the machine runs.
    fn ended(&mut self, machine: &Machine, status: WaitStatus) {
        // Done first, so that clients that learn of the end find the last lines in the log.
        self.writer.settle();
        while let Some(message) = machine.message() {
            self.take(message);
        }
        self.give_way();
        let was_stuck = self.end_checks();
        let started_ms = self.status.started_ms.unwrap_or(0);
        // A program that was killed may have run before pid 1 could report it.
        self.unused &= self.unplugged || (started_ms == 0 && matches!(self.said, Some(Message::Failed(_))));
        let code = match self.said.take() {
            Some(Message::Exited(code)) => code,
            Some(Message::Failed(reason)) => {
                self.fail(reason);
                127
            }
            _ => {
                let code = sys::exit_code(status).unwrap_or(1);
                if self.status.started_ms.is_none() && !self.killed {
                    self.fail(format!("its pid 1 ended with {code} before the program ran"));
                }
                code
            }
        };
        // The next run starts thawed. A reason for which this run was frozen still holds the next one back.
        let _ = self.group.set_frozen(false);
        self.freeze = Freeze::No;
        self.status.pid = None;
        self.status.started_ms = None;
        self.status.exit_code = Some(code);
        if code != 0 && self.group.oom_kills() > machine.oom_kills_before {
            let cap = self.launch.spec.resources.burst_memory_bytes.filter(|_| self.group.has_met_cap());
            self.status.reason = Some(out_of_memory(code, cap));
        }
        let why = self.status.reason.clone().unwrap_or_else(|| super::ended_with(code));
        let run = PastRun { started_ms, ended_ms: unix_ms(), exit_code: code, reason: why.clone(), last_lines: vec![] };
        self.past.add(run);
        if self.kill_at.is_some() {
            return self.put_down();
        }
        if self.status.state == MachineState::Failed {
            return;
        }
        let now = boottime();
        let uptime = now.saturating_sub(self.started_at);
        // A program that was stuck has failed, whatever its exit code is.
        let judged = if was_stuck { code.max(1) } else { code };
        match policy::after(self.launch.spec.restart, judged, uptime, self.wait) {
            Next::Restart { wait, next_wait } => {
                self.status.state = MachineState::Restarting;
                let (attempt, wait_words) = (self.status.restarts.saturating_add(1), human::duration(wait));
                self.status.reason = Some(format!("{why}; attempt {attempt} after {wait_words}"));
                self.wait = next_wait;
                self.restart_at = now + wait;
            }
            // The machine was killed because of its lease, which is not the program's own end.
            Next::End if self.killed => self.status.state = MachineState::Failed,
            Next::End => self.status.state = MachineState::Exited,
        }
    }

    fn take(&mut self, message: Message) {
        match message {
            Message::Running => {
                self.status.state = MachineState::Running;
                self.status.started_ms = Some(unix_ms());
                self.runs_since = boottime();
                self.checks.iter_mut().for_each(|checks| checks.begin(self.runs_since));
            }
            Message::Yields => self.yields = true,
            Message::Failed(_) | Message::Exited(_) => self.said = Some(message),
        }
    }

    /// Pid 1 sends no more messages. If the program was to take its place and has not failed, it runs.
    fn give_way(&mut self) {
        if std::mem::take(&mut self.yields) && self.said.is_none() {
            self.take(Message::Running);
        }
    }

    /// Writes down how the last run ended, with its last lines of output, which are in the log by now.
    fn remember(&mut self) {
        if let Err(error) = self.past.settle(unix_ms()) {
            super::report(&error);
        }
    }

    /// Waits for the first of: a signal, the timer, pid 1, a request.
    fn wait(&mut self) -> io::Result<()> {
        let idle = self.own_network.as_fd();
        let talks = self.machine.as_ref().filter(|_| !self.silent);
        let of_machine = talks.map_or(idle, Machine::fd);
        let of_check = self.checks.as_ref().and_then(Checks::output);
        let readable = |fd| PollFd::new(fd, PollFlags::POLLIN);
        let mut fds = vec![
            readable(self.signals.as_fd()),
            readable(self.timer.fd()),
            readable(self.listener.fd()),
            // Without a machine that may send a message, any descriptor stands in its place, with no events.
            PollFd::new(of_machine, if talks.is_some() { PollFlags::POLLIN } else { PollFlags::empty() }),
            PollFd::new(of_check.unwrap_or(idle), of_check.map_or(PollFlags::empty(), |_| PollFlags::POLLIN)),
        ];
        fds.extend(self.connections.iter().map(|connection| readable(connection.fd())));
        match poll(&mut fds, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let ready: Vec<bool> = fds.iter().map(|fd| fd.any().unwrap_or(true)).collect();
        drop(fds);
        self.timer.clear();
        if ready[3] {
            match self.machine.as_ref().and_then(Machine::message) {
                Some(message) => self.take(message),
                None => {
                    self.silent = true;
                    self.give_way();
                }
            }
        }
        if ready[4] {
            self.checks.iter_mut().for_each(Checks::read);
        }
        if ready[0] {
            self.take_signals();
        }
        for (at, _) in ready[5..].iter().enumerate().filter(|(_, ready)| **ready) {
            for line in self.connections[at].lines() {
                self.serve(at, &line);
            }
        }
        self.connections.retain(|connection| !connection.over);
        self.give_up_plugging();
        if ready[2] {
            self.listener.accept(&mut self.connections);
        }
        Ok(())
    }

    fn take_signals(&mut self) {
        while let Ok(Some(info)) = self.signals.read_signal() {
            if info.ssi_signo == Signal::SIGTERM as u32 && self.kill_at.is_none() {
                self.host_ends = true;
                let own = self.launch.spec.options.stop_timeout_ms.map(Duration::from_millis);
                self.stop(self.launch.stop_signal(), own.unwrap_or(SHUTDOWN_GRACE));
            }
        }
        while let Some((pid, status)) = reap() {
            if pid == self.writer.pid {
                self.writer.died(boottime());
            }
            let now = boottime();
            if self.checks.as_mut().is_some_and(|checks| checks.ended(now, pid, status)) {
                self.judge_health(now);
            }
            if self.machine.as_ref().is_some_and(|machine| machine.pid == pid)
                && let Some(machine) = self.machine.take()
            {
                self.ended(&machine, status);
            }
        }
    }

    fn serve(&mut self, at: usize, line: &str) {
        let request = match line.parse::<Request>() {
            Ok(request) => request,
            Err(bad) => return self.connections[at].say(&bad.to_string()),
        };
        match request {
            Request::Status => {
                let line = self.status.to_string();
                self.connections[at].say(&line);
            }
            Request::Watch => {
                let line = self.status.to_string();
                self.connections[at].watches = true;
                self.connections[at].say(&line);
            }
            Request::Stop { signal, grace } => {
                self.connections[at].waits = Waits::Stop;
                self.host_ends = false;
                self.stop(signal, grace);
            }
            Request::Freeze => {
                self.status.frozen.by_order = true;
                self.apply_freeze();
                self.connections[at].waits = Waits::Freeze(boottime() + FREEZE_TIMEOUT);
            }
            Request::Thaw => {
                self.status.frozen.by_order = false;
                self.decide_lease(boottime());
                self.apply_freeze();
                self.connections[at].say("ok");
            }
            Request::Renew { deadline, thaw } => {
                let answer = self.renew(deadline, thaw);
                self.connections[at].say(&answer);
            }
            Request::Shorten { deadline } => {
                // The loop looks at the deadline next, and freezes if its time has come.
                let held = self.status.deadline;
                self.status.deadline = held.map(|held| held.min(deadline));
                self.connections[at].say(if held.is_some() { "ok" } else { "err it is not exclusive" });
            }
            Request::Record => {
                let written = record::replace(Path::new("."), LAUNCH, &fabric::extension::encode(&self.launch));
                let answer = written.map_or_else(|error| format!("err {error}"), |()| "ok".into());
                self.connections[at].say(&answer);
            }
            Request::Limits { resources, restart } => {
                (self.launch.spec.resources, self.launch.spec.restart) = (resources, restart);
                self.connections[at].say("ok");
            }
            Request::Socket { v6 } => self.give_socket(at, v6),
            Request::Network => self.give_network(at),
            Request::Console => self.give_console(at),
            Request::Reload => {
                let volumes = self.reload();
                self.give(at, volumes);
            }
            Request::Go => {
                self.let_go();
                self.connections[at].say("ok");
            }
        }
    }

    fn stop(&mut self, signal: i32, grace: Duration) {
        let now = boottime();
        let Some(machine) = &self.machine else {
            self.kill_at = Some(now);
            return self.put_down();
        };
        // A frozen machine cannot hear a signal, and must not be thawed for it.
        let grace = if self.held() { Duration::ZERO } else { grace };
        if !grace.is_zero() {
            machine.signal(signal);
        }
        let at = now + grace;
        self.kill_at = Some(self.kill_at.map_or(at, |before| before.min(at)));
    }

    /// The machine has ended as requested. If its host was shut down, the restart policy decides whether it starts again.
    fn put_down(&mut self) {
        match self.host_ends {
            true => self.fail(fabric::model::HOST_SHUT_DOWN.into()),
            false => self.status.state = MachineState::Stopped,
        }
    }

    fn renew(&mut self, deadline: Duration, thaw: bool) -> String {
        let Some(held) = self.status.deadline else { return "err it is not exclusive".into() };
        let deadline = held.max(deadline);
        self.status.deadline = Some(deadline);
        if thaw && lease::may_start(boottime(), deadline) {
            self.status.frozen.by_lease = false;
            self.apply_freeze();
        }
        "ok".into()
    }

    fn give_socket(&mut self, at: usize, v6: bool) {
        let made = match &self.kept {
            Some(kept) if self.machine.is_some() && self.status.state == MachineState::Running => {
                socket_in(kept.network.as_fd(), self.own_network.as_fd(), v6)
            }
            _ => Err(io::Error::other("it is not running")),
        };
        self.give(at, made);
    }

    fn give_network(&mut self, at: usize) {
        let network = self.kept.as_ref().map(|kept| kept.network.try_clone());
        self.give(at, network.unwrap_or_else(|| Err(io::Error::other("it has not been started"))));
    }

    fn give_console(&mut self, at: usize) {
        let console = self.writer.show();
        self.give(at, console);
    }

    fn give(&mut self, at: usize, made: io::Result<OwnedFd>) {
        match made {
            Ok(passed) => self.connections[at].say_with("ok", &passed),
            Err(error) => self.connections[at].say(&format!("err {error}")),
        }
    }

    /// Sends the status to connections that watch it, if it has changed. A renewed lease alone is no change.
    fn tell(&mut self) {
        let line = StatusLine { deadline: None, ..self.status.clone() }.to_string();
        if line == self.told {
            return;
        }
        let whole = self.status.to_string();
        self.connections.iter_mut().filter(|connection| connection.watches).for_each(|c| c.say(&whole));
        self.told = line;
    }

    /// Leaves nothing but the disk, the log and the last status.
    fn finish(&mut self) {
        let give_up = boottime() + KILL_TIMEOUT;
        while let Err(error) = self.group.remove() {
            self.group.kill();
            if boottime() > give_up {
                super::report(&error);
                break;
            }
            // Programs that were executed beside the machine are still dying.
            let _ = poll(&mut [], PollTimeout::from(2u8));
            while reap().is_some() {}
        }
        self.remember();
        self.writer.dismiss();
        if self.unused
            && let Err(error) = fs::copy(PID, UNUSED)
        {
            super::report(&error);
        }
        self.status.frozen = Frozen::default();
        let last = self.status.to_string();
        let temporary = format!("{ENDED}.tmp");
        if fs::write(&temporary, &last).and_then(|()| fs::rename(&temporary, ENDED)).is_err() {
            super::report(&io::Error::other("cannot write the last status"));
        }
        let _ = fs::remove_file(SOCKET);
        let root = rootfs::hold(&self.launch.spec.options);
        for connection in &mut self.connections {
            if connection.waits == Waits::Stop {
                match &root {
                    Some(root) => connection.say_with("ok", root),
                    None => connection.say("ok"),
                }
            } else if connection.watches {
                connection.say(&last);
            }
        }
    }
}

/// The reason of a run's end in which the kernel killed for lack of memory: the program itself, or a process without
/// which it has given up.
fn out_of_memory(code: i32, cap_bytes: Option<u64>) -> String {
    let cap = cap_bytes
        .map_or_else(|| "the most that its node can lend".into(), |bytes| format!("its cap of {} MiB", bytes >> 20));
    match code == 128 + libc::SIGKILL {
        true => format!("out of memory: killed at {cap}"),
        false => format!("out of memory: a process was killed at {cap}, and {}", super::ended_with(code)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kill_for_want_of_memory_is_told_with_the_cap() {
        assert_eq!(out_of_memory(137, Some(64 << 20)), "out of memory: killed at its cap of 64 MiB");
        assert_eq!(
            out_of_memory(1, None),
            "out of memory: a process was killed at the most that its node can lend, and its program ended with 1"
        );
    }
}
