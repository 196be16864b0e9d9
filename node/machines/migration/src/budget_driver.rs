//! Gathers the inputs of budget decisions and proposes their steps. Voters do this for workers, which have no service
//! records.

use fabric::model::{Desired, MachineRecord, Role, ServiceRecord};
use fabric::{Code, MachineId, Peer, Refusal, RpcKind, wire};
use futures_util::future::BoxFuture;
use raft_store::command::{Command, ServiceCommand, ServiceSteps};
use raft_store::state::State;
use smartnode_cluster::{Starting, decode_message, require_started};

use crate::budget::EvictionStatusV1::{Blocked, Failed, Gone, Proceed};
use crate::budget::{EvictionRequestV1, EvictionStatusV1, Facts, StageV1, decide, has_budget, is_running_job};
use crate::destination::{self, PlannedUsage};
use crate::migrator::Migrator;

/// Advances the eviction of one of the sender's machines.
pub(crate) const ADVANCE_EVICTION: RpcKind = 660;

/// A service with a replica among the moving machines.
struct AffectedService {
    service: ServiceRecord,
    machines: Vec<MachineRecord>,
    free_number: u32,
}

struct Snapshot {
    record: MachineRecord,
    group: Vec<MachineId>,
    services: Vec<AffectedService>,
    /// The status, if it does not depend on a budget.
    verdict: Option<EvictionStatusV1>,
}

pub(crate) fn advance(
    migrator: &Migrator,
    request: EvictionRequestV1,
) -> BoxFuture<'_, Result<EvictionStatusV1, Refusal>> {
    Box::pin(async move {
        let cluster = &migrator.cluster;
        if cluster.role() == Role::Voter {
            advance_on_voter(migrator, &request).await
        } else {
            cluster.call_voters(ADVANCE_EVICTION, wire::encode(&request)).await
        }
    })
}

pub(crate) async fn serve(starting: Starting<Migrator>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let migrator = require_started(&starting)?;
    if migrator.cluster.role() != Role::Voter {
        return Err(Refusal::new(Code::NotReady, "this node is not a voter"));
    }
    // The sender can evict machines only from its own node, and cannot choose their destination.
    let request = EvictionRequestV1 { from: peer.id, to: None, ..decode_message(&body)? };
    Ok(wire::encode(&advance(&migrator, request).await?))
}

async fn advance_on_voter(migrator: &Migrator, request: &EvictionRequestV1) -> Result<EvictionStatusV1, Refusal> {
    let cluster = &migrator.cluster;
    cluster.ledger().linearizable().await?;
    let Some(Snapshot { record, group, services, verdict }) = cluster.ledger().read(|state| snapshot(state, request))
    else {
        return Ok(Gone);
    };
    let machines: Vec<MachineRecord> = services.iter().flat_map(|it| it.machines.iter().cloned()).collect();
    let statuses = migrator.agent.observe(&machines).await.statuses;
    let destination = match request.stage {
        StageV1::Prepare
            if !cluster.membership().active().contains_key(&request.from) && request.from != cluster.me() =>
        {
            Err(Refusal::new(Code::Unreachable, format!("{} is down", cluster.node_name(request.from))))
        }
        StageV1::Prepare => destination::choose(cluster, &record, request.from, request.to, &PlannedUsage::default()),
        _ => Ok(request.from),
    };
    let now_ms = cluster.ledger().confirmed_time().as_millis() as u64;
    let mut decisions = Vec::new();
    for AffectedService { service, machines, free_number } in &services {
        let (group, statuses, destination, free_number) = (&group[..], &statuses, &destination, *free_number);
        let facts = Facts { request, service, machines, group, statuses, destination, free_number, now_ms };
        let mut decision = decide(&facts);
        // At a full quota, a tenant's replacements take turns.
        let adds = decision.steps.iter().any(|step| matches!(step, raft_store::command::ServiceStep::Add { .. }));
        let was_refused = matches!(decision.status, Failed(_)) && service.wait_reason.is_some();
        if (adds || was_refused) && cluster.ledger().read(|state| state.has_surge(&service.tenant)) {
            let cause = format!("the quota of tenant {} allows one replacement at a time", service.tenant);
            decision = facts.release(EvictionStatusV1::Pending(cause));
        }
        decisions.push((decision, facts));
    }
    let status = verdict.or_else(|| decisions.iter().map(|(it, _)| &it.status).min().cloned()).unwrap_or(Proceed);
    for (decision, facts) in decisions {
        // A group holds all of its budgets or none, so two groups cannot wait for each other.
        let steps = if matches!(status, Blocked(_) | Failed(_) | Gone) { facts.release(Gone) } else { decision }.steps;
        if !steps.is_empty() {
            let ServiceRecord { tenant, name, step_count, .. } = facts.service;
            let command = Box::new(ServiceCommand::Reconcile(ServiceSteps { expected_step_count: *step_count, steps }));
            cluster.submit(Command::Service { tenant: tenant.clone(), name: name.clone(), command }).await?;
        }
    }
    match (status, destination) {
        (Failed(cause), Err(refusal)) => Err(Refusal { hint: refusal.hint, ..Refusal::new(Code::NoNode, cause) }),
        (status, _) => Ok(status),
    }
}

fn snapshot(state: &State, request: &EvictionRequestV1) -> Option<Snapshot> {
    let record = state.machines.get(&request.machine)?;
    let group = state.migration_group(record);
    let mut services: Vec<AffectedService> = Vec::new();
    for service in group.machines().iter().filter_map(|machine| state.service_of(machine.id)) {
        if has_budget(service) && services.iter().all(|known| known.service.name != service.name) {
            let taken = state.taken_replica_numbers(service);
            services.push(AffectedService {
                service: service.clone(),
                machines: service.members.keys().filter_map(|id| state.machines.get(id).cloned()).collect(),
                free_number: (1..u32::MAX).find(|number| !taken.contains(number))?,
            });
        }
    }
    let is_before_move = matches!(request.stage, StageV1::Prepare | StageV1::Stay);
    let has_left = is_before_move && record.placement.is_none_or(|at| at.node != request.from);
    let verdict = if has_left || record.desired == Desired::Deleted {
        Some(Gone)
    } else {
        group.machines().iter().filter(|_| is_before_move).find_map(|it| wait_reason(state, it, request)).map(Blocked)
    };
    Some(Snapshot { record: record.clone(), group: group.ids(), services, verdict })
}

/// Describes a machine that will end without being moved.
fn wait_reason(state: &State, machine: &MachineRecord, request: &EvictionRequestV1) -> Option<String> {
    let (service, MachineRecord { tenant, name, .. }) = (state.service_of(machine.id)?, machine);
    if is_running_job(state, machine) && !request.interrupt_jobs {
        return Some(format!("job {tenant}/{} is still running (see --job-timeout)", service.name));
    }
    let is_stray = service.spec.every_node && state.nodes.get(&request.from)?.draining;
    let is_retired = service.members.get(&machine.id)?.drain_start_ms.is_some();
    ((is_stray || is_retired) && machine.desired == Desired::Running)
        .then(|| format!("{tenant}/{name} is finishing its requests"))
}
