use fabric::NodeId;
use fabric::model::{NodeRecord, Quota, Role, TenantRecord, month_of};
use raft_store::command::{Actor, Envelope};
use raft_store::policies::billing;
use raft_store::state::{CaRecord, EntryContext, State};

use super::*;

/// 2026-12-01, midnight.
pub(crate) const DECEMBER_MS: u64 = 1_796_083_200_000;

/// A machine that tracks its true usage.
#[derive(Clone)]
pub(crate) struct Machine {
    pub node: usize,
    pub running: RunningMachine,
    pub actual: Amounts,
}

pub(crate) fn machine(number: u32, started_ms: u64) -> Machine {
    let mut id = MachineId::default();
    id.0[..4].copy_from_slice(&number.to_be_bytes());
    let billable = Billable {
        source: format!("{id}-0"),
        tenant: "acme".parse().unwrap(),
        kind: BilledKind::Machine,
        name: format!("m{number}"),
    };
    let meters = Meters { memory_bytes: 3 << 20, ..Meters::default() };
    let running =
        RunningMachine { id, billable, reserved: (250, 64 << 20), ran_ms: 0, started_ms: Some(started_ms), meters };
    Machine { node: number as usize % 5, running, actual: Amounts::default() }
}

impl Machine {
    pub(crate) fn run(&mut self, ms: u64, cpu_micros: u64) {
        self.running.meters.cpu_micros += cpu_micros;
        self.running.meters.network_bytes += 1_500;
        add_amounts(&mut self.actual, &[ms, 250 * ms, cpu_micros, 64 * ms, 3 * ms, 0, 0, 1_500, 0]);
    }

    pub(crate) fn running_for(&self, ran_ms: u64) -> RunningMachine {
        RunningMachine { ran_ms, ..self.running.clone() }
    }

    pub(crate) fn sample(&self, now_ms: u64, elapsed_ms: Option<u64>) -> Sample {
        Sample {
            now_ms,
            stamp_ms: now_ms,
            host: HostTime { wall_ms: now_ms, boot_ms: now_ms },
            elapsed_ms,
            running: vec![self.running_for(elapsed_ms.unwrap_or(0))],
            supervised: BTreeSet::from([self.running.id]),
            other_usage: Vec::new(),
            ownership: Ownership::Known(BTreeSet::from([self.running.billable.source.clone()])),
        }
    }
}

pub(crate) fn ledger() -> State {
    let mut state = State::default();
    state.cas.insert(Default::default(), CaRecord { cert_der: vec![], key_pkcs8: None, added_ms: 0, revision: 1 });
    state.settings.feature_level = 4;
    let name: Name = "acme".parse().unwrap();
    state
        .tenants
        .insert(name.clone(), TenantRecord { name, parent: None, quota: Quota::default(), created_ms: 0, revision: 1 });
    for number in 0..5 {
        let (key, name) = ([number; 32], format!("n{number}").parse().unwrap());
        state.nodes.insert(NodeId(key), NodeRecord::new((NodeId(key), key), name, Role::Worker));
    }
    state
}

pub(crate) fn apply_batch(state: &mut State, node: usize, UsageBatchV1(batch, records): UsageBatchV1, at_ms: u64) {
    let (actor, command) = (Actor::system(NodeId([node as u8; 32])), billing::report_usage(batch, records));
    let entry = EntryContext { index: state.settings.index + 1, term: 1, at_ms };
    state.apply(entry, &Envelope { actor, idempotency: None, at_ms, command }).unwrap();
}

#[test]
fn clock_jumps_neither_lose_nor_double_usage() {
    let midnight_ms = DECEMBER_MS + 31 * 24 * HOUR_MS;
    let (mut meter, mut machine) = (UsageMeter::default(), machine(1, midnight_ms - 60_000));
    meter.add_sample(machine.sample(midnight_ms - 60_000, None), |_| false);
    for now_ms in [
        midnight_ms - 50_000,
        midnight_ms + 2 * HOUR_MS,
        midnight_ms - 30_000,
        midnight_ms + 10_000,
        midnight_ms + 3 * HOUR_MS,
    ] {
        machine.run(10_000, 77);
        meter.add_sample(machine.sample(now_ms, Some(10_000)), |_| false);
    }
    let (records, mut sum) = (meter.unsent().flat_map(|batch| batch.1).collect::<Vec<_>>(), Amounts::default());
    records.iter().for_each(|record| add_amounts(&mut sum, &record.amounts));
    assert_eq!(
        (sum, records.iter().map(|it| month_of(it.hour * HOUR_MS)).collect()),
        (machine.actual, vec![202_612, 202_701])
    );
}

#[test]
fn sample_between_two_runs_does_not_bill_the_first_run_again() {
    let (mut meter, mut machine) = (UsageMeter::default(), machine(1, DECEMBER_MS));
    meter.add_sample(machine.sample(DECEMBER_MS, None), |_| false);
    machine.run(10_000, 5_000_000);
    meter.add_sample(machine.sample(DECEMBER_MS + 10_000, Some(10_000)), |_| false);
    let backoff = Sample { running: Vec::new(), ..machine.sample(DECEMBER_MS + 20_000, Some(10_000)) };
    meter.add_sample(backoff, |_| false);
    machine.running.started_ms = Some(DECEMBER_MS + 20_000);
    machine.run(10_000, 77);
    meter.add_sample(machine.sample(DECEMBER_MS + 30_000, Some(10_000)), |_| false);
    let billed: Vec<Amounts> = meter.unsent().flat_map(|batch| batch.1).map(|record| record.amounts).collect();
    assert_eq!(billed, [machine.actual]);
}

#[test]
fn time_before_metering_or_frozen_is_not_billed() {
    let (mut meter, mut machine) = (UsageMeter::default(), machine(1, DECEMBER_MS - 90 * 24 * HOUR_MS));
    machine.run(90 * 24 * HOUR_MS, 1 << 40);
    let running = vec![machine.running_for(meter.downtime_ms(HostTime::default()))];
    meter.add_sample(Sample { running, ..machine.sample(DECEMBER_MS, None) }, |_| false);
    let frozen = Sample { running: vec![machine.running_for(0)], ..machine.sample(DECEMBER_MS + 10_000, Some(10_000)) };
    assert!(meter.add_sample(frozen, |_| true), "it has left the node");
    assert_eq!(meter.closed[0].1[0].amounts[..3], [10_000, 2_500_000, 0]);
    assert_eq!(UsageMeter::decode(&meter.encode()[..100]), None);
}

#[test]
fn clock_jump_does_not_extend_the_downtime() {
    let (mut meter, machine) = (UsageMeter::default(), machine(1, 0));
    meter.add_sample(machine.sample(DECEMBER_MS, None), |_| false);
    let downtime_ms = |boot_ms: u64| meter.downtime_ms(HostTime { wall_ms: DECEMBER_MS + HOUR_MS, boot_ms });
    assert_eq!([DECEMBER_MS + 5_000, 7_000].map(downtime_ms), [5_000, 7_000]);
}

#[test]
fn records_closed_early_keep_all_usage_and_never_share_an_id() {
    let (mut meter, machine) = (UsageMeter::default(), machine(1, 0));
    for _ in 0..2 {
        meter.add_sample(machine.sample(DECEMBER_MS, Some(10_000)), |_| false);
        assert!(meter.close_early(DECEMBER_MS) && !meter.close_early(DECEMBER_MS));
    }
    meter.add_sample(machine.sample(DECEMBER_MS, Some(10_000)), |_| true);
    let records = meter.closed.iter().flat_map(|batch| &batch.1);
    let by_id: BTreeMap<String, u64> = records.map(|it| (it.id(), it.amounts[Meter::Machine as usize])).collect();
    assert_eq!(by_id.into_values().collect::<Vec<_>>(), [10_000; 3]);
}
