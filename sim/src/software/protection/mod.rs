//! Operators declare, change and unset the copies of units, and the defaults of tenants and the cluster (I48, I49).
//!
//! The alert for a broken declaration takes over a minute, so only a run with a *long ending* waits for it. Such a run
//! then loses a node (`node_loss`).

mod node_loss;
mod setup;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fabric::NodeId;
use fabric::model::{Name, VolumeRecord};
use parking_lot::Mutex;
use raft_store::command::Actor;
use raft_store::ledger::Ledger;
use raft_store::state::State;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use smartnode_api_types::ops::{self, Any, Call};
use smartnode_api_types::types::{ProtectionRuleKind, UpdateProtection};
use smartnode_daemon::Node;
use tokio::time::sleep;

use self::node_loss::NodeLoss;
use self::setup::{TENANTS, name};
use crate::actor::{Boot, HostId};
use crate::faults::Action;
use crate::invariants::declared_copies::{Shortage, ShortageAges, shortages};
use crate::invariants::rule_limits;
use crate::kernel::RunningMachine;
use crate::random;
use crate::software::budget::Budget;
use crate::software::database;
use crate::software::drains::Drains;
use crate::software::fake_host::SharedImages;
use crate::software::handles::{call_api, send_to_api};
use crate::software::history::is_full_replica;
use crate::software::roster::Roster;
use crate::volumes::VolumeStore;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two requests in the cluster.
const PAUSE_MS: Range<u64> = 300..2_000;
const COPIES: [u32; 6] = [0, 1, 1, 2, 2, 3];
const UNSET_CHANCE: f64 = 0.2;
/// A node is lost only after the usual fault-free phase.
const SETTLED_AFTER_US: u64 = 15_000_000;
/// Leaves time for the longest drain, and then for an alert.
const WAIT_MAX_US: u64 = 240_000_000;

pub fn owns(tenant: &Name) -> bool {
    TENANTS.contains(&tenant.as_str())
}

#[derive(Debug)]
enum Ending {
    AwaitingAlerts,
    Losing(NodeLoss),
    Done,
}

#[derive(Debug)]
struct Records {
    /// The newest state that any node has applied.
    state: State,
    now_us: u64,
    ending: Ending,
}

/// The protection workload. Clones share state.
#[derive(Debug, Clone)]
pub struct Protection {
    budget: Budget,
    roster: Roster,
    store: VolumeStore,
    /// Set for a long ending, since a prediction needs to know which nodes have an image.
    pub(super) images: Option<SharedImages>,
    records: Arc<Mutex<Records>>,
}

/// A request, and the name of its coverage counter.
fn random_request(state: &State, rng: &mut StdRng) -> Option<(&'static str, Call<Any>)> {
    let is_unset = rng.random_bool(UNSET_CHANCE);
    let update = match is_unset {
        true => UpdateProtection { inherit: vec![ProtectionRuleKind::Copies], ..UpdateProtection::default() },
        false => UpdateProtection { copies: COPIES.choose(rng).copied(), ..UpdateProtection::default() },
    };
    Some(match rng.random_range(0..10) {
        0 => ("protection-cluster-default", ops::SetClusterProtection::at().body(&update).erase()),
        1..4 => ("protection-tenant-default", ops::SetTenantProtection::at(TENANTS.choose(rng)?).body(&update).erase()),
        _ => {
            let tenants = state.tenants.keys().filter(|tenant| owns(tenant) || database::owns(tenant));
            let units: Vec<_> = tenants.flat_map(|tenant| state.units(tenant)).collect();
            let unit = units.choose(rng)?;
            let (tenant, unit) = (unit.tenant.as_str(), unit.to_string());
            match is_unset {
                true => ("protection-unset", ops::UnsetProtection::at(tenant, &unit).erase()),
                false => ("protection-declared", ops::SetProtection::at(tenant, &unit).body(&update).erase()),
            }
        }
    })
}

impl Protection {
    pub(super) fn new(has_long_ending: bool, budget: Budget, roster: Roster, store: VolumeStore) -> Self {
        let ending = if has_long_ending { Ending::AwaitingAlerts } else { Ending::Done };
        let records = Arc::new(Mutex::new(Records { state: State::default(), now_us: 0, ending }));
        Protection { budget, roster, store, images: has_long_ending.then(SharedImages::default), records }
    }

    /// Runs on one node until its daemon exits.
    pub(super) async fn run(&self, boot: &Boot, node: &Node, drains: &Drains) {
        let ledger = node.cluster().ledger();
        tokio::join!(self.check_new_states(boot, ledger), self.operate(boot, node), self.lead(boot, node, drains));
    }

    async fn operate(&self, boot: &Boot, node: &Node) {
        let (ledger, mut rng) = (node.cluster().ledger(), random::stream(boot.seed, "protection", &[]));
        loop {
            sleep(Duration::from_millis(rng.random_range(PAUSE_MS) * boot.host_count)).await;
            if boot.recorder.world_us() >= boot.calm_us || !self.budget.try_spend() {
                return;
            }
            let Some((situation, call)) = ledger.read(|state| random_request(state, &mut rng)) else { continue };
            let request = format!("{} {} {:?}", call.method(), call.target(), call.http_body());
            let result = send_to_api(node, call).await.map(drop).map_err(|failure| failure.refusal.code);
            boot.recorder.event(format_args!("protection request {request}: {result:?}"));
            if result.is_ok() {
                self.roster.record_coverage(situation);
            }
        }
    }

    /// Checks each ledger state once, on the first node that applies it.
    async fn check_new_states(&self, boot: &Boot, ledger: &Ledger) {
        let mut changes = ledger.changed();
        while changes.changed().await.is_ok() {
            let (state, mut records) = (ledger.read(State::clone), self.records.lock());
            if state.settings.index <= records.state.settings.index || !is_full_replica(ledger) {
                continue;
            }
            let before = std::mem::replace(&mut records.state, state.clone());
            let pairs = state.volumes.values().filter_map(|after| Some((before.volumes.get(&after.id)?, after)));
            let changed = pairs.filter(|(before, after)| before.revision != after.revision && !after.deleted);
            let violations = changed.filter_map(|(before, after)| self.check_change(&state, before, after));
            let violations = violations.chain(rule_limits::check_quota(&state, &name(TENANTS[0])));
            violations.for_each(|violation| boot.recorder.violation(&violation));
        }
    }

    fn check_change(&self, state: &State, before: &VolumeRecord, after: &VolumeRecord) -> Option<String> {
        if after.desired_copies > before.desired_copies && after.options.has_managed_copies {
            self.roster.record_coverage("rule-raised-copies");
            if rule_limits::free_quota_bytes(state, &after.tenant) < after.size_bytes {
                self.roster.record_coverage("rule-filled-quota");
            }
        } else if after.desired_copies < before.desired_copies && before.options.has_managed_copies {
            self.roster.record_coverage("rule-lowered-copies");
        }
        rule_limits::check_change(before, after, |volume| !self.store.good_nodes(state, volume).is_empty())
    }

    /// While this node is the leader, creates the resources, and checks the rules once the faults have stopped.
    async fn lead(&self, boot: &Boot, node: &Node, drains: &Drains) {
        let (ledger, mut ages) = (node.cluster().ledger(), ShortageAges::default());
        loop {
            sleep(POLL_INTERVAL).await;
            let now_us = boot.recorder.world_us();
            if ledger.status().leader != Some(ledger.node()) || matches!(self.records.lock().ending, Ending::Losing(_))
            {
                ages = ShortageAges::default();
                continue;
            }
            let next = ledger.read(|state| {
                let create = || setup::next_command(state).filter(|_| now_us < boot.calm_us && self.budget.try_spend());
                setup::shorten_interval(state).or_else(create)
            });
            if let Some(command) = next {
                let verb = command.verb();
                let result = ledger.write(Actor::system(ledger.node()), None, command).await.map(|done| done.index);
                boot.recorder.event(format_args!("protection {verb}: {result:?}"));
            }
            if now_us < boot.calm_us {
                continue;
            }
            if let Some(violation) = ages.check(self.shortages(node), now_us) {
                self.records.lock().ending = Ending::Done;
                return boot.recorder.violation(&violation);
            }
            let is_settled = now_us >= drains.running().end_us(boot.calm_us).max(boot.calm_us + SETTLED_AFTER_US);
            let is_waiting = matches!(self.records.lock().ending, Ending::AwaitingAlerts);
            if is_waiting && is_settled && !ages.has(Shortage::Unreported) && !ages.has(Shortage::CountTooLow) {
                if ages.has(Shortage::Reported) {
                    self.roster.record_coverage("protection-broken");
                } else if ledger.read(State::has_protection) {
                    self.roster.record_coverage("protection-holds");
                }
                self.lose_node(boot, node).await;
            }
        }
    }

    fn shortages(&self, node: &Node) -> BTreeSet<(String, Shortage)> {
        let alive: BTreeSet<NodeId> = node.cluster().membership().active().into_keys().collect();
        let lost = self.roster.lost_nodes();
        node.cluster().ledger().read(|state| {
            shortages(state, &alive, |volume| self.store.good_nodes(state, volume).difference(&lost).count())
        })
    }

    async fn lose_node(&self, boot: &Boot, node: &Node) {
        let report = match call_api(node, ops::ListClusterSurvival::at()).await {
            Ok(report) => report,
            Err(failure) => {
                return boot.recorder.event(format_args!("failed to get a prediction: {}", failure.refusal));
            }
        };
        for unit in &report.items {
            let (tenant, name, cost) = (&unit.tenant, &unit.name, &unit.node);
            boot.recorder.event(format_args!("prediction for {tenant}/{name}: {}; {}", cost.impact, cost.reason));
        }
        let (mut hosts, now_us) = (self.roster.others(boot.host), boot.recorder.world_us());
        hosts.push((boot.host, node.cluster().me()));
        let loss = node.cluster().ledger().read(|state| NodeLoss::plan(state, &report.items, &hosts, now_us));
        loss.iter().for_each(|_| self.roster.record_coverage("prediction-tested"));
        self.records.lock().ending = loss.map_or(Ending::Done, Ending::Losing);
    }

    pub(super) fn due_action(&self, now_us: u64) -> Option<Action> {
        let mut records = self.records.lock();
        records.now_us = now_us;
        if let Ending::Losing(loss) = &mut records.ending { loss.take_crash() } else { None }
    }

    pub(super) fn check_machines(&self, running: &[(HostId, RunningMachine)]) -> Option<String> {
        let Records { state, now_us, ending: Ending::Losing(loss) } = &mut *self.records.lock() else { return None };
        loss.check(state, running, *now_us)
    }

    /// The earliest time at which the run may end.
    pub(super) fn end_us(&self, calm_us: u64) -> u64 {
        match &self.records.lock().ending {
            Ending::AwaitingAlerts => calm_us + WAIT_MAX_US,
            Ending::Losing(loss) => loss.end_us(),
            Ending::Done => 0,
        }
    }
}
