//! A simulated host: its disk, which outlives crashes, and the current boot, which does not.
//!
//! Each boot has its own paused current-thread tokio runtime, which the world (the simulator's main loop) advances in
//! steps. A crash first cuts the power, which disables the disk and sockets, and then drops the runtime with all its
//! tasks.

use std::sync::Arc;
use std::time::Duration;

use fabric::limits::LEASE_TTL;
use fabric::{MachineId, Seams};
use rand::RngExt;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, advance, sleep_until};

use crate::actor::{Boot, Exit, ExitAction, FaultTrigger, HostId, Recorder, Software, TargetedFault};
use crate::ambient::{self, Ambient, run_simulated};
use crate::clock::HostClock;
use crate::disk::{HostDisk, WriteLoss};
use crate::entropy::SeededEntropy;
use crate::invariants::migrated_disks::DestroyedCopy;
use crate::invariants::takeovers::HeldLease;
use crate::kernel::{Kernel, MachineCounts, RunningMachine};
use crate::layers::FakeLayers;
use crate::limits::QUANTUM_US;
use crate::net::Net;
use crate::power::PowerSupply;
use crate::random;
use crate::trace::Trace;

/// While supervisors hang, a daemon stall longer than this may let machines outlive their lease. A shorter stall, such
/// as a sync, is harmless because the daemon starts killing machines 250 ms before their lease expires.
const SAFE_STALL_MAX_US: u64 = 200_000;
/// How long, in microseconds, a host may still trust an expired lease after its stopped clock resumes: the rest of the
/// lease, measured by a slow clock. A lease held for a planned absence may last longer.
const STALE_LEASE_US: u64 = slow_clock_us(LEASE_TTL);
const fn slow_clock_us(time: Duration) -> u64 {
    time.as_micros() as u64 * 102 / 100
}

/// If the runtime's clock lags by more than this, the host was suspended. The clock then jumps, so that overdue timers
/// fire together.
const CLOCK_LAG_MAX: Duration = Duration::from_millis(3);

/// The parts of the world that a host uses.
#[derive(Debug, Clone)]
pub struct WorldEnv {
    pub seed: u64,
    pub host_count: u64,
    /// Start of the fault-free (calm) phase, in microseconds.
    pub calm_start_us: u64,
    pub net: Net,
    pub trace: Trace,
    /// The software that runs on hosts.
    pub software: Arc<dyn Software>,
}

/// How a boot ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootEnd {
    /// The power is cut.
    PowerCut(WriteLoss),
    /// The disk's armed power cut has already triggered.
    CutByDisk,
    /// The daemon's process dies.
    Daemon,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepOutcome {
    /// The host keeps running, or was already down.
    Continue,
    /// The disk's armed power cut triggered.
    CutByDisk,
    /// The daemon has exited by itself.
    Exited(ExitAction),
}

/// A running boot.
#[derive(Debug)]
struct Incarnation {
    runtime: Runtime,
    clock: HostClock,
    ambient: Ambient,
    supply: PowerSupply,
    exit: Exit,
    fault_trigger: FaultTrigger,
    /// The host is suspended, or waiting for its disk, until this time.
    blocked_until_us: u64,
    /// Total disk wait time as of the last step, in microseconds.
    stalled_us: u64,
}

/// One host of the world.
#[derive(Debug)]
pub struct Host {
    id: HostId,
    disk: HostDisk,
    kernel: Kernel,
    drift_ppm: i64,
    wall_offset_us: i64,
    boot_count: u64,
    current: Option<Incarnation>,
    /// The clock of the previous daemon, kept while the host has power, because `CLOCK_BOOTTIME` keeps running without
    /// a daemon.
    last_clock: Option<HostClock>,
    /// While the host is down, the time of its next boot, in microseconds.
    reboot_us: u64,
    /// Until this time the host may trust an expired lease, because its clock was stopped.
    stale_until_us: u64,
    /// The supervisors hang until this time.
    hangs_until_us: Option<u64>,
    /// How long the host is blocked after each step, to simulate CPU starvation. This delays packets and timers.
    busy_us: u64,
}

impl Host {
    /// Creates a host that boots immediately.
    pub fn new(id: HostId, seed: u64, drift_ppm: i64) -> Self {
        let disk = HostDisk::new(random::stream(seed, "disk", &[id.0]));
        let kernel = Kernel::default();
        Host {
            id,
            disk,
            kernel,
            drift_ppm,
            wall_offset_us: 0,
            boot_count: 0,
            current: None,
            last_clock: None,
            reboot_us: 0,
            stale_until_us: 0,
            hangs_until_us: None,
            busy_us: 0,
        }
    }

    pub fn id(&self) -> HostId {
        self.id
    }

    pub fn disk(&self) -> &HostDisk {
        &self.disk
    }

    /// Whether the daemon is running.
    pub fn is_up(&self) -> bool {
        self.current.is_some()
    }

    /// Whether it is time to boot.
    pub fn is_boot_due(&self, now_us: u64) -> bool {
        self.current.is_none() && self.reboot_us <= now_us
    }

    pub fn boot(&mut self, now_us: u64, env: &WorldEnv) {
        self.boot_count += 1;
        let names = [self.id.0, self.boot_count];
        let seed = random::derive_seed(env.seed, "boot", &names);
        let (supply, disk) = self.disk.boot();
        let mut ambient = Ambient::new(self.id.0, random::stream(env.seed, "ambient", &names));
        let runtime = run_simulated(&mut ambient, now_us, || {
            let mut builder = Builder::new_current_thread();
            builder.enable_time().start_paused(true);
            // Without this cfg, tokio seeds itself from the simulated entropy. Runs still repeat, but on other schedules
            // than the recorded ones.
            #[cfg(tokio_unstable)]
            builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
            builder.build().expect("building a runtime without IO cannot fail")
        });
        let boot_origin = match &self.last_clock {
            Some(clock) => clock.boottime_at(now_us),
            None => Duration::from_micros(random::stream(env.seed, "origin", &names).random_range(0..1 << 40)),
        };
        let clock = run_simulated(&mut ambient, now_us, || {
            let _inside = runtime.enter();
            HostClock::start(now_us, self.drift_ppm, self.wall_offset_us, boot_origin)
        });
        let seams = Seams {
            clock: Arc::new(clock.clone()),
            entropy: Arc::new(SeededEntropy::new(random::stream(env.seed, "entropy", &names))),
            disk,
            udp: env.net.attach(self.id, clock.clone(), supply.clone()),
        };
        let recorder = Recorder::new(env.trace.clone(), self.id, clock.clone());
        let runtime_seam = self.kernel.attach(seams.clock.clone(), supply.clone(), Some(recorder.clone()));
        let (exit, fault_trigger) = (Exit::default(), FaultTrigger::default());
        let (number, hosts, calm_us) = (self.boot_count, env.host_count, env.calm_start_us);
        let boot = Boot {
            host: self.id,
            number,
            host_count: hosts,
            seams,
            layers: Arc::new(FakeLayers::new(runtime_seam.clone())),
            machines: runtime_seam,
            seed,
            calm_us,
            recorder,
            supply: supply.clone(),
            disk: self.disk.clone(),
            exit: exit.clone(),
            fault_trigger: fault_trigger.clone(),
        };
        env.trace.event(now_us, self.id, &format_args!("boot {number} started"));
        run_simulated(&mut ambient, now_us, || {
            let _inside = runtime.enter();
            runtime.spawn(env.software.boot(boot));
        });
        let stalled_us = self.disk.counts().stalled_us;
        self.current = Some(Incarnation {
            runtime,
            clock,
            ambient,
            supply,
            exit,
            fault_trigger,
            blocked_until_us: now_us,
            stalled_us,
        });
    }

    /// Runs the host up to world time `to_us`.
    pub fn step(&mut self, from_us: u64, to_us: u64, trace: &Trace) -> StepOutcome {
        let Some(current) = &mut self.current else { return StepOutcome::Continue };
        if current.blocked_until_us > from_us {
            return StepOutcome::Continue;
        }
        current.clock.begin_step(from_us, to_us);
        let (begin, target) = (current.clock.to_local(from_us), current.clock.to_local(to_us));
        let runtime = &current.runtime;
        run_simulated(&mut current.ambient, from_us, || {
            runtime.block_on(async {
                let behind = begin.saturating_duration_since(Instant::now());
                if behind > CLOCK_LAG_MAX {
                    advance(behind).await;
                }
                sleep_until(target).await;
            });
        });
        let stalled_us = self.disk.counts().stalled_us;
        let waits_us = stalled_us - std::mem::replace(&mut current.stalled_us, stalled_us);
        current.blocked_until_us = current.blocked_until_us.max(to_us + waits_us.max(self.busy_us));
        let panics = ambient::take_panics();
        if !current.supply.is_on() {
            return StepOutcome::CutByDisk; // panics without power do not count
        }
        for panic in panics {
            trace.violation(to_us, &format!("{}: panic: {panic}", self.id));
        }
        current.exit.requested().map_or(StepOutcome::Continue, StepOutcome::Exited)
    }

    /// Whether the host has power, with or without a daemon.
    pub fn has_power(&self) -> bool {
        self.current.is_some() || self.last_clock.is_some()
    }

    /// Ends the current boot, or cuts the power of a host whose daemon is down. The host boots again at `reboot_us`.
    pub fn end_boot(&mut self, now_us: u64, end: BootEnd, reboot_us: u64, env: &WorldEnv) {
        if !self.has_power() {
            return;
        }
        self.extend_stale_window(now_us);
        let current = self.current.take();
        match end {
            BootEnd::PowerCut(loss) => self.disk.cut_power(loss),
            BootEnd::CutByDisk => {}
            BootEnd::Daemon => self.disk.end_process(),
        }
        self.last_clock = match end {
            BootEnd::Daemon => current.as_ref().map(|current| current.clock.clone()),
            BootEnd::PowerCut(_) | BootEnd::CutByDisk => {
                self.kernel.power_cut();
                (self.hangs_until_us, self.stale_until_us) = (None, 0);
                None
            }
        };
        if let Some(mut current) = current {
            run_simulated(&mut current.ambient, now_us, || {
                {
                    let _inside = current.runtime.enter();
                    env.software.on_boot_ended(self.id);
                }
                drop(current.runtime);
            });
            ambient::take_panics();
        }
        self.reboot_us = reboot_us;
        let digest = self.disk.digest();
        env.trace.event(now_us, self.id, &format_args!("stopped: {end:?}, restart at {reboot_us}, disk {digest}"));
    }

    /// Takes the fault that the software has requested, if any.
    pub fn take_requested_fault(&self) -> Option<TargetedFault> {
        self.current.as_ref()?.fault_trigger.take()
    }

    /// Suspends the host until `until_us`, optionally with its clocks. Returns `false` if it is down.
    pub fn suspend(&mut self, now_us: u64, until_us: u64, stop_clocks: bool) -> bool {
        if let Some(current) = &mut self.current {
            let begin = current.blocked_until_us.max(now_us);
            current.blocked_until_us = begin.max(until_us);
            if stop_clocks {
                current.clock.record_pause(current.blocked_until_us - begin);
                self.stale_until_us = current.blocked_until_us + STALE_LEASE_US;
                let resume_us = current.blocked_until_us;
                self.extend_stale_window(resume_us);
            }
        }
        self.current.is_some()
    }

    /// Extends the stale-lease window to the end of the longest lease that the supervisors hold.
    fn extend_stale_window(&mut self, now_us: u64) {
        if let Some(current) = self.current.as_ref().filter(|_| self.may_trust_stale_lease(now_us)) {
            let left = self.kernel.longest_lease(current.clock.boottime_at(now_us));
            self.stale_until_us = self.stale_until_us.max(now_us + slow_clock_us(left));
        }
    }

    /// Hangs the supervisors until `until_us`. Returns `false` if the host has no power, and so no supervisors.
    pub fn hang_supervisors(&mut self, until_us: u64) -> bool {
        if self.has_power() {
            self.kernel.hang_supervisors();
            self.hangs_until_us = self.hangs_until_us.max(Some(until_us));
        }
        self.has_power()
    }

    /// Resumes hung supervisors when due. While they hang, only the daemon stops machines whose lease has expired. If
    /// the daemon is also down or suspended, nothing does: this is a documented limitation.
    pub fn update_hung_supervisors(&mut self, now_us: u64) {
        let Some(until_us) = self.hangs_until_us else { return };
        let is_stalled =
            self.current.as_ref().is_none_or(|current| current.blocked_until_us > now_us + SAFE_STALL_MAX_US);
        if is_stalled {
            self.stale_until_us = self.stale_until_us.max(until_us + QUANTUM_US);
        }
        if until_us <= now_us {
            self.hangs_until_us = None;
            let clock = self.current.as_ref().map(|current| &current.clock).or(self.last_clock.as_ref());
            self.kernel.resume_supervisors(clock.map_or(Duration::ZERO, |clock| clock.boottime_at(now_us)));
        }
    }

    /// Wipes the disk and removes all machines. The host must be down.
    pub fn wipe(&mut self) {
        self.disk.wipe();
        self.kernel.wipe();
        (self.hangs_until_us, self.stale_until_us) = (None, 0);
    }

    /// Whether machines here may run under an expired lease, which is the documented limitation of a stopped clock.
    pub fn may_trust_stale_lease(&self, now_us: u64) -> bool {
        now_us < self.stale_until_us
    }

    /// The machine's lease, if it is valid and the machine is running or frozen on this host.
    pub fn held_lease(&self, machine: MachineId, now_us: u64) -> Option<HeldLease> {
        let clock = self.current.as_ref().map(|current| &current.clock).or(self.last_clock.as_ref())?;
        self.kernel.held_lease(machine, clock.boottime_at(now_us))
    }

    /// The machines running at this time, excluding frozen ones.
    pub fn running_machines(&self, now_us: u64) -> Vec<RunningMachine> {
        let clock = self.current.as_ref().map(|current| &current.clock).or(self.last_clock.as_ref());
        clock.map(|clock| self.kernel.running(clock.boottime_at(now_us))).unwrap_or_default()
    }

    /// Machine copies destroyed since the last call.
    pub fn take_destroyed(&self) -> Vec<DestroyedCopy> {
        let copy = |(machine, epoch)| DestroyedCopy { host: self.id, machine, epoch };
        self.kernel.take_destroyed().into_iter().map(copy).collect()
    }

    pub fn set_wall_offset(&mut self, offset_us: i64) {
        self.wall_offset_us = offset_us;
        if let Some(current) = &self.current {
            current.clock.set_wall_offset(offset_us);
        }
    }

    pub fn set_sync_latency(&mut self, sync_us: u64) {
        self.disk.set_sync_latency(sync_us);
    }

    /// Schedules the daemon only once every `late_us` microseconds.
    pub fn set_busy(&mut self, late_us: u64) {
        self.busy_us = late_us;
    }

    /// Restores the disk's normal capacity and speed.
    pub fn repair_disk(&mut self) {
        self.disk.clear_faults();
    }

    pub fn machine_counts(&self) -> MachineCounts {
        self.kernel.counts()
    }

    /// Kills one running machine and its supervisor. Returns `false` if there is none.
    pub fn kill_machine(&mut self, number: u64) -> bool {
        self.kernel.kill_one(number)
    }

    /// Makes the next `starts` machine starts fail.
    pub fn fail_starts(&mut self, starts: u32) {
        self.kernel.fail_starts(starts);
    }

    /// Clears all faults: the host boots immediately if it is down, and its wall clock is corrected.
    pub fn clear_faults(&mut self, now_us: u64) {
        self.disk.disarm_power_cut();
        self.repair_disk();
        self.kernel.fail_starts(0);
        self.busy_us = 0;
        self.hangs_until_us = self.hangs_until_us.map(|_| now_us);
        self.set_wall_offset(0);
        self.reboot_us = self.reboot_us.min(now_us);
        // No suspension extends into the calm phase, so the host can only be waiting for its disk.
        if let Some(current) = &mut self.current {
            current.blocked_until_us = current.blocked_until_us.min(now_us);
        }
    }
}
