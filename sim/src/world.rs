//! The simulated world: virtual time, hosts stepped in order, seeded faults, and a final fault-free phase ("calm") in
//! which the cluster must recover.
//!
//! Time advances in quanta of 2 ms. In each, every running host is stepped to the quantum's end, in host order. A
//! packet takes at least one quantum, so the order has no effect. Safety is checked throughout, and liveness after the
//! fault-free phase.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;

use crate::actor::{CheckContext, ExitAction, HostId, Software, TargetedFault, TargetedFaultKind};
use crate::ambient::{self, Ambient, run_simulated};
use crate::disk::WriteLoss;
use crate::faults::{Action, Fault, FaultPlan, Faults, SkippedActions};
use crate::host::{BootEnd, Host, StepOutcome, WorldEnv};
use crate::invariants::{one_owner, takeovers};
use crate::limits::{HOSTS_MAX, QUANTUM_US, RUN_MAX};
use crate::net::{LinkConditions, Net};
use crate::random;
use crate::report::Report;
use crate::scenario::{self as script, Expectation, HostRoles, ScriptAction, Step as ScriptStep, StepError};
use crate::trace::Trace;

/// Delay after which a daemon that exited by itself is started again, as by its systemd unit.
const EXIT_RESTART_US: u64 = 1_000_000;

/// The parameters of a run.
#[derive(Debug, Clone)]
pub struct Config {
    /// Seed of every random choice in the run.
    pub seed: u64,
    pub host_count: u64,
    /// Length in simulated time.
    pub length: Duration,
    /// Time at the start without faults.
    pub warm_up: Duration,
    /// Time at the end without faults.
    pub calm: Duration,
    /// The faults that may happen.
    pub faults: Faults,
    /// Generated actions to leave out.
    pub skip: SkippedActions,
}

/// Why a run cannot start or finish.
#[derive(Debug, Error)]
pub enum RunError {
    /// The run would not be deterministic.
    #[error("this binary does not intercept libc's entropy calls; run simulations with smartnode-sim")]
    NotInterposed,
    /// A number is out of bounds.
    #[error("invalid {name} {value}: expected {allowed}")]
    OutOfBounds {
        name: &'static str,
        value: String,
        /// The allowed range.
        allowed: String,
    },
    /// The trace is incomplete.
    #[error("failed to write the trace of seed {seed}")]
    Trace { seed: u64, source: io::Error },
}

/// A run in progress.
#[derive(Debug)]
pub struct World {
    config: Config,
    env: WorldEnv,
    hosts: Vec<Host>,
    plan: FaultPlan,
    tally: BTreeMap<String, u64>,
    now_us: u64,
    script: VecDeque<ScriptStep>,
    /// The leader that the script last targeted.
    last_leader: Option<HostId>,
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}

fn check_range<T: PartialOrd + std::fmt::Debug>(name: &'static str, value: T, min: T, max: T) -> Result<(), RunError> {
    if min <= value && value <= max {
        return Ok(());
    }
    Err(RunError::OutOfBounds { name, value: format!("{value:?}"), allowed: format!("{min:?} to {max:?}") })
}

impl Config {
    /// Validates the host count and run length.
    pub fn check(&self) -> Result<(), RunError> {
        check_range("node count", self.host_count, 1, HOSTS_MAX)?;
        check_range("run duration", self.length, self.warm_up + self.calm, RUN_MAX)
    }
}

impl World {
    /// Prepares a run of `software` on every host, recorded in `trace`.
    ///
    /// # Errors
    /// Fails if the binary does not interpose libc's entropy functions, or a parameter is out of range.
    pub fn new(config: Config, software: Arc<dyn Software>, trace: Trace) -> Result<Self, RunError> {
        config.check()?;
        if !ambient::is_interposed() {
            return Err(RunError::NotInterposed);
        }
        let (seed, ids) = (config.seed, (1..=config.host_count).map(HostId));
        let rng = random::stream(seed, "faults", &[]);
        let mut plan = FaultPlan::new(config.faults.clone(), ids.clone().collect(), micros(config.warm_up), rng)
            .skipping(config.skip.clone());
        let hosts = ids.map(|id| Host::new(id, seed, plan.draw_drift_ppm())).collect();
        let net = Net::new(random::stream(seed, "net", &[]), trace.clone());
        let calm_us = micros(config.length - config.calm);
        let env = WorldEnv { seed, host_count: config.host_count, calm_start_us: calm_us, net, trace, software };
        Ok(World {
            config,
            env,
            hosts,
            plan,
            tally: BTreeMap::new(),
            now_us: 0,
            script: VecDeque::new(),
            last_leader: None,
        })
    }

    /// Adds script steps, which must be in chronological order.
    pub fn with_script(self, script: impl IntoIterator<Item = ScriptStep>) -> Self {
        World { script: script.into_iter().collect(), ..self }
    }

    /// Runs to the end.
    pub fn run(mut self) -> Result<Report, RunError> {
        let trace = self.env.trace.clone();
        // foldhash seeds itself from the wall clock on first use. Trigger that now, since reading the clock during a
        // step aborts the run.
        let _ = foldhash::fast::RandomState::default();
        ambient::at_abort(move || trace.try_flush());
        self.env.trace.event(0, HostId(0), &format_args!("rates {:?}", self.plan.rates()));
        let (calm_us, end_us) = (self.env.calm_start_us, micros(self.config.length));
        while self.now_us < calm_us && !self.env.trace.has_sink_error() {
            for action in self.plan.due_actions(self.now_us) {
                self.apply(&action);
            }
            self.run_script();
            self.step();
        }
        // Run due steps now, or an action scripted for the last quantum with faults would run in the fault-free phase.
        self.run_script();
        self.clear_faults();
        while self.now_us < end_us.max(self.env.software.earliest_end_us()) && !self.env.trace.has_sink_error() {
            self.run_script();
            self.step();
        }
        // Run due steps once more, or an expectation for the final quantum would never be checked.
        self.run_script();
        self.finish()
    }

    fn increment(&mut self, name: &str) {
        self.increment_by(name, 1);
    }

    fn increment_by(&mut self, name: &str, count: u64) {
        *self.tally.entry(name.to_owned()).or_default() += count;
    }

    fn step(&mut self) {
        for action in self.env.software.due_actions(self.now_us) {
            self.apply(&action);
        }
        let (from_us, to_us) = (self.now_us, self.now_us + QUANTUM_US);
        for index in 0..self.hosts.len() {
            let host = &mut self.hosts[index];
            if host.is_boot_due(from_us) {
                host.boot(from_us, &self.env);
            }
            match host.step(from_us, to_us, &self.env.trace) {
                StepOutcome::Continue => {}
                StepOutcome::CutByDisk => {
                    let restart_us = to_us + self.plan.draw_downtime_us();
                    host.end_boot(to_us, BootEnd::CutByDisk, restart_us, &self.env);
                    self.increment("cuts");
                }
                StepOutcome::Exited(ExitAction::Restart) => {
                    host.end_boot(to_us, BootEnd::Daemon, to_us + EXIT_RESTART_US, &self.env);
                    self.increment("exits");
                }
                StepOutcome::Exited(ExitAction::Stopped(down_us)) => {
                    // Cap the downtime, since every host must be up in the fault-free phase.
                    let latest_us = self.env.calm_start_us.max(to_us + EXIT_RESTART_US);
                    host.end_boot(to_us, BootEnd::Daemon, latest_us.min(to_us + down_us), &self.env);
                    self.increment("stopped");
                }
                StepOutcome::Exited(ExitAction::Reinstall) => {
                    let id = host.id();
                    self.wipe(id, to_us, EXIT_RESTART_US);
                    self.increment("reinstalled");
                }
            }
            self.hosts[index].update_hung_supervisors(to_us);
            let fault = self.hosts[index].take_requested_fault();
            if let Some(fault) = fault.filter(|_| to_us < self.env.calm_start_us) {
                self.inject(index, to_us, fault);
            }
        }
        self.now_us = to_us;
        self.check_invariants();
    }

    /// Injects a fault that a host's workload has requested.
    fn inject(&mut self, index: usize, now_us: u64, TargetedFault { kind, situation, length_us }: TargetedFault) {
        let (id, until_us) = (self.hosts[index].id(), now_us + length_us);
        let enabled = match kind {
            TargetedFaultKind::Isolate => self.plan.isolate_until(id, until_us),
            TargetedFaultKind::Kill(scripted) => scripted || self.plan.has(Fault::Daemon),
            TargetedFaultKind::PowerCut => self.plan.has(Fault::Crash),
        };
        if !enabled {
            return;
        }
        self.env.trace.event(now_us, HostId(0), &format_args!("{id}: {situation}"));
        match kind {
            TargetedFaultKind::Isolate => self.env.net.isolate(id),
            TargetedFaultKind::Kill(_) => self.hosts[index].end_boot(now_us, BootEnd::Daemon, until_us, &self.env),
            TargetedFaultKind::PowerCut => {
                self.hosts[index].end_boot(now_us, BootEnd::PowerCut(WriteLoss::DropAll), until_us, &self.env);
            }
        }
        self.increment(situation);
    }

    /// Checks the invariants that are cheap enough for every step.
    fn check_invariants(&self) {
        let now_us = self.now_us;
        let checked = self.hosts.iter().filter(|host| !host.may_trust_stale_lease(now_us));
        let running =
            checked.flat_map(|host| host.running_machines(now_us).into_iter().map(|machine| (host.id(), machine)));
        let running: Vec<_> = running.collect();
        let takeovers = self.env.software.takeovers();
        let destroyed: Vec<_> = self.hosts.iter().flat_map(Host::take_destroyed).collect();
        let split_brain = one_owner::check(running.iter().copied());
        for violation in
            split_brain.into_iter().chain(self.env.software.check_machines(&running, &destroyed, &takeovers))
        {
            self.env.trace.violation(now_us, &violation);
        }
        for takeover in takeovers {
            let checked = self.hosts.iter().filter(|host| !host.may_trust_stale_lease(now_us));
            let held = checked.filter_map(|host| Some((host.id(), host.held_lease(takeover.machine, now_us)?)));
            if let Some(violation) = takeovers::check(takeover, held) {
                self.env.trace.violation(now_us, &violation);
            }
        }
    }

    /// Runs the script steps that are due.
    fn run_script(&mut self) {
        while let Some(step) = self.script.pop_front_if(|step| step.at_us <= self.now_us) {
            let up = self.up_hosts();
            let facts = self.observe(|software| software.state_summary(&up));
            let error = match &step.kind {
                script::StepKind::Do(action) => self.perform(action).err().map(|error| error.to_string()),
                script::StepKind::Expect(expectation) => self.check_expectation(expectation),
            };
            self.env.trace.script(self.now_us, &step.text, error.is_none(), &facts);
            if let Some(error) = error {
                self.env.trace.violation(self.now_us, &format!("scenario: {}: {error}", step.text));
            }
        }
    }

    fn perform(&mut self, step: &ScriptAction) -> Result<(), StepError> {
        let hosts: Vec<HostId> = self.hosts.iter().map(Host::id).collect();
        let leader = self.leader();
        let actions = HostRoles { hosts: &hosts, leader }.actions(step)?;
        if step.targets_leader() {
            self.last_leader = leader;
        }
        // Attempts all actions, even if one fails.
        let results: Vec<Result<(), StepError>> = actions.iter().map(|action| self.try_apply(action)).collect();
        results.into_iter().collect()
    }

    fn try_apply(&mut self, action: &Action) -> Result<(), StepError> {
        match action {
            Action::Rot(id, _) | Action::LoseDisk(id, _) if !self.can_lose(*id) => {
                return Err(StepError::HostRequired { host: *id });
            }
            Action::Leave(id) if self.hosts.len() < 2 || !self.up_hosts().contains(id) => {
                return Err(StepError::CannotLeave { host: *id });
            }
            _ => {}
        }
        let total = |world: &World| world.tally.values().sum::<u64>();
        let before = total(self);
        self.apply(action);
        if action.is_counted() && total(self) == before {
            return Err(StepError::NoEffect);
        }
        Ok(())
    }

    fn up_hosts(&self) -> Vec<HostId> {
        self.hosts.iter().filter(|host| host.is_up()).map(Host::id).collect()
    }

    fn leader(&self) -> Option<HostId> {
        let up = self.up_hosts();
        self.observe(|software| software.leader(&up))
    }

    /// Queries the software from outside any host, with a separate entropy stream.
    fn observe<T>(&self, query: impl FnOnce(&dyn Software) -> T) -> T {
        let mut observer = Ambient::new(0, random::stream(self.config.seed, "observer", &[self.now_us]));
        run_simulated(&mut observer, self.now_us, || query(&*self.env.software))
    }

    fn check_expectation(&self, expectation: &Expectation) -> Option<String> {
        let hosts: Vec<HostId> = self.hosts.iter().map(Host::id).collect();
        let (up, leader) = (self.up_hosts(), self.leader());
        let roles = HostRoles { hosts: &hosts, leader };
        let context =
            CheckContext { now_us: self.now_us, up: &up, roles, last_leader: self.last_leader, net: &self.env.net };
        self.observe(|software| software.check_expectation(expectation, &context))
    }

    fn apply(&mut self, action: &Action) {
        let (now_us, calm_us) = (self.now_us, self.env.calm_start_us);
        self.env.trace.event(now_us, HostId(0), &format_args!("{action:?}"));
        self.env.software.on_action(action);
        match action {
            Action::Wan(from, to, state) => self.env.net.set_wan(from, to, *state),
            Action::Site(_) | Action::Request(_) => {}
            Action::Weather(conditions) => self.env.net.set_conditions(conditions.clone()),
            Action::Slow(from, to, extra_us) => self.env.net.delay_link(*from, *to, *extra_us),
            Action::Hide(host) => self.env.net.enable_nat(*host),
            Action::Heal => self.env.net.heal(),
            Action::Cut(pairs) => {
                pairs.iter().for_each(|(from, to)| self.env.net.cut(*from, *to));
                let symmetric = pairs.iter().all(|(from, to)| pairs.contains(&(*to, *from)));
                self.increment_by(if symmetric { "partitions" } else { "one-way" }, u64::from(!pairs.is_empty()));
            }
            Action::Crash(id, loss, down_us) => self.end_boot(*id, BootEnd::PowerCut(*loss), *down_us),
            Action::EndDaemon(id, down_us) => self.end_boot(*id, BootEnd::Daemon, *down_us),
            Action::Arm(id, operations, loss) => self.host(*id).disk().arm_power_cut(*operations, *loss),
            Action::Pause(id, length_us) => {
                let paused = self.host(*id).suspend(now_us, (now_us + length_us).min(calm_us), false);
                self.increment_by("pauses", u64::from(paused));
            }
            Action::Lapse(id, length_us, sync_us) => {
                let others = self.hosts.iter_mut().filter(|host| host.id() != *id);
                others.for_each(|host| host.set_sync_latency(*sync_us));
                let paused = self.host(*id).suspend(now_us, (now_us + length_us).min(calm_us), false);
                self.increment_by("lapses", u64::from(paused));
            }
            Action::Fade(id, extra_us) => {
                self.env.net.delay_inbound(*id, *extra_us);
                self.increment("fades");
            }
            Action::CutOff(id) => self.env.net.isolate(*id),
            Action::StopClock(id, length_us) => {
                let paused = self.host(*id).suspend(now_us, (now_us + length_us).min(calm_us), true);
                self.increment_by("stops", u64::from(paused));
            }
            Action::SetWall(id, offset_us) => self.skew_clock(*id, *offset_us),
            Action::SetLeaderWall(offset_us, with_others) => self.skew_leader_clock(*offset_us, *with_others),
            Action::Busy(id, late_us) => self.host(*id).set_busy(*late_us),
            Action::SlowDisk(..) | Action::FillDisk(..) | Action::RepairDisk(_) => self.apply_disk_fault(action),
            Action::FailSyncs(..) | Action::FailWrites(..) => self.apply_disk_fault(action),
            Action::EndMachine(id, number) => {
                let ended = self.host(*id).kill_machine(*number);
                self.increment_by("machine-deaths", u64::from(ended));
            }
            Action::FailStarts(id, starts) => self.host(*id).fail_starts(*starts),
            Action::Hang(id, length_us, isolated) => {
                let hangs = self.host(*id).hang_supervisors((now_us + length_us).min(calm_us));
                if *isolated {
                    self.env.net.isolate(*id);
                }
                self.increment_by("hangs", u64::from(hangs));
            }
            Action::Leave(id) => self.env.software.request_leave(*id),
            Action::Strike(kill) => self.env.software.kill_during_move(*kill),
            Action::Stop(id, down_us) => self.env.software.request_stop(*id, *down_us),
            Action::Island(id, loss, down_us) => {
                self.end_boot(*id, BootEnd::PowerCut(*loss), *down_us);
                self.env.net.isolate(*id);
                self.increment("islands");
            }
            Action::Bridge(id) => self.env.net.reconnect(*id),
            Action::Rot(id, down_us) => self.lose_disk(*id, *down_us, true),
            Action::LoseDisk(id, down_us) => self.lose_disk(*id, *down_us, false),
        }
    }

    fn skew_clock(&mut self, id: HostId, offset_us: i64) {
        self.host(id).set_wall_offset(offset_us);
        self.observe(|software| software.clock_jumped(id));
        self.increment("jumps");
    }

    fn skew_leader_clock(&mut self, offset_us: i64, with_others: bool) {
        let Some(leader) = self.leader() else { return };
        for id in (1..=self.config.host_count).map(HostId).filter(|id| with_others || *id == leader) {
            self.skew_clock(id, offset_us);
        }
        self.increment("leader-jumps");
    }

    fn can_lose(&self, id: HostId) -> bool {
        let up = self.up_hosts();
        up.contains(&id) && self.observe(|software| software.can_lose_disk(id, &up))
    }

    /// Cuts a host's power and wipes its disk or, with `bit_rot`, flips one bit. Does nothing if the cluster could not
    /// survive the loss.
    fn lose_disk(&mut self, id: HostId, down_us: u64, bit_rot: bool) {
        if !self.can_lose(id) {
            return;
        }
        if !bit_rot {
            self.wipe(id, self.now_us, down_us);
            self.increment("lost-disks");
            return;
        }
        self.end_boot(id, BootEnd::PowerCut(WriteLoss::DropAll), down_us);
        if let Some(name) = self.host(id).disk().flip_random_bit() {
            self.env.trace.event(self.now_us, id, &format_args!("flipped a bit in {name}"));
            self.env.software.disk_corrupted(id);
            self.increment("rotted");
        }
    }

    /// Powers off a host, which comes back with an empty disk.
    fn wipe(&mut self, id: HostId, now_us: u64, down_us: u64) {
        let host = &mut self.hosts[id.0 as usize - 1];
        host.end_boot(now_us, BootEnd::PowerCut(WriteLoss::DropAll), now_us + down_us, &self.env);
        host.wipe();
        self.env.trace.event(now_us, id, &"disk replaced");
        self.env.software.disk_wiped(id);
    }

    fn apply_disk_fault(&mut self, action: &Action) {
        match action {
            Action::SlowDisk(id, sync_us) => {
                self.host(*id).set_sync_latency(*sync_us);
                self.increment("slow-disks");
            }
            Action::FillDisk(id, free_bytes, allocates) => self.host(*id).disk().fill(*free_bytes, *allocates),
            Action::FailSyncs(id, syncs) => self.host(*id).disk().fail_syncs(*syncs),
            Action::FailWrites(id, writes) => self.host(*id).disk().fail_writes(*writes),
            Action::RepairDisk(id) => self.host(*id).repair_disk(),
            _ => {}
        }
    }

    fn host(&mut self, id: HostId) -> &mut Host {
        &mut self.hosts[id.0 as usize - 1]
    }

    fn end_boot(&mut self, id: HostId, end: BootEnd, down_us: u64) {
        let (now_us, host) = (self.now_us, &mut self.hosts[id.0 as usize - 1]);
        let counter = match end {
            BootEnd::Daemon if host.is_up() => "daemons",
            BootEnd::PowerCut(_) | BootEnd::CutByDisk if host.is_up() => "crashes",
            BootEnd::PowerCut(_) | BootEnd::CutByDisk if host.has_power() => "crashes-without-daemon",
            _ => return,
        };
        host.end_boot(now_us, end, now_us + down_us, &self.env);
        self.increment(counter);
    }

    fn clear_faults(&mut self) {
        self.env.trace.event(self.now_us, HostId(0), &"calm");
        self.env.net.heal();
        self.hosts.iter().for_each(|host| self.env.net.reconnect(host.id()));
        self.env.net.set_conditions(LinkConditions::default());
        let now_us = self.now_us;
        self.hosts.iter_mut().for_each(|host| host.clear_faults(now_us));
    }

    fn finish(mut self) -> Result<Report, RunError> {
        let (seed, now_us) = (self.config.seed, self.now_us);
        let up: Vec<HostId> = self.hosts.iter().filter(|host| host.is_up()).map(Host::id).collect();
        let mut observer = Ambient::new(0, random::stream(seed, "observer", &[]));
        let (failed, counts) = run_simulated(&mut observer, now_us, || {
            let software = &self.env.software;
            (software.final_violations(&up), software.counts())
        });
        self.tally.extend(counts);
        self.tally.extend(self.env.net.counts());
        for index in 0..self.hosts.len() {
            let (machines, disk) = (self.hosts[index].machine_counts(), self.hosts[index].disk().counts());
            let counts = [
                ("frozen", machines.frozen),
                ("thawed", machines.thawed),
                ("fenced", machines.fenced),
                ("failed-starts", machines.failed_starts),
                ("guests-arrived", machines.guests_arrived),
                ("guests-returned", machines.guests_returned),
                ("torn", disk.torn_cuts),
                ("full-disks", disk.disk_full_errors),
                ("failed-syncs", disk.failed_syncs),
                ("failed-writes", disk.failed_writes),
            ];
            counts.into_iter().for_each(|(what, count)| self.increment_by(what, count));
        }
        failed.iter().for_each(|what| self.env.trace.violation(now_us, what));
        for host in &mut self.hosts {
            host.end_boot(now_us, BootEnd::PowerCut(WriteLoss::DropAll), u64::MAX, &self.env);
        }
        let trace = self.env.trace;
        trace.flush().map_err(|source| RunError::Trace { seed, source })?;
        let (records, packets) = trace.counts();
        let (digest, violations) = (trace.digest().to_string(), trace.violations());
        let tally = self.tally;
        Ok(Report { seed, digest, records, packets, actions: self.plan.drawn_count(), tally, violations })
    }
}
