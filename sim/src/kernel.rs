//! A fake [`smartnode_runtime::Runtime`] whose machines are plain records.
//!
//! As with the real runtime, machines outlive the daemon: they and their lease deadlines belong to the host
//! ([`Kernel`]), and each new daemon reaches them through a [`FakeRuntime`]. A power cut stops machines and keeps their
//! disks. Lease expiry needs no timer: each read of a machine's state checks the deadline and freezes the machine, even
//! while the daemon is stopped.
//!
//! A running machine writes to its disk continuously, and each write is durable at once. A disk's content is modelled
//! as its creation epoch and a write count.
//!
//! A fault can hang all machine supervisors of a host. Their commands then queue up, and no machine is frozen at its
//! deadline until they resume. The daemon can still kill them.
//!
//! Processes are not simulated. A machine runs until it is stopped, and exec is unsupported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use fabric::limits::LEASE_FREEZE_MARGIN;
use fabric::model::{MachineSpec, MachineState, MachineStatus};
use fabric::{Clock, Digest, MachineId, MoveId};
use parking_lot::Mutex;
use smartnode_runtime::traits::{
    MachineConnections, MachineResources, MachineSessions, MachineStates, MachineTelemetry,
};
use smartnode_runtime::{
    DualTimestamp, Duplex, FreezeReasons, Launch, Limits, LogLine, LogQuery, Meters, ObservedMachine, QuarantinedDisk,
    RuntimeError,
};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use self::guests::Stage;
use self::run_times::{Instance, RunTimes};
use crate::invariants::takeovers::HeldLease;
use crate::power::PowerSupply;
use crate::trace::Recorder;

mod disks;
mod guests;
mod leases;
mod lifecycle;
mod run_times;

/// Timeout for a supervisor's response, as in the real runtime.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a supervisor that hangs is killed together with its machine, as in the real runtime.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy)]
enum SupervisorCommand {
    Freeze,
    Thaw,
    Renew { deadline: Duration, thaw: bool },
    Shorten(Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskContent {
    /// The epoch in which the disk was created, empty.
    pub created_epoch: u64,
    pub writes: u64,
}

/// The disk of an incoming migration.
#[derive(Debug, Clone, Copy)]
struct StagedDisk {
    content: DiskContent,
    prepared: bool,
}

#[derive(Debug)]
struct QuarantineEntry {
    launch: Launch,
    disk: DiskContent,
    since: DualTimestamp,
}

impl QuarantineEntry {
    fn with_id(launch: Launch, disk: DiskContent, since: DualTimestamp) -> (String, Self) {
        let id = Digest::of(format!("{} {} {since:?}", launch.id, launch.epoch).as_bytes()).short();
        (id, QuarantineEntry { launch, disk, since })
    }

    fn info(&self, id: &str) -> QuarantinedDisk {
        let Launch { tenant, name, spec, .. } = &self.launch;
        QuarantinedDisk {
            id: id.to_owned(),
            machine: self.launch.id,
            epoch: self.launch.epoch,
            launch: Some((tenant.clone(), name.clone(), spec.image.clone())),
            since_ms: self.since.ledger.as_millis() as u64,
            bytes: Some(self.disk.writes),
            created_host_ms: 0,
        }
    }
}

#[derive(Debug)]
struct Machine {
    launch: Launch,
    disk: DiskContent,
    up: bool,
    frozen: FreezeReasons,
    deadline: Option<Duration>,
    started_ms: Option<u64>,
    reason: Option<String>,
    /// The supervisor was killed.
    supervisor_lost: bool,
    /// Commands queued while the supervisor is hung.
    queued_commands: Vec<SupervisorCommand>,
    stage: Stage,
    /// Identifies this start of the machine. Unique on the host.
    run_id: u64,
}

impl Machine {
    /// Advances the machine to `now` (`CLOCK_BOOTTIME`). Returns whether it was just frozen because its lease is
    /// expiring. A hung supervisor freezes nothing.
    fn advance(&mut self, now: Duration, is_hung: bool) -> bool {
        let expires = self.deadline.is_some_and(|deadline| now + LEASE_FREEZE_MARGIN >= deadline);
        let freezes = self.up && self.launch.spec.exclusive && expires && !self.frozen.by_lease && !is_hung;
        self.frozen.by_lease |= freezes;
        self.disk.writes += u64::from(self.is_executing());
        freezes
    }

    fn is_running(&self) -> bool {
        self.up && !self.frozen.by_lease && !self.frozen.by_request
    }

    fn is_executing(&self) -> bool {
        self.is_running() && self.stage == Stage::Active
    }

    /// Returns whether the command thawed the machine.
    fn apply(&mut self, command: SupervisorCommand, now: Duration) -> bool {
        let frozen = self.frozen.by_lease;
        match command {
            SupervisorCommand::Freeze => self.frozen.by_request = true,
            SupervisorCommand::Thaw => self.frozen.by_request = false,
            SupervisorCommand::Renew { deadline, thaw } => {
                self.deadline = self.deadline.max(Some(deadline));
                self.frozen.by_lease &= !thaw;
            }
            SupervisorCommand::Shorten(deadline) => self.deadline = self.deadline.map(|held| held.min(deadline)),
        }
        self.advance(now, false);
        frozen && !self.frozen.by_lease
    }

    fn terminate(&mut self, reason: &str) {
        self.queued_commands.clear();
        (self.up, self.frozen, self.reason) = (false, FreezeReasons::default(), Some(reason.to_owned()));
    }

    fn status(&self) -> MachineStatus {
        let state = match (self.up, self.is_running()) {
            (true, true) => MachineState::Running,
            (true, false) => MachineState::Frozen,
            (false, _) => MachineState::Stopped,
        };
        MachineStatus {
            started_ms: self.started_ms,
            requested_restarts: self.launch.requested_restarts,
            reason: self.reason.clone(),
            memory_bytes: if self.up { 1 << 20 } else { 0 },
            memory_floor: "best-effort".to_owned(),
            ..MachineStatus::new(self.launch.id, self.launch.epoch, state)
        }
    }

    fn observed(&self) -> ObservedMachine {
        ObservedMachine {
            engine: None,
            folders: Vec::new(),
            id: self.launch.id,
            image: Some(self.launch.image),
            epoch: self.launch.epoch,
            requested_restarts: self.launch.requested_restarts,
            exclusive: self.launch.spec.exclusive,
            frozen: self.frozen,
            lease_deadline: self.deadline,
            lost: self.supervisor_lost,
            limits: Some(Limits { resources: self.launch.spec.resources, restart: self.launch.spec.restart }),
            status: self.status(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunningMachine {
    pub id: MachineId,
    pub epoch: u64,
    /// Whether the machine must run on at most one node at a time.
    pub exclusive: bool,
    pub disk: DiskContent,
}

/// Machine event counters for one host.
#[derive(Debug, Clone, Copy, Default)]
pub struct MachineCounts {
    /// Machines frozen by their supervisors at lease expiry.
    pub frozen: u64,
    /// Machines thawed by a lease renewal.
    pub thawed: u64,
    /// Machines killed by the daemon after their lease expired.
    pub fenced: u64,
    /// Starts that failed because of a fault.
    pub failed_starts: u64,
    /// Guests that resumed at the destination of a live migration.
    pub guests_arrived: u64,
    /// Guests that resumed at the source after a live migration had reached its switch phase.
    pub guests_returned: u64,
    /// Number of `prepare` calls, used to assign `Machine::run_id`.
    runs: u64,
}

/// The machines of one host.
#[derive(Debug, Clone, Default)]
pub struct Kernel {
    counts: Arc<Mutex<MachineCounts>>,
    machines: Arc<Mutex<BTreeMap<MachineId, Machine>>>,
    staged: Arc<Mutex<BTreeMap<MoveId, StagedDisk>>>,
    quarantined: Arc<Mutex<BTreeMap<String, QuarantineEntry>>>,
    /// Machine and epoch of each disk destroyed since the last `take_destroyed`.
    destroyed: Arc<Mutex<Vec<(MachineId, u64)>>>,
    /// Machine and epoch of each guest that has arrived by live migration.
    arrivals: Arc<Mutex<BTreeSet<(MachineId, u64)>>>,
    /// Number of upcoming starts that will fail.
    failing_starts: Arc<AtomicU32>,
    is_hung: Arc<AtomicBool>,
    run_times: Arc<Mutex<RunTimes>>,
}

impl Kernel {
    fn advance(&self, machines: &mut BTreeMap<MachineId, Machine>, now: Duration) {
        let running = machines.values().filter(|machine| machine.is_running());
        self.run_times.lock().advance(running.map(|machine| (machine.launch.id, machine.launch.epoch)).collect(), now);
        let is_hung = self.is_hung();
        let newly_frozen = machines.values_mut().filter_map(|machine| machine.advance(now, is_hung).then_some(()));
        let frozen = newly_frozen.count() as u64;
        if frozen > 0 {
            self.update_counts(|counts| counts.frozen += frozen);
        }
    }

    fn update_counts(&self, count: impl FnOnce(&mut MachineCounts)) {
        count(&mut self.counts.lock());
    }

    pub fn counts(&self) -> MachineCounts {
        *self.counts.lock()
    }

    /// Drains the list of destroyed disks. Each entry is a machine and the epoch in which it was last started or
    /// prepared here.
    pub fn take_destroyed(&self) -> Vec<(MachineId, u64)> {
        std::mem::take(&mut *self.destroyed.lock())
    }

    /// Machines that run at `boottime`, without frozen ones.
    pub fn running(&self, boottime: Duration) -> Vec<RunningMachine> {
        let mut machines = self.machines.lock();
        self.advance(&mut machines, boottime);
        let running = machines.values().filter(|machine| machine.is_executing());
        let to_running = |machine: &Machine| RunningMachine {
            id: machine.launch.id,
            epoch: machine.launch.epoch,
            exclusive: machine.launch.spec.exclusive,
            disk: machine.disk,
        };
        running.map(to_running).collect()
    }

    /// The lease of an exclusive machine, if the machine is up and the lease is still valid at `boottime`.
    pub fn held_lease(&self, id: MachineId, boottime: Duration) -> Option<HeldLease> {
        let machines = self.machines.lock();
        let machine = machines.get(&id).filter(|machine| machine.up && machine.launch.spec.exclusive)?;
        let lease = HeldLease { epoch: machine.launch.epoch, is_frozen_by_move: machine.frozen.by_request };
        machine.deadline.is_some_and(|deadline| deadline > boottime).then_some(lease)
    }

    /// Time from `boottime` until the last lease of any machine expires.
    pub fn longest_lease(&self, boottime: Duration) -> Duration {
        let machines = self.machines.lock();
        let deadlines = machines.values().filter(|machine| machine.up).filter_map(|machine| machine.deadline);
        let last = deadlines.filter(|deadline| *deadline < fabric::limits::LEASE_WAIVED_DEADLINE).max();
        last.map_or(Duration::ZERO, |deadline| deadline.saturating_sub(boottime))
    }

    /// Kills one running machine and its supervisor. Returns `false` if there is none.
    pub fn kill_one(&self, number: u64) -> bool {
        let mut machines = self.machines.lock();
        let mut up: Vec<&mut Machine> = machines.values_mut().filter(|machine| machine.up).collect();
        let Some(index) = number.checked_rem(up.len() as u64) else { return false };
        up[index as usize].terminate("its supervisor was killed");
        up[index as usize].supervisor_lost = true;
        true
    }

    /// Makes the next `starts` starts fail.
    pub fn fail_starts(&self, starts: u32) {
        self.failing_starts.store(starts, Ordering::Relaxed);
    }

    pub fn is_hung(&self) -> bool {
        self.is_hung.load(Ordering::Relaxed)
    }

    pub fn hang_supervisors(&self) {
        self.is_hung.store(true, Ordering::Relaxed);
    }

    /// Resumes the supervisors at `boottime` and applies their queued commands.
    pub fn resume_supervisors(&self, boottime: Duration) {
        self.is_hung.store(false, Ordering::Relaxed);
        for machine in self.machines.lock().values_mut().filter(|machine| machine.up) {
            for command in std::mem::take(&mut machine.queued_commands) {
                machine.apply(command, boottime);
            }
        }
    }

    /// Removes all machines and disks.
    pub fn wipe(&self) {
        self.staged.lock().clear();
        self.quarantined.lock().clear();
        self.machines.lock().clear();
        self.is_hung.store(false, Ordering::Relaxed);
    }

    /// Consumes one injected start failure. Returns `false` if none is left.
    fn take_start_failure(&self) -> bool {
        let one_less = |left: u32| left.checked_sub(1);
        self.failing_starts.try_update(Ordering::Relaxed, Ordering::Relaxed, one_less).is_ok()
    }

    /// Stops all machines. Their disks and prepared migration disks survive.
    pub fn power_cut(&self) {
        self.is_hung.store(false, Ordering::Relaxed);
        self.staged.lock().retain(|_, staged| staged.prepared);
        self.machines
            .lock()
            .values_mut()
            .filter(|machine| machine.up)
            .for_each(|machine| machine.terminate("the host lost power"));
    }

    /// Creates the runtime for one daemon process.
    pub fn attach(&self, clock: Arc<dyn Clock>, supply: PowerSupply, recorder: Option<Recorder>) -> Arc<FakeRuntime> {
        let (changed, _) = watch::channel(0);
        Arc::new(FakeRuntime { kernel: self.clone(), clock, supply, recorder, changed })
    }
}

/// One daemon's handle to its host's machines.
#[derive(Debug)]
pub struct FakeRuntime {
    kernel: Kernel,
    clock: Arc<dyn Clock>,
    supply: PowerSupply,
    /// Writes machine events to the trace.
    recorder: Option<Recorder>,
    changed: watch::Sender<u64>,
}

impl FakeRuntime {
    /// Runs `work` on all machines, with their states up to date, unless the power is cut.
    fn with_machines<T>(
        &self,
        work: impl FnOnce(&mut BTreeMap<MachineId, Machine>) -> Result<T, RuntimeError>,
    ) -> Result<T, RuntimeError> {
        if !self.supply.is_on() {
            return Err(RuntimeError::Unsupported("power lost".to_owned()));
        }
        let now = self.clock.boottime();
        let mut machines = self.kernel.machines.lock();
        self.kernel.advance(&mut machines, now);
        work(&mut machines)
    }

    fn with_machine<T>(
        &self,
        id: MachineId,
        work: impl FnOnce(&mut Machine) -> Result<T, RuntimeError>,
    ) -> Result<T, RuntimeError> {
        self.with_machines(|machines| work(machines.get_mut(&id).ok_or(RuntimeError::NotFound(id))?))
    }

    fn with_started<T>(&self, id: MachineId, work: impl FnOnce(&mut Machine) -> T) -> Result<T, RuntimeError> {
        let result =
            self.with_machine(id, |machine| if machine.up { Ok(work(machine)) } else { Err(down_error(id)) })?;
        self.notify();
        Ok(result)
    }

    /// Sends a command to a running machine's supervisor and waits for the response.
    async fn call_supervisor(
        &self,
        id: MachineId,
        command: SupervisorCommand,
        what: &'static str,
    ) -> Result<bool, RuntimeError> {
        let (now, is_hung) = (self.clock.boottime(), self.kernel.is_hung());
        let thawed = self.with_started(id, |machine| match is_hung {
            true => {
                machine.queued_commands.push(command);
                false
            }
            false => machine.apply(command, now),
        })?;
        if is_hung {
            self.wait_for_supervisor(RESPONSE_TIMEOUT).await;
            if self.kernel.is_hung() {
                return Err(RuntimeError::Timeout { id, what, after: RESPONSE_TIMEOUT });
            }
        }
        Ok(thawed)
    }

    /// Waits while the supervisors hang, for at most `timeout`.
    async fn wait_for_supervisor(&self, timeout: Duration) {
        let mut waited = Duration::ZERO;
        while self.kernel.is_hung() && waited < timeout {
            sleep(POLL_INTERVAL).await;
            waited += POLL_INTERVAL;
        }
    }

    /// The current content of a machine's disk.
    pub fn content(&self, id: MachineId) -> Option<DiskContent> {
        self.with_machine(id, |machine| Ok(machine.disk)).ok()
    }

    /// Stores the result of one transfer pass of an incoming disk. `prepared` marks the last pass, after which the disk
    /// survives a power cut. Fails without power.
    pub fn stage(&self, id: MoveId, content: DiskContent, prepared: bool) -> std::io::Result<()> {
        if !self.supply.is_on() {
            return Err(std::io::ErrorKind::BrokenPipe.into());
        }
        self.kernel.staged.lock().insert(id, StagedDisk { content, prepared });
        Ok(())
    }

    /// Whether the disk of a move has been fully received. `None` if the host has no power.
    pub fn is_prepared(&self, id: MoveId) -> Option<bool> {
        self.supply.is_on().then(|| self.kernel.staged.lock().get(&id).is_some_and(|staged| staged.prepared))
    }

    /// Makes the fully received disk of a move the disk of `machine`. Returns `false` if the disk is incomplete, or the
    /// machine is missing or up.
    pub fn adopt(&self, id: MoveId, machine: MachineId) -> bool {
        let adopted = self.with_machines(|machines| {
            let mut staged = self.kernel.staged.lock();
            let machine = machines.get_mut(&machine).filter(|machine| !machine.up);
            let (Some(machine), true) = (machine, staged.get(&id).is_some_and(|staged| staged.prepared)) else {
                return Ok(false);
            };
            // A live-migrated guest may have written to its volumes since it resumed here. The staged disk is then
            // older, and must not undo those writes.
            let (is_guest, current) = (machine.launch.spec.options.is_vm(), machine.disk);
            let is_behind = |it: &StagedDisk| {
                is_guest && it.content.created_epoch == current.created_epoch && it.content.writes < current.writes
            };
            staged.remove(&id).filter(|it| !is_behind(it)).into_iter().for_each(|it| machine.disk = it.content);
            Ok(true)
        });
        adopted.unwrap_or(false)
    }

    /// Drops the staged disk of a move.
    pub fn unstage(&self, id: MoveId) {
        if self.supply.is_on() {
            self.kernel.staged.lock().remove(&id);
        }
    }

    /// Moves that have a staged disk here.
    pub fn staged(&self) -> BTreeSet<MoveId> {
        self.kernel.staged.lock().keys().copied().collect()
    }

    /// Machines that run now, without frozen ones.
    pub fn running(&self) -> Vec<RunningMachine> {
        self.kernel.running(self.clock.boottime())
    }

    /// The most time that each machine and epoch may be billed for its runs on this host.
    pub fn run_times(&self) -> BTreeMap<Instance, Duration> {
        self.kernel.run_times.lock().totals.clone()
    }

    pub fn writable_devices(&self, id: MachineId) -> Vec<String> {
        let machines = self.kernel.machines.lock();
        let mounts = machines.get(&id).into_iter().flat_map(|machine| machine.launch.spec.options.mounts());
        mounts.filter(|mount| !mount.read_only).map(|mount| mount.source).collect()
    }

    /// Whether a running or frozen machine has mounted a device.
    pub fn has_mounted(&self, device: &str) -> bool {
        let uses = |machine: &Machine| machine.launch.spec.options.volumes.iter().any(|it| it.starts_with(device));
        self.kernel.machines.lock().values().any(|machine| machine.up && uses(machine))
    }

    /// The spec that a machine was started with, including later changes.
    pub fn spec(&self, id: MachineId) -> Option<MachineSpec> {
        self.with_machine(id, |machine| Ok(machine.launch.spec.clone())).ok()
    }

    /// Whether the machine's supervisor has a lease waiver.
    pub fn is_unleased(&self, id: MachineId) -> bool {
        self.kernel
            .machines
            .lock()
            .get(&id)
            .is_some_and(|it| it.deadline == Some(fabric::limits::LEASE_WAIVED_DEADLINE))
    }

    /// Formats a machine's state for diagnostics.
    pub fn describe(&self, id: MachineId) -> String {
        let now = self.clock.boottime();
        match self.kernel.machines.lock().get(&id) {
            None => "not found".to_owned(),
            Some(machine) => format!(
                "up: {}, {:?}, epoch {}, deadline {:?} at {now:?}, {:?}",
                machine.up, machine.frozen, machine.launch.epoch, machine.deadline, machine.reason
            ),
        }
    }

    /// Removes a machine from the list, which stops it.
    async fn remove_machine(&self, id: MachineId) -> Result<Option<Machine>, RuntimeError> {
        if self.with_machine(id, |machine| Ok(machine.up)).unwrap_or(false) {
            self.wait_for_supervisor(KILL_TIMEOUT).await;
        }
        let taken = self.with_machines(|machines| Ok(machines.remove(&id)))?;
        self.notify();
        Ok(taken)
    }

    fn notify(&self) {
        self.changed.send_modify(|version| *version += 1);
    }

    fn trace(&self, id: MachineId, message: impl std::fmt::Display) {
        if let Some(recorder) = &self.recorder {
            recorder.event(format_args!("machine {id} {message}"));
        }
    }
}

fn down_error(id: MachineId) -> RuntimeError {
    RuntimeError::State { id, state: "down".to_owned(), hint: "start it first".to_owned() }
}

#[async_trait]
impl MachineStates for FakeRuntime {
    async fn list(&self) -> Result<Vec<ObservedMachine>, RuntimeError> {
        self.with_machines(|machines| Ok(machines.values().map(Machine::observed).collect()))
    }

    fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    async fn status(&self, id: MachineId) -> Result<MachineStatus, RuntimeError> {
        self.with_machine(id, |machine| Ok(machine.status()))
    }
}

#[async_trait]
impl MachineResources for FakeRuntime {
    async fn resize(&self, id: MachineId, limits: Limits) -> Result<(), RuntimeError> {
        self.with_started(id, |machine| {
            let spec = &mut machine.launch.spec;
            (spec.resources, spec.restart) = (limits.resources, limits.restart);
        })?;
        self.trace(id, "resized");
        Ok(())
    }
}

impl MachineSessions for FakeRuntime {}

#[async_trait]
impl MachineTelemetry for FakeRuntime {
    async fn meters(&self) -> Vec<(MachineId, Meters)> {
        let to_meters = |machine: &Machine| (machine.launch.id, Meters { memory_bytes: 1 << 20, ..Meters::default() });
        self.with_machines(|machines| Ok(machines.values().filter(|machine| machine.up).map(to_meters).collect()))
            .unwrap_or_default()
    }

    async fn logs(&self, id: MachineId, _: LogQuery) -> Result<mpsc::Receiver<LogLine>, RuntimeError> {
        self.with_machine(id, |_| Ok(mpsc::channel(1).1))
    }
}

#[async_trait]
impl MachineConnections for FakeRuntime {
    async fn connect(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError> {
        let source = std::io::ErrorKind::ConnectionRefused.into();
        self.with_machine(id, |_| Err(RuntimeError::Connect { id, port, source }))
    }
}

#[cfg(test)]
mod tests;
