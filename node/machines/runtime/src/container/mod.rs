//! The daemon's side of the container runtime. It starts a supervisor for each machine, follows its status over a
//! socket, and cleans up after it exits.
//!
//! The daemon keeps no persistent state of its own. After a restart, it finds the existing machines from their
//! directories and the running ones from their supervisors.
#![expect(clippy::disallowed_methods, reason = "machine directories hold mounts and sockets, which are not simulated")]

mod client;
mod connections;
mod datagrams;
mod dial;
mod dialer;
mod disk_export;
mod disk_usage;
mod disks;
mod entry;
mod exec;
mod fork_server;
mod guests;
mod held_roots;
mod leases;
mod lifecycle;
mod logs;
mod meters;
mod ports;
mod quarantine;
mod reply_routing;
mod resize;
mod retired;
mod sessions;
mod sweep;
mod telemetry;
mod usage_cache;

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::{Init, MachineState, MachineStatus, PastRun};
use fabric::{MachineId, NodeId};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::timeout;

pub use self::dialer::MachineDialer;
use self::entry::Shared;
use self::fork_server::ForkServer;
use super::cgroup::Host;
use super::confine::apparmor;
use super::governor::Governor;
use super::limits::{CONTROL_TIMEOUT, GRACE_MAX, KILL_TIMEOUT, START_TIMEOUT};
use super::process::Process;
use super::protocol::{Request, StatusLine};
use super::record::{self, FINAL_STATUS, LAUNCH_FILE, LaunchRecord, SOCKETS, STDERR_FILE, UNUSED_MARKER, UPPER, WORK};
use super::traits::MachineStates;
use super::{INCOMING_EPOCH, Launch, MachineNetworks, ObservedMachine, RuntimeError, SecretFiles, kernel_tables};

#[derive(Debug, Clone)]
pub struct ContainerConfig {
    /// The node's data directory.
    pub data: PathBuf,
    /// Used in the names of all resources that the runtime creates on the host.
    pub node: NodeId,
    /// The binary to run as supervisor. `None` uses `/proc/self/exe`, which works even if the file has been replaced.
    pub exe: Option<PathBuf>,
    /// Connects machines to their networks.
    pub networks: Arc<dyn MachineNetworks>,
}

/// Runs machines as containers.
#[derive(Debug, Clone)]
pub struct ContainerRuntime {
    shared: Arc<Shared>,
    exe: PathBuf,
    fork_server: Arc<ForkServer>,
    governor: Arc<Governor>,
    networks: Arc<dyn MachineNetworks>,
    dialer: Arc<MachineDialer>,
}

/// Wraps an I/O error with the failed operation.
pub(crate) fn io_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> RuntimeError {
    let what = what.into();
    move |source| RuntimeError::Io { what, source }
}

impl ContainerRuntime {
    /// Opens the machines of a data directory. Nothing is started or stopped; [`MachineStates::list`] finds what
    /// runs.
    ///
    /// # Errors
    /// [`RuntimeError::Unsupported`] names what the host lacks.
    pub fn open(config: ContainerConfig) -> Result<Self, RuntimeError> {
        let data = std::path::absolute(&config.data).map_err(io_error("resolve the data directory"))?;
        let exe = config.exe.unwrap_or_else(|| "/proc/self/exe".into());
        let create = |dir: &Path| {
            let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
            created.map_err(io_error(format!("create {}", dir.display())))
        };
        create(&data)?;
        if let Some(missing) = super::preflight::preflight_in(&data, &exe).unmet_requirements() {
            return Err(RuntimeError::Unsupported(missing));
        }
        let host = Host::detect().map_err(|error| RuntimeError::Unsupported(error.to_string()))?;
        let prefix = format!("smartnode-{}", config.node.short());
        host.enable_root_controllers();
        host.evict_kernel_threads(&prefix);
        let governor = Arc::new(Governor::new(host.clone(), &prefix, &data));
        let dialer = MachineDialer::new(data.clone());
        let shared = Shared::new(data, prefix, host);
        create(&shared.machines_dir())?;
        create(&shared.quarantine_dir())?;
        kernel_tables::raise_host_limits();
        apparmor::ensure_loaded();
        Ok(ContainerRuntime { shared, exe, governor, fork_server: Arc::default(), networks: config.networks, dialer })
    }

    /// Prepares `dir` as the machine's directory for this launch. If the disk `is_new`, it is marked as unused, and
    /// [`record::mark_used`] flushes the record later.
    fn write_launch(&self, dir: &Path, launch: &Launch, is_new: bool) -> Result<LaunchRecord, RuntimeError> {
        let start_error = |reason: &str| RuntimeError::Start { id: launch.id, reason: reason.into() };
        if launch.command().is_empty() {
            return Err(start_error(match launch.config.labels.contains_key(fabric::model::DISK_FORMAT_LABEL) {
                true => "the image is a virtual machine disk; use --kind vm",
                false => "no command specified for the machine or in its image",
            }));
        }
        if launch.spec.exclusive && launch.lease_deadline.is_none() {
            return Err(start_error("an exclusive machine cannot start until its node holds a lease"));
        }
        let mut record = LaunchRecord::from_launch(launch, &self.shared.prefix)
            .ok_or_else(|| start_error("the image directory path is not valid UTF-8"))?;
        if record.spec.options.init == Init::Systemd && matches!(self.shared.host, Host::V1(_)) {
            if launch.spec.options.init == Init::Systemd {
                return Err(start_error(
                    "running systemd in a machine requires cgroup v2, but this host uses v1; choose another node",
                ));
            }
            // systemd was only inferred from the binary's name, which may be a coincidence. Run it as an ordinary
            // process.
            record.spec.options.init = Init::Program;
        }
        let create = || -> io::Result<()> {
            let directory = |dir: &Path, mode| fs::DirBuilder::new().recursive(true).mode(mode).create(dir);
            directory(dir, 0o700)?;
            // The previous run's exit status must not be mistaken for the next one's.
            let _ = fs::remove_file(dir.join(FINAL_STATUS));
            if is_new {
                fs::write(dir.join(UNUSED_MARKER), "")?;
            }
            if is_new && !dir.join(LAUNCH_FILE).exists() {
                fs::write(dir.join(LAUNCH_FILE), fabric::extension::encode(&record))?;
            } else if !self.shared.has_saved(dir, &record) {
                record::replace_file(dir, LAUNCH_FILE, &fabric::extension::encode(&record))?;
            }
            if !record.spec.options.kv.is_empty() || record.spec.is_git_follower() {
                directory(&dir.join(SOCKETS), 0o755)?;
            }
            directory(&dir.join(UPPER), 0o755)?;
            directory(&dir.join(WORK), 0o700)
        };
        create().map_err(io_error(format!("prepare {}", dir.display())))?;
        Ok(record)
    }

    /// Like `write_launch`, for a machine that stays down until it is started.
    fn write_stopped(&self, dir: &Path, launch: &Launch) -> Result<(LaunchRecord, StatusLine), RuntimeError> {
        // Mark the disk as used, since it may have been moved here with data from another node.
        record::mark_used(dir).map_err(io_error(format!("prepare {}", dir.display())))?;
        let record = self.write_launch(dir, launch, false)?;
        let stopped = StatusLine::down(MachineState::Stopped, None);
        // Write a final status. Without one, the next daemon would conclude that the supervisor was killed.
        let status_path = dir.join(FINAL_STATUS);
        fs::write(&status_path, stopped.to_string()).map_err(io_error(format!("write {}", status_path.display())))?;
        Ok((record, stopped))
    }

    /// Starts a supervisor and follows its status.
    async fn spawn(
        &self,
        record: LaunchRecord,
        secrets: &SecretFiles,
    ) -> Result<watch::Receiver<entry::LastStatus>, RuntimeError> {
        let id = record.id;
        // Mark the machine as up first, so that a sweep does not mistake its new control group for a leftover. Set the
        // lease deadline now, since the supervisor reports it only later.
        let deadline = record.lease_deadline_ns.map(Duration::from_nanos);
        let line = StatusLine { deadline, ..StatusLine::down(MachineState::Preparing, None) };
        let status = self.shared.insert(record, line, true);
        match self.spawn_supervisor(id, secrets).await {
            Ok(feed) => Shared::follow_status(&self.shared, id, feed),
            Err(error) => {
                self.shared.on_spawn_error(id, &error);
                return Err(io_error("start a supervisor")(error));
            }
        }
        Ok(status)
    }

    /// Connects the machine to its networks. The supervisor delays the first run until this is done.
    async fn attach_networks(
        &self,
        launch: &Launch,
        mut status: watch::Receiver<entry::LastStatus>,
    ) -> Result<(), RuntimeError> {
        let id = launch.id;
        let has_started = |status: &entry::LastStatus| {
            !status.up || status.line.pid.is_some() || status.line.state != MachineState::Preparing
        };
        if timeout(START_TIMEOUT, status.wait_for(has_started)).await.is_err() {
            return Err(RuntimeError::Timeout { id, what: "start", after: START_TIMEOUT });
        }
        if status.borrow().line.pid.is_none() {
            return Ok(()); // it has failed, and says why
        }
        let passed = self.call(id, Request::Network, "network", CONTROL_TIMEOUT).await?;
        let Some(namespace) = passed else {
            return Err(RuntimeError::Supervisor { id, reason: "no network namespace in the response".into() });
        };
        let failed = |error: crate::AttachError| match error.downcast::<fabric::MissingRequirement>() {
            Ok(missing) => RuntimeError::Requirement(*missing),
            Err(error) => RuntimeError::Start { id, reason: error.to_string() },
        };
        if launch.spec.options.is_vm() {
            let namespace = namespace.try_clone().map_err(io_error("open the machine's network namespace"))?;
            self.networks
                .create_nics(namespace, &launch.spec.options.cards, record::uid_base(id))
                .await
                .map_err(failed)?;
        }
        match launch.spec.options.is_vm() && launch.epoch == INCOMING_EPOCH {
            true => self.networks.prepare_incoming(id, namespace).await.map_err(failed)?,
            false => self.networks.attach(id, launch.epoch, namespace).await.map_err(failed)?,
        }
        // The supervisor may still be waiting for the disk.
        self.call(id, Request::NetworkReady, "go", START_TIMEOUT).await.map(drop)
    }

    async fn spawn_supervisor(&self, id: MachineId, secrets: &SecretFiles) -> io::Result<client::StatusFeed> {
        let dir = self.shared.dir(id);
        let (ours, theirs) = UnixStream::pair()?;
        let theirs: OwnedFd = theirs.into_std()?.into();
        let errors = fs::OpenOptions::new().append(true).create(true).mode(0o600).open(dir.join(STDERR_FILE))?;
        // Subscribe before the fork. A supervisor that fails immediately closes the socket; a later subscription would
        // then fail with a write error that hides the real reason.
        let feed = client::StatusFeed::subscribe(ours).await?;
        self.fork_server.fork(&self.exe, &dir, [theirs.as_fd(), secrets.to_memfd()?.as_fd(), errors.as_fd()])?;
        // The other end must not stay open in this process.
        drop(theirs);
        Ok(feed)
    }

    /// Sends a request to the machine's supervisor. `what` is the operation's name in error messages.
    async fn call(
        &self,
        id: MachineId,
        request: Request,
        what: &'static str,
        limit: Duration,
    ) -> Result<Option<OwnedFd>, RuntimeError> {
        self.shared.adopt().await?;
        if !self.shared.last_status(id)?.up {
            return Err(self.shared.wrong_state_error(id, "start the machine first"));
        }
        client::call(id, &self.shared.dir(id), request, what, limit).await
    }

    /// Stops the machine and waits until its supervisor has exited and been cleaned up. Succeeds if the machine is
    /// already down.
    async fn shut_down(&self, id: MachineId, signal: i32, grace: Duration) -> Result<(), RuntimeError> {
        self.shared.adopt().await?;
        let grace = grace.min(GRACE_MAX);
        let mut updates = self.shared.watch(id)?;
        if updates.borrow().up {
            let limit = grace + KILL_TIMEOUT;
            match self.call(id, Request::Stop { signal, grace }, "stop", limit).await {
                Ok(root) => root.into_iter().for_each(|root| self.shared.hold_root(id, root)),
                // The machine has exited meanwhile; its cleanup is awaited below.
                Err(RuntimeError::Io { .. } | RuntimeError::State { .. }) => {}
                Err(RuntimeError::Timeout { .. }) => self.kill_hung(id),
                Err(error) => return Err(error),
            }
            if timeout(KILL_TIMEOUT, updates.wait_for(|status| !status.up)).await.is_ok() {
                return Ok(());
            }
            self.kill_hung(id);
            if timeout(KILL_TIMEOUT, updates.wait_for(|status| !status.up)).await.is_err() {
                return Err(RuntimeError::Timeout { id, what: "stop", after: limit + KILL_TIMEOUT });
            }
        }
        Ok(())
    }

    /// Kills a supervisor that hangs, and its machine with it, since such a supervisor cannot stop the machine.
    fn kill_hung(&self, id: MachineId) {
        tracing::warn!(machine = %id.short(), "supervisor is not responding; killing it and the machine");
        self.shared.kill(id);
    }

    /// Waits for the supervisor of a machine that has exited on its own. The machine counts as up until its supervisor
    /// has cleaned up.
    async fn wait_if_exiting(&self, id: MachineId) -> Result<(), RuntimeError> {
        use MachineState::{Exited, Failed, Stopped};
        let Ok(mut updates) = self.shared.watch(id) else { return Ok(()) };
        if !matches!(updates.borrow().line.state, Exited | Failed | Stopped) {
            return Ok(());
        }
        let exited = timeout(KILL_TIMEOUT, updates.wait_for(|status| !status.up)).await;
        exited.map(drop).map_err(|_| RuntimeError::Timeout { id, what: "end", after: KILL_TIMEOUT })
    }

    /// Waits until the status feed reflects a change that the supervisor has acknowledged.
    async fn wait_for_status(&self, id: MachineId, check: impl Fn(&StatusLine) -> bool) {
        if let Ok(mut updates) = self.shared.watch(id) {
            let _timed_out =
                timeout(CONTROL_TIMEOUT, updates.wait_for(|status| !status.up || check(&status.line))).await;
        }
    }

    async fn running_process(&self, id: MachineId) -> Result<Process, RuntimeError> {
        self.shared.adopt().await?;
        let status = self.shared.last_status(id)?;
        let state = status.line.display_state();
        let pid = status.line.pid.filter(|_| status.up && state == MachineState::Running);
        let hint = match state {
            MachineState::Frozen => "retry when its move has finished or its node has renewed the lease",
            _ => "start the machine first",
        };
        pid.and_then(Process::from_pid).ok_or_else(|| self.shared.wrong_state_error(id, hint))
    }
}

#[async_trait]
impl MachineStates for ContainerRuntime {
    async fn list(&self) -> Result<Vec<ObservedMachine>, RuntimeError> {
        self.shared.adopt().await?;
        Ok(self.shared.observe_all())
    }

    fn watch(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    async fn status(&self, id: MachineId) -> Result<MachineStatus, RuntimeError> {
        self.shared.adopt().await?;
        self.shared.status(id)
    }

    async fn past_runs(&self, id: MachineId) -> Vec<PastRun> {
        self.shared.past_runs(id)
    }
}

/// A machine's directory within a data directory, for external tools.
pub fn machine_dir(data: &Path, id: MachineId) -> PathBuf {
    data.join("machines").join(id.to_string())
}
