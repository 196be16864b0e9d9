//! The seam between the world, which knows no product, and the software under test that runs on the hosts.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use fabric::rpc::BoxFuture;
use fabric::seams::Seams;

use crate::disk::HostDisk;
use crate::invariants::moved::DestroyedCopy;
use crate::invariants::takeovers::Takeover;
use crate::kernel::{FakeRuntime, RunningMachine};
use crate::layers::FakeLayers;
use crate::power::PowerSupply;
use crate::scenario::{Expectation, HostRoles, MoveKill};

pub use crate::ids::HostId;
pub use crate::trace::Recorder;

/// One boot of one host, as handed to its software.
#[derive(Debug, Clone)]
pub struct Boot {
    /// The host.
    pub host: HostId,
    /// The number of this boot, from 1.
    pub number: u64,
    /// Number of hosts.
    pub hosts: u64,
    /// Clock, entropy, disk and network of this boot.
    pub seams: Seams,
    /// The kernel's seam: this host's machines.
    pub machines: Arc<FakeRuntime>,
    /// The layers of this host's machines.
    pub layers: Arc<FakeLayers>,
    /// Seed for parts of the software that need a seed of their own.
    pub seed: u64,
    /// Start of the calm in world time, in microseconds.
    pub calm_us: u64,
    /// Writes this host's events into the trace.
    pub recorder: Recorder,
    /// Its power supply.
    pub supply: PowerSupply,
    /// The host's disk, as the observer sees it.
    pub disk: HostDisk,
    /// Lets the daemon end by itself.
    pub exit: Exit,
    /// Lets the software ask for harm to its host.
    pub fault_trigger: FaultTrigger,
}

/// The world's reaction when a daemon ends by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitAction {
    /// It is restarted, as by its systemd unit.
    Restart,
    /// It was asked to stop, and is restarted after so many microseconds.
    Stopped(u64),
    /// Its host is reinstalled, with an empty disk.
    Reinstall,
}

/// Reports that a daemon ends by itself. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Exit(Arc<Mutex<Option<ExitAction>>>);

impl Exit {
    /// Ends the process now.
    pub fn request(&self, action: ExitAction) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(action);
    }

    /// The reason for which the daemon has ended, if it has.
    pub fn requested(&self) -> Option<ExitAction> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Harm that the software asks for at a moment which random faults would seldom hit. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct FaultTrigger(Arc<Mutex<Option<TargetedFault>>>);

/// Harm to a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TargetedFault {
    /// The kind of harm.
    pub kind: TargetedFaultKind,
    /// The situation as which it is counted.
    pub situation: &'static str,
    /// Its duration in microseconds.
    pub length_us: u64,
}

/// Kinds of harm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetedFaultKind {
    /// The host is cut off from the network.
    Isolate,
    /// Its daemon is killed; with `true`, because a script asks for it.
    Kill(bool),
}

impl FaultTrigger {
    /// Asks for harm. The world inflicts it only before the calm, and if that kind of fault is enabled or a script asks
    /// for it.
    pub fn request(&self, fault: TargetedFault) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(fault);
    }

    /// Takes the harm that was asked for.
    pub fn take(&self) -> Option<TargetedFault> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Boot {
    /// Whether the host still has power. Failures without power do not count.
    pub fn has_power(&self) -> bool {
        self.supply.is_on()
    }
}

/// The circumstances in which an expectation is judged.
#[derive(Debug, Clone, Copy)]
pub struct CheckContext<'a> {
    /// World time, in microseconds.
    pub now_us: u64,
    /// Hosts that are up.
    pub up: &'a [HostId],
    /// All hosts and the leader.
    pub cast: HostRoles<'a>,
    /// The leader that the script named last.
    pub last_leader: Option<HostId>,
}

/// The software under test. One value serves all hosts. Between boots of a host it keeps only the observer's knowledge
/// (which writes were acknowledged), never the host's own.
pub trait Software: fmt::Debug + Send + Sync {
    /// Runs one boot until the power is cut. The future is then dropped, wherever it is.
    fn boot(&self, boot: Boot) -> BoxFuture<()>;

    /// Drops everything that belongs to the runtime of a boot that has ended.
    fn on_boot_ended(&self, host: HostId);

    /// Describes all violations after the calm. Every host in `up` runs.
    fn final_violations(&self, up: &[HostId]) -> Vec<String>;

    /// Whether the content of a host's disk may be lost now, because the other hosts can go on without it. Judged by
    /// the knowledge of the hosts that are `up`.
    fn may_lose(&self, _host: HostId, _up: &[HostId]) -> bool {
        false
    }

    /// Records that a host's wall clock was set.
    fn clock_jumped(&self, _host: HostId) {}

    /// Notes that a host's disk has been corrupted.
    fn disk_corrupted(&self, _host: HostId) {}

    /// Notes that a host's disk is empty from now on.
    fn disk_wiped(&self, _host: HostId) {}

    /// Makes a host leave the cluster in an orderly way.
    fn request_leave(&self, _host: HostId) {}

    /// Makes a host's daemon stop in an orderly way. It is restarted after so many microseconds.
    fn request_stop(&self, _host: HostId, _down_us: u64) {}

    /// Makes a daemon be killed while a machine with a volume moves.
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
    fn expect(&self, _: &Expectation, _: &CheckContext<'_>) -> Option<String> {
        Some("this software can tell nothing of it".to_owned())
    }

    /// One line about the cluster's current state for a script's record, which changes when the behaviour does. Empty
    /// for software that scripts do not run with.
    fn state_summary(&self, _up: &[HostId]) -> String {
        String::new()
    }

    /// How often each kind of event happened; equal for equal runs.
    fn counts(&self) -> BTreeMap<String, u64>;
}
