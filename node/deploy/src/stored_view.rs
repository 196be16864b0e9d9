//! A deployment's operation as the ledger has it, without the executor's live progress.

use fabric::codes;
use raft_store::command::DeploymentResult;
use raft_store::state::{DeploymentRecord, DeploymentRequest};
use smartnode_api_types::backend::{OperationState, OperationView};

pub(crate) fn stored_view(record: &DeploymentRecord, request: &DeploymentRequest) -> OperationView {
    let DeploymentResult { notes, error } = request.result.clone().unwrap_or_default();
    let (state, phase) = match (&request.result, &error) {
        (None, _) => (OperationState::Running, "waiting for a node to resume the deployment"),
        (_, None) => (OperationState::Done, "done"),
        (_, Some(error)) if error.code == codes::CANCELLED => (OperationState::Cancelled, "cancelled"),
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
