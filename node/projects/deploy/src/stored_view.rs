//! A deployment's operation as the ledger has it, without the executor's live progress.

use fabric::{Code, Refusal};
use raft_store::command::DeploymentResult;
use raft_store::state::{DeploymentRecord, DeploymentRequest, MONITOR_KIND};
use smartnode_api_types::backend::{OperationState, OperationView};

pub(crate) fn stored_view(record: &DeploymentRecord, request: &DeploymentRequest) -> OperationView {
    let DeploymentResult { notes, mut error } = request.result.clone().unwrap_or_default();
    let mut later = record.requests.iter().skip_while(|it| it.id != request.id).skip(1);
    let is_superseded = later.next().is_some_and(|it| it.kind != MONITOR_KIND && it.started_ms == request.changed_ms);
    if request.kind == "up" && !is_superseded && error.as_ref().is_some_and(|it| it.code == Code::Cancelled) {
        // The ledger's message denies the rollback that follows.
        let hint = format!("smartnode projects {} {}", record.key.name, request.version);
        error = Some(Refusal::new(Code::Cancelled, "the deployment was cancelled").hint(hint));
    }
    let (state, phase) = match (&request.result, &error) {
        (None, _) => (OperationState::Running, "waiting for a node to resume the deployment"),
        (_, None) => (OperationState::Done, "done"),
        (_, Some(error)) if error.code == Code::Cancelled => (OperationState::Cancelled, "cancelled"),
        _ => (OperationState::Failed, "failed"),
    };
    OperationView {
        id: request.id,
        kind: request.kind.clone(),
        tenant: Some(record.key.tenant.clone()),
        subject: record.key.name.clone(),
        state,
        phase: phase.to_owned(),
        progress_permille: if state == OperationState::Done { 1000 } else { 0 },
        progress: None,
        predicted_outage_ms: None,
        outage_ms: None,
        moves: Vec::new(),
        volumes: Vec::new(),
        notes,
        version: Some(request.version).filter(|version| *version > 0 && !request.is_removal),
        created_ms: request.started_ms,
        updated_ms: request.changed_ms,
        error,
    }
}
