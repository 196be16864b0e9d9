//! The daemon's view of each machine: its launch record and the last status from its supervisor.
#![expect(clippy::disallowed_methods, reason = "machine directories hold mounts and sockets, which are not simulated")]

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fabric::limits::LEASE_KILL_MARGIN;
use fabric::model::{MachineState, MachineStatus, PastRun, StatusDetails};
use fabric::{Clock, KernelClock, MachineId};
use futures_util::{StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OnceCell, watch};
use tokio::time::timeout;

use super::client::{StatusFeed, dial, send_request};
use super::usage_cache::UsageCache;
use super::{io_error, machine_dir};
use crate::cgroup::{self, Group, Host, Usage};
use crate::limits::{ADOPTIONS_MAX, CONTROL_TIMEOUT, KILL_TIMEOUT};
use crate::process::Process;
use crate::protocol::{Request, StatusLine};
use crate::record::{FINAL_STATUS, LAUNCH_FILE, LaunchRecord, PID_FILE, RUNS_FILE, SYNC_SOCKET, UPPER};
use crate::{Limits, ObservedMachine, RuntimeError};

/// The reason in the status of a machine that runs without a readable launch record.
const NO_RECORD_REASON: &str = "running, but cannot be restarted if it exits: the launch record is missing or damaged";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LastStatus {
    /// The supervisor's status line.
    pub line: StatusLine,
    /// Whether the supervisor is alive.
    pub up: bool,
    /// The supervisor was killed, so the exit status does not reflect the machine's process.
    pub was_killed: bool,
}

#[derive(Debug)]
struct Entry {
    /// `None` if the record is damaged.
    launch: Option<LaunchRecord>,
    /// This daemon wrote the record, so it is known to be on disk.
    is_saved: bool,
    /// See [`Shared::expect_thaw`].
    thaw_deadline: Duration,
    status: watch::Sender<LastStatus>,
}

/// Everything that the runtime's tasks share.
#[derive(Debug)]
pub(crate) struct Shared {
    data: PathBuf,
    /// Prefix of everything that this node creates on the host.
    pub prefix: String,
    /// Control groups of this host.
    pub host: Host,
    /// Incremented whenever a machine's entry changes.
    pub changed: watch::Sender<u64>,
    entries: Mutex<BTreeMap<MachineId, Entry>>,
    /// See [`Shared::hold_root`].
    pub(super) roots: Mutex<BTreeMap<MachineId, OwnedFd>>,
    adopted: OnceCell<()>,
    usage: Mutex<UsageCache>,
}

impl Shared {
    pub(crate) fn new(data: PathBuf, prefix: String, host: Host) -> Arc<Self> {
        let (changed, adopted) = (watch::Sender::new(0), OnceCell::new());
        let (entries, roots, usage) = Default::default();
        Arc::new(Shared { data, prefix, host, changed, entries, roots, adopted, usage })
    }

    pub(crate) fn machines_dir(&self) -> PathBuf {
        self.data.join("machines")
    }

    pub(crate) fn quarantine_dir(&self) -> PathBuf {
        self.data.join("quarantine")
    }

    /// The directory of a machine.
    pub(crate) fn dir(&self, id: MachineId) -> PathBuf {
        machine_dir(&self.data, id)
    }

    /// Locks the entries. Never hold the guard across an await.
    fn entries(&self) -> MutexGuard<'_, BTreeMap<MachineId, Entry>> {
        self.entries.lock()
    }

    fn notify_changed(&self) {
        self.changed.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Adds or replaces a machine's entry. The launch record must already be saved on disk.
    pub(crate) fn insert(&self, launch: LaunchRecord, line: StatusLine, up: bool) -> watch::Receiver<LastStatus> {
        let id = launch.id;
        self.put(id, (Some(launch), true), LastStatus { line, up, was_killed: false })
    }

    fn put(
        &self,
        id: MachineId,
        launch: (Option<LaunchRecord>, bool),
        status: LastStatus,
    ) -> watch::Receiver<LastStatus> {
        let sender = watch::Sender::new(status);
        let receiver = sender.subscribe();
        self.entries()
            .insert(id, Entry { launch: launch.0, is_saved: launch.1, thaw_deadline: Duration::ZERO, status: sender });
        self.notify_changed();
        receiver
    }

    /// Whether `dir` already has this launch record on disk, ignoring the fields that apply to a single start.
    pub(crate) fn has_saved(&self, dir: &Path, launch: &LaunchRecord) -> bool {
        let is_saved = self.entries().get(&launch.id).is_some_and(|entry| entry.is_saved);
        let is_same = || read_launch(dir).is_some_and(|saved| saved.to_persistent() == launch.to_persistent());
        is_saved && dir == self.dir(launch.id) && is_same()
    }

    /// Replaces a machine's launch record after its limits changed.
    pub(crate) fn set_launch(&self, launch: LaunchRecord) {
        if let Some(entry) = self.entries().get_mut(&launch.id) {
            (entry.launch, entry.is_saved) = (Some(launch), true);
        }
        self.notify_changed();
    }

    /// Updates a running machine's entry after its supervisor has loaded a new launch record: replaces the record and
    /// the lease deadline, and clears the frozen state.
    pub(crate) fn apply_reload(&self, launch: LaunchRecord) {
        let deadline = launch.lease_deadline_ns.map(Duration::from_nanos);
        self.update(launch.id, |status| {
            (status.line.deadline, status.line.frozen) = (deadline, crate::FreezeReasons::default())
        });
        self.set_launch(launch);
    }

    /// A virtual machine's monitor binary. `None` for other machines.
    pub(crate) fn vm_monitor(&self, id: MachineId) -> Option<String> {
        let entries = self.entries();
        let launch = entries.get(&id)?.launch.as_ref().filter(|launch| launch.spec.options.is_vm())?;
        launch.command.first().cloned()
    }

    /// Drops a machine whose directory is gone.
    pub(crate) fn forget(&self, id: MachineId) {
        self.entries().remove(&id);
        self.notify_changed();
    }

    /// Follows the status of a machine.
    pub(crate) fn watch(&self, id: MachineId) -> Result<watch::Receiver<LastStatus>, RuntimeError> {
        self.entries().get(&id).map(|entry| entry.status.subscribe()).ok_or(RuntimeError::NotFound(id))
    }

    pub(crate) fn last_status(&self, id: MachineId) -> Result<LastStatus, RuntimeError> {
        self.entries().get(&id).map(|entry| entry.status.borrow().clone()).ok_or(RuntimeError::NotFound(id))
    }

    /// The epoch for which the machine was last prepared.
    pub(crate) fn epoch(&self, id: MachineId) -> Option<u64> {
        self.launch_counters(id).map(|(epoch, _)| epoch)
    }

    /// The epoch and requested restart count of the last launch.
    fn launch_counters(&self, id: MachineId) -> Option<(u64, u64)> {
        self.entries().get(&id)?.launch.as_ref().map(|launch| (launch.epoch, launch.requested_restarts))
    }

    /// The name of a machine's cgroup. If the machine has no launch record, searches the host's cgroups for it.
    pub(crate) fn group_name(&self, id: MachineId) -> String {
        let recorded = self.entries().get(&id).and_then(|entry| entry.launch.as_ref()).map(LaunchRecord::group_name);
        recorded.unwrap_or_else(|| {
            let machine = id.to_string();
            self.host
                .group_names(&self.prefix)
                .into_iter()
                .find(|name| cgroup::machine_of(name) == machine)
                .unwrap_or(machine)
        })
    }

    /// The control group of a machine; it need not exist.
    pub(crate) fn group(&self, id: MachineId) -> Box<dyn Group> {
        self.host.group(&self.prefix, &self.group_name(id))
    }

    /// An error that reports the machine's actual state.
    pub(crate) fn wrong_state_error(&self, id: MachineId, hint: &str) -> RuntimeError {
        match self.last_status(id) {
            Ok(status) => {
                let state = format!("{:?}", status.line.display_state()).to_lowercase();
                RuntimeError::State { id, state, hint: hint.to_owned() }
            }
            Err(error) => error,
        }
    }

    /// Updates the cached lease deadline after the supervisor has changed it, without waking status watchers.
    pub(crate) fn set_deadline(&self, id: MachineId, change: impl Fn(Duration) -> Duration) {
        if let Some(entry) = self.entries().get_mut(&id) {
            entry.thaw_deadline = entry.thaw_deadline.min(change(entry.thaw_deadline));
            entry.status.send_if_modified(|status| {
                status.line.deadline = status.line.deadline.map(&change);
                false
            });
        }
    }

    /// Exempts a frozen machine from fencing until its new lease `deadline`. The supervisor thaws the machine before it
    /// confirms that deadline, so the machine briefly appears to run on an expired lease.
    pub(crate) fn expect_thaw(&self, id: MachineId, deadline: Duration) {
        if let Some(entry) = self.entries().get_mut(&id) {
            let frozen = entry.status.borrow().line.frozen;
            if frozen.by_lease || frozen.by_request {
                entry.thaw_deadline = deadline;
            }
        }
    }

    /// Follows a supervisor's status lines until it exits, then records its final status.
    pub(crate) fn follow_status(self: &Arc<Self>, id: MachineId, mut feed: StatusFeed) {
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            loop {
                while let Some(line) = feed.next_line().await {
                    if let Ok(line) = line.parse::<StatusLine>() {
                        shared.update(id, |status| status.line = line);
                    }
                }
                // The end of the feed does not mean that the supervisor died: it also drops stalled connections, for
                // example while the daemon is paused. Try to reconnect.
                let Some((new_feed, line)) = shared.reconnect(id).await else { break };
                shared.update(id, |status| status.line = line);
                feed = new_feed;
            }
            shared.on_exit(id).await;
        });
    }

    fn update(&self, id: MachineId, change: impl FnOnce(&mut LastStatus)) {
        if let Some(entry) = self.entries().get(&id) {
            entry.status.send_modify(change);
        }
        self.notify_changed();
    }

    /// Records that a supervisor could not be executed.
    pub(crate) fn on_spawn_error(&self, id: MachineId, error: &std::io::Error) {
        let line = StatusLine::down(MachineState::Failed, Some(error.to_string()));
        self.update(id, |status| *status = LastStatus { line, up: false, was_killed: false });
    }

    /// Handles a supervisor's exit. If it left no final status, it was killed along with its machine.
    async fn on_exit(&self, id: MachineId) {
        self.kill_supervisor(id);
        let last = self.read_final_status(id);
        if let Err(error) = self.reap(id).await {
            tracing::warn!(machine = ?id, %error, "failed to clean up after a machine exited");
        }
        use MachineState::{Exited, Failed, Stopped};
        self.update(id, |status| {
            status.up = false;
            if let Some(last) = last {
                status.line = last;
            } else if !matches!(status.line.state, Failed | Stopped | Exited) {
                // Treat the supervisor as killed only if it reported no exit either: the final status file may be
                // missing just because the disk was full.
                status.line = killed_status(status.line.restarts);
                status.was_killed = true;
            }
        });
    }

    fn read_final_status(&self, id: MachineId) -> Option<StatusLine> {
        fs::read_to_string(self.dir(id).join(FINAL_STATUS)).ok()?.trim_end().parse().ok()
    }

    /// Kills leftover processes of a dead supervisor, and removes their control group. The machine's pid 1 has received
    /// its parent-death signal, but a frozen process dies only when thawed.
    pub(crate) async fn reap(&self, id: MachineId) -> Result<(), RuntimeError> {
        self.reap_group(&self.group_name(id)).await
    }

    /// Like [`Shared::reap`], by control group name.
    pub(crate) async fn reap_group(&self, name: &str) -> Result<(), RuntimeError> {
        let group = self.host.group(&self.prefix, name);
        let remove = async {
            loop {
                match group.remove() {
                    Ok(()) => return,
                    Err(_) => group.kill(),
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        if timeout(KILL_TIMEOUT, remove).await.is_err() {
            let result = group.remove();
            return result.map_err(io_error(format!("remove the cgroup of machine {name}")));
        }
        Ok(())
    }

    /// Adopts the machines left by a previous daemon. Runs only once, and must precede all other operations, so that
    /// directories that this daemon is still creating are not mistaken for leftovers.
    pub(crate) async fn adopt(self: &Arc<Self>) -> Result<(), RuntimeError> {
        self.adopted.get_or_try_init(|| self.adopt_all()).await.copied()
    }

    async fn adopt_all(self: &Arc<Self>) -> Result<(), RuntimeError> {
        let dir = self.machines_dir();
        let listing = fs::read_dir(&dir).map_err(io_error(format!("list {}", dir.display())))?;
        let ids: Vec<MachineId> = listing.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect();
        // Adopt concurrently, since a hung supervisor blocks for its whole timeout. Other machines wait only if
        // `ADOPTIONS_MAX` hang at once.
        stream::iter(ids).for_each_concurrent(ADOPTIONS_MAX, |id| self.adopt_one(id)).await;
        Ok(())
    }

    async fn adopt_one(self: &Arc<Self>, id: MachineId) {
        let mut launch = self.load_launch(id);
        if let Some((feed, line)) = self.reconnect(id).await {
            if launch.is_none() {
                // The supervisor still has the launch record in memory, so have it rewrite the file.
                let response = send_request(&self.dir(id), Request::RewriteRecord, CONTROL_TIMEOUT).await;
                launch = self.load_launch(id);
                tracing::warn!(machine = ?id, ?response, repaired = launch.is_some(), "the machine's saved configuration (launch record) is missing or damaged");
            }
            if let Some(launch) = &launch
                && let Err(error) = self.host.group(&self.prefix, &launch.group_name()).repair(&launch.spec.resources)
            {
                tracing::warn!(machine = ?id, %error, "failed to repair the machine's cgroups; restart the machine");
            }
            self.put(id, (launch, false), LastStatus { line, up: true, was_killed: false });
            self.follow_status(id, feed);
            return;
        }
        self.kill_supervisor(id);
        if let Err(error) = self.reap(id).await {
            tracing::warn!(machine = ?id, %error, "failed to clean up after a machine exited");
        }
        if launch.is_none() && super::disk_usage::is_empty(&self.dir(id).join(UPPER)).unwrap_or(false) {
            // A start was interrupted before the disk had any content, so the machine can start from scratch without
            // loss.
            tracing::info!(machine = ?id, "ignored a machine directory with no saved configuration and no disk");
            return;
        }
        let (line, lost) = match (&launch, self.read_final_status(id)) {
            (None, _) => (StatusLine::down(MachineState::Failed, Some(self.damaged_reason(id))), false),
            (_, Some(line)) => (line, false),
            (_, None) if self.dir(id).join(PID_FILE).exists() => (lost_status(&self.dir(id).join(PID_FILE)), true),
            // The machine was prepared and never started.
            (_, None) => (StatusLine::down(MachineState::Stopped, None), false),
        };
        self.put(id, (launch, false), LastStatus { line, up: false, was_killed: lost });
    }

    fn load_launch(&self, id: MachineId) -> Option<LaunchRecord> {
        read_launch(&self.dir(id))
    }

    fn damaged_reason(&self, id: MachineId) -> String {
        format!(
            "the launch record is missing or damaged, so the disk in {} may be outdated; run `smartnode machine \
             move` to use it on another node, or `smartnode machine delete` to discard it",
            self.dir(id).display()
        )
    }

    /// Kills the supervisor if it is still alive, so that an unresponsive one cannot resume later alongside its
    /// replacement. This is harmless for a supervisor that is already exiting.
    fn kill_supervisor(&self, id: MachineId) {
        if let Some(process) = self.supervisor_process(id).filter(|process| process.is_alive()) {
            let _ = nix::sys::signal::kill(process.nix_pid(), nix::sys::signal::Signal::SIGKILL);
        }
    }

    /// Kills the supervisor, and with it the machine, and all processes in the machine's control group. The task in
    /// [`Shared::follow_status`] cleans up afterwards.
    pub(crate) fn kill(&self, id: MachineId) {
        self.kill_supervisor(id);
        self.group(id).kill();
    }

    /// See [`crate::traits::MachineLeases::fence`].
    pub(crate) fn fence(&self, id: MachineId) -> Result<bool, RuntimeError> {
        let LastStatus { line, up, .. } = self.last_status(id)?;
        let held = line.frozen.by_lease || line.frozen.by_request;
        let group = self.group(id);
        // Check for an empty group first. A machine waiting to restart has no process, and on cgroup v1 `is_frozen`
        // would freeze the group and block its next start. Otherwise query the kernel instead of using the last status,
        // since the supervisor may have been stopped before it could report the freeze.
        let is_halted = || (held && group.processes().is_empty()) || group.is_frozen().unwrap_or(false);
        // The lock keeps a thaw from starting between the two checks.
        let entries = self.entries();
        let is_renewed = |entry: &Entry| KernelClock.boottime() + LEASE_KILL_MARGIN < entry.thaw_deadline;
        if !up || entries.get(&id).is_some_and(is_renewed) || is_halted() {
            return Ok(false);
        }
        drop(entries);
        self.kill(id);
        Ok(true)
    }

    fn supervisor_process(&self, id: MachineId) -> Option<Process> {
        Process::parse(&fs::read_to_string(self.dir(id).join(PID_FILE)).ok()?)
    }

    /// Connects to a running supervisor, and verifies that the socket's peer is the process in the pid file.
    async fn reconnect(&self, id: MachineId) -> Option<(StatusFeed, StatusLine)> {
        let dir = self.dir(id);
        let process = self.supervisor_process(id).filter(|process| process.is_alive())?;
        let reach = async {
            let mut feed = StatusFeed::subscribe(dial(&dir).await.ok()?).await.ok()?;
            if feed.peer_pid() != Some(process.pid) {
                return None;
            }
            let line = feed.next_line().await?.parse().ok()?;
            Some((feed, line))
        };
        timeout(CONTROL_TIMEOUT, reach).await.ok()?
    }

    /// Ids of the machines whose supervisors are alive.
    pub(crate) fn supervised_ids(&self) -> Vec<String> {
        self.entries().iter().filter(|(_, entry)| entry.status.borrow().up).map(|(id, _)| id.to_string()).collect()
    }

    pub(crate) fn observe_all(&self) -> Vec<ObservedMachine> {
        let ids: Vec<MachineId> = self.entries().keys().copied().collect();
        ids.into_iter().filter_map(|id| self.observe(id)).collect()
    }

    fn observe(&self, id: MachineId) -> Option<ObservedMachine> {
        let recent_usage = || {
            let mut cache = self.usage.lock();
            cache.get(id, KernelClock.boottime(), &|| self.group(id).usage())
        };
        let status = self.status_with(id, &recent_usage).ok()?;
        let entries = self.entries();
        let entry = entries.get(&id)?;
        let LastStatus { line, was_killed: lost, .. } = entry.status.borrow().clone();
        let launch = entry.launch.as_ref();
        Some(ObservedMachine {
            id,
            image: launch.map(|launch| launch.image),
            engine: launch.and_then(|launch| Some(launch.spec.options.engine_image.as_ref()?.digest)),
            folders: launch.map(|launch| launch.spec.options.folder_images().collect()).unwrap_or_default(),
            epoch: launch.map_or(0, |launch| launch.epoch),
            requested_restarts: launch.map_or(0, |launch| launch.requested_restarts),
            // Only supervisors of exclusive machines have a deadline.
            exclusive: launch.map_or(line.deadline.is_some(), |launch| launch.spec.exclusive),
            frozen: line.frozen,
            lease_deadline: line.deadline,
            lost,
            limits: launch.map(|launch| Limits { resources: launch.spec.resources, restart: launch.spec.restart }),
            status,
        })
    }

    /// The status of a machine with its use of CPU and memory now.
    pub(crate) fn status(&self, id: MachineId) -> Result<MachineStatus, RuntimeError> {
        let mut status = self.status_with(id, &|| self.group(id).usage())?;
        status.details.last_exit = crate::restart_reason::last_exit(&status, || self.past_runs(id).pop());
        Ok(status)
    }

    fn status_with(&self, id: MachineId, usage: &dyn Fn() -> Usage) -> Result<MachineStatus, RuntimeError> {
        let LastStatus { line, up, .. } = self.last_status(id)?;
        let launched = self.launch_counters(id);
        let unrecorded = || (up && launched.is_none()).then(|| NO_RECORD_REASON.to_owned());
        let usage = if up { usage() } else { Usage::default() };
        let supervisor_version = if up { self.supervisor_version(id, &line) } else { None };
        Ok(MachineStatus {
            id,
            epoch: launched.map_or(0, |(epoch, _)| epoch),
            state: line.display_state(),
            pid: line.pid,
            started_ms: line.started_ms,
            restarts: line.restarts,
            requested_restarts: launched.map_or(0, |(_, requested)| requested),
            exit_code: line.exit_code,
            reason: line.reason.as_deref().map(fabric::render_reason).or_else(unrecorded),
            cpu_micros: usage.cpu_micros,
            memory_bytes: usage.memory_bytes,
            memory_floor: self.host.memory_floor().to_owned(),
            details: StatusDetails {
                ready: line.ready,
                health: line.health,
                capped_ulimits: self.capped_ulimits(id),
                supervisor_version,
                ..StatusDetails::default()
            },
        })
    }

    /// Supervisors of 0.6 report no version, but were the first to create [`SYNC_SOCKET`]. `None` for older ones.
    fn supervisor_version(&self, id: MachineId, line: &StatusLine) -> Option<String> {
        // Until its first report, a new supervisor has the status that the daemon has assumed.
        if line.version.is_some() || line.state == MachineState::Preparing {
            return line.version.clone();
        }
        self.dir(id).join(SYNC_SOCKET).exists().then(|| "0.6".to_owned())
    }

    fn capped_ulimits(&self, id: MachineId) -> Vec<String> {
        let entries = self.entries();
        let launch = entries.get(&id).and_then(|entry| entry.launch.as_ref());
        launch.map_or_else(Vec::new, |launch| crate::confine::capped_ulimits(&launch.spec.options.ulimits))
    }

    /// How a machine's recent runs exited.
    pub(crate) fn past_runs(&self, id: MachineId) -> Vec<PastRun> {
        PastRun::decode_all(&fs::read(self.dir(id).join(RUNS_FILE)).unwrap_or_default())
    }

    /// A machine's stop signal and, if it configures one, its stop grace period.
    pub(crate) fn stop_settings(&self, id: MachineId) -> (i32, Option<Duration>) {
        let entries = self.entries();
        let launch = entries.get(&id).and_then(|entry| entry.launch.as_ref());
        let timeout_ms = launch.and_then(|launch| launch.spec.options.stop_timeout_ms);
        (launch.map_or(libc::SIGTERM, LaunchRecord::stop_signal), timeout_ms.map(Duration::from_millis))
    }
}

/// The launch record in a machine's directory; none when it is missing or damaged.
pub(crate) fn read_launch(dir: &Path) -> Option<LaunchRecord> {
    let record = fs::read(dir.join(LAUNCH_FILE)).ok()?;
    fabric::extension::decode::<LaunchRecord>(&record).ok()
}

/// The status of a machine whose supervisor was killed.
fn killed_status(restarts: u32) -> StatusLine {
    let mut line = StatusLine::down(MachineState::Failed, Some(fabric::reason!(SupervisorKilled).to_string()));
    line.exit_code = Some(128 + libc::SIGKILL);
    line.restarts = restarts;
    line
}

/// The status of a machine whose supervisor disappeared while the daemon was not running. A pid file from before this
/// boot means that the host went down. A wrong wall clock affects only the reason shown.
fn lost_status(pid_file: &Path) -> StatusLine {
    let written = fs::metadata(pid_file).and_then(|metadata| metadata.modified()).ok();
    let age = written.and_then(|time| time.elapsed().ok());
    let mut line = killed_status(0);
    if age.is_some_and(|age| age > KernelClock.boottime()) {
        line.reason = Some(fabric::reason!(HostShutDown).to_string());
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pid_file_from_an_earlier_boot_means_a_host_shutdown() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(lost_status(file.path()), killed_status(0));
        file.as_file().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(lost_status(file.path()).reason, Some(fabric::reason!(HostShutDown).to_string()));
    }
}
