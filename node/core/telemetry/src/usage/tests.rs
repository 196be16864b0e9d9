//! Runs the real meter, reporter, intake, store and bill on an in-memory network.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use fabric::model::{Amounts, BilledKind, HOUR_MS, Quota, UsageRecord, add_amounts, month_of};
use fabric::{Code, NodeId, Refusal};
use parking_lot::{Mutex, MutexGuard};
use raft_store::command::{Actor, Command, Envelope};
use raft_store::limits::FEATURE_LEVEL;
use raft_store::policies::billing;
use raft_store::state::{BillKey, BillLineV1, EntryContext, State, USAGE_MONTHS_MAX};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use smartnode_api_types::types::UsageReport;
use smartnode_cluster::{MemoryDisk, STORE_VALUE_BYTES_MAX, StoreNetwork};

use super::bill::Bill;
use super::intake::{Intake, UsageMessageV1};
use super::lost_nodes;
use super::reporting::{Reporter, ReportingEnv};
use super::stored::{self, billed_total, shown_total};
use crate::state::usage::coverage::Ownership;
use crate::state::usage::tests::{DECEMBER_MS, Machine, apply_batch, ledger, machine};
use crate::state::usage::totals::{MonthTotalsV1, RESOURCE_POOL_BYTES};
use crate::state::usage::{CLOSED_RECORDS_MAX, Sample, UsageBatchV1, UsageMeter};

const DAY_MS: u64 = 24 * HOUR_MS;

struct World {
    state: State,
    network: StoreNetwork,
    now_ms: u64,
    /// The records that were queued for sinks, by id.
    queued: Mutex<BTreeMap<String, Amounts>>,
    /// Every nth response is lost, unless this is 0.
    lose_every: u64,
    calls: Mutex<u64>,
}

#[derive(Default)]
struct Node {
    number: u8,
    meter: Mutex<UsageMeter>,
    file: Mutex<Vec<u8>>,
}

struct Link<'a>(&'a World, &'a Node);

#[async_trait]
impl ReportingEnv for Link<'_> {
    fn locked_meter(&self) -> MutexGuard<'_, UsageMeter> {
        self.1.meter.lock()
    }
    fn save_meter(&self) -> bool {
        self.1.save();
        true
    }
    fn ledger_index(&self) -> u64 {
        0
    }
    async fn call_replica(&self, replica: NodeId, request: UsageMessageV1) -> Result<UsageMessageV1, Refusal> {
        let response = self.0.serve(self.1.number, replica.0[0], request, self.0.now_ms).await;
        let mut calls = self.0.calls.lock();
        *calls += 1;
        if calls.is_multiple_of(self.0.lose_every) { Err(Refusal::new(Code::Timeout, "lost")) } else { response }
    }
}

impl Node {
    fn save(&self) {
        *self.file.lock() = self.meter.lock().encode();
    }

    fn restart(&self) {
        *self.meter.lock() = UsageMeter::decode(&self.file.lock()).unwrap();
    }

    fn sample(&self, machines: &[Machine], now_ms: u64, elapsed_ms: Option<u64>) {
        let local = machines.iter().filter(|it| it.node == usize::from(self.number));
        let running: Vec<_> = local.map(|it| it.running_for(elapsed_ms.unwrap_or(0))).collect();
        let ownership = Ownership::Known(running.iter().map(|it| it.billable.source.clone()).collect());
        self.meter
            .lock()
            .add_sample(Sample { running, ownership, ..machines[0].sample(now_ms, elapsed_ms) }, |_| false);
    }
}

/// A batch with one unit of each meter for the machine `web`.
fn batch(number: u64, tenant: &str, at_ms: u64) -> UsageBatchV1 {
    let (source, tenant, name) = (format!("m-{number}"), tenant.parse().unwrap(), "web".to_owned());
    let (hour, kind) = (at_ms / HOUR_MS, BilledKind::Machine);
    UsageBatchV1(number, vec![UsageRecord { source, hour, since_ms: at_ms, tenant, kind, name, amounts: [1; 9] }])
}

impl World {
    fn new() -> Self {
        let (mut state, network) = (ledger(), StoreNetwork::with_voters(&[0, 1, 2]));
        state.settings.feature_level = FEATURE_LEVEL - 1;
        state.nodes.get_mut(&NodeId([1; 32])).unwrap().role = fabric::model::Role::Voter;
        World { state, network, now_ms: DECEMBER_MS, queued: Mutex::default(), lose_every: 0, calls: Mutex::default() }
    }

    fn apply(&mut self, command: Command) {
        self.now_ms += 1;
        let (actor, at_ms) = (Actor::system(NodeId([1; 32])), self.now_ms);
        let entry = EntryContext { index: self.state.settings.index + 1, term: 1, at_ms };
        self.state.apply(entry, &Envelope { actor, idempotency: None, at_ms, command }).unwrap();
    }

    fn create_tenant(&mut self, name: &str, parent: Option<&str>) {
        let (name, parent) = (name.parse().unwrap(), parent.map(|it| it.parse().unwrap()));
        self.apply(Command::CreateTenant { name, parent, quota: Quota::default() });
    }

    fn delete_tenant(&mut self, name: &str) {
        self.apply(Command::DeleteTenant { name: name.parse().unwrap(), expected_revision: None });
    }

    async fn serve(
        &self,
        from: u8,
        to: u8,
        request: UsageMessageV1,
        estimated_ms: u64,
    ) -> Result<UsageMessageV1, Refusal> {
        let enqueue = |_: u64, batch: &UsageBatchV1| -> Result<(), Refusal> {
            self.queued.lock().extend(batch.1.iter().map(|record| (record.id(), record.amounts)));
            Ok(())
        };
        let (store, sender, confirmed_ms) = (self.network.store(to), NodeId([from; 32]), self.now_ms);
        let intake = Intake {
            state: &self.state,
            applied: 0,
            store: &store,
            sender,
            confirmed_ms,
            estimated_ms,
            enqueue: &enqueue,
        };
        intake.serve(request).await
    }

    async fn report(&self, node: &Node, replica: u8) {
        Reporter::default().report(&Link(self, node), NodeId([replica; 32]), u64::MAX).await.unwrap();
    }

    async fn send(&self, node: &Node, batch: UsageBatchV1) {
        node.meter.lock().closed.push_back(batch);
        self.report(node, 0).await;
    }

    /// December's bill, including what `nodes` have not reported.
    async fn bill(&self, replica: u8, nodes: &[Node]) -> BTreeMap<String, Amounts> {
        let mut unsent = Vec::new();
        for node in nodes {
            unsent.extend(node.meter.lock().unsent().map(|batch| (NodeId([node.number; 32]), batch)));
        }
        let mut bill = Bill::new(&self.state, 202_612, None);
        bill.load(&self.network.store(replica), &unsent, self.now_ms).await.unwrap();
        bill.limit_lines();
        bill.lines.into_iter().map(|(key, sum)| (format!("{} {}", key.tenant, key.name), sum)).collect()
    }

    /// Samples `machine` on `node` after ten more seconds, and stores a checkpoint on the first voter.
    async fn step(&mut self, node: &Node, machine: &Machine, ownership: Ownership) {
        self.now_ms += 10_000;
        node.meter.lock().add_sample(Sample { ownership, ..machine.sample(self.now_ms, Some(10_000)) }, |_| false);
        self.store_checkpoint(node).await;
    }

    async fn store_checkpoint(&self, node: &Node) {
        let (store, checkpoint) = (self.network.store(0), node.meter.lock().checkpoint(0));
        let enqueue = |_: u64, _: &UsageBatchV1| -> Result<(), Refusal> { Ok(()) };
        let (sender, confirmed_ms, estimated_ms) = (NodeId([node.number; 32]), self.now_ms, self.now_ms);
        Intake { state: &self.state, applied: 0, store: &store, sender, confirmed_ms, estimated_ms, enqueue: &enqueue }
            .store_checkpoint(&checkpoint)
            .unwrap();
        assert!(store.flush().await);
    }

    /// December's report from the second voter's store, and its machine time in seconds.
    async fn stored_report(&self) -> (UsageReport, u64) {
        let (mut bill, store) = (Bill::new(&self.state, 202_612, None), self.network.store(1));
        bill.load(&store, &[], self.now_ms).await.unwrap();
        bill.mark_incomplete_nodes(&[], self.now_ms);
        let ms: u64 = bill.lines.values().map(|amounts| amounts[0]).sum();
        assert_eq!(shown_total(&self.state, &store)[0], ms);
        (bill.report(), ms / 1_000)
    }

    async fn summary(&self) -> Vec<String> {
        self.bill(0, &[]).await.into_iter().map(|(line, sum)| format!("{line} {}", sum[0])).collect()
    }
}

fn actual(machines: &[Machine]) -> BTreeMap<String, Amounts> {
    machines.iter().map(|it| (format!("acme {}", it.running.billable.name), it.actual)).collect()
}

/// Partitions change daily, responses are lost, nodes restart, machines are taken over, and every voter is replaced.
#[tokio::test]
async fn month_of_billing_matches_actual_usage_despite_faults() {
    const STEP_MS: u64 = 4 * HOUR_MS;
    let (mut rng, mut world) = (StdRng::seed_from_u64(44), World { lose_every: 11, ..World::new() });
    let mut machines: Vec<Machine> = (0..200).map(|number| machine(number, DECEMBER_MS)).collect();
    let nodes = [0, 1, 2, 3, 4].map(|number| Node { number, ..Node::default() });
    let (mut reporters, mut voters, mut minority_reports) = (<[Reporter; 5]>::default(), [0, 1, 2], 0);
    for step in 0..=31 * DAY_MS / STEP_MS {
        world.now_ms = DECEMBER_MS + step * STEP_MS;
        if step % 6 == 0 {
            world.network.partition(&(0..8).filter(|_| rng.random_bool(0.4)).collect::<Vec<u8>>());
        }
        if step % 50 == 49 {
            let (at, new) = (step as usize / 50, 5 + (step / 50) as u8);
            voters[at] = new;
            world.network.set_voters(&voters);
            world.network.partition(&[]);
            assert!(world.network.start(new, Arc::new(MemoryDisk::default())).sync().await);
            assert!(world.bill(new, &nodes).await == actual(&machines), "retained batches count once");
        }
        machines.iter_mut().filter(|_| step > 0).for_each(|it| it.run(STEP_MS, rng.random_range(0..1_000_000_000)));
        for (node, reporter) in nodes.iter().zip(&mut reporters) {
            node.sample(&machines, world.now_ms, (step > 0).then_some(STEP_MS));
            node.save();
            let replica = voters[rng.random_range(0..3)];
            if world.network.is_connected(node.number, replica) {
                let result = reporter.report(&Link(&world, node), NodeId([replica; 32]), u64::MAX).await;
                minority_reports += usize::from(result.is_ok() && !node.meter.lock().closed.is_empty());
            }
            if rng.random_bool(0.1) {
                node.restart();
                *reporter = Reporter::default();
            }
        }
        for moved in machines.iter_mut().filter(|_| rng.random_bool(0.02)) {
            (moved.node, moved.running.started_ms) = ((moved.node + 1) % 5, Some(world.now_ms));
            moved.running.billable.source = format!("{}-{}", moved.running.id, step + 1);
            (moved.running.meters.cpu_micros, moved.running.meters.network_bytes) = (0, 0);
        }
    }
    world.network.partition(&[]);
    world.lose_every = 0;
    for node in &nodes {
        world.report(node, voters[0]).await;
    }
    let mut queued = Amounts::default();
    world.queued.lock().values().for_each(|amounts| add_amounts(&mut queued, amounts));
    for voter in voters {
        assert!(world.bill(voter, &[]).await == actual(&machines));
        assert_eq!(billed_total(&world.state, &world.network.store(voter)), queued);
    }
    assert!(minority_reports > 20 && voters == [5, 6, 7], "{minority_reports}");
}

#[tokio::test]
async fn a_worker_that_returns_after_a_month_is_billed_in_full_from_a_bounded_file() {
    let (mut world, node) = (World::new(), Node::default());
    let mut machines: Vec<Machine> = (0..100).map(|number| machine(5 * number, DECEMBER_MS)).collect();
    node.sample(&machines, DECEMBER_MS, None);
    for _ in 0..31 * 24 {
        world.now_ms += HOUR_MS;
        machines.iter_mut().for_each(|it| it.run(HOUR_MS, 7));
        node.sample(&machines, world.now_ms, Some(HOUR_MS));
    }
    assert_eq!(
        node.meter.lock().unsent().map(|batch| batch.1.len()).sum::<usize>(),
        CLOSED_RECORDS_MAX + machines.len()
    );
    assert!(node.meter.lock().encode().len() < 4 << 20);
    world.report(&node, 0).await;
    node.sample(&machines, world.now_ms, Some(0));
    world.report(&node, 0).await;
    assert!(world.bill(1, &[]).await == actual(&machines) && node.meter.lock().is_idle());
    assert!(world.network.take_bytes_sent() < 100_000, "replicas exchange totals, not records");
}

#[tokio::test]
async fn lines_of_release_0_4_count_once_at_every_step_of_their_migration() {
    let (mut world, node) = (World::new(), Node::default());
    world.state.settings.feature_level = 4;
    world.create_tenant("shop", Some("acme"));
    world.create_tenant("old", None);
    for (number, tenant) in [(1, "old"), (2, "shop")] {
        apply_batch(&mut world.state, 0, batch(number, tenant, world.now_ms), world.now_ms);
    }
    world.delete_tenant("old");
    world.state.settings.feature_level = FEATURE_LEVEL - 1;
    // The node has missed the ledger's response.
    world.send(&node, batch(2, "shop", world.now_ms)).await;
    assert!(node.meter.lock().is_idle() && world.queued.lock().is_empty());
    for export in [7, 8] {
        world.network.store(1).put(&stored::export(&world.state, export)).unwrap();
        assert_eq!(world.summary().await, ["old (deleted) web 1", "shop web 1"]);
    }
    world.delete_tenant("shop");
    for export in [8, 9] {
        world.apply(billing::release_usage(export));
        assert_eq!(world.summary().await, ["acme shop/web 1", "old (deleted) web 1"]);
    }
    world.send(&node, batch(3, "shop", world.now_ms)).await;
    assert_eq!(world.summary().await, ["acme shop/web 2", "old (deleted) web 1"]);
    assert!(world.state.metering.lines.is_empty() && world.network.store(2).list("").len() == 2);
}

#[tokio::test]
async fn a_recreated_tenant_inherits_no_usage() {
    let (mut world, node) = (World::new(), Node::default());
    world.create_tenant("top", None);
    for (number, parent) in [(1, "acme"), (2, "top")] {
        world.create_tenant("shop", Some(parent));
        world.send(&node, batch(number, "shop", world.now_ms)).await;
        world.delete_tenant("shop");
    }
    let late = batch(3, "top", world.now_ms);
    world.delete_tenant("top");
    world.create_tenant("top", None);
    world.send(&node, late).await;
    assert_eq!(world.summary().await, ["acme shop/web 1", "top (deleted) shop/web 1", "top (deleted) web 1"]);
}

#[tokio::test]
async fn a_lost_or_rolled_back_file_does_not_replace_stored_totals() {
    let (world, node) = (World::new(), Node::default());
    world.send(&node, batch(1, "acme", DECEMBER_MS)).await;
    let old = node.meter.lock().clone();
    for (number, meter) in [(2, old.clone()), (3, old), (4, UsageMeter::default())] {
        *node.meter.lock() = meter;
        world.send(&node, batch(number, "acme", DECEMBER_MS)).await;
    }
    assert_eq!(world.summary().await, ["acme web 4"]);
}

#[tokio::test]
async fn wrong_clocks_neither_hide_usage_nor_delete_months() {
    let (mut world, node) = (World::new(), Node::default());
    world.send(&node, batch(1, "acme", 0)).await;
    world.send(&node, batch(2, "acme", u64::MAX)).await;
    assert_eq!(world.summary().await, ["acme web 2"]);
    for number in 3..=20 {
        world.now_ms += if number == 20 { 90_000 } else { 32 } * DAY_MS;
        world.send(&node, batch(number, "acme", world.now_ms)).await;
    }
    for years in 1..20 {
        let totals = MonthTotalsV1 { month: month_of(world.now_ms) + 100 * years, ..MonthTotalsV1::default() };
        world.serve(4, 0, UsageMessageV1::Store(totals), world.now_ms).await.unwrap();
    }
    assert_eq!(billed_total(&world.state, &world.network.store(1))[0], USAGE_MONTHS_MAX as u64);
}

#[tokio::test]
async fn a_replica_rejects_invalid_totals_and_batches_that_it_cannot_assign() {
    let world = World::new();
    let offer = |index: u64| UsageMessageV1::Offer { batch: batch(1, "acme", DECEMBER_MS), previous: 0, index };
    let totals = |month: u32, name: &str| {
        let lines = vec![BillLineV1(line_key("acme@0", name), [1; 9])];
        UsageMessageV1::Store(MonthTotalsV1 { month, lines, ..MonthTotalsV1::default() })
    };
    for (request, skew_ms, code) in [
        (offer(9), 0, Code::NotReady),
        (offer(0), 40 * DAY_MS, Code::NotReady),
        (totals(202_611, "web"), 0, Code::Invalid),
        (totals(202_612, "a\nb"), 0, Code::Invalid),
    ] {
        assert_eq!(world.serve(4, 0, request, DECEMBER_MS + skew_ms).await.unwrap_err().code, code);
    }
}

fn owning(machine: &Machine) -> Ownership {
    Ownership::Known([machine.running.billable.source.clone()].into())
}

/// Each gap's cause, start and end, in seconds since the month began.
fn gaps(report: &UsageReport) -> Vec<(&str, u64, u64)> {
    let seconds = |at_ms: u64| (at_ms - DECEMBER_MS) / 1_000;
    report.gaps.iter().map(|gap| (gap.cause.as_str(), seconds(gap.start_ms), seconds(gap.end_ms))).collect()
}

#[tokio::test]
async fn stored_bill_equals_real_time_across_an_hour_and_survives_its_node() {
    let (mut world, node, machine) = (World::new(), Node { number: 3, ..Node::default() }, machine(1, 0));
    for step in 1..=400 {
        world.step(&node, &machine, owning(&machine)).await;
        assert_eq!(world.stored_report().await.1, 10 * step);
        world.report(&node, 0).await;
        assert_eq!(world.stored_report().await.1, 10 * step);
    }
    assert!(world.stored_report().await.0.gaps.is_empty());
    world.now_ms += HOUR_MS;
    world.state.nodes.remove(&NodeId([3; 32]));
    let (report, seconds) = world.stored_report().await;
    assert_eq!((gaps(&report), seconds), (vec![("node-lost", 4_000, 4_060)], 4_000));
}

#[tokio::test]
async fn usage_of_a_cut_off_node_is_billed_only_if_it_still_owns_the_machine() {
    for is_superseded in [false, true] {
        let (mut world, node, machine) = (World::new(), Node::default(), machine(1, 0));
        world.step(&node, &machine, owning(&machine)).await;
        for _ in 0..400 {
            world.step(&node, &machine, Ownership::Unknown).await;
        }
        node.save();
        node.restart();
        let (report, seconds) = world.stored_report().await;
        assert_eq!((gaps(&report), seconds), (vec![("pending", 10, 4_010)], 10));
        assert_eq!(world.bill(0, std::slice::from_ref(&node)).await["acme m1"][0], 10_000, "nor do budgets count it");
        for _ in 0..2 {
            // The machine has run elsewhere, and is back in a later placement.
            let returned = Ownership::Known([format!("{}-2", machine.running.id)].into());
            let ownership = if is_superseded { returned } else { owning(&machine) };
            world.step(&node, &machine, ownership).await;
            world.report(&node, 0).await;
        }
        let (report, seconds) = world.stored_report().await;
        let expected = if is_superseded { (vec![("superseded", 10, 4_020)], 10) } else { (Vec::new(), 4_030) };
        assert_eq!((gaps(&report), seconds), expected);
        assert_eq!(world.queued.lock().len(), if is_superseded { 1 } else { 2 }, "record ids are unique");
    }
}

#[tokio::test]
async fn unusual_name_does_not_block_the_nodes_other_usage() {
    let (mut world, node, mut machine) = (World::new(), Node::default(), machine(1, 0));
    machine.running.billable.name = format!("a b\u{e9}{}", "c".repeat(400));
    world.step(&node, &machine, owning(&machine)).await;
    let (report, _) = world.stored_report().await;
    assert!(report.lines[0].name.starts_with("a_b_c"), "{report:?}");
}

#[tokio::test]
async fn power_failure_marks_a_gap_but_a_daemon_restart_does_not() {
    let (mut world, node, machine) = (World::new(), Node::default(), machine(1, 0));
    world.step(&node, &machine, owning(&machine)).await;
    for (running, expected) in [(vec![machine.running_for(100_000)], vec![]), (vec![], vec![("node-lost", 110, 170)])] {
        world.now_ms += 100_000;
        let sample = Sample { running, ownership: owning(&machine), ..machine.sample(world.now_ms, None) };
        node.meter.lock().add_sample(sample, |_| false);
        world.store_checkpoint(&node).await;
        let (report, seconds) = world.stored_report().await;
        assert_eq!((gaps(&report), seconds), (expected, 110));
    }
}

#[tokio::test]
async fn sinks_receive_the_checkpoint_of_a_removed_node_once() {
    let (mut world, node, machine) = (World::new(), Node { number: 3, ..Node::default() }, machine(1, 0));
    for _ in 0..400 {
        world.step(&node, &machine, owning(&machine)).await;
    }
    let (id, store, delivered) = (NodeId([3; 32]), world.network.store(1), Mutex::new(Vec::<u64>::new()));
    let entry = lost_nodes::to_entry(id, &node.meter.lock().checkpoint(0));
    store.put(&[entry]).unwrap();
    world.report(&node, 0).await;
    let enqueue = |_: NodeId, _: u64, batch: &UsageBatchV1| -> Result<(), Refusal> {
        delivered.lock().extend(batch.1.iter().map(|record| record.amounts[0]));
        Ok(())
    };
    lost_nodes::deliver(&world.state, &store, &enqueue).await.unwrap();
    assert!(delivered.lock().is_empty(), "the node may still close its records");
    let name = world.state.nodes.remove(&id).unwrap().name;
    world.state.former_nodes.insert(id, raft_store::state::FormerNodeRecord { node: id, name, removed_ms: 1 });
    for _ in 0..2 {
        lost_nodes::deliver(&world.state, &store, &enqueue).await.unwrap();
        assert_eq!(*delivered.lock(), [400_000], "the first hour was queued when it closed");
    }
}

#[tokio::test]
async fn credit_lowers_spending_and_outlasts_its_tenant() {
    let (mut world, node) = (World::new(), Node::default());
    world.create_tenant("shop", Some("acme"));
    let shop = "shop".parse().unwrap();
    world.apply(billing::set_prices(202_612, billing::Prices { currency: "EUR".into(), micros: [HOUR_MS; 9] }));
    let budget = billing::Budget { micros: 100, stops_machines: true };
    world.apply(billing::set_budget(&"acme".parse().unwrap(), Some(budget)));
    world.send(&node, batch(1, "shop", world.now_ms)).await;
    let account = super::accounts::account_of(&world.state, &shop);
    let credit = billing::Credit { account, month: 202_612, micros: 1, reason: "outage".into() };
    world.apply(billing::set_credit("c1", Some(credit)));
    assert_eq!(world.state.audit.back().unwrap().result, "ok: 0.000001 for 2026-12: outage");
    assert_eq!(Bill::new(&world.state, 202_612, Some(&shop)).report().credit_micros, 1);
    assert!(Bill::new(&world.state, 202_611, None).report().credits.is_empty());
    world.delete_tenant("shop");
    let report = world.stored_report().await.0;
    assert_eq!((report.credits[0].tenant.as_str(), report.budgets[0].cost_micros), ("acme", report.cost_micros - 1));
}

fn line_key(account: &str, name: &str) -> BillKey {
    BillKey { month: 202_612, tenant: account.to_owned(), kind: BilledKind::Machine, name: name.to_owned() }
}

#[test]
fn a_tenant_at_its_limit_leaves_space_for_others_and_pays_in_full() {
    let (mut totals, long) = (MonthTotalsV1::default(), "x".repeat(1_000));
    for n in 0..1_500 {
        totals.add(line_key(&format!("acme@0/{long}@{n}"), "web"), &[1; 9], RESOURCE_POOL_BYTES);
    }
    assert!(totals.lines.iter().all(|line| line.0.tenant.starts_with("acme@0")) && totals.lines.len() < 1_000);
    totals.add(line_key("other@0", "web"), &[1; 9], RESOURCE_POOL_BYTES);
    assert_eq!(totals.lines.last().unwrap().0, line_key("other@0", "web"));
    for n in 0..2_500 {
        totals.add(line_key(&format!("t{n}{long}@0"), "web"), &[1; 9], RESOURCE_POOL_BYTES);
    }
    assert_eq!(totals.lines.iter().map(|line| line.1[0]).sum::<u64>(), 4_001);
    assert!(fabric::wire::encoded_len(&totals) <= STORE_VALUE_BYTES_MAX);
}
