//! Plans a run's faults and their times from the seed. The plan only returns actions; the world (the simulator's main
//! loop) executes them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use thiserror::Error;

use crate::disk::WriteLoss;
use crate::ids::HostId;
use crate::limits::{ACTIONS_MAX, QUANTUM_US};
use crate::net::{LinkConditions, WanState};
use crate::scenario::{MoveKill, Request, SiteStep};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Packets are lost.
    Loss,
    /// Packets have high, variable latency.
    Delay,
    /// Packets arrive twice.
    Duplicate,
    /// Packets overtake each other.
    Reorder,
    /// Hosts have little outgoing bandwidth.
    Bandwidth,
    /// Two groups of hosts cannot reach each other.
    Partition,
    /// A host can send but not receive, or the reverse.
    OneWay,
    /// A partition that comes and goes.
    Flap,
    /// A host loses power, now or in the middle of a write.
    Crash,
    /// The daemon is killed while its host stays up.
    Daemon,
    /// The daemon is stopped (SIGSTOP) for a while.
    Pause,
    /// The daemon is stopped for about as long as a lease lasts. Meanwhile the disks of all other hosts are slow, which
    /// delays decisions about the lease.
    Lapse,
    /// A host's links become slow, and then drop all packets for longer than a lease lasts.
    Fade,
    /// A host stops together with its clock, as a paused virtual machine does.
    StopClock,
    /// Monotonic clocks differ in rate.
    Drift,
    /// A wall clock jumps forward or backward.
    WallJump,
    /// A disk's syncs are slow.
    SlowDisk,
    /// A disk is full for a while.
    FullDisk,
    /// Syncs of a disk fail.
    FailSync,
    /// Writes to a disk fail.
    FailWrite,
    /// A machine loses its supervisor and exits.
    MachineDies,
    /// Machines do not start on a host.
    StartFails,
    /// The supervisors of a host's machines hang.
    FreezeHangs,
    /// A synced bit of a host's disk flips.
    Rot,
    /// A host comes back with an empty disk.
    LoseDisk,
    /// A host loses power, and cannot reach any other host for a long time after it is back.
    Island,
    /// A node leaves its cluster, and its host joins again.
    Leave,
    /// A daemon is stopped gracefully and restarted.
    Stop,
}

impl Fault {
    /// All kinds with their names.
    pub const ALL: [(Fault, &'static str); 28] = [
        (Fault::Loss, "loss"),
        (Fault::Delay, "delay"),
        (Fault::Duplicate, "duplicate"),
        (Fault::Reorder, "reorder"),
        (Fault::Partition, "partition"),
        (Fault::OneWay, "one-way"),
        (Fault::Crash, "crash"),
        (Fault::Daemon, "daemon"),
        (Fault::Pause, "pause"),
        (Fault::StopClock, "stop-clock"),
        (Fault::Drift, "drift"),
        (Fault::WallJump, "wall-jump"),
        (Fault::Bandwidth, "bandwidth"),
        (Fault::Flap, "flap"),
        (Fault::SlowDisk, "slow-disk"),
        (Fault::FullDisk, "full-disk"),
        (Fault::FailSync, "fail-sync"),
        (Fault::FailWrite, "fail-write"),
        (Fault::MachineDies, "machine-dies"),
        (Fault::StartFails, "start-fails"),
        (Fault::FreezeHangs, "freeze-hangs"),
        (Fault::Rot, "rot"),
        (Fault::LoseDisk, "lose-disk"),
        (Fault::Leave, "leave"),
        (Fault::Stop, "stop"),
        (Fault::Island, "island"),
        (Fault::Lapse, "lapse"),
        (Fault::Fade, "fade"),
    ];
}

/// The number of leading entries of [`Fault::ALL`] that form the `usual` set: host, clock and link faults. The rest are
/// failing and lost disks, narrow and flapping links, dying machines, and membership churn.
const USUAL_COUNT: usize = 12;

#[derive(Debug, Error, PartialEq, Eq)]
#[error("invalid fault {value:?}: expected one of all, usual, none, {}", Fault::ALL.map(|(_, name)| name).join(", "))]
pub struct UnknownFault {
    value: String,
}

/// The kinds of fault that a run may draw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Faults(BTreeSet<Fault>);

impl Faults {
    pub fn of(kinds: impl IntoIterator<Item = Fault>) -> Self {
        Faults(kinds.into_iter().collect())
    }

    /// Whether every kind is enabled.
    pub fn is_all(&self) -> bool {
        self.0.len() == Fault::ALL.len()
    }

    pub fn has(&self, fault: Fault) -> bool {
        self.0.contains(&fault)
    }
}

impl FromStr for Faults {
    type Err = UnknownFault;

    fn from_str(text: &str) -> Result<Self, UnknownFault> {
        match text {
            "all" => return Ok(Faults(Fault::ALL.iter().map(|(fault, _)| *fault).collect())),
            "none" => return Ok(Faults(BTreeSet::new())),
            "usual" => return Ok(Faults(Fault::ALL[..USUAL_COUNT].iter().map(|(fault, _)| *fault).collect())),
            _ => {}
        }
        let parse = |name: &str| {
            let entry = Fault::ALL.iter().find(|(_, entry)| *entry == name);
            entry.map(|(fault, _)| *fault).ok_or_else(|| UnknownFault { value: name.chars().take(80).collect() })
        };
        text.split(',').map(parse).collect::<Result<_, _>>().map(Faults)
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.len() {
            0 => return f.write_str("none"),
            all if all == Fault::ALL.len() => return f.write_str("all"),
            _ => {}
        }
        let names = Fault::ALL.iter().filter(|(fault, _)| self.has(*fault)).map(|(_, name)| *name);
        f.write_str(&names.collect::<Vec<_>>().join(","))
    }
}

/// Zero-based indexes of the plan actions to skip. Used to shrink a failing run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SkippedActions(BTreeSet<u64>);

#[derive(Debug, Error, PartialEq, Eq)]
#[error("invalid action list {value:?}: expected numbers or ranges below {ACTIONS_MAX}, such as 0-3,7")]
pub struct InvalidSkipList {
    value: String,
}

impl SkippedActions {
    pub fn of(actions: impl IntoIterator<Item = u64>) -> Self {
        SkippedActions(actions.into_iter().collect())
    }

    pub fn has(&self, action: u64) -> bool {
        self.0.contains(&action)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a copy that also skips these actions.
    pub fn with(&self, actions: impl IntoIterator<Item = u64>) -> Self {
        SkippedActions(self.0.iter().copied().chain(actions).collect())
    }
}

impl FromStr for SkippedActions {
    type Err = InvalidSkipList;

    fn from_str(text: &str) -> Result<Self, InvalidSkipList> {
        let invalid = || InvalidSkipList { value: text.chars().take(80).collect() };
        let number = |text: &str| text.parse::<u64>().ok().filter(|n| *n < ACTIONS_MAX).ok_or_else(invalid);
        let mut all = BTreeSet::new();
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last) = (number(first)?, number(last)?);
            if first > last {
                return Err(invalid());
            }
            all.extend(first..=last);
        }
        Ok(SkippedActions(all))
    }
}

impl fmt::Display for SkippedActions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for n in &self.0 {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == *n => *last = *n,
                _ => ranges.push((*n, *n)),
            }
        }
        let format_range =
            |(first, last): (u64, u64)| if first == last { first.to_string() } else { format!("{first}-{last}") };
        f.write_str(&ranges.into_iter().map(format_range).collect::<Vec<_>>().join(","))
    }
}

/// An action that the world executes. Killing or stopping a daemon has no effect if none is running.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Changes the behaviour of all links.
    Weather(LinkConditions),
    /// Delays packets from the first host to the second by the given microseconds, until the next [`Action::Heal`].
    Slow(HostId, HostId, u64),
    /// Drops packets from the first host of each pair to the second, until the next [`Action::Heal`].
    Cut(Vec<(HostId, HostId)>),
    /// Changes the path from the hosts of one site to those of another.
    Wan(Vec<HostId>, Vec<HostId>, WanState),
    /// Passes a script's request to the operators of linked sites.
    Site(SiteStep),
    /// Passes a script's request to the operator of the database.
    Request(Request),
    /// Puts a host behind NAT permanently. Used only by scripts.
    Hide(HostId),
    /// Restores cut and slow links.
    Heal,
    /// Cuts a host's power and restores it after the given microseconds.
    Crash(HostId, WriteLoss, u64),
    /// Cuts a host's power after the given number of disk operations.
    Arm(HostId, u64, WriteLoss),
    /// Kills the daemon and restarts it after the given microseconds.
    EndDaemon(HostId, u64),
    /// Suspends the daemon for the given microseconds. Its clocks keep running.
    Pause(HostId, u64),
    /// Suspends the daemon for the first duration, and sets the sync latency of all other disks to the second until
    /// [`Action::RepairDisk`]. Both are in microseconds.
    Lapse(HostId, u64, u64),
    /// Delays all packets to a host by the given microseconds, until [`Action::Bridge`].
    Fade(HostId, u64),
    /// Cuts a host's links, until [`Action::Bridge`].
    CutOff(HostId),
    /// Suspends the host and its clocks for the given microseconds.
    StopClock(HostId, u64),
    /// Offsets a wall clock by the given microseconds.
    SetWall(HostId, i64),
    /// Offsets the current leader's wall clock by the given microseconds. With `true` all other hosts jump too, as with
    /// a bad time server.
    SetLeaderWall(i64, bool),
    /// Sets a disk's sync latency, in microseconds.
    SlowDisk(HostId, u64),
    /// Schedules a host's daemon only once per the given microseconds; 0 restores normal scheduling.
    Busy(HostId, u64),
    /// Fills a host's disk, leaving the given number of bytes free, until [`Action::RepairDisk`]. With `true`, growing
    /// files can still use their preallocated blocks.
    FillDisk(HostId, u64, bool),
    /// Makes the next N syncs of a host's disk fail.
    FailSyncs(HostId, u32),
    /// Makes the next N writes to a host's disk fail.
    FailWrites(HostId, u32),
    /// Restores a disk's normal capacity and speed.
    RepairDisk(HostId),
    /// Kills one machine and its supervisor, chosen by this number modulo the number of running machines.
    EndMachine(HostId, u64),
    /// Makes the next N machine starts on a host fail.
    FailStarts(HostId, u32),
    /// Hangs a host's supervisors for the given microseconds. With `true` the host is also isolated until
    /// [`Action::Bridge`], as when storage and network share a link.
    Hang(HostId, u64, bool),
    /// Makes a host leave the cluster.
    Leave(HostId),
    /// Kills a daemon while a machine with a volume moves.
    Strike(MoveKill),
    /// Stops a daemon gracefully for the given microseconds.
    Stop(HostId, u64),
    /// Cuts a host's power for the given microseconds, and its links until [`Action::Bridge`].
    Island(HostId, WriteLoss, u64),
    /// Reconnects a host after [`Action::Island`], [`Action::Fade`] or [`Action::CutOff`].
    Bridge(HostId),
    /// Cuts a host's power and flips a bit on its disk, if the cluster can tolerate losing that disk. The host boots
    /// after the given microseconds.
    Rot(HostId, u64),
    /// Wipes a host's disk, if the cluster can tolerate losing it. The host boots after the given microseconds.
    LoseDisk(HostId, u64),
}

impl Action {
    /// Whether this action has a counter that the world increments only when the action takes effect.
    pub fn is_counted(&self) -> bool {
        use Action::{Crash, Cut, EndDaemon, EndMachine, Hang, LoseDisk, Pause, Rot, StopClock};
        matches!(
            self,
            Crash(..)
                | Cut(_)
                | EndDaemon(..)
                | EndMachine(..)
                | Hang(..)
                | LoseDisk(..)
                | Pause(..)
                | Rot(..)
                | StopClock(..)
        )
    }
}

/// Generates a run's fault actions from its seed.
#[derive(Debug)]
pub struct FaultPlan {
    faults: Faults,
    /// Relative frequency of each kind.
    rates: BTreeMap<Fault, u32>,
    hosts: Vec<HostId>,
    rng: StdRng,
    next_action_us: u64,
    heal_at_us: Option<u64>,
    /// The current flapping partition: the host pairs to cut, and the durations of the remaining phases (the next one
    /// last).
    flaps: (Vec<(HostId, HostId)>, Vec<u64>),
    /// When each faulty disk is repaired.
    repair_at: BTreeMap<HostId, u64>,
    /// When to cut the links of each host under [`Fault::Fade`].
    isolate_at: BTreeMap<HostId, u64>,
    /// When each isolated host is reconnected.
    reconnect_at: BTreeMap<HostId, u64>,
    skip: SkippedActions,
    drawn_count: u64,
}

/// Each run picks one of these relative frequencies per fault kind. Varying the mix finds bugs that appear only when
/// some fault is rare (swarm testing: Groce et al., ISSTA 2012).
const RATES: [u32; 4] = [1, 3, 6, 12];

/// Time between two actions, in microseconds.
const GAP_US: std::ops::Range<u64> = 200_000..2_500_000;

/// Jumps of a leader's wall clock.
const LEADER_JUMP_HOURS: [i64; 4] = [-3, 2, 5, 11];

/// Maximum clock drift in parts per million. Leases tolerate this much.
const DRIFT_PPM: i64 = 10_000;

/// Time for which supervisors hang: sometimes longer than a lease lasts.
const HANG_US: std::ops::Range<u64> = 500_000..16_000_000;

/// How long [`Fault::Lapse`] suspends the daemon. The lease lasts 6 s from the last renewal, which is up to 2 s old.
const LAPSE_US: std::ops::Range<u64> = 4_800_000..6_800_000;

/// Sync latency of the other disks during a lapse, and how long they stay slow afterwards.
const LAPSE_SYNC_US: std::ops::Range<u64> = 100_000..500_000;
const LAPSE_TAIL_US: u64 = 1_000_000;

/// This and the next two constants configure [`Fault::Fade`]: the length of the slow phase, the packet delay in that
/// phase, and how long the links are cut afterwards. The delay makes the host's last lease arrive late, so less of it
/// is left than the arrival time suggests. With a delay above 0.75 s, the host would also request the lease by another
/// path.
const FADE_US: std::ops::Range<u64> = 3_000_000..8_000_000;
const FADE_DELAY_US: std::ops::Range<u64> = 450_000..700_000;
const FADE_ISOLATION_US: std::ops::Range<u64> = 6_000_000..12_000_000;

/// How long a host stays isolated after it reboots. An isolated node starts using its own ledger replica after 15 s.
const ISLAND_US: std::ops::Range<u64> = 1_000_000..25_000_000;

/// Longest downtime after a graceful stop. It exceeds a lease, but not the planned absence that a stopping node
/// announces.
const STOPPED_US_MAX: u64 = 9_000_000;

/// Duration of each phase of a flapping partition.
const FLAP_US: std::ops::Range<u64> = 200_000..1_500_000;

impl FaultPlan {
    /// A plan for these hosts, whose first action is not earlier than `from_us`.
    pub fn new(faults: Faults, hosts: Vec<HostId>, from_us: u64, mut rng: StdRng) -> Self {
        let kinds = faults.0.iter().copied().filter(|fault| *fault != Fault::Drift);
        let rates = kinds.map(|fault| (fault, *RATES.choose(&mut rng).unwrap_or(&1))).collect();
        FaultPlan {
            faults,
            rates,
            hosts,
            rng,
            next_action_us: from_us,
            heal_at_us: None,
            flaps: (Vec::new(), Vec::new()),
            repair_at: BTreeMap::new(),
            isolate_at: BTreeMap::new(),
            reconnect_at: BTreeMap::new(),
            skip: SkippedActions::default(),
            drawn_count: 0,
        }
    }

    /// Skips these actions. They are still drawn, so that the other actions stay the same.
    pub fn skipping(self, skip: SkippedActions) -> Self {
        FaultPlan { skip, ..self }
    }

    pub fn has(&self, fault: Fault) -> bool {
        self.faults.has(fault)
    }

    /// Relative frequency of each kind.
    pub fn rates(&self) -> &BTreeMap<Fault, u32> {
        &self.rates
    }

    /// Actions drawn so far.
    pub fn drawn_count(&self) -> u64 {
        self.drawn_count
    }

    /// Draws a host's clock drift, in parts per million.
    pub fn draw_drift_ppm(&mut self) -> i64 {
        if self.faults.has(Fault::Drift) { self.rng.random_range(-DRIFT_PPM..=DRIFT_PPM) } else { 0 }
    }

    /// Downtime of a host after its armed power cut, in microseconds.
    pub fn draw_downtime_us(&mut self) -> u64 {
        self.rng.random_range(1_000..6_000_000)
    }

    /// Schedules the reconnection of an isolated host. Returns `false` if such faults are disabled.
    pub fn isolate_until(&mut self, host: HostId, until_us: u64) -> bool {
        let enabled = self.faults.has(Fault::Island);
        if enabled {
            self.reconnect_at.insert(host, until_us);
        }
        enabled
    }

    /// Actions that are due at `now_us`.
    pub fn due_actions(&mut self, now_us: u64) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.heal_at_us.is_some_and(|at| at <= now_us) {
            self.heal_at_us = None;
            actions.push(Action::Heal);
            actions.extend(self.next_flap(now_us));
        }
        actions.extend(self.repair_at.extract_if(.., |_, at| *at <= now_us).map(|(host, _)| Action::RepairDisk(host)));
        actions.extend(self.isolate_at.extract_if(.., |_, at| *at <= now_us).map(|(host, _)| Action::CutOff(host)));
        actions.extend(self.reconnect_at.extract_if(.., |_, at| *at <= now_us).map(|(host, _)| Action::Bridge(host)));
        if self.next_action_us <= now_us {
            self.next_action_us = now_us + self.rng.random_range(GAP_US);
            let before = (
                self.heal_at_us,
                self.flaps.clone(),
                self.repair_at.clone(),
                self.isolate_at.clone(),
                self.reconnect_at.clone(),
            );
            if let Some(action) = self.draw_action(now_us) {
                if self.skip.has(self.drawn_count) {
                    (self.heal_at_us, self.flaps, self.repair_at, self.isolate_at, self.reconnect_at) = before;
                } else {
                    actions.push(action);
                }
                self.drawn_count += 1;
            }
        }
        actions
    }

    /// The next phase of a flapping partition, which alternates between cut and healed.
    fn next_flap(&mut self, now_us: u64) -> Option<Action> {
        let (pairs, lengths) = &mut self.flaps;
        self.heal_at_us = Some(now_us + lengths.pop()?);
        let open = lengths.len().is_multiple_of(2);
        Some(if open { Action::Heal } else { Action::Cut(pairs.clone()) })
    }

    fn draw_action(&mut self, now_us: u64) -> Option<Action> {
        let kinds: Vec<(Fault, u32)> = self.rates.iter().map(|(fault, rate)| (*fault, *rate)).collect();
        let (kind, _) = *kinds.choose_weighted(&mut self.rng, |(_, rate)| *rate).ok()?;
        let host = *self.hosts.choose(&mut self.rng)?;
        let loss = *WriteLoss::ALL.choose(&mut self.rng)?;
        let rng = &mut self.rng;
        Some(match kind {
            Fault::Loss | Fault::Duplicate | Fault::Reorder | Fault::Bandwidth => {
                Action::Weather(self.link_conditions())
            }
            Fault::Delay if rng.random_bool(0.5) => Action::Weather(self.link_conditions()),
            Fault::Delay => {
                self.heal_at_us = Some(now_us + rng.random_range(500_000..5_000_000));
                Action::Slow(host, *self.hosts.choose(rng)?, rng.random_range(10_000..300_000))
            }
            Fault::Partition | Fault::OneWay => {
                self.heal_at_us = Some(now_us + rng.random_range(300_000..8_000_000));
                Action::Cut(if kind == Fault::Partition { self.draw_partition() } else { self.asymmetric_cut(host) })
            }
            Fault::Flap => self.start_flapping(now_us),
            Fault::Crash if rng.random_bool(0.5) => Action::Arm(host, rng.random_range(0..60), loss),
            Fault::Crash => Action::Crash(host, loss, rng.random_range(1_000..6_000_000)),
            Fault::Daemon => Action::EndDaemon(host, rng.random_range(1_000..3_000_000)),
            Fault::Pause => Action::Pause(host, rng.random_range(20_000..8_000_000)),
            Fault::Lapse => {
                let (length_us, sync_us) = (rng.random_range(LAPSE_US), rng.random_range(LAPSE_SYNC_US));
                let others = self.hosts.iter().filter(|other| **other != host);
                self.repair_at.extend(others.map(|other| (*other, now_us + length_us + LAPSE_TAIL_US)));
                Action::Lapse(host, length_us, sync_us)
            }
            Fault::Fade => {
                let cut_us = now_us + rng.random_range(FADE_US);
                self.isolate_at.insert(host, cut_us);
                self.reconnect_at.insert(host, cut_us + rng.random_range(FADE_ISOLATION_US));
                Action::Fade(host, rng.random_range(FADE_DELAY_US))
            }
            Fault::StopClock => Action::StopClock(host, rng.random_range(20_000..8_000_000)),
            Fault::WallJump if rng.random_bool(0.6) => {
                Action::SetLeaderWall(LEADER_JUMP_HOURS.choose(rng)? * 3_600_000_000, rng.random_bool(0.3))
            }
            Fault::WallJump => Action::SetWall(host, rng.random_range(-7_200_000_000..7_200_000_000)),
            Fault::SlowDisk | Fault::FullDisk | Fault::FailSync | Fault::FailWrite => {
                self.draw_disk_fault(kind, host, now_us)
            }
            Fault::MachineDies => Action::EndMachine(host, rng.random_range(0..1_000)),
            Fault::StartFails => Action::FailStarts(host, rng.random_range(1..3)),
            Fault::FreezeHangs => {
                let length_us = rng.random_range(HANG_US);
                let isolated = rng.random_bool(0.5);
                if isolated {
                    self.reconnect_at.insert(host, now_us + length_us);
                }
                Action::Hang(host, length_us, isolated)
            }
            Fault::Leave => Action::Leave(host),
            Fault::Stop => Action::Stop(host, rng.random_range(1_000..STOPPED_US_MAX)),
            Fault::Rot => Action::Rot(host, rng.random_range(1_000..3_000_000)),
            Fault::LoseDisk => Action::LoseDisk(host, rng.random_range(1_000..3_000_000)),
            Fault::Island => {
                let down_us = rng.random_range(1_000..3_000_000);
                self.reconnect_at.insert(host, now_us + down_us + rng.random_range(ISLAND_US));
                Action::Island(host, loss, down_us)
            }
            Fault::Drift => return None,
        })
    }

    fn start_flapping(&mut self, now_us: u64) -> Action {
        let rng = &mut self.rng;
        self.heal_at_us = Some(now_us + rng.random_range(FLAP_US));
        let changes = rng.random_range(2..12);
        let lengths = (0..changes).map(|_| rng.random_range(FLAP_US)).collect();
        self.flaps = (self.draw_partition(), lengths);
        Action::Cut(self.flaps.0.clone())
    }

    fn draw_disk_fault(&mut self, kind: Fault, host: HostId, now_us: u64) -> Action {
        let rng = &mut self.rng;
        let until_us = now_us + rng.random_range(500_000..8_000_000);
        match kind {
            Fault::FailSync => return Action::FailSyncs(host, rng.random_range(1..4)),
            Fault::FailWrite => return Action::FailWrites(host, rng.random_range(1..4)),
            _ => self.repair_at.insert(host, until_us),
        };
        match kind {
            Fault::FullDisk => Action::FillDisk(host, rng.random_range(0..200_000), rng.random()),
            _ => Action::SlowDisk(host, rng.random_range(2_000..150_000)),
        }
    }

    /// Draws link conditions within what the enabled faults allow.
    fn link_conditions(&mut self) -> LinkConditions {
        let (faults, rng) = (&self.faults, &mut self.rng);
        let mut rate = |fault, max: f64| {
            let drawn = rng.random_range(0.0..max);
            if faults.has(fault) { drawn } else { 0.0 }
        };
        let (loss, duplicate, reorder) =
            (rate(Fault::Loss, 0.1), rate(Fault::Duplicate, 0.03), rate(Fault::Reorder, 0.03));
        let longest_us = self.rng.random_range(500..20_000);
        let longest_us = if self.faults.has(Fault::Delay) { longest_us } else { 500 };
        let narrow = self.rng.random_range(100_000..2_000_000);
        let defaults = LinkConditions::default();
        let uplink_bytes_per_s = if self.faults.has(Fault::Bandwidth) { narrow } else { defaults.uplink_bytes_per_s };
        let latency_us = QUANTUM_US..QUANTUM_US + longest_us;
        LinkConditions { loss, duplicate, reorder, latency_us, uplink_bytes_per_s }
    }

    fn draw_partition(&mut self) -> Vec<(HostId, HostId)> {
        let sides: Vec<(HostId, bool)> = self.hosts.iter().map(|host| (*host, self.rng.random())).collect();
        let apart = |(a, a_side): &(HostId, bool)| {
            let a = *a;
            let others = sides.iter().filter(move |(_, b_side)| b_side != a_side);
            others.map(move |(b, _)| (a, *b)).collect::<Vec<_>>()
        };
        sides.iter().flat_map(apart).collect()
    }

    fn asymmetric_cut(&mut self, host: HostId) -> Vec<(HostId, HostId)> {
        let blocks_outgoing = self.rng.random_bool(0.5);
        let others = self.hosts.iter().filter(|other| **other != host);
        others.map(|other| if blocks_outgoing { (host, *other) } else { (*other, host) }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::stream;

    #[test]
    fn fault_names_parse_and_unknown_ones_are_rejected() {
        let faults: Faults = "loss,crash".parse().unwrap();
        assert!(faults.has(Fault::Crash) && !faults.has(Fault::Pause));
        assert_eq!(faults.to_string(), "loss,crash");
        let error = "loss,gremlins".parse::<Faults>().unwrap_err();
        assert!(error.to_string().starts_with("invalid fault \"gremlins\": expected one of all, usual, none, loss"));
    }

    #[test]
    fn skip_formats_as_ranges_and_keeps_other_actions() {
        let skip: SkippedActions = "0-2,7,9-9".parse().unwrap();
        assert_eq!(skip.to_string(), "0-2,7,9");
        assert_eq!(SkippedActions::of([3]).with([4, 9]).to_string(), "3-4,9");
        for bad in ["", "x", "1-", "-1", "0-99999999999"] {
            assert!(bad.parse::<SkippedActions>().is_err(), "{bad}");
        }
        let draw = |skip: SkippedActions| {
            let hosts = (1..=3).map(HostId).collect();
            let mut plan = FaultPlan::new("pause".parse().unwrap(), hosts, 0, stream(1, "plan", &[])).skipping(skip);
            (0..60_000).flat_map(|ms| plan.due_actions(ms * 1000)).collect::<Vec<_>>()
        };
        let all = draw(SkippedActions::default());
        assert_eq!(draw(SkippedActions::of(0..2)), all[2..]);
        // Follow-up actions of skipped ones are left out, too.
        let count = |skip: SkippedActions| {
            let hosts = (1..=3).map(HostId).collect();
            let mut plan =
                FaultPlan::new("flap,freeze-hangs,lapse,fade".parse().unwrap(), hosts, 0, stream(1, "plan", &[]))
                    .skipping(skip);
            (0..60_000).flat_map(|ms| plan.due_actions(ms * 1000)).count()
        };
        assert_eq!((count(SkippedActions::of(0..ACTIONS_MAX)), count(SkippedActions::default()) > 0), (0, true));
    }

    #[test]
    fn plan_is_deterministic_and_draws_only_enabled_faults() {
        let draw = |faults: &str| {
            let hosts = (1..=3).map(HostId).collect();
            let mut plan = FaultPlan::new(faults.parse().unwrap(), hosts, 0, stream(1, "plan", &[]));
            (0..60_000).flat_map(|ms| plan.due_actions(ms * 1000)).collect::<Vec<_>>()
        };
        assert_eq!(draw("none"), []);
        assert_eq!(draw("all"), draw("all"));
        assert!(draw("pause").iter().all(|action| matches!(action, Action::Pause(..))));
        assert!(draw("partition").contains(&Action::Heal));
    }
}
