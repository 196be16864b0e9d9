//! The interface between the product-agnostic simulated world and the software under test that runs on its hosts.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use fabric::{BoxFuture, Seams};
use parking_lot::Mutex;

use crate::disk::HostDisk;
use crate::faults::Action;
use crate::invariants::migrated_disks::DestroyedCopy;
use crate::invariants::takeovers::Takeover;
use crate::kernel::{FakeRuntime, RunningMachine};
use crate::layers::FakeLayers;
use crate::net::Net;
use crate::power::PowerSupply;
use crate::scenario::{Expectation, HostRoles, MoveKill};

pub use crate::ids::HostId;
pub use crate::trace::Recorder;

/// The resources given to the software under test for one boot of one host.
#[derive(Debug, Clone)]
pub struct Boot {
    pub host: HostId,
    /// The number of this boot, from 1.
    pub number: u64,
    pub host_count: u64,
    /// Clock, entropy, disk and network of this boot.
    pub seams: Seams,
    /// This host's fake machine runtime.
    pub machines: Arc<FakeRuntime>,
    /// The layers of this host's machines.
    pub layers: Arc<FakeLayers>,
    /// Seed for parts of the software that need a seed of their own.
    pub seed: u64,
    /// Start of the final fault-free (calm) phase, in microseconds of simulated time.
    pub calm_us: u64,
    /// Writes this host's events into the trace.
    pub recorder: Recorder,
    pub supply: PowerSupply,
    /// Direct access to the host's disk, for the simulator's checks.
    pub disk: HostDisk,
    /// Lets the daemon exit on its own.
    pub exit: Exit,
    /// Lets the software request a fault on its host.
    pub fault_trigger: FaultTrigger,
}

/// The simulator's action when a daemon exits on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitAction {
    /// Restart the daemon, as systemd would.
    Restart,
    /// The daemon was stopped on request; restart it after this many microseconds.
    Stopped(u64),
    /// Reinstall the host with an empty disk.
    Reinstall,
}

/// Signals that a daemon has exited on its own. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct Exit(Arc<Mutex<Option<ExitAction>>>);

impl Exit {
    /// Exits the process now.
    pub fn request(&self, action: ExitAction) {
        *self.0.lock() = Some(action);
    }

    /// The requested action, if the daemon has exited.
    pub fn requested(&self) -> Option<ExitAction> {
        *self.0.lock()
    }
}

/// Lets the software request a fault at a point that random faults would rarely hit. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct FaultTrigger(Arc<Mutex<Option<TargetedFault>>>);

/// A fault requested through [`FaultTrigger`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TargetedFault {
    pub kind: TargetedFaultKind,
    /// The coverage counter that this fault increments.
    pub situation: &'static str,
    pub length_us: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetedFaultKind {
    /// The host is cut off from the network.
    Isolate,
    /// The daemon is killed. `true` if a script requested it.
    Kill(bool),
    /// The host loses power and all unsynced writes.
    PowerCut,
}

impl FaultTrigger {
    /// Requests a fault. It is injected only before the calm phase, and only if its kind is enabled or a script
    /// requested it.
    pub fn request(&self, fault: TargetedFault) {
        *self.0.lock() = Some(fault);
    }

    pub fn take(&self) -> Option<TargetedFault> {
        self.0.lock().take()
    }
}

impl Boot {
    /// Whether the host still has power. Failures after a power cut are expected and should be ignored.
    pub fn has_power(&self) -> bool {
        self.supply.is_on()
    }
}

/// The state against which an expectation is checked.
#[derive(Debug, Clone, Copy)]
pub struct CheckContext<'a> {
    /// World time, in microseconds.
    pub now_us: u64,
    pub up: &'a [HostId],
    /// All hosts and the leader.
    pub roles: HostRoles<'a>,
    /// The host that the script's `leader` last resolved to.
    pub last_leader: Option<HostId>,
    pub net: &'a Net,
}

/// The software under test. One value serves all hosts. Between boots it keeps only observer state, such as which
/// writes were acknowledged, and never a host's own state.
pub trait Software: fmt::Debug + Send + Sync {
    /// Runs one boot. When the power is cut, the future is dropped at its current await point.
    fn boot(&self, boot: Boot) -> BoxFuture<()>;

    /// Drops everything that belongs to the runtime of a boot that has ended.
    fn on_boot_ended(&self, host: HostId);

    /// Extends the calm phase to this time, for operations that may outlast it.
    fn earliest_end_us(&self) -> u64 {
        0
    }

    /// Lists all violations after the calm phase. Every host in `up` is running.
    fn final_violations(&self, up: &[HostId]) -> Vec<String>;

    /// Whether the other hosts could continue if this host's disk were lost now, judging by the state of the hosts in
    /// `up`.
    fn can_lose_disk(&self, _host: HostId, _up: &[HostId]) -> bool {
        false
    }

    /// Faults that the software plans itself, since they depend on its topology or progress. Called before every step.
    fn due_actions(&self, _now_us: u64) -> Vec<Action> {
        Vec::new()
    }

    /// Receives each action before the world applies it.
    fn on_action(&self, _: &Action) {}

    /// Records that a host's wall clock was set.
    fn clock_jumped(&self, _host: HostId) {}

    /// Records that a host's disk was corrupted.
    fn disk_corrupted(&self, _host: HostId) {}

    /// Records that a host's disk was wiped.
    fn disk_wiped(&self, _host: HostId) {}

    /// Makes a host leave the cluster gracefully.
    fn request_leave(&self, _host: HostId) {}

    /// Stops a host's daemon gracefully. It is restarted after the given downtime.
    fn request_stop(&self, _host: HostId, _down_us: u64) {}

    /// Arranges for a daemon to be killed while a machine with a volume moves.
    fn kill_during_move(&self, _: MoveKill) {}

    /// Takeovers that were applied since the last call.
    fn takeovers(&self) -> Vec<Takeover> {
        Vec::new()
    }

    /// Describes the first violation among running machines and destroyed copies, given these takeovers.
    fn check_machines(&self, _: &[(HostId, RunningMachine)], _: &[DestroyedCopy], _: &[Takeover]) -> Option<String> {
        None
    }

    /// The leader among these hosts.
    fn leader(&self, _: &[HostId]) -> Option<HostId> {
        None
    }

    /// Describes how an expectation is violated, if it is.
    fn check_expectation(&self, _: &Expectation, _: &CheckContext<'_>) -> Option<String> {
        Some("the simulated software does not support expectations".to_owned())
    }

    /// A one-line summary of the cluster state for a script's transcript, so that behaviour changes show up there.
    /// Empty for software that does not run scripts.
    fn state_summary(&self, _up: &[HostId]) -> String {
        String::new()
    }

    /// How often each kind of event occurred. Identical runs produce identical counts.
    fn counts(&self) -> BTreeMap<String, u64>;
}
