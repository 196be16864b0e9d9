//! Deployments: project versions, and the requests that change projects and apps.
//!
//! Only a deployment's latest request can be in progress. The node that carries out a request is its executor. Each of
//! its writes carries a fencing token, so a paused or partitioned executor cannot change anything after the request was
//! reassigned or superseded.

mod retention;

use std::collections::BTreeSet;
use std::sync::Arc;

use fabric::limits::LABEL_VALUE_BYTES_MAX;
use fabric::model::Name;
use fabric::{Code, NodeId, OperationId, Refusal, extension, reason, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::violation::{Invariant, Violation};
use super::{State, truncate, units};
use crate::command::{
    Actor, Command, DeployAction, DeployCommand, DeploymentKey, DeploymentKind, DeploymentResult, Envelope, Executor,
    FencingToken, NewDeploymentRequest, Outcome,
};
use crate::limits::{PRUNED_PER_ENTRY_MAX, RELEASE_LEVEL, SUBJECT_BYTES_MAX};

/// Maximum size of a request's content. Also limits the total size of a project's stored specs.
pub const DEPLOYMENT_BYTES_MAX: usize = 1536 << 10;
/// Versions retained per project.
pub const VERSIONS_MAX: usize = 10;
/// The kind of a request that watches a deployed version, and decides whether it succeeds.
pub const MONITOR_KIND: &str = "monitor";
/// The kind of the finished request that a locked project has before all others.
const LOCK_KIND: &str = "lock";
/// Writes recorded per request.
const STEPS_MAX: usize = 4_096;
/// Maximum size of a finished request's notes, and of its error message.
pub const NOTES_BYTES_MAX: usize = 16 << 10;
/// Maximum deployments across all tenants.
pub(super) const DEPLOYMENTS_MAX: usize = 10_000;
/// A deployment without versions is retained this long after its last request, so that clients can read the result.
const FINISHED_TTL_MS: u64 = 3_600_000;

/// One version of a project's desired state.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ProjectVersionV1 {
    /// Counted from 1.
    pub number: u64,
    /// The resolved project files, encoded by the executor and opaque to the ledger. Contains no secret values.
    pub spec: Vec<u8>,
    /// The credential that requested the version.
    pub created_by: String,
    /// Unix milliseconds.
    pub created_ms: u64,
    /// Whether this version was ever deployed successfully.
    pub succeeded: bool,
}
pub type ProjectVersion = ProjectVersionV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DeploymentRequestV1 {
    pub id: OperationId,
    /// The operation kind.
    pub kind: String,
    /// The version that the request creates; 0 for none.
    pub version: u64,
    /// Whether the request deletes the deployment.
    pub is_removal: bool,
    /// The work to do and who requested it, encoded by the executor. Cleared when the request finishes.
    pub task: Vec<u8>,
    /// The current or last executor.
    pub executor: Executor,
    /// The writes made so far, named by [`step_name`]. Cleared when the request finishes.
    pub completed_steps: BTreeSet<String>,
    /// Unix milliseconds.
    pub started_ms: u64,
    /// When the request last changed executor, or finished.
    pub changed_ms: u64,
    /// `None` while in progress.
    pub result: Option<DeploymentResult>,
}
pub type DeploymentRequest = DeploymentRequestV1;

impl DeploymentRequestV1 {
    fn new(id: OperationId, kind: &str, node: NodeId, now_ms: u64) -> Self {
        DeploymentRequest {
            id,
            kind: truncate(kind, SUBJECT_BYTES_MAX),
            version: 0,
            is_removal: false,
            task: Vec::new(),
            executor: Executor { node, token: 1 },
            completed_steps: BTreeSet::new(),
            started_ms: now_ms,
            changed_ms: now_ms,
            result: None,
        }
    }

    fn has_deleted_versions(&self) -> bool {
        self.is_removal && self.version == 0 && self.result.as_ref().is_some_and(|result| result.error.is_none())
    }

    /// The error, unless the request was cancelled.
    pub fn failure(&self) -> Option<&Refusal> {
        self.result.as_ref()?.error.as_ref().filter(|error| error.code != Code::Cancelled)
    }
}

/// A project or an app.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DeploymentRecordV1 {
    pub key: DeploymentKey,
    /// Project versions, oldest first. Empty for an app, whose versions are stored as images.
    pub versions: Vec<ProjectVersion>,
    /// Recent requests, oldest first.
    pub requests: Vec<DeploymentRequest>,
    /// The content uploaded so far for a request that has not started yet.
    pub staged: Option<(OperationId, Vec<u8>)>,
    /// Time of the last change, in Unix milliseconds.
    pub changed_ms: u64,
    /// Ledger index at which the latest request started.
    pub revision: u64,
}
pub type DeploymentRecord = DeploymentRecordV1;

records!(DeploymentRecordV1 = (569, 1));

impl DeploymentRecordV1 {
    /// The request in progress.
    pub fn running(&self) -> Option<&DeploymentRequest> {
        self.requests.last().filter(|request| request.result.is_none())
    }

    pub fn is_locked(&self) -> bool {
        self.requests.first().is_some_and(|request| request.kind == LOCK_KIND)
    }

    /// The requests that deployed or monitored a version, oldest first.
    pub fn requests_of(&self, version: u64) -> impl DoubleEndedIterator<Item = &DeploymentRequest> {
        // Numbers start again after a project is deleted. Times cannot order requests: a clock correction moves them back.
        let first = self.requests.iter().rposition(DeploymentRequest::has_deleted_versions).unwrap_or(0);
        self.requests[first..].iter().filter(move |it| it.version == version && !it.is_removal)
    }

    fn running_mut(&mut self) -> Option<&mut DeploymentRequest> {
        self.requests.last_mut().filter(|request| request.result.is_none())
    }

    /// Whether this fencing token may still write.
    pub fn accepts_token(&self, token: FencingToken) -> bool {
        self.running().is_some_and(|request| (request.id, request.executor.token) == (token.request, token.number))
    }

    fn end_request(&mut self, result: DeploymentResult, now_ms: u64) -> Option<&DeploymentRequest> {
        let request = self.running_mut()?;
        (request.task, request.completed_steps) = Default::default();
        (request.result, request.changed_ms) = (Some(result), now_ms);
        Some(request)
    }

    fn finish_request(&mut self, result: DeploymentResult, now_ms: u64) {
        let succeeded = result.error.is_none();
        match self.end_request(result, now_ms).filter(|_| succeeded).map(|it| (it.is_removal, it.version)) {
            Some((true, 0)) => self.versions.clear(),
            Some((false, version)) => {
                self.versions.iter_mut().filter(|it| it.number == version).for_each(|it| it.succeeded = true);
            }
            Some((true, _)) | None => {}
        }
    }
}

/// Identifies a completed write by the command's audit verb and target.
pub fn step_name(verb: &str, target: &str) -> String {
    format!("{verb} {target}")
}

pub fn is_deployment_name(kind: DeploymentKind, name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    match kind {
        DeploymentKind::App => name.parse::<Name>().is_ok(),
        DeploymentKind::Project => {
            name.len() <= LABEL_VALUE_BYTES_MAX
                && name.bytes().next().is_some_and(is_plain)
                && name.bytes().all(|byte| is_plain(byte) || b"-_".contains(&byte))
        }
    }
}

/// Whether an executor may send this command as a step. Commands that the leader must check before proposing them are
/// not allowed.
fn is_allowed_step(command: &Command, level: u32) -> bool {
    use crate::command::CommandV1::*;
    if let Image(image) = command {
        return matches!(image.action, crate::command::ImageAction::Register { .. });
    }
    if let Policy(request) = command {
        let is_declaration = request.key().is_some_and(|key| key.kind == crate::command::PolicyKind::Protection);
        return is_declaration && level >= crate::limits::PROTECTION_LEVEL;
    }
    matches!(
        command,
        Service { .. }
            | Volume(_)
            | Secret(_)
            | CreateNetwork { .. }
            | DeleteNetwork { .. }
            | CreateMachine { .. }
            | SetDesired { .. }
            | UpdateMachine { .. }
            | RestartMachine { .. }
            | PutImage { .. }
            | DeleteImage { .. }
    )
}

fn cancelled_result(message: String) -> DeploymentResult {
    DeploymentResult { notes: Vec::new(), error: Some(Refusal::new(Code::Cancelled, message)) }
}

fn fenced_error() -> Refusal {
    Refusal::new(Code::OrderOver, reason!(OperationFenced))
}

/// Truncates a result to the size limits.
fn truncate_result(result: &DeploymentResult) -> DeploymentResult {
    let mut left = NOTES_BYTES_MAX;
    let fits = |note: &&String| left.checked_sub(note.len() + 8).map(|rest| left = rest).is_some();
    let short = |text: &Option<String>| text.as_deref().map(|text| truncate(text, 1024));
    let error = result.error.as_ref().map(|error| Refusal {
        code: Code::from(truncate(error.code.as_str(), SUBJECT_BYTES_MAX).as_str()),
        message: truncate(&error.message, NOTES_BYTES_MAX),
        field: short(&error.field),
        value: short(&error.value),
        hint: short(&error.hint),
        reasons: Default::default(),
    });
    DeploymentResult { notes: result.notes.iter().take_while(fits).cloned().collect(), error }
}

impl State {
    /// Finds a request and its deployment.
    pub fn deployment_request(&self, id: OperationId) -> Option<(&DeploymentRecord, &DeploymentRequest)> {
        let record = self.deployments.get(self.index.deployment_requests.get(&id)?)?;
        Some((record, record.requests.iter().find(|request| request.id == id)?))
    }

    /// The deployments with a request in progress.
    pub fn active_deployments(&self) -> impl Iterator<Item = &DeploymentRecord> + '_ {
        self.index.deploying.iter().filter_map(|key| self.deployments.get(key)).map(|record| &**record)
    }

    /// The deployments of a tenant, projects first.
    pub fn deployments_of<'a>(&'a self, tenant: &'a Name) -> impl Iterator<Item = &'a DeploymentRecord> + 'a {
        let first = DeploymentKey { tenant: tenant.clone(), kind: DeploymentKind::Project, name: String::new() };
        self.deployments.range(first..).map(|(_, record)| &**record).take_while(move |it| it.key.tenant == *tenant)
    }

    /// Extracts the command inside a `DeployAction::Step`, if the fencing token is valid. `None` for all other entries.
    pub(super) fn unwrap_step(&self, envelope: &Envelope) -> Option<(DeploymentKey, Envelope)> {
        let Command::Deploy(deploy) = &envelope.command else { return None };
        let DeployAction::Step { token, frame } = &deploy.action else { return None };
        self.deployments.get(&deploy.key).filter(|record| record.accepts_token(*token))?;
        self.authorize(&envelope.actor, &envelope.command).ok()?;
        let command = extension::decode::<Envelope>(frame).ok().map(|inner| inner.command);
        let command = command.filter(|command| is_allowed_step(command, self.settings.feature_level))?;
        let Envelope { actor, idempotency, at_ms, .. } = envelope;
        Some((deploy.key.clone(), Envelope { actor: actor.clone(), idempotency: *idempotency, at_ms: *at_ms, command }))
    }

    /// Records a write of the request in progress.
    pub(super) fn record_step(&mut self, key: &DeploymentKey, command: &Command) {
        let request = self.deployments.get_mut(key).and_then(|record| Arc::make_mut(record).running_mut());
        if let Some(request) = request.filter(|request| request.completed_steps.len() < STEPS_MAX) {
            request
                .completed_steps
                .insert(truncate(&step_name(command.verb(), &command.audit_target()), 2 * SUBJECT_BYTES_MAX));
        }
    }

    pub(super) fn apply_deploy(
        &mut self,
        actor: &Actor,
        DeployCommand { key, action }: &DeployCommand,
    ) -> Result<Outcome, Refusal> {
        let now_ms = self.now_ms();
        let mut record = self.deployment_or_new(key)?;
        match action {
            DeployAction::Stage { request, offset, bytes } => {
                let mut content = take_staged(&mut record, *request, *offset as usize)?;
                content.extend(bytes);
                check_size(content.len())?;
                record.staged = Some((*request, content));
            }
            DeployAction::Begin(new) => self.begin_request(&mut record, actor, new)?,
            DeployAction::Claim(token) => claim_request(&mut record, *token, actor.node, now_ms)?,
            // `State::apply` has already unwrapped any step with a valid fencing token.
            DeployAction::Step { .. } => return Err(fenced_error()),
            DeployAction::End { token, result } if record.accepts_token(*token) => {
                record.finish_request(truncate_result(result), now_ms)
            }
            DeployAction::Cancel { request } if record.running().is_some_and(|running| running.id == *request) => {
                record.finish_request(cancelled_result(self.reason_text(reason!(DeploymentCancelled))), now_ms);
            }
            DeployAction::Resolve { token, is_new_version, offset, bytes } if record.accepts_token(*token) => {
                let mut version = record.versions.pop().ok_or_else(fenced_error)?;
                if *is_new_version {
                    record.versions.push(version.clone());
                    let (number, created_by) =
                        (version.number.saturating_add(1), truncate(&actor.subject, SUBJECT_BYTES_MAX));
                    version = ProjectVersion { number, created_by, created_ms: now_ms, succeeded: false, ..version };
                }
                version.spec.truncate(*offset as usize);
                version.spec.extend(bytes);
                check_size(version.spec.len())?;
                record.running_mut().ok_or_else(fenced_error)?.version = version.number;
                record.add_version(version, true);
            }
            DeployAction::Monitor { token, notes, id, task } if record.accepts_token(*token) => {
                self.check_new_request(*id)?;
                check_size(task.len())?;
                let result = truncate_result(&DeploymentResult { notes: notes.clone(), error: None });
                let version = record.end_request(result, now_ms).ok_or_else(fenced_error)?.version;
                let monitor = DeploymentRequest::new(*id, MONITOR_KIND, actor.node, now_ms);
                record.add_request(DeploymentRequest { version, task: task.clone(), ..monitor }, true);
            }
            DeployAction::Lock(id) => {
                record.requests.retain(|request| request.kind != LOCK_KIND);
                if let Some(id) = id {
                    self.check_new_request(*id)?;
                    let lock = DeploymentRequest::new(*id, LOCK_KIND, actor.node, now_ms);
                    record.requests.insert(0, DeploymentRequest { result: Some(DeploymentResult::default()), ..lock });
                }
            }
            DeployAction::End { .. }
            | DeployAction::Cancel { .. }
            | DeployAction::Resolve { .. }
            | DeployAction::Monitor { .. } => {
                return Err(fenced_error());
            }
        }
        record.changed_ms = now_ms;
        let revision = record.revision;
        if !self.deployments.contains_key(key) {
            self.prune_deployments()?;
        }
        self.put_deployment(record);
        Ok(Outcome::Done { revision })
    }

    fn deployment_or_new(&self, key: &DeploymentKey) -> Result<DeploymentRecord, Refusal> {
        self.tenant_of(&key.tenant)?;
        if !is_deployment_name(key.kind, &key.name) {
            let message = reason!(InvalidDeploymentName, key.kind.as_str());
            return Err(Refusal::new(Code::Invalid, message).field("name", &key.name));
        }
        let (versions, requests) = (Vec::new(), Vec::new());
        let empty = DeploymentRecord { key: key.clone(), versions, requests, staged: None, changed_ms: 0, revision: 0 };
        Ok(self.deployments.get(key).map_or(empty, |record| DeploymentRecord::clone(record)))
    }

    fn check_new_request(&self, id: OperationId) -> Result<(), Refusal> {
        match self.index.deployment_requests.contains_key(&id) {
            true => Err(Refusal::new(Code::Exists, reason!(OperationExists, id))),
            false => Ok(()),
        }
    }

    fn begin_request(
        &self,
        record: &mut DeploymentRecord,
        actor: &Actor,
        new: &NewDeploymentRequest,
    ) -> Result<(), Refusal> {
        super::check_revision(Some(new.revision), record.revision)?;
        self.check_new_request(new.id)?;
        let mut task =
            take_staged(record, new.id, (new.content_bytes as usize).saturating_sub(new.content_tail.len()))?;
        task.extend(&new.content_tail);
        check_size(task.len())?;
        let spec = task.split_off((new.task_bytes as usize).min(task.len()));
        let (now_ms, created_by) = (self.now_ms(), truncate(&actor.subject, SUBJECT_BYTES_MAX));
        record.finish_request(
            cancelled_result(self.reason_text(reason!(DeploymentSuperseded, record.key.kind.as_str()))),
            now_ms,
        );
        let keeps_logs = self.settings.feature_level >= RELEASE_LEVEL;
        if !spec.is_empty() {
            let version =
                ProjectVersion { number: new.version, spec, created_by, created_ms: now_ms, succeeded: false };
            record.add_version(version, keeps_logs);
        }
        let request = DeploymentRequest::new(new.id, &new.kind, actor.node, now_ms);
        record.add_request(
            DeploymentRequest { version: new.version, is_removal: new.is_removal, task, ..request },
            keeps_logs,
        );
        record.revision = self.revision();
        Ok(())
    }

    /// Removes deployments that have no versions and have been idle for `FINISHED_TTL_MS`. Fails if there would still
    /// be no space for a new one.
    fn prune_deployments(&mut self) -> Result<(), Refusal> {
        let before_ms = self.now_ms().saturating_sub(FINISHED_TTL_MS);
        let is_prunable = |record: &&Arc<DeploymentRecord>| {
            record.versions.is_empty()
                && record.running().is_none()
                && !record.is_locked()
                && record.changed_ms < before_ms
        };
        let prunable = self.deployments.values().filter(is_prunable).take(PRUNED_PER_ENTRY_MAX);
        let prunable: Vec<DeploymentKey> = prunable.map(|record| record.key.clone()).collect();
        if self.deployments.len() - prunable.len() >= DEPLOYMENTS_MAX {
            let message = reason!(DeploymentLimit, DEPLOYMENTS_MAX);
            return Err(Refusal::new(Code::Limit, message).hint(reason!(DeleteDeployments)));
        }
        prunable.iter().for_each(|key| self.remove_deployment(key));
        Ok(())
    }

    pub(super) fn put_deployment(&mut self, record: impl Into<Arc<DeploymentRecord>>) {
        let record = record.into();
        self.remove_deployment(&record.key);
        self.index.deployment_requests.extend(record.requests.iter().map(|request| (request.id, record.key.clone())));
        self.index.deploying.extend(record.running().map(|_| record.key.clone()));
        self.deployments.insert(record.key.clone(), record);
    }

    pub(super) fn remove_deployment(&mut self, key: &DeploymentKey) {
        for request in self.deployments.remove(key).iter().flat_map(|record| &record.requests) {
            self.index.deployment_requests.remove(&request.id);
        }
        self.index.deploying.remove(key);
    }

    /// Checks that every deployment's tenant exists, and that only its latest request is in progress.
    pub(super) fn check_deployments(&self) -> Result<(), Violation> {
        for (key, record) in &self.deployments {
            let older_finished = record.requests.iter().rev().skip(1).all(|request| request.result.is_some());
            if record.key != *key || !self.tenants.contains_key(&key.tenant) || !older_finished {
                return Err(Invariant::Deployments.violated(format!(
                    "deployment {key:?} is stored under the wrong key, has no tenant, or has two running requests"
                )));
            }
        }
        Ok(())
    }
}

fn claim_request(record: &mut DeploymentRecord, token: FencingToken, node: NodeId, now_ms: u64) -> Result<(), Refusal> {
    let is_current = record.accepts_token(token);
    let request = record.running_mut().filter(|_| is_current).ok_or_else(fenced_error)?;
    (request.executor, request.changed_ms) = (Executor { node, token: token.number.saturating_add(1) }, now_ms);
    Ok(())
}

/// Takes the content that was staged for `request`. Fails unless it is exactly `bytes` long.
fn take_staged(record: &mut DeploymentRecord, request: OperationId, bytes: usize) -> Result<Vec<u8>, Refusal> {
    let content = record.staged.take().filter(|(id, _)| *id == request).map(|(_, content)| content).unwrap_or_default();
    if content.len() == bytes {
        return Ok(content);
    }
    let message = reason!(DeploymentConflict, record.key.kind.as_str());
    Err(Refusal::new(Code::Revision, message).hint(reason!(RetryRequest)))
}

fn check_size(bytes: usize) -> Result<(), Refusal> {
    if bytes <= DEPLOYMENT_BYTES_MAX {
        return Ok(());
    }
    let max = units::bytes(DEPLOYMENT_BYTES_MAX as u64, true);
    Err(Refusal::new(Code::Limit, reason!(DeploymentTooLarge, max)))
}
