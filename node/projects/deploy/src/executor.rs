//! Executes project and app deployments, and resumes those whose executor is gone.
//!
//! The node that receives a request is its first executor. A supervising voter or standby polls that node and takes
//! over with a new fencing token if it no longer runs the deployment. This is safe even if the old executor is alive,
//! because the ledger refuses writes with an outdated token.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{AccessRole, Name};
use fabric::{Code, MachineId, OperationId, Refusal, TokenId};
use raft_store::command::{
    Actor, Command, DeployAction, DeployCommand, DeploymentKey, DeploymentResult, FencingToken, NewDeploymentRequest,
};
use raft_store::ledger::LedgerError;
use raft_store::state::{
    DEPLOYMENT_BYTES_MAX, DeploymentRecord, DeploymentRequest as StoredRequest, MONITOR_KIND, NOTES_BYTES_MAX,
};
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::RegistryLogin;
use smartnode_cluster::{OperationRequestV1, Progress, find_operation_on};
use smartnode_scheduler::{rescheduler_of, reschedulers};
use tokio::time::sleep;

use crate::client::{DeployJob, is_transient};
use crate::deployer::Deployer;
use crate::encoding::{pack, unpack};
use crate::node_context::NodeDeployContext;
use crate::request::{DeploymentRequest, PreparedDeployment};
use crate::stored_view::stored_view;

/// Maximum bytes of a deployment's payload per ledger command.
const PART_BYTES: usize = 200 << 10;
/// How often a supervisor polls the executor, and the executor rechecks its fencing token and the caller's API token.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for polling an executor.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// A supervisor takes over after this many consecutive failed polls.
const FAILED_POLLS_MAX: u32 = 2;

/// A deployment request and the caller on whose behalf it runs.
#[derive(Debug, Serialize, Deserialize)]
struct Task {
    #[serde(rename = "order")]
    request: DeploymentRequest,
    #[serde(rename = "patience_ms")]
    timeout_ms: u64,
    subject: String,
    /// The caller's tenant, or `None` for an operator.
    tenant: Option<Name>,
    role: String,
    token: Option<TokenId>,
    from: Option<std::net::IpAddr>,
}

impl Task {
    fn caller(&self) -> Result<Caller> {
        let role =
            self.role.parse::<AccessRole>().map_err(|_| Failure::internal("unknown role in the deployment record"))?;
        let rights = self.tenant.clone().map_or(Rights::Operator, Rights::Tenant);
        Ok(Caller { role, token: self.token, client_ip: self.from, ..Caller::new(self.subject.clone(), rights) })
    }
}

/// Everything that an executor needs to run a deployment.
struct Execution {
    key: DeploymentKey,
    fence: FencingToken,
    task: Vec<u8>,
    spec: Vec<u8>,
    completed_steps: BTreeSet<String>,
    logins: BTreeMap<String, RegistryLogin>,
}

/// Names the running deployment of a project that a new request cancels.
fn superseded_note(record: &DeploymentRecord) -> Option<String> {
    let running = record.running().filter(|request| request.kind == "up")?;
    let version = record.versions.iter().find(|version| version.number == running.version)?;
    Some(format!("warning: cancelled the running deployment of version {} by {}", version.number, version.created_by))
}

pub(crate) fn deploy_command(key: &DeploymentKey, action: DeployAction) -> Command {
    Command::Deploy(Box::new(DeployCommand { key: key.clone(), action }))
}

impl Deployer {
    /// Records a deployment in the ledger and starts it. `existing` is the record that the plan was based on.
    pub(crate) async fn start_deployment(
        &self,
        write: &Write,
        (key, existing): (DeploymentKey, Option<&DeploymentRecord>),
        prepared: PreparedDeployment,
        timeout: Duration,
    ) -> Result<OperationView> {
        let (PreparedDeployment { kind, request, version, spec, logins, .. }, caller) = (prepared, &write.caller);
        let removes = matches!(request, DeploymentRequest::Down(_));
        let (subject, role, token) = (caller.subject.clone(), caller.role.to_string(), caller.token);
        let (tenant, timeout_ms) = (self.requests.actor(caller)?.tenant, timeout.as_millis() as u64);
        // A task cannot mark an address as unverified.
        let from = caller.client_ip.filter(|_| !caller.is_ip_unverified);
        let task = pack(&Task { request, timeout_ms, subject, tenant, role, token, from });
        self.requests.check_operation_limit(caller)?;
        let id = self.deployment_operation_id(write, &key).unwrap_or_else(|| self.requests.operations().new_id());
        // Register the operation first: the supervisor polls for it as soon as the ledger has the deployment.
        let progress = self.requests.operations().begin_with_id(id, kind, key.tenant.clone(), &key.name)?;
        let is_new = existing.is_none_or(|existing| existing.versions.last().is_none_or(|last| last.number != version));
        let content = [&task[..], if is_new { &spec } else { &[] }].concat();
        let bytes = content.len() as u32;
        let task_bytes = task.len() as u32;
        let revision = existing.map_or(0, |existing| existing.revision);
        let rest = self.stage_payload(write, &key, id, content).await?;
        let new = NewDeploymentRequest {
            id,
            kind: kind.to_owned(),
            version,
            is_removal: removes,
            content_tail: rest,
            content_bytes: bytes,
            task_bytes,
            revision,
        };
        self.requests
            .write(&Write { idempotency: None, ..write.clone() }, deploy_command(&key, DeployAction::Begin(new)))
            .await?;
        if let Some(note) = existing.and_then(superseded_note) {
            progress.add_note(note);
        }
        let started =
            OperationView { version: Some(version).filter(|version| *version > 0 && !removes), ..progress.view() };
        let run = Execution {
            key,
            fence: FencingToken { request: id, number: 1 },
            task,
            spec,
            completed_steps: BTreeSet::new(),
            logins,
        };
        tokio::spawn(self.to_arc().run_deployment(run, progress));
        Ok(started)
    }

    /// Derives the operation id from the idempotency key, so that a replayed request finds its deployment on any node.
    pub(crate) fn deployment_operation_id(&self, write: &Write, key: &DeploymentKey) -> Option<OperationId> {
        let actor = self.requests.actor(&write.caller).ok().filter(|_| !write.dry_run)?;
        let scoped = self.cluster.ledger().read(|state| Some(state.client_key(&actor, write.idempotency?)))?;
        let label = format!("{} {} {}", key.tenant, key.kind.as_str(), key.name);
        let digest = fabric::Digest::of(&[&scoped.0, label.as_bytes()].concat());
        digest.0.first_chunk().copied().map(OperationId)
    }

    /// Writes a large payload to the ledger in parts. Returns the last part unwritten, for the caller to include in the
    /// `Begin` command.
    pub(crate) async fn stage_payload(
        &self,
        write: &Write,
        key: &DeploymentKey,
        id: OperationId,
        mut content: Vec<u8>,
    ) -> Result<Vec<u8>> {
        if content.len() > DEPLOYMENT_BYTES_MAX {
            let [size, limit] = [content.len(), DEPLOYMENT_BYTES_MAX].map(|bytes| fabric::human::bytes(bytes as u64));
            let failure =
                Failure::new(Code::TooLarge, format!("compressed request size of {size} exceeds the limit of {limit}"));
            return Err(failure.hint(
                "move large files into mounted directories; store directories over 30 GiB directly on a node's \
                     disk",
            ));
        }
        let tail = content.split_off(content.len().saturating_sub(PART_BYTES));
        for (number, part) in content.chunks(PART_BYTES).enumerate() {
            let stage = DeployAction::Stage { request: id, offset: (number * PART_BYTES) as u32, bytes: part.to_vec() };
            self.requests.write(&Write { idempotency: None, ..write.clone() }, deploy_command(key, stage)).await?;
        }
        Ok(tail)
    }

    async fn run_deployment(self: Arc<Self>, run: Execution, progress: Progress) {
        let mut next = Some((run, progress));
        while let Some((run, progress)) = next {
            next = self.run_request(run, progress).await;
        }
    }

    /// Returns the request's monitor, if it has started one.
    async fn run_request(&self, run: Execution, progress: Progress) -> Option<(Execution, Progress)> {
        let outcome = tokio::select! {
            biased;
            () = self.cluster.shutdown().cancelled() => return None,
            outcome = self.execute_fenced(&run, &progress) => outcome,
        };
        if outcome.as_ref().is_err_and(is_transient) {
            return None;
        }
        let mut notes = progress.view().notes;
        let mut bytes = 0;
        notes.retain(|note| {
            bytes += note.len();
            bytes <= NOTES_BYTES_MAX
        });
        // If the next write is lost, the supervisor reruns the deployment, which skips the completed steps.
        if let Ok(Some(task)) = outcome {
            let monitor = self.start_monitor(run.key, run.fence, notes, task).await;
            progress.finish(Ok(()));
            return monitor;
        }
        let result = DeploymentResult { notes, error: outcome.clone().err().map(|failure| *failure.refusal) };
        let end = self.write_as_system(deploy_command(&run.key, DeployAction::End { token: run.fence, result })).await;
        // After a takeover, the ledger refuses this write too, and the new executor reports the result. If it
        // accepts the write, it refused the step itself, and would refuse it again in a rerun.
        if end.is_err() && outcome.as_ref().is_err_and(|failure| failure.refusal.code == Code::OrderOver) {
            return None;
        }
        progress.finish(outcome.map(drop).map_err(|failure| *failure.refusal));
        None
    }

    /// Ends a request and records its monitor in one write. If this node cannot run it, a supervisor takes it over.
    async fn start_monitor(
        &self,
        key: DeploymentKey,
        token: FencingToken,
        notes: Vec<String>,
        task: Vec<u8>,
    ) -> Option<(Execution, Progress)> {
        let id = self.requests.operations().new_id();
        let progress = self.requests.operations().begin_with_id(id, MONITOR_KIND, key.tenant.clone(), &key.name);
        let action = DeployAction::Monitor { token, notes, id, task: task.clone() };
        self.write_as_system(deploy_command(&key, action)).await.ok()?;
        let fence = FencingToken { request: id, number: 1 };
        Some((
            Execution { key, fence, task, spec: Vec::new(), completed_steps: BTreeSet::new(), logins: BTreeMap::new() },
            progress.ok()?,
        ))
    }

    /// Executes a deployment for as long as this node holds the fencing token and the caller stays authorized. Returns
    /// the packed task of its monitor, if it needs one.
    async fn execute_fenced(&self, run: &Execution, progress: &Progress) -> Result<Option<Vec<u8>>> {
        self.wait_for_record(run.fence.request).await;
        let task: Task = unpack(&run.task)?;
        let caller = task.caller()?;
        let fence = Some(smartnode_api_types::backend::Fence {
            tenant: run.key.tenant.clone(),
            is_app: run.key.kind == raft_store::command::DeploymentKind::App,
            name: run.key.name.clone(),
            operation_id: run.fence.request,
            fencing_token: run.fence.number,
        });
        let fenced = Caller { fence, ..caller.clone() };
        let ctx = NodeDeployContext::new(self, &fenced, &run.key.tenant, Some((progress, &run.completed_steps)))?;
        let job = DeployJob { context: &ctx, timeout: Duration::from_millis(task.timeout_ms) };
        let aborted = async {
            while self.auth.is_valid(&caller).await {
                let is_superseded = self.cluster.ledger().read(|state| {
                    state
                        .deployment_request(run.fence.request)
                        .is_some_and(|(record, _)| !record.accepts_token(run.fence))
                });
                if is_superseded {
                    return Failure::new(Code::OrderOver, "another node took over the deployment");
                }
                if progress.cancelled.is_cancelled() {
                    return Failure::new(Code::Cancelled, "deployment cancelled; completed steps were not rolled back");
                }
                sleep(POLL_INTERVAL).await;
            }
            // The end of a monitor's token does not show that its version has failed.
            Failure::new(
                if progress.view().kind == MONITOR_KIND { Code::Cancelled } else { Code::Unauthenticated },
                "the token that started this deployment is no longer valid, or its role has changed",
            )
        };
        let monitor = tokio::select! {
            biased;
            failure = aborted => Err(failure),
            outcome = task.request.run(&job, &run.key.name, &run.spec, &run.logins) => outcome,
        }?;
        Ok(monitor.map(|request| pack(&Task { request, ..task })))
    }

    /// Waits until this node has applied a committed request. Until then, clients see only the local operation, and
    /// would take an interruption for the result of a deployment that a supervisor resumes.
    async fn wait_for_record(&self, id: OperationId) {
        let ledger = self.cluster.ledger();
        while ledger.read(|state| state.deployment_request(id).is_none()) && ledger.linearizable().await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn write_as_system(&self, command: Command) -> std::result::Result<(), LedgerError> {
        let applied = self.cluster.ledger().write(Actor::system(self.cluster.me()), None, command).await?;
        self.cluster.catch_up(applied.index).await;
        Ok(())
    }

    /// Fetches a deployment's live progress from its executor. Returns `None` if the executor is unreachable or no
    /// longer runs it.
    async fn poll_executor(&self, request: &StoredRequest) -> Option<OperationView> {
        let query = OperationRequestV1 { id: request.id, cancel: false };
        let response =
            find_operation_on(&self.cluster, self.requests.operations(), request.executor.node, query, RPC_TIMEOUT)
                .await;
        response.ok().filter(|view| view.state == OperationState::Running)
    }

    /// A deployment's operation, wherever it runs. `None` if it is not in the ledger.
    pub(crate) async fn deployment_operation(&self, id: OperationId) -> Option<OperationView> {
        let read = || {
            self.cluster.ledger().read(|state| {
                state.deployment_request(id).map(|(record, request)| (stored_view(record, request), request.clone()))
            })
        };
        if self
            .requests
            .operations()
            .get(id)
            .is_some_and(|local| read().is_none() && local.state == OperationState::Running)
        {
            return None;
        }
        let _ = self.requests.prepare_read(&Read { caller: self.requests.root_caller(), linearizable: false }).await;
        let (stored, request) = read()?;
        Some(match if request.result.is_none() { self.poll_executor(&request).await } else { None } {
            Some(OperationView { phase, notes, updated_ms, .. }) => {
                OperationView { phase, notes, updated_ms, ..stored }
            }
            None => read().map_or(stored, |(stored, _)| stored),
        })
    }

    /// Claims a new fencing token and runs the rest of a deployment.
    async fn take_over(&self, key: DeploymentKey, request: StoredRequest) -> std::result::Result<(), Refusal> {
        let progress =
            self.requests.operations().begin_with_id(request.id, &request.kind, key.tenant.clone(), &key.name)?;
        let former = FencingToken { request: request.id, number: request.executor.token };
        self.write_as_system(deploy_command(&key, DeployAction::Claim(former))).await?;
        let fence = FencingToken { number: former.number + 1, ..former };
        // Read after the claim is applied locally, so that the state includes all writes of previous executors.
        let run = self.cluster.ledger().read(|state| {
            let (record, request) =
                state.deployment_request(request.id).filter(|(record, _)| record.accepts_token(fence))?;
            let version = record.versions.iter().find(|version| version.number == request.version);
            let spec = version.map(|version| version.spec.clone()).unwrap_or_default();
            let (task, steps) = (request.task.clone(), request.completed_steps.clone());
            Some(Execution { key, fence, task, spec, completed_steps: steps, logins: BTreeMap::new() })
        });
        if let Some(run) = run {
            tracing::info!(name: "order-taken-over", operation = %request.id.short(), "took over a deployment from an unavailable node");
            tokio::spawn(self.to_arc().run_deployment(run, progress));
        }
        Ok(())
    }
}

/// Polls the executors of the deployments that this node supervises, and takes over when one fails. Runs until
/// shutdown.
pub(crate) async fn supervise(deployer: Arc<Deployer>) {
    let (cluster, mut missed) = (&deployer.cluster, BTreeMap::<(OperationId, u64), u32>::new());
    while smartnode_cluster::sleep_or_shutdown(cluster, POLL_INTERVAL).await {
        let running: Vec<(DeploymentKey, StoredRequest)> = cluster.ledger().read(|state| {
            state
                .active_deployments()
                .filter_map(|record| Some((record.key.clone(), record.running()?.clone())))
                .collect()
        });
        let nodes = if running.is_empty() { BTreeSet::new() } else { reschedulers(cluster) };
        let assigned = running
            .into_iter()
            .filter(|(_, request)| rescheduler_of(MachineId(request.id.0), &nodes) == Some(cluster.me()));
        let polls =
            assigned.map(async |(key, request)| (deployer.poll_executor(&request).await.is_none(), key, request));
        let (polls, before) = (futures_util::future::join_all(polls).await, std::mem::take(&mut missed));
        for (_, key, request) in polls.into_iter().filter(|(is_missed, ..)| *is_missed) {
            let fence = (request.id, request.executor.token);
            let misses = before.get(&fence).map_or(1, |misses| misses + 1);
            missed.insert(fence, misses);
            if misses >= FAILED_POLLS_MAX
                && let Err(refusal) = deployer.take_over(key, request).await
            {
                tracing::debug!(reason = %refusal, "failed to take over a deployment from the node that was running it");
            }
        }
    }
}

/// Whether a request should be planned again because another deployment intervened.
pub(crate) fn should_replan(write: &Write, failure: &Failure) -> bool {
    failure.class == Class::Stale && write.if_revision.is_none()
}
