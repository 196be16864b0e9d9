//! Membership tests in virtual time, with simulated packet loss, delays, partitions, crashes and pauses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::timing::SUSPICION_TIMEOUT;
use super::*;

const WALL_MS: u64 = 1_700_000_000_000;

fn id(n: usize) -> NodeId {
    NodeId(*blake3::hash(&n.to_le_bytes()).as_bytes())
}
fn address(n: usize) -> SocketAddr {
    ([10, 0, (n >> 8) as u8, n as u8], 7420).into()
}
fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A node of the simulated fabric.
struct Host {
    core: MembershipCore,
    running: bool,
    /// Datagrams and timers are deferred until this time.
    paused_until: Duration,
    partition: u8,
    boot_count: u64,
}

/// The simulated hosts and network. Datagrams are delivered in order of (time, sequence).
struct World {
    hosts: Vec<Host>,
    now: Duration,
    queue: BTreeMap<(Duration, u64), (usize, NodeId, Bytes)>,
    sequence: u64,
    rng: StdRng,
    loss_rate: f64,
    /// Additional delay of each datagram.
    latency: Duration,
    /// Further delay, which the transport has not measured.
    queue_delay: Duration,
    /// By how much the transport overestimates round trips.
    rtt_error: Duration,
    /// The time at which an observer first declared a member down, keyed by (observer, member).
    deaths: BTreeMap<(usize, NodeId), Duration>,
    by_id: BTreeMap<NodeId, usize>,
}

impl World {
    fn new(nodes: usize, seed: u64) -> Self {
        let mut world = World {
            hosts: Vec::new(),
            now: Duration::ZERO,
            queue: BTreeMap::new(),
            sequence: 0,
            rng: StdRng::seed_from_u64(seed),
            loss_rate: 0.0,
            latency: Duration::ZERO,
            queue_delay: Duration::ZERO,
            rtt_error: Duration::ZERO,
            deaths: BTreeMap::new(),
            by_id: (0..nodes).map(|n| (id(n), n)).collect(),
        };
        for n in 0..nodes {
            let core = world.boot(n, 1);
            world.hosts.push(Host { core, running: true, paused_until: Duration::ZERO, partition: 0, boot_count: 1 });
        }
        world
    }

    /// Creates a cluster and runs it until all nodes have discovered each other.
    fn joined(nodes: usize, seed: u64) -> Self {
        let mut world = World::new(nodes, seed);
        world.run_until(ms(30_000), |world| world.all_alive());
        assert!(world.all_alive(), "the fabric did not form");
        world
    }

    /// Creates a cluster with prefilled member lists, which skips discovery for large clusters.
    fn preloaded(nodes: usize, seed: u64) -> Self {
        let mut world = World::new(nodes, seed);
        let now = world.clock();
        for n in 0..nodes {
            let others = (0..nodes).filter(|other| *other != n).map(|other| (id(other), address(other), WALL_MS + 1));
            world.hosts[n].core.preload(now, others.collect::<Vec<_>>().into_iter());
            // Stagger the timers, as in a cluster that has been running for a while.
            let offset = ms(world.rng.random_range(0..300));
            world.hosts[n].paused_until = offset;
        }
        world
    }

    fn boot(&mut self, n: usize, boot: u64) -> MembershipCore {
        let peers = (0..3).map(|peer| (id(peer), address(peer)));
        MembershipCore::new(id(n), address(n), WALL_MS + boot, peers, self.rng.random(), self.clock())
    }

    fn clock(&self) -> MembershipTime {
        MembershipTime { elapsed: self.now, wall_ms: WALL_MS + self.now.as_millis() as u64 }
    }

    fn all_alive(&self) -> bool {
        let running = self.hosts.iter().filter(|host| host.running).count();
        let alive_count =
            |host: &Host| host.core.members().values().filter(|member| member.state == MemberState::Alive).count();
        self.hosts.iter().filter(|host| host.running).all(|host| alive_count(host) == running - 1)
    }

    fn kill(&mut self, n: usize) {
        self.hosts[n].running = false;
    }
    fn restart(&mut self, n: usize) {
        let boot = self.hosts[n].boot_count + 1;
        let core = self.boot(n, boot);
        let partition = self.hosts[n].partition;
        self.hosts[n] = Host { core, running: true, paused_until: self.now, partition, boot_count: boot };
    }
    fn pause(&mut self, n: usize, time: Duration) {
        self.hosts[n].paused_until = self.now + time;
    }

    fn flush(&mut self, n: usize) {
        for out in self.hosts[n].core.take_outgoing() {
            assert!(out.bytes.len() <= crate::limits::DATAGRAM_BYTES_MAX);
            let Some(&to) = self.by_id.get(&out.to) else { continue };
            let lost = self.rng.random_bool(self.loss_rate) || address(to) != out.address;
            if !lost && self.hosts[to].partition == self.hosts[n].partition {
                self.sequence += 1;
                let arrival = self.now + self.latency + Duration::from_micros(self.rng.random_range(200..2_000));
                self.queue.insert((arrival + self.queue_delay, self.sequence), (to, id(n), out.bytes));
            }
        }
        for change in self.hosts[n].core.take_changes() {
            if change.to == Some(MemberState::Down) && change.from.is_some() {
                self.deaths.entry((n, change.node)).or_insert(self.now);
            }
        }
    }

    /// Runs until `time` has passed or `done`.
    fn run_until(&mut self, time: Duration, done: impl Fn(&World) -> bool) {
        let end = self.now + time;
        while self.now < end && !done(self) {
            self.step(ms(1));
        }
    }
    fn run(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    fn step(&mut self, quantum: Duration) {
        self.now += quantum;
        let mut held = Vec::new();
        while let Some(entry) = self.queue.first_entry() {
            if entry.key().0 > self.now {
                break;
            }
            let (key, (to, from, bytes)) = entry.remove_entry();
            let clock = self.clock();
            let host = &mut self.hosts[to];
            if host.running && host.paused_until > self.now {
                held.push(((host.paused_until, key.1), (to, from, bytes)));
            } else if host.running {
                host.core.handle(clock, MembershipInput::Datagram(from, bytes));
                host.core.set_round_trip(from, 2 * self.latency + self.rtt_error);
                self.flush(to);
            }
        }
        self.queue.extend(held);
        for n in 0..self.hosts.len() {
            let host = &mut self.hosts[n];
            let due = host.core.next_timer().is_some_and(|due| due <= self.now);
            if host.running && host.paused_until <= self.now && due {
                let clock = MembershipTime { elapsed: self.now, wall_ms: WALL_MS + self.now.as_millis() as u64 };
                host.core.fire_timers(clock);
                self.flush(n);
            }
        }
    }

    /// Returns how long after `since` each running node detected the failure. Panics if one has not.
    fn detection_times(&self, dead: usize, since: Duration) -> Vec<Duration> {
        let running = (0..self.hosts.len()).filter(|n| self.hosts[*n].running);
        running.map(|n| *self.deaths.get(&(n, id(dead))).expect("every node detected the failure") - since).collect()
    }
}

fn median(mut values: Vec<Duration>) -> Duration {
    values.sort();
    values[values.len() / 2]
}

#[test]
fn ten_nodes_join_within_seconds() {
    let mut world = World::new(10, 1);
    world.run_until(ms(5_000), World::all_alive);
    assert!(world.all_alive(), "after {:?}", world.now);
    assert!(world.deaths.is_empty());
}

#[test]
fn failure_is_detected_everywhere_within_2500_ms() {
    let mut slowest = Vec::new();
    for seed in 0..30 {
        let mut world = World::joined(10, seed);
        world.run(ms(3_000 + seed * 37));
        let killed = world.now;
        world.kill(4);
        world.run(ms(5_000));
        slowest.push(world.detection_times(4, killed).into_iter().max().unwrap());
        assert!(world.deaths.keys().all(|(_, dead)| *dead == id(4)), "seed {seed}");
    }
    let worst = *slowest.iter().max().unwrap();
    let median = median(slowest);
    eprintln!("10 nodes: confirmed everywhere after {median:?} in the median, {worst:?} at worst");
    assert!(median <= ms(2_500), "median {median:?}");
    assert!(worst <= ms(4_500), "worst {worst:?}");
}

#[test]
fn idle_node_needs_one_timer_and_two_datagrams_per_probe_at_any_size() {
    for nodes in [10, 100] {
        let mut world = World::preloaded(nodes, 2);
        world.run(ms(1_000));
        let sent = |world: &World| world.hosts.iter().map(|host| host.core.counters().datagrams_out).sum::<u64>();
        let (before, mut wakeups) = (sent(&world), 0);
        for _ in 0..20 * PROBE_PERIOD.as_millis() {
            wakeups += u32::from(world.hosts[0].core.next_timer().is_some_and(|due| due <= world.now + ms(1)));
            world.step(ms(1));
        }
        let datagrams = (sent(&world) - before) / nodes as u64;
        assert!((19..=24).contains(&wakeups) && datagrams <= 42, "{nodes} nodes: {wakeups} wake-ups, {datagrams} sent");
    }
}

/// Runs for `time`, and returns the datagrams that the average node has sent beyond probes and their responses.
fn extra_datagrams(world: &mut World, time: Duration) -> i64 {
    let extra = |host: &Host| host.core.counters().datagrams_out as i64 - 2 * host.core.counters().probes as i64;
    let before: i64 = world.hosts.iter().map(extra).sum();
    world.run(time);
    (world.hosts.iter().map(extra).sum::<i64>() - before) / world.hosts.len() as i64
}

#[test]
fn node_that_joins_a_large_cluster_lists_all_members_at_once_and_costs_them_few_datagrams() {
    let mut world = World::preloaded(100, 5);
    world.run(ms(1_000));
    let core = world.boot(100, 1);
    world.by_id.insert(id(100), 100);
    world.hosts.push(Host { core, running: true, paused_until: Duration::ZERO, partition: 0, boot_count: 1 });
    let mut datagrams = extra_datagrams(&mut world, ms(50));
    assert_eq!(world.hosts[100].core.members().len(), 100);
    datagrams += extra_datagrams(&mut world, ms(1_000));
    assert!(world.all_alive() && datagrams <= 5, "{datagrams} datagrams");
}

#[test]
fn false_suspicion_in_a_large_cluster_is_refuted_with_few_datagrams() {
    let mut world = World::preloaded(100, 6);
    world.run(ms(1_000));
    world.pause(7, ms(1_900));
    let datagrams = extra_datagrams(&mut world, ms(6_000));
    assert!(world.hosts.iter().any(|host| host.core.counters().probes_failed > 0));
    assert!(world.all_alive() && world.deaths.is_empty() && datagrams <= 8, "{datagrams} datagrams");
}

#[test]
fn late_responses_slow_down_probes_in_a_large_cluster_but_deaths_do_not() {
    let mut world = World::preloaded(50, 7);
    world.queue_delay = ms(200);
    world.run(ms(5_000));
    let datagrams = extra_datagrams(&mut world, ms(10_000));
    assert!(world.deaths.is_empty() && datagrams <= 10, "{datagrams} datagrams");
    world.queue_delay = Duration::ZERO;
    world.run(ms(15_000));
    (25..50).for_each(|n| world.kill(n));
    let before = world.hosts[0].core.counters().probes;
    world.run(10 * PROBE_PERIOD);
    assert_eq!(world.hosts[0].core.counters().probes - before, 10);
}

fn is_full_run() -> bool {
    std::env::var_os(crate::limits::TEST_ALL_ENV).is_some()
}

fn assert_failures_detected(nodes: usize) {
    let mut world = World::preloaded(nodes, 3);
    world.run(ms(1_000));
    let killed = world.now;
    let dead = [5, nodes / 2, nodes - 1];
    dead.iter().for_each(|dead| world.kill(*dead));
    world.run(ms(5_000));
    let all: Vec<Duration> = dead.iter().flat_map(|dead| world.detection_times(*dead, killed)).collect();
    eprintln!("{nodes} nodes: {:?} in the median, {:?} at worst", median(all.clone()), all.iter().max());
    assert_eq!(world.deaths.len(), 3 * (nodes - 3), "no false death");
}

#[test]
fn two_hundred_nodes_detect_failures_within_five_seconds() {
    assert_failures_detected(200);
}

/// Up to 500 nodes are supported. Simulating 1,000 takes about a minute of CPU time.
#[test]
fn large_cluster_detects_failures_within_five_seconds() {
    assert_failures_detected(if is_full_run() { 1_000 } else { 400 });
}

#[test]
fn five_percent_loss_causes_no_false_positives() {
    let mut world = World::joined(10, 7);
    world.loss_rate = 0.05;
    world.run(Duration::from_secs(600));
    assert_eq!(world.deaths, BTreeMap::new());
    let failed: u64 = world.hosts.iter().map(|host| host.core.counters().probes_failed).sum();
    eprintln!("{failed} probes failed, all were refuted");
    assert!(failed > 0, "the test tests something");
    for (n, host) in world.hosts.iter().enumerate() {
        assert_eq!(host.core.incarnation(), WALL_MS + 1, "node {n} needed a new incarnation despite refuting");
    }
}

#[test]
fn pause_under_two_seconds_is_tolerated() {
    let mut world = World::joined(10, 8);
    for round in 0..40 {
        world.pause(round % 10, ms(1_900));
        world.run(ms(4_000));
        assert_eq!(world.deaths, BTreeMap::new(), "round {round}");
    }
}

#[test]
fn two_second_pause_with_loss_is_rarely_fatal() {
    let mut false_positives = 0;
    for seed in 0..if is_full_run() { 4 } else { 1 } {
        let mut world = World::joined(10, seed);
        world.loss_rate = 0.05;
        for round in 0..50 {
            world.pause(round % 10, ms(2_000));
            world.run(ms(4_000));
            false_positives += u32::from(!std::mem::take(&mut world.deaths).is_empty());
        }
    }
    // Allow one false positive: the direct ping and all three indirect probes can be lost just before the pause.
    assert!(false_positives <= 1, "{false_positives} rounds");
}

#[test]
fn rejoining_node_receives_missed_failures() {
    let mut world = World::preloaded(100, 19);
    world.run(ms(1_000));
    world.pause(7, ms(10_000));
    world.run(ms(500));
    world.kill(50);
    world.run_until(ms(20_000), |world| world.hosts[7].core.incarnation() > WALL_MS + 1);
    let rejoined_at = world.now;
    world.run_until(ms(20_000), |world| world.hosts[7].core.members()[&id(50)].state == MemberState::Down);
    assert!(world.now - rejoined_at < ms(500), "after {:?}: it had to find out itself", world.now - rejoined_at);
}

#[test]
fn long_paused_node_rejoins_without_marking_others_down() {
    let mut world = World::joined(10, 9);
    for n in 0..10 {
        world.pause(n, ms(10_000));
        world.run(ms(15_000));
        assert!(world.deaths.keys().all(|(by, dead)| *by != n && *dead == id(n)), "node {n} condemned others");
        world.run_until(ms(20_000), World::all_alive);
        assert!(world.all_alive(), "node {n} did not come back");
        assert!(!world.hosts[n].core.members().contains_key(&id(n)), "node {n} must not list itself");
        assert_eq!(world.hosts[n].core.incarnation(), WALL_MS + 2, "under a new incarnation");
        world.deaths.clear();
    }
}

#[test]
fn restart_within_suspicion_timeout_is_tolerated() {
    let mut world = World::joined(10, 10);
    for n in 0..10 {
        world.kill(n);
        world.run(ms(1_500));
        world.restart(n);
        world.run(ms(4_000));
        assert_eq!(world.deaths, BTreeMap::new(), "node {n}");
        assert!(world.all_alive());
        let incarnation = world.hosts[(n + 1) % 10].core.members()[&id(n)].incarnation;
        assert_eq!(incarnation, WALL_MS + 2);
    }
}

#[test]
fn suspicion_clears_after_the_suspecting_node_rejoins() {
    for seed in 0..20 {
        let mut world = World::joined(2, seed);
        world.hosts[1].partition = 1;
        world.run_until(ms(5_000), |world| world.hosts[0].core.members()[&id(1)].state == MemberState::Suspect);
        // Keep the partition until just before the timeout, so that the suspect misses every notification. foca then
        // drops the timeout when the suspecting node changes its identity.
        world.run(SUSPICION_TIMEOUT - ms(10 + 10 * seed));
        let (now, observed) = (world.clock(), world.hosts[0].core.incarnation() + 1);
        world.hosts[1].partition = 0;
        world.hosts[0].core.handle(now, MembershipInput::Supersede(observed));
        world.run_until(ms(30_000), World::all_alive);
        assert!(world.all_alive(), "seed {seed}: {:?}", world.hosts[0].core.members()[&id(1)]);
    }
}

#[test]
fn dead_node_rejoins_after_restart() {
    let mut world = World::joined(5, 11);
    world.kill(2);
    world.run(ms(5_000));
    assert_eq!(world.hosts[0].core.members()[&id(2)].state, MemberState::Down);
    world.restart(2);
    world.run_until(ms(5_000), World::all_alive);
    assert!(world.all_alive());
}

#[test]
fn a_healed_partition_merges() {
    for seed in 0..5 {
        let mut world = World::joined(10, seed);
        (0..4).for_each(|n| world.hosts[n].partition = 1);
        world.run(ms(20_000));
        assert_eq!(world.hosts[0].core.members()[&id(9)].state, MemberState::Down);
        (0..4).for_each(|n| world.hosts[n].partition = 0);
        let healed = world.now;
        world.run_until(ms(30_000), World::all_alive);
        assert!(world.all_alive(), "seed {seed}: not merged");
        assert!(world.now - healed < ms(10_000), "seed {seed}: merged after {:?}", world.now - healed);
    }
}

#[test]
fn fully_isolated_nodes_rediscover_each_other() {
    let mut world = World::joined(5, 12);
    (0..5).for_each(|n| world.hosts[n].partition = n as u8);
    world.run(Duration::from_secs(7_300));
    assert!(world.hosts.iter().all(|host| host.core.members().is_empty()), "the dead are forgotten after an hour");
    (0..5).for_each(|n| world.hosts[n].partition = 0);
    world.run_until(ms(30_000), World::all_alive);
    assert!(world.all_alive());
}

#[test]
fn leaving_node_is_marked_down_immediately() {
    let mut world = World::joined(10, 13);
    let clock = world.clock();
    world.hosts[3].core.handle(clock, MembershipInput::Leave);
    world.flush(3);
    world.kill(3);
    let left = world.now;
    world.run(ms(1_000));
    assert!(world.detection_times(3, left).into_iter().max().unwrap() < ms(500));
}

#[test]
fn address_change_propagates() {
    let mut world = World::joined(4, 14);
    let (clock, other_address) = (world.clock(), SocketAddr::from(([10, 9, 9, 9], 1)));
    world.hosts[1].core.handle(clock, MembershipInput::SetAddress(other_address));
    world.flush(1);
    world.run(ms(1_000));
    assert_eq!(world.hosts[0].core.members()[&id(1)].address, other_address);
    assert_eq!(world.deaths, BTreeMap::new());
}

#[test]
fn failure_is_detected_after_an_address_change_without_reachable_peers() {
    let mut world = World::joined(2, 14);
    world.kill(1);
    let clock = world.clock();
    world.hosts[0].core.handle(clock, MembershipInput::SetAddress(([10, 9, 9, 9], 1).into()));
    world.run_until(ms(60_000), |world| !world.deaths.is_empty());
    assert!(world.deaths.contains_key(&(0, id(1))));
}

#[test]
fn node_supersedes_the_incarnation_of_its_clone() {
    let mut world = World::joined(4, 18);
    let (clock, other_address, copy) = (world.clock(), SocketAddr::from(([10, 9, 9, 9], 1)), WALL_MS + 3_600_000);
    for n in [0, 2, 3] {
        world.hosts[n].core.preload(clock, [(id(1), other_address, copy)].into_iter());
    }
    world.run(ms(50));
    assert_eq!(world.hosts[0].core.members()[&id(1)].address, other_address, "the copy started later");
    let clock = world.clock();
    world.hosts[1].core.handle(clock, MembershipInput::Supersede(copy));
    world.flush(1);
    let converged =
        |world: &World| [0, 2, 3].iter().all(|n| world.hosts[*n].core.members()[&id(1)].address == address(1));
    world.run_until(ms(10_000), converged);
    assert!(converged(&world) && world.all_alive());

    let (clock, present) = (world.clock(), world.hosts[1].core.incarnation());
    for observed in [present, u64::MAX] {
        world.hosts[1].core.handle(clock, MembershipInput::Supersede(observed));
        assert_eq!(world.hosts[1].core.incarnation(), present, "the incarnation is unchanged");
    }
}

#[test]
fn updates_about_removed_nodes_are_ignored() {
    let mut world = World::joined(4, 15);
    for n in 0..3 {
        let clock = world.clock();
        world.hosts[n].core.handle(clock, MembershipInput::Remove(id(3)));
        world.flush(n);
    }
    world.run(ms(20_000));
    assert!(world.hosts[..3].iter().all(|host| !host.core.members().contains_key(&id(3))));
    assert!(world.hosts[0].core.counters().refused > 0);
}

#[test]
fn datagram_with_forged_sender_is_rejected() {
    let mut world = World::joined(3, 16);
    let clock = world.clock();
    world.hosts[1].core.handle(clock, MembershipInput::Leave);
    let goodbye = world.hosts[1].core.take_outgoing().into_iter().find(|out| out.to == id(0)).unwrap();
    let victim = &mut world.hosts[0].core;
    victim.handle(clock, MembershipInput::Datagram(id(2), goodbye.bytes.clone()));
    assert_eq!(victim.members()[&id(1)].state, MemberState::Alive);
    assert_eq!(victim.counters().refused, 1);
    victim.handle(clock, MembershipInput::Datagram(id(1), goodbye.bytes));
    assert_eq!(victim.members()[&id(1)].state, MemberState::Down);
}

#[test]
fn equal_seeds_give_equal_runs() {
    let trace = |seed| {
        let mut world = World::joined(8, seed);
        world.loss_rate = 0.05;
        world.kill(1);
        world.run(ms(10_000));
        let counters: Vec<MembershipCounters> = world.hosts.iter().map(|host| host.core.counters()).collect();
        (counters, world.deaths, world.sequence)
    };
    assert_eq!(trace(5), trace(5));
    assert_ne!(trace(5), trace(6));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Covers both random bytes and a valid datagram with one corrupt byte.
    #[test]
    fn hostile_datagrams_never_panic(noise in proptest::collection::vec(any::<u8>(), 0..1200), at in 0usize..200, to in any::<u8>()) {
        let mut world = World::joined(3, 17);
        let clock = world.clock();
        world.hosts[1].core.handle(clock, MembershipInput::Leave);
        let mut damaged = world.hosts[1].core.take_outgoing().remove(0).bytes.to_vec();
        let at = at % damaged.len();
        damaged[at] = to;
        for bytes in [noise, damaged] {
            world.hosts[0].core.handle(clock, MembershipInput::Datagram(id(1), bytes.into()));
        }
        world.run(ms(500));
        prop_assert!(world.hosts[0].core.members().contains_key(&id(2)));
    }
}

#[test]
fn distant_members_are_suspected_only_when_they_fail() {
    for rtt_ms in [160, 300, 600] {
        let mut world = World::new(5, rtt_ms);
        world.latency = ms(rtt_ms / 2);
        world.run(ms(60_000));
        assert!(world.all_alive());
        assert!(world.hosts.iter().all(|host| host.core.counters().probes_failed == 0), "at {rtt_ms} ms");
        let killed_at = world.now;
        world.kill(4);
        world.run(ms(30_000));
        assert!(median(world.detection_times(4, killed_at)) < ms(3_000 + 20 * rtt_ms));
    }
}

#[test]
fn outdated_round_trips_do_not_slow_down_probes_in_a_large_cluster() {
    let mut world = World::preloaded(20, 4);
    world.rtt_error = ms(150);
    world.run(ms(45_000));
    let before = world.hosts[0].core.counters().probes;
    world.run(10 * PROBE_PERIOD);
    assert_eq!(world.hosts[0].core.counters().probes - before, 10);
}

/// Twelve nodes, of which all but the first three are quiet and anchored at the first.
fn quiet_world(seed: u64) -> World {
    let mut world = World::joined(12, seed);
    let nodes: Vec<_> = (3..12).map(|n| QuietNode { node: id(n), anchors: vec![id(0)] }).collect();
    let now = world.clock();
    for (n, host) in world.hosts.iter_mut().enumerate() {
        host.core.handle(now, MembershipInput::SetQuiet(QuietNodes::new(id(n), nodes.clone())));
    }
    world.run(ms(5_000 + 400 * seed));
    world
}

#[test]
fn quiet_node_sends_a_datagram_a_second_and_survives_loss_and_pauses() {
    let mut world = quiet_world(1);
    let before = world.hosts[5].core.counters().datagrams_out;
    world.run(ms(60_000));
    let sent = world.hosts[5].core.counters().datagrams_out - before;
    assert!((20..=60).contains(&sent), "{sent} datagrams in a minute");
    world.loss_rate = 0.05;
    for paused in [5, 6, 7] {
        world.pause(paused, ms(2_000));
        world.run(ms(20_000));
    }
    assert_eq!(world.deaths, BTreeMap::new());
}

#[test]
fn deaths_among_quiet_nodes_are_detected_everywhere() {
    for (seed, (victims, limit_ms)) in
        (0..8).zip([(&[5][..], 7_000), (&[1], 4_000), (&[0], 4_000), (&[0, 5], 9_000)].repeat(2))
    {
        let mut world = quiet_world(seed);
        victims.iter().for_each(|victim| world.kill(*victim));
        world.run(ms(limit_ms));
        assert_eq!(world.deaths.len(), victims.len() * (12 - victims.len()), "seed {seed}");
    }
}

#[test]
fn quiet_node_detects_a_death_that_nobody_reports() {
    let mut world = quiet_world(1);
    // Only this node lists the member, which never answers.
    let now = world.clock();
    world.hosts.iter_mut().take(11).for_each(|host| host.core.handle(now, MembershipInput::Remove(id(99))));
    world.hosts[11].core.preload(now, [(id(99), address(99), WALL_MS)].into_iter());
    world.run_until(ms(600_000), |world| !world.deaths.is_empty());
    assert_eq!(world.deaths.keys().collect::<Vec<_>>(), [&(11, id(99))]);
}
