//! The container runtime: the daemon's side.
//!
//! It has no state of its own: supervisors report what runs, and directories show what exists, so a daemon that is restarted
//! finds everything again. It starts supervisors, listens to each over a connection of its own, and cleans up after dead ones.
#![expect(clippy::disallowed_methods, reason = "machines' directories hold mounts and sockets: no seam fits them")]

mod answers;
mod client;
mod connections;
mod datagrams;
mod dial;
mod entry;
mod exec;
mod guests;
mod kept;
mod logs;
mod meters;
mod nursery;
mod resize;
mod roots;
mod sessions;
mod sweep;
mod usage;

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::{MachineId, NodeId};
use fabric::model::{Init, MachineState, MachineStatus, PastRun, PortKind};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use self::answers::{AnsweringMachines, PlainPorts};
use self::client::{ClientError, ask};
use self::entry::Shared;
pub(crate) use self::kept::give_to;
use self::nursery::Nursery;
use super::cgroup::Host;
use super::limits::{CONTROL_TIMEOUT, GRACE_MAX, KILL_TIMEOUT, START_TIMEOUT};
use super::line::{Request, StatusLine};
use super::log::{Part, Selection};
use super::process::Process;
use super::record::{self, ENDED, ERRORS, LAUNCH, LaunchRecord, SOCKETS, START, UNUSED, UPPER, WORK};
use super::session::{self, Session};
use super::{
    AWAITING, Duplex, KeptDisk, Launch, Limits, LogLine, LogQuery, Meters, Moment, Monitor, Observed, Plugs, Runtime,
    RuntimeError, SecretFiles, clients, tables,
};

/// The configuration of the container runtime.
#[derive(Debug, Clone)]
pub struct ContainerConfig {
    /// The node's data directory.
    pub data: PathBuf,
    /// The node: its id is in the name of everything that is made on the host.
    pub node: NodeId,
    /// The binary for supervisors. None means the running one, even if its file has been replaced.
    pub exe: Option<PathBuf>,
    /// Connects machines to their networks.
    pub plugs: Arc<dyn Plugs>,
}

/// Runs machines as containers.
#[derive(Debug, Clone)]
pub struct ContainerRuntime {
    shared: Arc<Shared>,
    exe: PathBuf,
    nursery: Arc<Nursery>,
    plugs: Arc<dyn Plugs>,
    plain: Arc<PlainPorts>,
    answering: Arc<AnsweringMachines>,
}

/// Adds to an error what was being done.
pub(crate) fn io_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> RuntimeError {
    let what = what.into();
    move |source| RuntimeError::Io { what, source }
}

impl ContainerRuntime {
    /// Opens the machines of a data directory. Nothing is started or stopped; [`Runtime::list`] finds what runs.
    ///
    /// # Errors
    /// [`RuntimeError::Unsupported`] names what the host lacks.
    pub fn open(config: ContainerConfig) -> Result<Self, RuntimeError> {
        let data = std::path::absolute(&config.data).map_err(io_error("find the data directory"))?;
        let exe = config.exe.unwrap_or_else(|| "/proc/self/exe".into());
        let make = |dir: &Path| {
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
            made.map_err(io_error(format!("make {}", dir.display())))
        };
        make(&data)?;
        if let Some(missing) = super::preflight::preflight_in(&data, &exe).missing() {
            return Err(RuntimeError::Unsupported(missing));
        }
        let host = Host::detect().map_err(RuntimeError::Unsupported)?;
        let shared = Shared::new(data, format!("smartnode-{}", config.node.short()), host);
        make(&shared.machines())?;
        make(&shared.quarantine())?;
        tables::make_room();
        let (nursery, plain, answering) = (Arc::default(), Arc::default(), Arc::default());
        Ok(ContainerRuntime { shared, exe, nursery, plugs: config.plugs, plain, answering })
    }

    /// Makes `dir` a machine's directory, ready for this launch.
    fn write_launch(&self, dir: &Path, launch: &Launch) -> Result<LaunchRecord, RuntimeError> {
        let start = |reason: &str| RuntimeError::Start { id: launch.id, reason: reason.into() };
        if launch.command().is_empty() {
            return Err(start(match launch.config.labels.contains_key(fabric::model::DISK_FORMAT_LABEL) {
                true => "its image is the disk of a virtual machine: use --kind vm",
                false => "neither the machine nor its image names a program: give a command",
            }));
        }
        if launch.spec.exclusive && launch.lease_deadline.is_none() {
            return Err(start("an exclusive machine needs a lease"));
        }
        let mut record = LaunchRecord::of(launch, &self.shared.prefix)
            .ok_or_else(|| start("the image's directory has a name that is not UTF-8"))?;
        if record.spec.options.init == Init::Systemd && matches!(self.shared.host, Host::V1(_)) {
            if launch.spec.options.init == Init::Systemd {
                return Err(start(
                    "systemd needs control groups version 2, and this host has version 1: choose another node",
                ));
            }
            // The program may only have the same name as systemd.
            record.spec.options.init = Init::Program;
        }
        let make = || -> io::Result<()> {
            let directory = |dir: &Path, mode| fs::DirBuilder::new().recursive(true).mode(mode).create(dir);
            directory(dir, 0o700)?;
            // The end of the last run must not be taken for that of the next one.
            let _ = fs::remove_file(dir.join(ENDED));
            if !self.shared.has_noted(dir, &record) {
                record::replace(dir, LAUNCH, &fabric::extension::encode(&record))?;
            }
            if !record.spec.options.kv.is_empty() {
                directory(&dir.join(SOCKETS), 0o755)?;
            }
            directory(&dir.join(UPPER), 0o755)?;
            directory(&dir.join(WORK), 0o700)
        };
        make().map_err(io_error(format!("prepare {}", dir.display())))?;
        Ok(record)
    }

    /// The same for a machine that stays down until it is started.
    fn write_stopped(&self, dir: &Path, launch: &Launch) -> Result<(LaunchRecord, StatusLine), RuntimeError> {
        // A move may bring a disk on which a program has run already.
        record::begin_use(dir).map_err(io_error(format!("prepare {}", dir.display())))?;
        let record = self.write_launch(dir, launch)?;
        let stopped = StatusLine::down(MachineState::Stopped, None);
        // Without this, the next daemon would conclude that the supervisor was killed.
        let ended = dir.join(ENDED);
        fs::write(&ended, stopped.to_string()).map_err(io_error(format!("write {}", ended.display())))?;
        Ok((record, stopped))
    }

    /// Starts a supervisor and listens to it.
    async fn spawn(
        &self,
        record: LaunchRecord,
        secrets: &SecretFiles,
    ) -> Result<watch::Receiver<entry::LastStatus>, RuntimeError> {
        let id = record.id;
        // The machine counts as up before anything of it exists, so that a sweep does not take its control group for a
        // left-over. It has its deadline from the beginning, even before its supervisor reports one.
        let deadline = record.lease_deadline_ns.map(Duration::from_nanos);
        let line = StatusLine { deadline, ..StatusLine::down(MachineState::Preparing, None) };
        let seen = self.shared.insert(record, line, true);
        match self.spawn_supervisor(id, secrets).await {
            Ok(feed) => Shared::listen(&self.shared, id, feed),
            Err(error) => {
                self.shared.not_started(id, &error);
                return Err(io_error("start a supervisor")(error));
            }
        }
        Ok(seen)
    }

    /// Connects the machine to its networks. Its first run waits for that.
    async fn plug(&self, launch: &Launch, mut seen: watch::Receiver<entry::LastStatus>) -> Result<(), RuntimeError> {
        let id = launch.id;
        let there = |seen: &entry::LastStatus| {
            !seen.up || seen.line.pid.is_some() || seen.line.state != MachineState::Preparing
        };
        if timeout(START_TIMEOUT, seen.wait_for(there)).await.is_err() {
            return Err(RuntimeError::Timeout { id, what: "start", after: START_TIMEOUT });
        }
        if seen.borrow().line.pid.is_none() {
            return Ok(()); // it has failed, and says why
        }
        let passed = self.ask(id, Request::Network, "network", CONTROL_TIMEOUT).await?;
        let Some(namespace) = passed else {
            return Err(RuntimeError::Supervisor { id, reason: "it passed no network".into() });
        };
        let failed = |reason| RuntimeError::Start { id, reason };
        if launch.spec.options.is_vm() {
            let namespace = namespace.try_clone().map_err(io_error("open the network of a machine"))?;
            self.plugs.make_cards(namespace, &launch.spec.options.cards, record::uid_base(id)).await.map_err(failed)?;
        }
        match launch.spec.options.is_vm() && launch.epoch == AWAITING {
            true => self.plugs.expect(id, namespace).await.map_err(failed)?,
            false => self.plugs.plug(id, launch.epoch, namespace).await.map_err(failed)?,
        }
        self.ask(id, Request::Go, "go", CONTROL_TIMEOUT).await.map(drop)
    }

    async fn spawn_supervisor(&self, id: MachineId, secrets: &SecretFiles) -> io::Result<client::Feed> {
        let dir = self.shared.dir(id);
        let (ours, theirs) = UnixStream::pair()?;
        let theirs: OwnedFd = theirs.into_std()?.into();
        let errors = fs::OpenOptions::new().append(true).create(true).mode(0o600).open(dir.join(ERRORS))?;
        // Subscribe before the fork: a supervisor that fails at once closes the socket, and the failed write would hide
        // the reason that it recorded.
        let feed = client::Feed::ask(ours).await?;
        self.nursery.fork(&self.exe, &dir, [theirs.as_fd(), secrets.pass()?.as_fd(), errors.as_fd()])?;
        // The other end must not stay open in this process.
        drop(theirs);
        Ok(feed)
    }

    /// Asks the supervisor; `what` names the request in errors.
    async fn ask(
        &self,
        id: MachineId,
        request: Request,
        what: &'static str,
        patience: Duration,
    ) -> Result<Option<OwnedFd>, RuntimeError> {
        self.shared.adopt().await?;
        if !self.shared.seen(id)?.up {
            return Err(self.shared.wrong_state(id, "start it first"));
        }
        ask(&self.shared.dir(id), request, patience).await.map_err(|error| match error {
            ClientError::Refused(reason) => RuntimeError::Supervisor { id, reason },
            ClientError::Unknown => RuntimeError::Outdated { id, what },
            ClientError::Timeout => RuntimeError::Timeout { id, what, after: patience },
            ClientError::Gone(source) => RuntimeError::Io { what: format!("{what}: machine {id:?} has ended"), source },
        })
    }

    /// Stops the machine, and waits until nothing of it is left. Succeeds if the machine is down already.
    async fn put_down(&self, id: MachineId, signal: i32, grace: Duration) -> Result<(), RuntimeError> {
        self.shared.adopt().await?;
        let grace = grace.min(GRACE_MAX);
        let mut watching = self.shared.watch(id)?;
        if watching.borrow().up {
            let patience = grace + KILL_TIMEOUT;
            match self.ask(id, Request::Stop { signal, grace }, "stop", patience).await {
                Ok(root) => root.into_iter().for_each(|root| self.shared.hold_root(id, root)),
                // The machine has ended in the meantime; its remains are waited for below.
                Err(RuntimeError::Io { .. } | RuntimeError::State { .. }) => {}
                Err(RuntimeError::Timeout { .. }) => self.kill_hung(id),
                Err(error) => return Err(error),
            }
            if timeout(KILL_TIMEOUT, watching.wait_for(|seen| !seen.up)).await.is_ok() {
                return Ok(());
            }
            self.kill_hung(id);
            if timeout(KILL_TIMEOUT, watching.wait_for(|seen| !seen.up)).await.is_err() {
                return Err(RuntimeError::Timeout { id, what: "stop", after: patience + KILL_TIMEOUT });
            }
        }
        Ok(())
    }

    /// Kills a supervisor that hangs, and its machine with it, since such a supervisor cannot stop the machine.
    fn kill_hung(&self, id: MachineId) {
        tracing::warn!(machine = %id.short(), "its supervisor does not answer and is killed, the machine with it");
        self.shared.kill(id);
    }

    /// Waits for the supervisor of a machine that has ended by itself. The machine counts as up until its supervisor
    /// has cleaned up.
    async fn wait_if_ending(&self, id: MachineId) -> Result<(), RuntimeError> {
        use MachineState::{Exited, Failed, Stopped};
        let Ok(mut watching) = self.shared.watch(id) else { return Ok(()) };
        if !matches!(watching.borrow().line.state, Exited | Failed | Stopped) {
            return Ok(());
        }
        let gone = timeout(KILL_TIMEOUT, watching.wait_for(|seen| !seen.up)).await;
        gone.map(drop).map_err(|_| RuntimeError::Timeout { id, what: "end", after: KILL_TIMEOUT })
    }

    /// Waits until the supervisor's status shows a change that the supervisor has confirmed, which may take a moment.
    async fn shown(&self, id: MachineId, is: impl Fn(&StatusLine) -> bool) {
        if let Ok(mut watching) = self.shared.watch(id) {
            let _late = timeout(CONTROL_TIMEOUT, watching.wait_for(|seen| !seen.up || is(&seen.line))).await;
        }
    }

    async fn process(&self, id: MachineId) -> Result<Process, RuntimeError> {
        self.shared.adopt().await?;
        let seen = self.shared.seen(id)?;
        let pid = seen.line.pid.filter(|_| seen.up && seen.line.shown_state() == MachineState::Running);
        pid.and_then(Process::of).ok_or_else(|| self.shared.wrong_state(id, "it must be running"))
    }
}

#[async_trait]
impl Runtime for ContainerRuntime {
    async fn list(&self) -> Result<Vec<Observed>, RuntimeError> {
        self.shared.adopt().await?;
        Ok(self.shared.observed())
    }

    async fn prepare(&self, launch: &Launch) -> Result<(), RuntimeError> {
        self.shared.adopt().await?;
        if self.shared.seen(launch.id).is_ok_and(|seen| seen.up) {
            return Err(self.shared.wrong_state(launch.id, "stop it first"));
        }
        // On another thread, since other preparations for the machine may wait for the disk at the same time.
        let (runtime, launch) = (self.clone(), launch.clone());
        let write = move || runtime.write_stopped(&runtime.shared.dir(launch.id), &launch);
        let written = tokio::task::spawn_blocking(write).await;
        let (record, stopped) = written.map_err(io::Error::other).map_err(io_error("prepare a machine"))??;
        self.shared.insert(record, stopped, false);
        Ok(())
    }

    async fn monitor(&self, id: MachineId, order: &str) -> Result<Monitor, RuntimeError> {
        self.open_monitor(id, order).await
    }

    async fn go_on(&self, launch: &Launch, order: Option<&str>) -> Result<Option<Box<dyn Duplex>>, RuntimeError> {
        self.reload(launch, order).await
    }

    async fn expect(&self, id: MachineId) {
        self.nursery.warm(&self.exe, &self.shared.dir(id));
    }

    async fn persist(&self, id: MachineId) -> Result<(), RuntimeError> {
        let synced =
            [self.shared.dir(id), self.shared.machines()].iter().try_for_each(|dir| fs::File::open(dir)?.sync_all());
        synced.map_err(io_error(format!("sync the directory of machine {id:?}")))
    }

    async fn start(&self, launch: &Launch) -> Result<(), RuntimeError> {
        let id = launch.id;
        self.shared.adopt().await?;
        self.wait_if_ending(id).await?;
        let mut watching = match self.shared.watch(id) {
            Ok(watching) if watching.borrow().up => {
                if self.shared.epoch(id) != Some(launch.epoch) {
                    return Err(self.shared.wrong_state(id, "it runs at another epoch: stop it first"));
                }
                watching
            }
            _ => {
                self.shared.let_root_go(id);
                // A crash may have left frozen processes in the machine's control group, and a process that joins a
                // frozen group is frozen, too.
                self.shared.bury(id).await?;
                let dir = self.shared.dir(id);
                let is_new = !dir.join(UPPER).exists();
                let record = self.write_launch(&dir, launch)?;
                let started = fs::write(dir.join(START), fabric::extension::encode(&record));
                started.map_err(io_error(format!("prepare {}", dir.display())))?;
                if is_new {
                    fs::write(dir.join(UNUSED), "").map_err(io_error(format!("prepare {}", dir.display())))?;
                }
                let seen = self.spawn(record, &launch.secrets).await?;
                if !launch.spec.networks.is_empty()
                    && let Err(error) = self.plug(launch, seen.clone()).await
                {
                    self.put_down(id, libc::SIGKILL, Duration::ZERO).await?;
                    return Err(error);
                }
                seen
            }
        };
        let settled = |seen: &entry::LastStatus| !seen.up || seen.line.state != MachineState::Preparing;
        let waited = timeout(START_TIMEOUT, watching.wait_for(settled)).await;
        let Ok(settled) = waited else {
            // The machine's pid 1 may still be copying files of the image into a new volume. If it were stopped, that
            // would start anew each time.
            let fills = launch.spec.options.writes_to(None) && self.shared.seen(id)?.line.pid.is_some();
            return if fills { Ok(()) } else { Err(RuntimeError::Timeout { id, what: "start", after: START_TIMEOUT }) };
        };
        let line = settled.map_err(|_| RuntimeError::NotFound(id))?.line.clone();
        match line.state {
            MachineState::Failed if line.lease_over => Err(RuntimeError::LeaseOver(id)),
            MachineState::Failed | MachineState::Preparing => {
                let reason = line.reason.unwrap_or_else(|| "its supervisor ended without a word".into());
                Err(RuntimeError::Start { id, reason })
            }
            _ => Ok(()),
        }
    }

    async fn stop(&self, id: MachineId, grace: Duration) -> Result<(), RuntimeError> {
        self.shared.adopt().await?;
        let (signal, own) = self.shared.farewell(id);
        // No grace at all means that the machine is to end at once, so its own grace period does not count.
        let grace = if grace.is_zero() { grace } else { own.unwrap_or(grace) };
        self.put_down(id, signal, grace).await
    }

    async fn destroy(&self, id: MachineId) -> Result<(), RuntimeError> {
        match self.put_down(id, libc::SIGKILL, Duration::ZERO).await {
            Ok(()) | Err(RuntimeError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
        self.shared.let_root_go(id);
        self.shared.bury(id).await?;
        let gone = self.shared.set_aside(id)?;
        self.shared.forget(id);
        // The machine is destroyed as soon as its directory is renamed. The kernel may still be releasing its mounts,
        // which prevents the removal of the directory; then the next sweep removes it.
        if let Some(gone) = gone
            && let Err(error) = sweep::remove_tree(gone).await
        {
            tracing::warn!(machine = %id, %error, "what is left of a destroyed machine goes with the next sweep");
        }
        Ok(())
    }

    async fn quarantine(&self, id: MachineId, now: Moment) -> Result<(), RuntimeError> {
        match self.put_down(id, libc::SIGKILL, Duration::ZERO).await {
            Ok(()) => {}
            Err(RuntimeError::NotFound(_)) => return Ok(()),
            Err(error) => return Err(error),
        }
        if record::is_unused(&self.shared.dir(id)) || self.shared.guest(id).is_some() {
            // Otherwise each failed start would leave another disk in quarantine, without any data. Guests have theirs in volumes.
            return self.destroy(id).await;
        }
        self.shared.let_root_go(id);
        self.shared.bury(id).await?;
        self.shared.keep_aside(id, now)?;
        self.shared.forget(id);
        Ok(())
    }

    async fn kept_disks(&self) -> Result<Vec<KeptDisk>, RuntimeError> {
        Ok(self.shared.kept_disks())
    }

    async fn restore_disk(&self, disk: &str, launch: &Launch, now: Moment) -> Result<(), RuntimeError> {
        let id = launch.id;
        self.shared.adopt().await?;
        if self.shared.seen(id).is_ok_and(|seen| seen.up) {
            return Err(self.shared.wrong_state(id, "stop it first"));
        }
        self.shared.let_root_go(id);
        self.shared.bury(id).await?;
        let kept = self.shared.kept_disk(disk)?;
        // All changes are made in quarantine, since the disk is the machine's as soon as it is in its place.
        let (record, stopped) = self.write_stopped(&kept, launch)?;
        self.shared.give_layer(&kept, record.uid_base()).await?;
        self.shared.exchange(id, &kept, now)?;
        self.shared.insert(record, stopped, false);
        self.shared.sync_places()
    }

    async fn delete_disk(&self, disk: &str) -> Result<(), RuntimeError> {
        self.shared.give_up(&self.shared.kept_disk(disk)?)
    }

    async fn resize(&self, id: MachineId, limits: Limits) -> Result<(), RuntimeError> {
        self.give(id, limits).await
    }

    fn pool(&self, memory_bytes: u64) -> Option<crate::Pool> {
        self.shared.host.pool(&self.shared.prefix, memory_bytes)
    }

    fn lend(&self, loans: &crate::Loans) {
        self.shared.host.lend(&self.shared.prefix, loans);
    }

    fn processes(&self, id: MachineId) -> u64 {
        self.shared.host.processes(&self.shared.prefix, &self.shared.group_name(id))
    }

    async fn expose(&self, id: MachineId, score: u32) -> Result<(), RuntimeError> {
        self.place_at_end(id, score)
    }

    async fn freeze(&self, id: MachineId) -> Result<(), RuntimeError> {
        self.ask(id, Request::Freeze, "freeze", CONTROL_TIMEOUT).await?;
        self.shown(id, |line| line.frozen.by_order).await;
        Ok(())
    }

    async fn thaw(&self, id: MachineId) -> Result<(), RuntimeError> {
        self.ask(id, Request::Thaw, "thaw", CONTROL_TIMEOUT).await?;
        self.shown(id, |line| !line.frozen.by_order).await;
        Ok(())
    }

    async fn renew(&self, id: MachineId, deadline: Duration, thaw: bool) -> Result<(), RuntimeError> {
        self.ask(id, Request::Renew { deadline, thaw }, "renew", CONTROL_TIMEOUT).await?;
        self.shared.set_deadline(id, |held| held.max(deadline));
        Ok(())
    }

    async fn shorten(&self, id: MachineId, deadline: Duration) -> Result<(), RuntimeError> {
        self.ask(id, Request::Shorten { deadline }, "shorten", CONTROL_TIMEOUT).await?;
        self.shared.set_deadline(id, |held| held.min(deadline));
        Ok(())
    }

    async fn fence(&self, id: MachineId) -> Result<bool, RuntimeError> {
        self.shared.adopt().await?;
        self.shared.fence(id)
    }

    async fn status(&self, id: MachineId) -> Result<MachineStatus, RuntimeError> {
        self.shared.adopt().await?;
        self.shared.status(id)
    }

    async fn meters(&self) -> Vec<(MachineId, Meters)> {
        let (shared, up) = (self.shared.clone(), self.shared.up());
        if up.is_empty() {
            return Vec::new();
        }
        let read = move |name: String| name.parse().ok().map(|id| (id, meters::of(&*shared.group(id))));
        tokio::task::spawn_blocking(move || up.into_iter().filter_map(read).collect()).await.unwrap_or_default()
    }

    async fn past_runs(&self, id: MachineId) -> Vec<PastRun> {
        self.shared.past_runs(id)
    }

    async fn open_session(&self, id: MachineId, request: &session::Request) -> Result<Session, RuntimeError> {
        self.begin_session(id, request).await
    }

    async fn read_log(&self, id: MachineId, selection: Selection) -> Result<mpsc::Receiver<Part>, RuntimeError> {
        self.shared.adopt().await?;
        let seen = self.shared.watch(id)?;
        let read = logs::read(self.shared.dir(id), selection, Some(seen));
        read.map_err(io_error(format!("read the log of machine {id:?}")))
    }

    async fn bring_log(&self, id: MachineId, from: &str, parts: mpsc::Receiver<Part>) -> Result<(), RuntimeError> {
        let brought = logs::bring(&self.shared.dir(id), from, parts).await;
        brought.map_err(io_error(format!("take the log of machine {id:?} from {from}")))
    }

    async fn logs(&self, id: MachineId, query: LogQuery) -> Result<mpsc::Receiver<LogLine>, RuntimeError> {
        self.shared.adopt().await?;
        self.shared.seen(id)?;
        logs::lines(self.shared.dir(id), query).map_err(io_error(format!("read the log of machine {id:?}")))
    }

    async fn connect(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError> {
        self.reach(id, port, None).await
    }

    async fn datagrams(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError> {
        self.reach_datagrams(id, port, None).await
    }

    async fn connect_client(
        &self,
        id: MachineId,
        kind: PortKind,
        port: u16,
        client: Option<SocketAddr>,
    ) -> Result<Box<dyn Duplex>, RuntimeError> {
        self.shared.adopt().await?;
        // A machine that an earlier version has started is not prepared for this.
        let is_prepared = self.shared.seen(id)?.line.shows_clients && self.shared.guest(id).is_none();
        let client = client.filter(|_| is_prepared).and_then(clients::shown);
        match kind {
            PortKind::Tcp | PortKind::Proxy => self.reach(id, port, client).await,
            PortKind::Udp => self.reach_datagrams(id, port, client).await,
        }
    }

    async fn is_in_use(&self, id: MachineId) -> Option<bool> {
        // The connections of a guest are in its own kernel.
        let pid = self.shared.seen(id).ok()?.line.pid.filter(|_| self.shared.guest(id).is_none())?;
        connections::are_open(pid).ok()
    }

    async fn network(&self, id: MachineId) -> Option<OwnedFd> {
        self.ask(id, Request::Network, "network", CONTROL_TIMEOUT).await.ok().flatten()
    }

    fn writable_layer(&self, id: MachineId) -> PathBuf {
        self.shared.dir(id).join(UPPER)
    }

    fn sockets(&self, id: MachineId) -> Option<PathBuf> {
        Some(self.shared.dir(id).join(SOCKETS)).filter(|dir| dir.is_dir())
    }

    async fn layer_bytes(&self, id: MachineId) -> Result<u64, RuntimeError> {
        let (upper, group) = (self.writable_layer(id), self.shared.group(id));
        let count = move || Ok(usage::tree_bytes(&upper)?.saturating_add(usage::nameless_bytes(&group.processes())));
        let counted = tokio::task::spawn_blocking(count).await;
        let counted = counted.unwrap_or_else(|panic| Err(io::Error::other(panic)));
        counted.map_err(io_error(format!("measure the disk of machine {id:?}")))
    }

    fn watch(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    async fn sweep(&self, now: Moment, keep: Duration) -> Result<(), RuntimeError> {
        // Machines that an earlier daemon left running are no left-overs.
        self.shared.adopt().await?;
        self.shared.sweep(now, keep).await
    }
}

/// The path of a machine's directory below a data directory, for tools that look from outside.
pub fn machine_dir(data: &Path, id: MachineId) -> PathBuf {
    data.join("machines").join(id.to_string())
}
