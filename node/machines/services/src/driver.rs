//! Gathers the inputs for service decisions and proposes the resulting steps to the ledger.
//!
//! Like machines, services are each assigned to one live voter or standby. Services with no pending work cost nothing.
//! During a rollout, the owners of the machines are polled twice a second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::limits::SWEEP_INTERVAL;
use fabric::model::{Desired, MachineRecord, MachineState, MachineStatus, RolloutState, ServiceRecord};
use fabric::{Code, Digest, MachineId, NodeId, Refusal};
use raft_store::command::{Command, ServiceCommand, ServiceStep, ServiceSteps};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use raft_store::state::{Purpose, State, Topic};
use smartnode_agent::{Agent, ErrorRate};
use smartnode_cluster::Cluster;
use smartnode_ingress::Rates;
use smartnode_scheduler::{Candidate, ImageFit, inventory, rejection_reason, rescheduler_of, reschedulers};
use smartnode_settings::cron;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::agenda::{Agenda, Pass, Revisit, ServiceKey};
use crate::decide::{
    Condition, Facts, MachineFacts, NodeFacts, condition_of, decide, deleting_numbers, every_node_count, node_facts,
};
use crate::handle::ServiceController;
use crate::metric::MetricTotal;
use crate::scaling::{Autoscaler, LoadSample};

/// Interval between passes while machines are being added, removed or replaced.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between passes, however often the ledger changes.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The same two intervals during a quick update. See [`is_quick_update`].
const QUICK_INTERVAL: Duration = Duration::from_millis(40);
/// How long after its start an update counts as quick.
const QUICK_UPDATE_MS: u64 = 3_000;
/// Passes that poll more machines than this keep the usual intervals.
const QUICK_MACHINES_MAX: usize = 32;
/// Number of output lines saved for a job run that times out.
const LOG_TAIL_LINES: u32 = 20;
/// Proposals in flight. Concurrent writes share their disk syncs.
const PROPOSALS_MAX: usize = 32;
/// The topics that decide which nodes may run a service.
const NODE_TOPICS: [Topic; 4] = [Topic::Images, Topic::Nodes, Topic::Tenants, Topic::Settings];

/// One run of a machine: id, epoch and start time.
type RunKey = (MachineId, u64, Option<u64>);

/// Reconciles services while this node is a voter or standby. Returns when the node stops.
pub(crate) async fn run(controller: Arc<ServiceController>) {
    let cluster = &controller.cluster;
    let mut changes = cluster.ledger().watch(&[&[Topic::Services, Topic::Replicas][..], &NODE_TOPICS[..]].concat());
    let (mut history, mut next) = (History::default(), Instant::now() + POLL_INTERVAL);
    let mut next_sweep = next;
    loop {
        tokio::select! {
            biased;
            () = cluster.shutdown().cancelled() => return,
            changed = changes.changed() => if changed.is_err() { return },
            () = sleep_until(next) => {}
        }
        let is_sweep = Instant::now() >= next_sweep;
        let is_busy = reconcile(&controller, &mut history, is_sweep).await;
        if is_sweep {
            next_sweep = Instant::now() + SWEEP_INTERVAL;
        }
        let (poll, pause) =
            if history.is_quick { (QUICK_INTERVAL, QUICK_INTERVAL) } else { (POLL_INTERVAL, MIN_INTERVAL) };
        next = if is_busy { next_sweep.min(Instant::now() + poll) } else { next_sweep };
        if cluster.unless_shutdown(sleep(pause)).await.is_none() {
            return;
        }
    }
}

/// Whether an update has just started and has no monitoring period, so that polling would be most of its duration.
fn is_quick_update(service: &ServiceRecord, now_ms: u64) -> bool {
    service.rollout.state == RolloutState::Running
        && service.spec.update.monitor_ms == 0
        && now_ms.abs_diff(service.rollout.since_ms) < QUICK_UPDATE_MS
}

/// Observations from earlier reconcile passes. They are only in memory, so monitoring periods restart when another node
/// takes over a service.
#[derive(Debug, Default)]
struct History {
    agenda: Agenda,
    /// When each run was first seen ready.
    ready_since: BTreeMap<RunKey, Duration>,
    /// When each run was first seen.
    up_since: BTreeMap<RunKey, Duration>,
    /// Caches each job's next due time, together with the inputs that it was computed from: the time of the last run
    /// and the service's revision.
    due_cache: BTreeMap<ServiceKey, ((u64, u64), Option<u64>)>,
    scaling: BTreeMap<ServiceKey, ScalingState>,
    /// Whether the last pass polled only a few machines, and had a quick update.
    is_quick: bool,
}

/// A service's autoscaler, and the CPU time of its machines at the last measurement.
#[derive(Debug, Default)]
struct ScalingState {
    autoscaler: Autoscaler,
    measured_at: Duration,
    cpu_micros: BTreeMap<MachineId, u64>,
}

/// A service that needs reconciling.
struct WorkItem {
    nodes: BTreeMap<NodeId, NodeFacts>,
    service: ServiceRecord,
    records: BTreeMap<MachineId, MachineRecord>,
    used_numbers: BTreeSet<u32>,
    deleting: BTreeSet<u32>,
    due_ms: Option<u64>,
    needs_status: bool,
    needs_load: bool,
}

/// Runs one pass over the services assigned to this node. Returns true if another pass is needed soon.
async fn reconcile(controller: &ServiceController, history: &mut History, is_sweep: bool) -> bool {
    let ServiceController { cluster, agent, .. } = controller;
    let controllers = reschedulers(cluster);
    if !controllers.contains(&cluster.me()) {
        *history = History::default();
        return false;
    }
    let (now_ms, now) = (cluster.ledger().confirmed_time().as_millis() as u64, cluster.clock().boottime());
    let pass = Pass { controllers, nodes_revision: cluster.ledger().revision(&NODE_TOPICS), is_sweep, now_ms };
    let (work, level) = cluster
        .ledger()
        .read(|state| (find_work(state, cluster.me(), history, &pass, now), state.settings.feature_level));
    let polled = work.iter().filter(|work| work.needs_status || work.needs_load);
    let polled: Vec<MachineRecord> = polled.flat_map(|work| work.records.values().cloned()).collect();
    history.is_quick =
        polled.len() <= QUICK_MACHINES_MAX && work.iter().any(|work| is_quick_update(&work.service, now_ms));
    let statuses = if polled.is_empty() { BTreeMap::new() } else { agent.observe(&polled).await.statuses };
    let (mut ready, mut up) = (BTreeMap::new(), BTreeMap::new());
    let (mut is_busy, mut proposals) = (false, JoinSet::new());
    for work in work {
        is_busy |= work.needs_status;
        let mut machines = BTreeMap::new();
        let overflowed = cluster.ledger().read(|state| state.overflowed_machines(&work.service));
        for (id, record) in &work.records {
            let status = statuses.get(id);
            let condition = if overflowed.contains(id) { Condition::Ready } else { condition_of(record, status) };
            let run = (*id, record.epoch, status.and_then(|status| status.started_ms));
            if condition == Condition::Ready {
                ready.insert(run, *history.ready_since.get(&run).unwrap_or(&now));
            }
            if status.is_some_and(|it| it.state == MachineState::Running && it.requested_restarts >= record.restarts) {
                up.insert(run, *history.up_since.get(&run).unwrap_or(&now));
            }
            let elapsed = |since: &BTreeMap<RunKey, Duration>| now.saturating_sub(*since.get(&run).unwrap_or(&now));
            let (ready_for, up_for) = (elapsed(&ready), elapsed(&up));
            let in_use = status.and_then(|status| status.details.in_use);
            let last_lines = fetch_last_lines(agent, &work.service, (record, &condition), now_ms).await;
            let record = record.clone();
            machines.insert(*id, MachineFacts { record, condition, ready_for, up_for, in_use, last_lines });
        }
        let WorkItem { service, used_numbers, deleting, due_ms, needs_load, nodes, .. } = work;
        let facts = Facts {
            service: &service,
            machines: &machines,
            used_numbers: &used_numbers,
            deleting_numbers: &deleting,
            nodes: &nodes,
            blocked: &blocked_replacements(cluster, &service).into_keys().collect(),
            error_rate: update_error_rate(agent, &service),
            awaits_responses: awaits_responses(agent, &service),
            due_ms,
            now_ms,
            can_keep_numbers: level >= SAFE_DEFAULTS_LEVEL,
        };
        let mut steps = decide(&facts);
        if needs_load {
            let usage = history.scaling.entry((service.tenant.clone(), service.name.clone())).or_default();
            let rates = controller.rates.total();
            steps.extend(autoscale(usage, &service, &machines, (&statuses, &rates), (now_ms, now)));
        }
        enqueue(&mut proposals, cluster, service, steps).await;
    }
    while proposals.join_next().await.is_some() {}
    (history.ready_since, history.up_since) = (ready, up);
    is_busy
}

/// Compares the version of a running update with the last good one.
fn update_error_rate(agent: &Agent, service: &ServiceRecord) -> ErrorRate {
    match service.last_good_template {
        Some(good) if service.rollout.state == RolloutState::Running => agent.local_error_rate(service, good),
        _ => ErrorRate::Normal,
    }
}

fn awaits_responses(agent: &Agent, service: &ServiceRecord) -> bool {
    service.rollout.state == RolloutState::Running
        && service.last_good_template.is_some_and(|good| agent.awaits_responses(service, good))
}

/// Visits the services that are due, and schedules their next visits.
fn find_work(state: &State, me: NodeId, history: &mut History, pass: &Pass, now: Duration) -> Vec<WorkItem> {
    let mut work = Vec::new();
    for key in history.agenda.due(state, pass) {
        let Some(service) = state.services.get(&key).filter(|it| is_assigned(it, me, &pass.controllers)) else {
            history.due_cache.remove(&key);
            history.scaling.remove(&key);
            history.agenda.schedule(&key, Revisit::default());
            continue;
        };
        let item = gather_work(state, service, history, (pass.now_ms, now));
        let mut times = vec![service.not_before_ms];
        times.extend(history.due_cache.get_mut(&key).and_then(|cache| next_due_ms(service, cache)));
        if service.spec.every_node {
            times.extend(state.nodes.values().filter_map(|node| node.absent_until_ms));
        }
        let revisit = Revisit {
            every_pass: item.as_ref().is_some_and(|item| item.needs_status),
            every_sweep: item.is_some() || (service.spec.scaling.is_some() && service.replicas() > 0),
            on_node_change: service.spec.every_node || service.members.values().any(|member| member.node.is_some()),
            at_ms: times.into_iter().filter(|at_ms| *at_ms > pass.now_ms).min(),
        };
        history.agenda.schedule(&key, revisit);
        work.extend(item);
    }
    work
}

/// The machines that an update must not stop yet because their replacements cannot be placed, each with the reason.
pub(crate) fn blocked_replacements(cluster: &Cluster, service: &ServiceRecord) -> BTreeMap<MachineId, Refusal> {
    if service.members.values().all(|member| member.template == service.template) {
        return BTreeMap::new();
    }
    let key = (MachineId::default(), service.tenant.clone(), service.name.clone());
    let replacement = MachineRecord::new(key, service.spec.machine.clone(), service.image, 0);
    let inventory = inventory(cluster, &replacement);
    let check = |node| {
        let node = inventory.get(&node)?;
        // Ignore free capacity, which the ledger checks itself, and the image size, which is only an estimate.
        let node = Candidate { free: node.capacity, image_fit: ImageFit::Enough, ..node.clone() };
        rejection_reason(&node, &replacement.spec).map(|reason| format!("is unavailable ({reason})"))
    };
    cluster.ledger().read(|state| state.blocked_replacements(service, &check))
}

/// Whether this node is responsible for a service.
pub(crate) fn is_assigned(service: &ServiceRecord, me: NodeId, controllers: &BTreeSet<NodeId>) -> bool {
    let Digest(hash) = Digest::of(format!("{}/{}", service.tenant, service.name).as_bytes());
    let mut key = MachineId::default();
    key.0.copy_from_slice(&hash[..16]);
    rescheduler_of(key, controllers) == Some(me)
}

/// Gathers the inputs for a decision about a service, or `None` if there is nothing to decide.
fn gather_work(
    state: &State,
    service: &ServiceRecord,
    history: &mut History,
    (now_ms, now): (u64, Duration),
) -> Option<WorkItem> {
    let key = (service.tenant.clone(), service.name.clone());
    let due_ms = match service.spec.job.is_some() {
        true => next_due_ms(service, history.due_cache.entry(key.clone()).or_default()),
        false => None,
    };
    let is_due = due_ms.is_some_and(|due| due <= now_ms);
    let record = |id: &MachineId| Some((*id, state.machines.get(id)?.clone()));
    let records: BTreeMap<_, _> = service.members.keys().filter_map(record).collect();
    let desired = match (&service.spec.job, service.spec.every_node) {
        // The number of a job's machines follows from its runs.
        (Some(_), _) => 0,
        (None, true) => every_node_count(state, service, now_ms),
        (None, false) => service.replicas() as usize,
    };
    let is_rolling = matches!(service.rollout.state, RolloutState::Running | RolloutState::RollingBack);
    let is_ineligible = |node| !state.is_service_node(service, node, Purpose::Running);
    let is_idle = service.options.stopped && service.options.surge.is_none();
    if is_idle && !service.members.values().filter_map(|member| member.node).any(is_ineligible) {
        return None;
    }
    let is_changing = (records.len() != desired && service.not_before_ms <= now_ms)
        || service.members.values().filter_map(|member| member.node).any(is_ineligible)
        || records.values().any(|record| record.desired == Desired::Deleted)
        || service.options.surge.is_some()
        || !service.options.evictions.is_empty()
        || service.members.values().any(|member| member.drain_start_ms.is_some());
    let has_open_run = service.runs.iter().any(|run| run.ended_ms.is_none());
    let measured_at = history.scaling.get(&key).map_or(Duration::ZERO, |usage| usage.measured_at);
    let needs_load =
        service.spec.scaling.is_some() && service.replicas() > 0 && now.saturating_sub(measured_at) >= SWEEP_INTERVAL;
    if !(is_rolling || is_changing || has_open_run || is_due || needs_load) {
        return None;
    }
    let (used_numbers, nodes) = (state.taken_replica_numbers(service), node_facts(state, service, now_ms));
    // The ledger records when a job's machine exits, so its owner is not polled.
    let needs_status = (is_rolling || is_changing) && service.spec.job.is_none();
    let deleting = deleting_numbers(state, service, &used_numbers);
    Some(WorkItem {
        service: service.clone(),
        records,
        used_numbers,
        deleting,
        due_ms,
        needs_status,
        needs_load,
        nodes,
    })
}

/// When a job is due next. `cache` holds the previous result.
fn next_due_ms(service: &ServiceRecord, cache: &mut ((u64, u64), Option<u64>)) -> Option<u64> {
    let job = service.spec.job.as_ref()?;
    let last = service.runs.last();
    if job.schedule.is_none() {
        return last.is_none().then_some(service.created_ms.min(service.rollout.since_ms));
    }
    // A single run makes up for all runs missed while no controller was available.
    let after_ms = last.map_or(0, |last| last.due_ms.max(last.started_ms)).max(service.rollout.since_ms);
    let key = (after_ms, service.revision);
    if cache.0 != key {
        *cache = (key, cron::next_run_ms(job, after_ms));
    }
    cache.1
}

/// Fetches a machine's last lines of output if its job run is ending or it is causing an update to fail. Otherwise
/// returns no lines.
async fn fetch_last_lines(
    agent: &Agent,
    service: &ServiceRecord,
    (record, condition): (&MachineRecord, &Condition),
    now_ms: u64,
) -> Vec<String> {
    let member = service.members.get(&record.id);
    let run =
        service.runs.iter().find(|it| member.is_some_and(|of| of.run_number == it.number) && it.ended_ms.is_none());
    let deadline_ms = service.spec.job.as_ref().and_then(|job| job.deadline_ms);
    if run.zip(deadline_ms).is_some_and(|(run, deadline_ms)| run.started_ms.saturating_add(deadline_ms) <= now_ms) {
        return agent.log_tail(record, LOG_TAIL_LINES).await;
    }
    let is_rolling = matches!(service.rollout.state, RolloutState::Running | RolloutState::RollingBack);
    let is_new = member.is_some_and(|member| member.template == service.template);
    let fails = is_rolling && is_new && condition.problem().is_some();
    if !fails && (run.is_none() || record.exit_code.is_none()) {
        return Vec::new();
    }
    let mut statuses = agent.observe(std::slice::from_ref(record)).await.statuses;
    let past = statuses.remove(&record.id).and_then(|status| status.details.past_runs.into_iter().next_back());
    past.map(|run| run.last_lines).unwrap_or_default()
}

/// Proposes a new replica count if the service's load requires one.
fn autoscale(
    usage: &mut ScalingState,
    service: &ServiceRecord,
    machines: &BTreeMap<MachineId, MachineFacts>,
    (statuses, rates): (&BTreeMap<MachineId, MachineStatus>, &Rates),
    (now_ms, now): (u64, Duration),
) -> Option<ServiceStep> {
    let scaling = service.spec.effective_scaling()?;
    let elapsed = now.saturating_sub(usage.measured_at).as_micros() as u64;
    let ready = machines.values().filter(|machine| machine.condition == Condition::Ready);
    let used: BTreeMap<MachineId, u64> =
        ready.filter_map(|machine| Some((machine.record.id, statuses.get(&machine.record.id)?.cpu_micros))).collect();
    // Only machines that existed at the last measurement and have not restarted since can be compared.
    let deltas = used.iter().filter_map(|(id, now)| now.checked_sub(*usage.cpu_micros.get(id)?));
    let (count, micros) = deltas.fold((0_u64, 0_u64), |(count, sum), used| (count + 1, sum.saturating_add(used)));
    (usage.measured_at, usage.cpu_micros) = (now, used);
    let guaranteed = u64::from(service.spec.machine.resources.cpu_millis);
    if count == 0 || elapsed == 0 {
        return None;
    }
    let percent = micros.saturating_mul(100_000) / (count * guaranteed.max(1)).saturating_mul(elapsed).max(1);
    let replicas = service.replicas();
    let sample = |total, target| LoadSample { total, target, is_partial: false };
    let mut samples = vec![sample(percent.saturating_mul(replicas.into()), scaling.cpu_percent.into())];
    if let Some(target) = scaling.requests_per_second {
        samples.push(sample(rates.total_for_machines(machines.keys()), u64::from(target) * 1_000));
    }
    if service.spec.scales_to_zero() {
        // A scale-to-zero service is reached only through the ingress. Without requests it needs no machines, whatever
        // their CPU usage; with any, it needs at least one.
        match rates.total_for_machines(machines.keys()) {
            0 => samples = vec![sample(0, 1)],
            _ => samples.push(sample(1, 1)),
        }
    }
    if let Some(metric) = &service.spec.options.metric {
        let records = machines.values().map(|machine| &machine.record);
        samples.push(MetricTotal::from_statuses(service, records, statuses).load_sample(metric));
    }
    let since_change = Duration::from_millis(now_ms.saturating_sub(service.scaled_ms));
    let replicas = usage.autoscaler.update(&scaling, now, since_change, (replicas, &samples))?;
    Some(ServiceStep::Scale { replicas })
}

/// Starts a proposal. Waits for the steps of an update, since the next update depends on the capacity that they leave.
async fn enqueue(proposals: &mut JoinSet<()>, cluster: &Cluster, service: ServiceRecord, steps: Vec<ServiceStep>) {
    if steps.is_empty() {
        return;
    }
    let is_update = service.members.values().any(|member| member.template != service.template);
    proposals.spawn(propose(cluster.clone(), service, steps));
    let limit = if is_update { 1 } else { PROPOSALS_MAX };
    while proposals.len() >= limit {
        proposals.join_next().await;
    }
}

async fn propose(cluster: Cluster, service: ServiceRecord, steps: Vec<ServiceStep>) {
    let action = Box::new(ServiceCommand::Reconcile(ServiceSteps { expected_step_count: service.step_count, steps }));
    let command = Command::Service { tenant: service.tenant, name: service.name.clone(), command: action };
    match cluster.submit(command).await {
        Ok(_) => {}
        // Another controller was faster, or the service changed. The next pass decides again.
        Err(refusal) if refusal.code == Code::Revision || refusal.code == Code::NotFound => {}
        Err(refusal) => tracing::debug!(service = %service.name, reason = %refusal, "failed to reconcile service"),
    }
}
