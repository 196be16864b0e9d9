//! Large-scale membership simulation: runs the membership core of `fabric` (the foca SWIM library and its wrapper) for
//! thousands of nodes in one event queue.
//!
//! It measures failure detection time, false positives and traffic, at a scale that would be too slow with full nodes.
//! There is no transport or disk: a datagram either arrives or is lost.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use fabric::{MemberState, MembershipCore, MembershipCounters, MembershipInput, MembershipTime, NodeId, PROBE_PERIOD};
use rand::rngs::StdRng;
use rand::{Rng, RngExt};

use crate::random::stream;

/// Wall time at the start, in Unix milliseconds.
const START_WALL_MS: u64 = 1_700_000_000_000;
/// Datagrams that the socket buffer of a paused process holds. More are lost, as with Linux' default buffer.
const SOCKET_DATAGRAMS_MAX: usize = 256;
/// Longest pause that a node must survive: after a longer one it may be declared dead.
pub const PAUSE_TOLERATED: Duration = Duration::from_secs(2);
/// Length of the final period of a run, in which no node dies. It must be long, because a node that was paused when
/// another died has to detect the death by its own probes, and at first blames their failure on its own connection.
pub const SETTLE_TIME: Duration = Duration::from_secs(40);
/// Shortest and longest delay of a datagram.
const DELAY_US: std::ops::Range<u64> = 200..2_000;

#[derive(Debug, Clone)]
pub struct Plan {
    /// Seed of every random choice in the run.
    pub seed: u64,
    /// Number of nodes, all of which know each other from the start.
    pub nodes: usize,
    pub length: Duration,
    /// Datagram loss rate, in thousandths.
    pub loss_permille: u32,
    /// Nodes that die permanently, spread over the run.
    pub deaths: usize,
    /// Nodes that are paused once, spread over the run.
    pub pauses: usize,
    /// Length of each pause.
    pub pause: Duration,
}

#[derive(Debug, Default)]
pub struct Outcome {
    /// Detection latencies, sorted: one for each dead node and each node that detected its death.
    pub detection_times: Vec<Duration>,
    /// Number of (survivor, dead node) pairs in which the survivor never detected the death, although there was enough
    /// time.
    pub undetected: usize,
    /// Nodes declared dead that had neither crashed nor been paused for more than two seconds: (observer, subject,
    /// time).
    pub false_deaths: Vec<(usize, usize, Duration)>,
    /// Datagrams that were sent.
    pub datagrams: u64,
    /// Total datagram payload, without headers.
    pub bytes: u64,
}

struct Host {
    core: MembershipCore,
    alive: bool,
    paused_until: Duration,
    backlog: Vec<(usize, Bytes)>,
    /// When the queued timer fires.
    timer_at: Option<Duration>,
    /// Incarnations of this node that were paused too long, so declaring them dead is not a false positive.
    excused_incarnations: BTreeSet<u64>,
    died_at: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Datagram { to: u32, from: u32, bytes: Bytes },
    Timer(u32),
    Die(u32),
    Pause(u32),
    Resume(u32),
}

/// The simulated nodes and their event queue, ordered by (nanosecond, sequence).
pub struct MembershipSim {
    plan: Plan,
    hosts: Vec<Host>,
    indexes: BTreeMap<NodeId, u32>,
    queue: BinaryHeap<Reverse<(u64, u64, Event)>>,
    sequence: u64,
    now: Duration,
    rng: StdRng,
    detected: BTreeSet<(u32, u32)>,
    outcome: Outcome,
}

fn node_id(n: usize) -> NodeId {
    NodeId(*blake3::hash(&n.to_le_bytes()).as_bytes())
}

fn address(n: usize) -> SocketAddr {
    ([10, (n >> 16) as u8, (n >> 8) as u8, n as u8], 7420).into()
}

impl MembershipSim {
    /// Creates an established cluster. Thousands of nodes take a while, so `on_progress` receives the number created so
    /// far.
    pub fn new(plan: Plan, mut on_progress: impl FnMut(usize)) -> Self {
        let mut rng = stream(plan.seed, "crowd", &[]);
        let all: Vec<_> = (0..plan.nodes).map(|n| (node_id(n), address(n), START_WALL_MS + 1)).collect();
        let mut sim = MembershipSim {
            hosts: Vec::with_capacity(plan.nodes),
            indexes: all.iter().enumerate().map(|(n, (id, ..))| (*id, n as u32)).collect(),
            queue: BinaryHeap::new(),
            sequence: 0,
            now: Duration::ZERO,
            detected: BTreeSet::new(),
            outcome: Outcome::default(),
            rng: stream(plan.seed, "crowd network", &[]),
            plan,
        };
        for (n, (node, address, incarnation)) in all.iter().enumerate() {
            let seed = std::array::from_fn(|_| rng.next_u32() as u8);
            let now = MembershipTime { elapsed: Duration::ZERO, wall_ms: START_WALL_MS };
            let mut core = MembershipCore::new(*node, *address, *incarnation, std::iter::empty(), seed, now);
            let others: Vec<_> = all.iter().filter(|(other, ..)| other != node).copied().collect();
            core.preload(now, others.into_iter());
            let (paused_until, excused) = (Duration::ZERO, BTreeSet::new());
            sim.hosts.push(Host {
                core,
                alive: true,
                paused_until,
                backlog: Vec::new(),
                timer_at: None,
                excused_incarnations: excused,
                died_at: None,
            });
            // In an established cluster, nodes probe at different times.
            let offset = Duration::from_micros(rng.random_range(0..PROBE_PERIOD.as_micros() as u64));
            sim.hosts[n].paused_until = offset;
            sim.push(offset, Event::Resume(n as u32));
            on_progress(n + 1);
        }
        sim.schedule_faults(&mut rng);
        sim
    }

    /// Schedules deaths and pauses at random times before the final [`SETTLE_TIME`]. Each affects a different node.
    fn schedule_faults(&mut self, rng: &mut StdRng) {
        let quiet = Duration::from_secs(1);
        let last = self.plan.length.saturating_sub(SETTLE_TIME).max(quiet + Duration::from_micros(1));
        let last_pause = last.saturating_sub(self.plan.pause).max(quiet + Duration::from_micros(1));
        let when = |rng: &mut StdRng, last: Duration| {
            Duration::from_micros(rng.random_range(quiet.as_micros() as u64..last.as_micros() as u64))
        };
        let mut left: Vec<u32> = (0..self.plan.nodes as u32).collect();
        let (deaths, pauses) = (self.plan.deaths, self.plan.pauses);
        for number in 0..(deaths + pauses).min(left.len().saturating_sub(2)) {
            let node = left.swap_remove(rng.random_range(0..left.len()));
            let (event, last) =
                if number < deaths { (Event::Die(node), last) } else { (Event::Pause(node), last_pause) };
            let at = when(rng, last);
            self.push(at, event);
        }
    }

    fn push(&mut self, at: Duration, event: Event) {
        self.sequence += 1;
        self.queue.push(Reverse((at.as_nanos() as u64, self.sequence, event)));
    }

    /// Runs the whole plan. `on_progress` receives the elapsed simulated seconds.
    pub fn run(mut self, mut on_progress: impl FnMut(u64)) -> (Outcome, Vec<MembershipCounters>) {
        let mut second = 0;
        while let Some(Reverse((at, _, event))) = self.queue.pop() {
            self.now = Duration::from_nanos(at);
            if self.now > self.plan.length {
                break;
            }
            if self.now.as_secs() > second {
                second = self.now.as_secs();
                on_progress(second);
            }
            self.handle(event);
        }
        self.finish()
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Datagram { to, from, bytes } => self.deliver(to as usize, from as usize, bytes),
            Event::Timer(n) => self.fire_timer(n as usize),
            Event::Die(n) => {
                let host = &mut self.hosts[n as usize];
                (host.alive, host.died_at) = (false, Some(self.now));
            }
            Event::Pause(n) => {
                let until = self.now + self.plan.pause;
                let host = &mut self.hosts[n as usize];
                host.paused_until = until;
                if self.plan.pause > PAUSE_TOLERATED {
                    host.excused_incarnations.insert(host.core.incarnation());
                }
                self.push(until, Event::Resume(n));
            }
            Event::Resume(n) => {
                for (from, bytes) in std::mem::take(&mut self.hosts[n as usize].backlog) {
                    self.deliver(n as usize, from, bytes);
                }
                self.hosts[n as usize].timer_at = None;
                self.fire_timer(n as usize);
            }
        }
    }

    fn clock(&self) -> MembershipTime {
        MembershipTime { elapsed: self.now, wall_ms: START_WALL_MS + self.now.as_millis() as u64 }
    }

    fn deliver(&mut self, to: usize, from: usize, bytes: Bytes) {
        let (clock, sender) = (self.clock(), node_id(from));
        let host = &mut self.hosts[to];
        if !host.alive {
            return;
        }
        if host.paused_until > self.now {
            if host.backlog.len() < SOCKET_DATAGRAMS_MAX {
                host.backlog.push((from, bytes));
            }
            return;
        }
        host.core.handle(clock, MembershipInput::Datagram(sender, bytes));
        self.flush(to);
    }

    fn fire_timer(&mut self, n: usize) {
        let clock = self.clock();
        let host = &mut self.hosts[n];
        if !host.alive || host.paused_until > self.now || host.timer_at.is_some_and(|wake| wake > self.now) {
            return;
        }
        host.timer_at = None;
        host.core.fire_timers(clock);
        self.flush(n);
    }

    /// Sends the core's datagrams, notes the deaths that it has declared, and schedules its next timer.
    fn flush(&mut self, n: usize) {
        for out in self.hosts[n].core.take_outgoing() {
            self.outcome.datagrams += 1;
            self.outcome.bytes += out.bytes.len() as u64;
            let lost = self.rng.random_range(0..1_000) < self.plan.loss_permille;
            let Some(to) = self.indexes.get(&out.to).copied().filter(|_| !lost) else { continue };
            let arrival = self.now + Duration::from_micros(self.rng.random_range(DELAY_US));
            self.push(arrival, Event::Datagram { to, from: n as u32, bytes: out.bytes });
        }
        for change in self.hosts[n].core.take_changes() {
            if change.to == Some(MemberState::Down) {
                self.record_down(n, change.node, change.incarnation);
            }
        }
        let Some(due) = self.hosts[n].core.next_timer() else { return };
        if self.hosts[n].timer_at.is_none_or(|wake| due < wake) {
            self.hosts[n].timer_at = Some(due);
            self.push(due.max(self.now), Event::Timer(n as u32));
        }
    }

    /// Records that a node has declared an incarnation of another node dead.
    fn record_down(&mut self, observer: usize, node: NodeId, incarnation: u64) {
        let Some(subject) = self.indexes.get(&node).copied() else { return };
        let host = &self.hosts[subject as usize];
        match host.died_at {
            Some(died) if died <= self.now => {
                if self.detected.insert((observer as u32, subject)) {
                    self.outcome.detection_times.push(self.now - died);
                }
            }
            _ if host.excused_incarnations.contains(&incarnation) => {}
            _ => self.outcome.false_deaths.push((observer, subject as usize, self.now)),
        }
    }

    fn finish(mut self) -> (Outcome, Vec<MembershipCounters>) {
        let survivors = self.hosts.iter().filter(|host| host.alive).count();
        let dead = self.hosts.iter().filter(|host| host.died_at.is_some()).count();
        let by_dead_nodes = self.detected.iter().filter(|(by, _)| !self.hosts[*by as usize].alive).count();
        self.outcome.undetected = survivors * dead - (self.detected.len() - by_dead_nodes);
        self.outcome.detection_times.sort();
        (self.outcome, self.hosts.iter().map(|host| host.core.counters()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan() -> Plan {
        Plan {
            seed: 3,
            nodes: 60,
            length: Duration::from_secs(70),
            loss_permille: 50,
            deaths: 4,
            pauses: 4,
            pause: Duration::from_secs(10),
        }
    }

    #[test]
    fn deaths_are_detected_without_false_positives() {
        let (outcome, _) = MembershipSim::new(plan(), |_| {}).run(|_| {});
        assert_eq!((outcome.undetected, &outcome.false_deaths), (0, &Vec::new()));
        assert!(outcome.detection_times.len() >= 4 * 56);
        let median = outcome.detection_times[outcome.detection_times.len() / 2];
        assert!(median < Duration::from_secs(4), "{median:?}");
    }

    #[test]
    fn false_death_is_reported() {
        // Pause the node without excusing its incarnation, so that declaring it dead counts as a false positive.
        let mut sim = MembershipSim::new(Plan { deaths: 0, pauses: 0, ..plan() }, |_| {});
        let until = Duration::from_secs(12);
        sim.hosts[7].paused_until = until;
        sim.push(until, Event::Resume(7));
        let (outcome, _) = sim.run(|_| {});
        assert!(!outcome.false_deaths.is_empty());
        assert!(outcome.false_deaths.iter().all(|(_, of, _)| *of == 7), "{:?}", outcome.false_deaths);
    }

    #[test]
    fn the_same_seed_gives_the_same_run() {
        let run = || {
            let (outcome, counters) = MembershipSim::new(plan(), |_| {}).run(|_| {});
            (outcome.detection_times, outcome.datagrams, outcome.bytes, counters)
        };
        assert_eq!(run(), run());
    }
}
