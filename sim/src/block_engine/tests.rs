//! Injects each fault at every operation of a few workloads, and several faults into random workloads.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::oracle::Coverage;
use super::primary::{BLOCK_BYTES, CHUNK_BLOCKS, Writes};
use super::run::{Fault, SyncMode, Workload, run};
use crate::disk::{FileSystem, Operation, Trigger};
use crate::random::stream;

const SEEDS_VAR: &str = "SMARTNODE_POWER_CUT_SEEDS";
const SEEDS_DEFAULT: u64 = 80;
/// One seed in this many has two chunks, and a journal that exceeds its write buffer.
const LARGE_SEED_PERIOD: u64 = 40;
/// The power is cut before each of this many syncs after a kill.
const SYNCS_AFTER_KILL: u64 = 4;
const STEP_BYTES: u64 = BLOCK_BYTES as u64;
/// Each test must reach these situations.
const COMMON_SITUATIONS: [&str; 8] = [
    "copy-resumed",
    "disk-full",
    "fault-in-recovery",
    "journal-replayed",
    "rolled-back",
    "rolled-forward",
    "rot-detected",
    "write-torn",
];

fn workload(members: usize, step_bytes: Option<u64>, later_syncs: &[(Writes, SyncMode)]) -> Workload {
    let mut syncs = vec![(Writes::Few, SyncMode::Journaled)];
    syncs.extend_from_slice(later_syncs);
    Workload { seed: 1, members, block_count: 8, step_bytes, syncs }
}

fn assert_reached(coverage: &Coverage, situations: &[&'static str]) {
    let missing: Vec<_> = COMMON_SITUATIONS.iter().chain(situations).filter(|it| !coverage.contains(**it)).collect();
    assert!(missing.is_empty(), "no run reached {missing:?}");
}

/// The fault plans that start at one operation.
fn plans_at(index: u64, operation: Operation) -> Vec<Vec<(Trigger, Fault)>> {
    let at = Trigger::Operation(index);
    let kill_then_cut = |syncs: u64| vec![(at, Fault::Kill), (Trigger::Sync(syncs), Fault::PowerCut)];
    let mut plans = vec![vec![(at, Fault::PowerCut)]];
    match operation {
        // The next daemon sees these changes, and may mistake them for durable ones.
        Operation::Sync => plans.extend((0..SYNCS_AFTER_KILL).map(kill_then_cut)),
        Operation::Change => plans.push(kill_then_cut(index % SYNCS_AFTER_KILL)),
        Operation::Allocate => plans.extend([kill_then_cut(index % SYNCS_AFTER_KILL), vec![(at, Fault::FullDisk)]]),
    }
    plans
}

fn fail_at_every_operation(workload: &Workload) -> Coverage {
    let disk = FileSystem::default();
    let mut coverage = run(&disk, workload, &[], 0);
    let plans = (0..).zip(disk.operations()).flat_map(|(index, operation)| plans_at(index, operation));
    for (variant, plan) in (1..).zip(plans) {
        coverage.extend(run(&FileSystem::default(), workload, &plan, variant));
    }
    coverage
}

#[test]
fn copy_survives_faults_while_it_grows_and_is_updated_in_place() {
    let syncs = [(Writes::Growth, SyncMode::Journaled), (Writes::Few, SyncMode::InPlace)];
    assert_reached(&fail_at_every_operation(&workload(1, None, &syncs)), &["in-place-interrupted"]);
}

#[test]
fn earlier_checkpoint_survives_faults_while_the_journal_is_freed() {
    let syncs = [(Writes::Growth, SyncMode::KeepEarlier), (Writes::Few, SyncMode::Journaled)];
    let coverage = fail_at_every_operation(&workload(1, Some(STEP_BYTES), &syncs));
    assert_reached(&coverage, &["earlier-restored", "freed-journal-replayed"]);
}

#[test]
fn set_members_stay_at_one_instant_after_any_fault() {
    assert_reached(&fail_at_every_operation(&workload(2, None, &[(Writes::Few, SyncMode::Journaled)])), &[]);
}

fn random_workload(seed: u64, rng: &mut StdRng) -> Workload {
    const WRITES: [Writes; 5] = [Writes::Nothing, Writes::Few, Writes::Few, Writes::Growth, Writes::All];
    const MODES: [SyncMode; 5] =
        [SyncMode::Journaled, SyncMode::Journaled, SyncMode::KeepEarlier, SyncMode::KeepEarlier, SyncMode::InPlace];
    let step_bytes = rng.random_bool(0.6).then_some(STEP_BYTES * rng.random_range(1..=2_u64));
    let mut syncs = Vec::new();
    for _ in 0..rng.random_range(2..=5_u32) {
        syncs.push((*WRITES.choose(rng).unwrap(), *MODES.choose(rng).unwrap()));
    }
    if seed.is_multiple_of(LARGE_SEED_PERIOD) {
        let large = workload(1, step_bytes, &[(Writes::All, syncs[0].1), syncs[1]]);
        return Workload { seed, block_count: CHUNK_BLOCKS + 8, ..large };
    }
    Workload { seed, block_count: rng.random_range(4..12), ..workload(rng.random_range(1..=3), step_bytes, &syncs) }
}

/// Half of the faults follow the previous one closely, so that they hit its recovery.
fn random_plan(members: usize, rng: &mut StdRng) -> Vec<(Trigger, Fault)> {
    const FAULTS: [Fault; 5] = [Fault::PowerCut, Fault::PowerCut, Fault::Kill, Fault::Kill, Fault::FullDisk];
    let mut plan = Vec::new();
    for index in 0..6_u32 {
        let operations = if index.is_multiple_of(2) { 60 * members as u64 } else { 15 };
        plan.push((Trigger::Operation(rng.random_range(0..operations)), *FAULTS.choose(rng).unwrap()));
    }
    plan
}

#[test]
fn copies_survive_repeated_faults_in_random_workloads() {
    let seeds: u64 = std::env::var(SEEDS_VAR).map_or(SEEDS_DEFAULT, |seeds| seeds.parse().expect(SEEDS_VAR));
    let mut coverage = Coverage::new();
    for seed in 1..=seeds.max(SEEDS_DEFAULT) {
        let mut rng = stream(seed, "block-workload", &[]);
        let workload = random_workload(seed, &mut rng);
        coverage.extend(run(&FileSystem::default(), &workload, &random_plan(workload.members, &mut rng), 0));
    }
    assert_reached(&coverage, &["earlier-restored", "freed-journal-replayed", "in-place-interrupted"]);
}

#[test]
#[should_panic(expected = "I46: ")]
fn ignored_syncs_are_detected_as_a_negative_control() {
    for variant in 0..8 {
        let disk = FileSystem::default();
        disk.ignore_syncs();
        run(&disk, &workload(1, None, &[]), &[], variant);
    }
}
