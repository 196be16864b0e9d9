//! Random runs, each followed by a phase without faults in which all copies must converge.

use fabric::model::{CopySet, Promotion};
use rand::RngExt;
use smartnode_sync_volumes::{BLOCK_BYTES, Blocks, Change, Primary, Progress, Store};

use super::node::{USED_BLOCKS, VOLUMES, fill, node_id, node_index, read_value};
use super::world::{Coverage, NODES, World};
use crate::disk::{Interruption, Trigger};

const SEEDS_VAR: &str = "SMARTNODE_SYNC_VOLUME_SEEDS";
const SEEDS_DEFAULT: u64 = 60;
const FAULTY_STEPS: u32 = 10_000;
const CONVERGENCE_STEPS_MAX: u32 = 50_000;
const SITUATIONS: [&str; 11] = [
    "block-repaired",
    "copy-rejoined",
    "disk-replaced",
    "fault-in-recovery",
    "forced-start",
    "late-hello",
    "lone-flush",
    "promoted",
    "proposal-outdated",
    "replicated-flush",
    "write-torn",
];

fn write(first: u64, value: u64) -> Change {
    Change::Write { first, blocks: Blocks::new(&fill(value)) }
}

impl World {
    fn primary(&self) -> usize {
        node_index(self.latest().sets[0].primary)
    }

    fn run_until(&mut self, what: &str, is_done: impl Fn(&World) -> bool) {
        for _ in 0..CONVERGENCE_STEPS_MAX {
            if is_done(self) {
                return;
            }
            self.step(false);
        }
        let reports: Vec<_> = self.nodes[self.primary()].primaries.iter().map(|primary| primary.report()).collect();
        panic!("I55: without faults, it never happens that {what}: {:?}, {reports:?}", self.latest());
    }

    fn wait_until_idle(&mut self) {
        self.run_until("the machine's requests complete", |world| {
            let node = &world.nodes[world.primary()];
            node.tenure == world.latest().tenure
                && node.is_serving()
                && node.machine.as_ref().is_some_and(|it| it.is_idle())
        });
    }

    /// Returns once all copies have the machine's writes on disk.
    fn converge(&mut self) {
        self.run_until("all copies are in sync", |world| {
            let (node, sets) = (&world.nodes[world.primary()], &world.latest().sets);
            let is_current = |(primary, set): (&Primary, &CopySet)| {
                let report = primary.report();
                report.version == set.version
                    && set.in_sync().count() == set.copies.len()
                    && report.copies.values().all(|copy| copy.progress == Progress::Current)
            };
            node.is_serving() && node.primaries.iter().zip(sets).all(is_current)
        });
        for volume in 0..VOLUMES {
            self.wait_until_idle();
            self.start_flush(self.primary(), volume);
        }
        self.wait_until_idle();
    }

    fn write(&mut self, volume: usize, first: u64) {
        self.wait_until_idle();
        let value = self.rng.random_range(1..u64::MAX);
        self.request_change(self.primary(), volume, write(first, value), value);
        self.wait_until_idle();
    }

    /// Returns false if the only usable disk has been replaced.
    fn end_faults(&mut self) -> bool {
        for at in 0..NODES {
            self.nodes[at].disk.arm(Trigger::Operation(u64::MAX), Interruption::Stop);
            self.nodes[at].disk.free_space();
            if self.nodes[at].stores.is_empty() {
                self.restart(at);
            }
        }
        self.connections.iter_mut().for_each(|connection| connection.is_stuck = false);
        let has_store =
            |world: &World| world.nodes[world.primary()].stores[0].id() == world.latest().sets[0].primary_store;
        for to in 0..NODES {
            if !has_store(self) {
                self.promote(to, Promotion::Forced);
            }
        }
        has_store(self)
    }

    fn check_copies(&self) {
        let expected = self.nodes[self.primary()].content().unwrap();
        for node in self.latest().sets[0].in_sync().map(|id| &self.nodes[node_index(id)]) {
            assert_eq!(node.content().unwrap(), expected, "I55: an in-sync copy differs from the primary");
            node.stores.iter().for_each(|store| store.checkpoint().unwrap());
            for (&(volume, block), value) in expected.iter().filter(|(at, _)| at.1 < node.stores[at.0].blocks()) {
                let mut raw = fill(0);
                node.open_file(volume, Store::IMAGE).unwrap().read_into(&mut raw, block * BLOCK_BYTES).unwrap();
                assert!(self.has_rot || Some(raw) == value.map(fill), "I55: block {block} of a drained image is stale");
            }
        }
    }
}

fn run(seed: u64) -> Coverage {
    let (copies, is_strict, has_rot) = (1 + seed as usize % 2, seed.is_multiple_of(5), seed % 5 == 1);
    let mut world = World::new(seed, copies, is_strict, has_rot);
    let fault_probability = world.rng.random_range(0.002..0.02);
    for _ in 0..FAULTY_STEPS {
        world.step(true);
        if world.rng.random_bool(fault_probability) {
            world.inject_fault();
        }
        if world.rng.random_bool(0.02) {
            world.recover();
        }
    }
    if world.end_faults() {
        world.wait_until_idle();
        // A block may have rotted on all nodes.
        for volume in (0..VOLUMES).filter(|_| has_rot) {
            let size = world.nodes[world.primary()].stores[volume].blocks();
            USED_BLOCKS
                .into_iter()
                .flatten()
                .filter(|block| *block < size)
                .for_each(|block| world.write(volume, block));
        }
        world.converge();
        world.check_copies();
    }
    world.coverage
}

#[test]
fn flushed_writes_survive_faults_in_random_workloads() {
    let seeds: u64 = std::env::var(SEEDS_VAR).map_or(SEEDS_DEFAULT, |seeds| seeds.parse().expect(SEEDS_VAR));
    let mut coverage = Coverage::new();
    for seed in 1..=seeds.max(SEEDS_DEFAULT) {
        let result = std::panic::catch_unwind(|| run(seed));
        coverage.extend(result.unwrap_or_else(|_| panic!("seed {seed} failed")));
    }
    let missing: Vec<_> = SITUATIONS.iter().filter(|situation| !coverage.contains(**situation)).collect();
    assert!(missing.is_empty(), "no run reached {missing:?}");
}

fn converged_world(has_rot: bool) -> World {
    let mut world = World::new(1, 1, false, has_rot);
    (0..4).for_each(|block| world.write(0, block));
    world.converge();
    world.nodes.iter().flat_map(|node| &node.stores).for_each(|store| store.checkpoint().unwrap());
    world
}

#[test]
fn dropped_copy_rejoins_with_only_the_changed_blocks() {
    let mut world = converged_world(false);
    world.fail(1);
    world.run_until("the copy is dropped", |world| world.latest().sets[0].in_sync().next().is_none());
    world.write(0, 2);
    world.sent_blocks = 0;
    world.restart(1);
    world.converge();
    assert_eq!((world.sent_blocks, world.latest().sets[0].in_sync().next()), (1, Some(node_id(1))));
    world.check_copies();
}

#[test]
fn scrub_repairs_the_primary_and_the_copy() {
    let mut world = converged_world(true);
    let expected = world.nodes[0].content().unwrap();
    for (at, block) in [(0, 1), (1, 2)] {
        world.nodes[at].corrupt(0, block).unwrap();
        assert!(read_value(&world.nodes[at].stores[0], block).is_err());
        world.nodes[0].primaries[0].scrub(0).unwrap();
        world.run_until("the block is repaired", |world| world.nodes[at].content().unwrap() == expected);
    }
}

#[test]
fn block_that_is_corrupt_on_all_nodes_is_reported_as_lost() {
    let mut world = converged_world(true);
    (0..2).for_each(|at| world.nodes[at].corrupt(0, 1).unwrap());
    world.nodes[0].primaries[0].repair(1);
    world.run_until("the repair ends", |world| !world.nodes[0].primaries[0].is_repairing(1));
    assert_eq!(world.nodes[0].primaries[0].report().lost_blocks, 1);
    assert!(read_value(&world.nodes[0].stores[0], 1).is_err());
}

#[test]
fn copy_rejoins_without_a_block_that_is_corrupt_on_the_primary() {
    let mut world = converged_world(true);
    world.fail(1);
    world.run_until("the copy is dropped", |world| world.latest().sets[0].in_sync().next().is_none());
    for block in 0..3 {
        world.request_change(0, 0, write(block, 7), 7);
        world.wait_until_idle();
    }
    world.nodes[0].stores[0].checkpoint().unwrap();
    world.nodes[0].corrupt(0, 1).unwrap();
    world.restart(1);
    world.converge();
    assert_eq!(world.nodes[0].primaries[0].report().lost_blocks, 1);
    world.fail(1);
    world.restart(1);
    let read = |block| read_value(&world.nodes[1].stores[0], block).ok();
    assert_eq!([0, 1, 2].map(read), [Some(7), None, Some(7)]);
}

#[test]
fn write_during_a_repair_is_kept() {
    let mut world = converged_world(true);
    world.nodes[0].corrupt(0, 1).unwrap();
    world.nodes[0].primaries[0].repair(1);
    world.request_change(0, 0, write(1, 7), 7);
    world.run_requests(0).unwrap();
    world.converge();
    assert!(read_value(&world.nodes[0].stores[0], 1).unwrap() == 7, "I55: a repair has replaced a newer write");
}

#[test]
fn record_behind_a_torn_one_never_returns() {
    let mut world = World::new(1, 0, false, true);
    let (set, node) = (world.latest().sets[0].clone(), &mut world.nodes[0]);
    let mut primary = Primary::new(node.stores[0].clone(), &set).unwrap();
    [write(0, 1), write(1, 2)].iter().for_each(|change| primary.write(change).unwrap());
    node.open_file(0, Store::LOG).unwrap().write_from(&[0xff], BLOCK_BYTES + 1_000).unwrap();
    node.start(2).unwrap();
    // This record takes the place of the torn one.
    Primary::new(node.stores[0].clone(), &set).unwrap().write(&write(1, 3)).unwrap();
    node.start(3).unwrap();
    assert!(read_value(&node.stores[0], 1).unwrap() == 3, "I55: recovery has replayed an old record");
}
