//! Gathers the facts for decisions about services, and proposes the resulting steps to the ledger.
//!
//! Each service has one caretaker among the live voters and standbys, as each machine has. Services with nothing to do
//! cost nothing. While machines of a service are replaced, their owners are asked for their status twice a second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::ids::{Digest, MachineId, NodeId};
use fabric::limits::SWEEP;
use fabric::model::{Desired, MachineRecord, MachineState, MachineStatus, Name, RolloutState, ServiceRecord};
use fabric::rpc::Refusal;
use raft_store::codes;
use raft_store::command::{Command, ServiceAsk, ServiceStep, ServiceSteps};
use raft_store::limits::SET_ASIDE_LEVEL;
use raft_store::state::{Purpose, State};
use smartnode_machines::hosting::Hosting;
use smartnode_machines::observed::observe;
use smartnode_member::cluster::Cluster;
use smartnode_member::schedule::{Candidate, ImageRoom, obstacle};
use smartnode_settings::due;
use smartnode_traffic::context::Context;
use smartnode_traffic::door::rates::Rates;
use tokio::time::{Instant, sleep, sleep_until};

use super::metric::Told;
use super::scaling::{Burden, Load};
use super::{Condition, Facts, MachineFacts, Place, decide, every_node_count, judge, places};
use crate::caretaker::{self, driver::caretakers};

/// Pause between two rounds while machines come, go or are replaced.
const LOOK: Duration = Duration::from_millis(500);
/// Least pause between two rounds, however often the ledger changes.
const CALM: Duration = Duration::from_millis(100);

/// Tenant and name of a service.
type Key = (Name, Name);
/// A run of a machine: its id, its epoch and its start.
type Run = (MachineId, u64, Option<u64>);

/// Cares for services while this node is a voter or standby. Returns when the node stops.
pub async fn run(context: Arc<Context>) {
    let cluster = &context.cluster;
    let mut news = cluster.ledger.changed();
    let (mut memory, mut next) = (Memory::default(), Instant::now() + SWEEP);
    loop {
        tokio::select! {
            biased;
            () = cluster.shutdown.cancelled() => return,
            changed = news.changed() => if changed.is_err() { return },
            () = sleep_until(next) => {}
        }
        let is_busy = round(&context, &mut memory).await;
        next = Instant::now() + if is_busy { LOOK } else { SWEEP };
        tokio::select! {
            biased;
            () = cluster.shutdown.cancelled() => return,
            () = sleep(CALM) => {}
        }
    }
}

/// Earlier observations of this caretaker. A new caretaker starts without them, and so waits longer before it acts.
#[derive(Debug, Default)]
struct Memory {
    /// When each run was first seen ready.
    ready: BTreeMap<Run, Duration>,
    /// When each run was first seen.
    up: BTreeMap<Run, Duration>,
    /// The next run of each job, and the last run and revision from which it was computed.
    due: BTreeMap<Key, ((u64, u64), Option<u64>)>,
    loads: BTreeMap<Key, Usage>,
}

/// The load of a service, and the CPU time of its machines when it was last measured.
#[derive(Debug, Default)]
struct Usage {
    load: Load,
    at: Duration,
    /// CPU time of each machine, in microseconds.
    used: BTreeMap<MachineId, u64>,
}

/// A service with something to do.
struct Work {
    nodes: BTreeMap<NodeId, Place>,
    service: ServiceRecord,
    records: BTreeMap<MachineId, MachineRecord>,
    taken: BTreeSet<u32>,
    due_ms: Option<u64>,
    /// Whether the status of its machines is needed.
    is_watched: bool,
    /// Whether its load is to be measured.
    is_measured: bool,
}

/// One round over all services of this caretaker; true if one of them needs another round soon.
async fn round(context: &Context, memory: &mut Memory) -> bool {
    let Context { cluster, hosting, door, .. } = context;
    let caretakers = caretakers(cluster);
    if !caretakers.contains(&cluster.me) {
        *memory = Memory::default();
        return false;
    }
    let (now_ms, now) = (cluster.ledger.time().as_millis() as u64, cluster.clock.boottime());
    let (work, sets_aside) = cluster.ledger.read(|state| {
        memory.due.retain(|(tenant, name), _| state.service(tenant, name).is_some());
        memory.loads.retain(|(tenant, name), _| state.service(tenant, name).is_some());
        let mine = state.services.values().filter(|service| is_mine(service, cluster.me, &caretakers));
        let work: Vec<Work> = mine.filter_map(|service| work(state, service, memory, (now_ms, now))).collect();
        (work, state.settings.feature_level >= SET_ASIDE_LEVEL)
    });
    let asked = work.iter().filter(|work| work.is_watched || work.is_measured);
    let asked: Vec<MachineRecord> = asked.flat_map(|work| work.records.values().cloned()).collect();
    let statuses = if asked.is_empty() { BTreeMap::new() } else { observe(cluster, hosting, &asked).await.statuses };
    let (mut ready, mut up) = (BTreeMap::new(), BTreeMap::new());
    let mut is_busy = false;
    for work in work {
        is_busy |= work.is_watched;
        let mut machines = BTreeMap::new();
        for (id, record) in &work.records {
            let status = statuses.get(id);
            let condition = judge(record, status);
            let run = (*id, record.epoch, status.and_then(|status| status.started_ms));
            if condition == Condition::Ready {
                ready.insert(run, *memory.ready.get(&run).unwrap_or(&now));
            }
            if status.is_some_and(|status| status.state == MachineState::Running) {
                up.insert(run, *memory.up.get(&run).unwrap_or(&now));
            }
            let seen_for = |seen: &BTreeMap<Run, Duration>| now.saturating_sub(*seen.get(&run).unwrap_or(&now));
            let (ready_for, up_for) = (seen_for(&ready), seen_for(&up));
            let in_use = status.and_then(|status| status.details.in_use);
            let last_lines = last_lines(cluster, hosting, &work.service, (record, &condition)).await;
            let record = record.clone();
            machines.insert(*id, MachineFacts { record, condition, ready_for, up_for, in_use, last_lines });
        }
        let Work { service, taken, due_ms, is_measured, nodes, .. } = work;
        let (machines, taken) = (&machines, &taken);
        let blocked = &blocked_replacements(cluster, &service).into_keys().collect();
        let facts = Facts { service: &service, machines, taken, nodes: &nodes, blocked, due_ms, now_ms, sets_aside };
        let mut steps = decide(&facts);
        if is_measured {
            let usage = memory.loads.entry((service.tenant.clone(), service.name.clone())).or_default();
            let rates = door.told.all().unwrap_or_default();
            steps.extend(scale(usage, &service, machines, (&statuses, &rates), (now_ms, now)));
        }
        propose(cluster, service, steps).await;
    }
    (memory.ready, memory.up) = (ready, up);
    is_busy
}

/// The machines that an update must not stop now, according to the ledger, membership and gossip.
pub fn blocked_replacements(cluster: &Cluster, service: &ServiceRecord) -> BTreeMap<MachineId, Refusal> {
    if service.members.values().all(|member| member.template == service.template) {
        return BTreeMap::new();
    }
    let key = (MachineId::default(), service.tenant.clone(), service.name.clone());
    let replacement = MachineRecord::new(key, service.spec.machine.clone(), service.image, 0);
    let inventory = cluster.inventory(&replacement);
    let check = |node| {
        let node = inventory.get(&node)?;
        // The ledger accounts for capacity, and the image size is only an estimate.
        let node = Candidate { free: node.declared, image_room: ImageRoom::Enough, ..node.clone() };
        obstacle(&node, &replacement.spec).map(|reason| format!("is unavailable ({reason})"))
    };
    cluster.ledger.read(|state| state.blocked_replacements(service, &check))
}

/// Whether this node is the caretaker of a service.
fn is_mine(service: &ServiceRecord, me: NodeId, caretakers: &BTreeSet<NodeId>) -> bool {
    let Digest(hash) = Digest::of(format!("{}/{}", service.tenant, service.name).as_bytes());
    let mut place = MachineId::default();
    place.0.copy_from_slice(&hash[..16]);
    caretaker::caretaker(place, caretakers) == Some(me)
}

/// Gathers what a decision about a service needs; none if there is nothing to decide.
fn work(state: &State, service: &ServiceRecord, memory: &mut Memory, (now_ms, now): (u64, Duration)) -> Option<Work> {
    let key = (service.tenant.clone(), service.name.clone());
    let due_ms = match service.spec.job.is_some() {
        true => next_run(service, memory.due.entry(key.clone()).or_default()),
        false => None,
    };
    let is_due = due_ms.is_some_and(|due| due <= now_ms);
    let record = |id: &MachineId| Some((*id, state.machines.get(id)?.clone()));
    let records: BTreeMap<_, _> = service.members.keys().filter_map(record).collect();
    let wanted = match (&service.spec.job, service.spec.every_node) {
        // The number of a job's machines follows from its runs.
        (Some(_), _) => 0,
        (None, true) => every_node_count(state, service, now_ms),
        (None, false) => service.replicas() as usize,
    };
    let rolls = matches!(service.rollout.state, RolloutState::Running | RolloutState::RollingBack);
    let is_ineligible = |node| state.eligibility(node, &service.tenant, Purpose::Running).is_err();
    let changes = (records.len() != wanted && service.not_before_ms <= now_ms)
        || service.members.values().filter_map(|member| member.node).any(is_ineligible)
        || records.values().any(|record| record.desired == Desired::Deleted)
        || service.members.values().any(|member| member.leaving_ms.is_some());
    let runs = service.runs.iter().any(|run| run.ended_ms.is_none());
    let measured_at = memory.loads.get(&key).map_or(Duration::ZERO, |usage| usage.at);
    let is_measured =
        service.spec.scaling.is_some() && service.replicas() > 0 && now.saturating_sub(measured_at) >= SWEEP;
    if !(rolls || changes || runs || is_due || is_measured) {
        return None;
    }
    let (taken, nodes) = (state.taken_numbers(service), places(state, &service.tenant, now_ms));
    // The ledger knows whether the machine of a job has ended, so its owner is not asked.
    let is_watched = (rolls || changes) && service.spec.job.is_none();
    Some(Work { service: service.clone(), records, taken, due_ms, is_watched, is_measured, nodes })
}

/// When a job is due next. `known` caches the last answer.
fn next_run(service: &ServiceRecord, known: &mut ((u64, u64), Option<u64>)) -> Option<u64> {
    let job = service.spec.job.as_ref()?;
    let last = service.runs.last();
    if job.schedule.is_none() {
        return last.is_none().then_some(service.created_ms.min(service.rollout.since_ms));
    }
    // One run makes up for all that were missed while no caretaker could begin them.
    let after_ms = last.map_or(0, |last| last.due_ms.max(last.begun_ms)).max(service.rollout.since_ms);
    let question = (after_ms, service.revision);
    if known.0 != question {
        *known = (question, due::next_of(job, after_ms));
    }
    known.1
}

/// The last output of a machine's program. It is read only if the machine has ended in an open run of a job, or makes
/// an update fail.
async fn last_lines(
    cluster: &Cluster,
    hosting: &Hosting,
    service: &ServiceRecord,
    (record, condition): (&MachineRecord, &Condition),
) -> Vec<String> {
    let member = service.members.get(&record.id);
    let is_open = service.runs.iter().any(|it| member.is_some_and(|of| of.run == it.number) && it.ended_ms.is_none());
    let rolls = matches!(service.rollout.state, RolloutState::Running | RolloutState::RollingBack);
    let is_new = member.is_some_and(|member| member.template == service.template);
    let fails = rolls && is_new && condition.trouble().is_some();
    if !fails && (!is_open || record.ended.is_none()) {
        return Vec::new();
    }
    let mut statuses = observe(cluster, hosting, std::slice::from_ref(record)).await.statuses;
    let past = statuses.remove(&record.id).and_then(|status| status.details.past_runs.into_iter().next_back());
    past.map(|run| run.last_lines).unwrap_or_default()
}

/// Proposes a new number of machines if the load of a service asks for it.
fn scale(
    usage: &mut Usage,
    service: &ServiceRecord,
    machines: &BTreeMap<MachineId, MachineFacts>,
    (statuses, rates): (&BTreeMap<MachineId, MachineStatus>, &Rates),
    (now_ms, now): (u64, Duration),
) -> Option<ServiceStep> {
    let scaling = service.spec.follows()?;
    let passed = now.saturating_sub(usage.at).as_micros() as u64;
    let ready = machines.values().filter(|known| known.condition == Condition::Ready);
    let used: BTreeMap<MachineId, u64> =
        ready.filter_map(|known| Some((known.record.id, statuses.get(&known.record.id)?.cpu_micros))).collect();
    // Only machines that were there at the last measurement, and have not started since, can be compared.
    let both = used.iter().filter_map(|(id, now)| now.checked_sub(*usage.used.get(id)?));
    let (count, micros) = both.fold((0_u64, 0_u64), |(count, sum), used| (count + 1, sum.saturating_add(used)));
    (usage.at, usage.used) = (now, used);
    let guaranteed = u64::from(service.spec.machine.resources.cpu_millis);
    if count == 0 || passed == 0 {
        return None;
    }
    let percent = micros.saturating_mul(100_000) / (count * guaranteed.max(1)).saturating_mul(passed).max(1);
    let replicas = service.replicas();
    let full = |whole, each| Burden { whole, each, is_part: false };
    let mut burdens = vec![full(percent.saturating_mul(replicas.into()), scaling.cpu_percent.into())];
    if let Some(each) = scaling.requests_per_second {
        burdens.push(full(rates.of_machines(machines.keys()), u64::from(each) * 1_000));
    }
    if service.spec.sleeps() {
        // Clients reach this service only through front doors, so without requests its machines are not needed, even if
        // busy.
        match rates.of_machines(machines.keys()) {
            0 => burdens = vec![full(0, 1)],
            _ => burdens.push(full(1, 1)),
        }
    }
    if let Some(metric) = &service.spec.options.metric {
        let records = machines.values().map(|known| &known.record);
        burdens.push(Told::of(service, records, statuses).burden(metric));
    }
    let calm = Duration::from_millis(now_ms.saturating_sub(service.scaled_ms));
    let replicas = usage.load.follow(&scaling, now, calm, (replicas, &burdens))?;
    Some(ServiceStep::Scale { replicas })
}

async fn propose(cluster: &Cluster, service: ServiceRecord, steps: Vec<ServiceStep>) {
    if steps.is_empty() {
        return;
    }
    let ask = Box::new(ServiceAsk::Tend(ServiceSteps { after: service.steps, steps }));
    let command = Command::Service { tenant: service.tenant, name: service.name.clone(), ask };
    match cluster.submit(command).await {
        Ok(_) => {}
        // Another caretaker was quicker, or the service has been changed: the next look decides anew.
        Err(refusal) if refusal.code == codes::REVISION || refusal.code == codes::NOT_FOUND => {}
        Err(refusal) => tracing::debug!(service = %service.name, reason = %refusal, "its machines wait"),
    }
}
