//! The alert for a project or an app whose latest release failed.

use fabric::render_reason;
use raft_store::codes;
use raft_store::command::DeploymentKind;
use raft_store::state::{DeploymentRecord, DeploymentRequest, MONITOR_KIND};
use smartnode_api_types::types::AlertKind;

use super::Alert;

pub(super) const RELEASE_FAILED: &str = "release-failed";
const ERROR_CHARS_MAX: usize = 400;

/// The latest request that raises or resolves the alert. Running and cancelled requests do neither.
fn last_conclusive(requests: &[DeploymentRequest]) -> Option<&DeploymentRequest> {
    requests.iter().enumerate().rev().find_map(|(at, request)| {
        let is_release = matches!(request.kind.as_str(), "up" | MONITOR_KIND);
        let is_monitored =
            requests.get(at + 1).is_some_and(|next| next.kind == MONITOR_KIND && next.version == request.version);
        let is_conclusive = match &request.result.as_ref()?.error {
            Some(error) => is_release && error.code != codes::CANCELLED,
            None => {
                ((is_release || request.kind == "deploy") && !is_monitored)
                    || matches!(request.kind.as_str(), "down" | "rollback" | "delete")
            }
        };
        is_conclusive.then_some(request)
    })
}

pub(super) fn alert(record: &DeploymentRecord) -> Option<Alert> {
    let key = &record.key;
    let request = last_conclusive(&record.requests)?;
    let message = render_reason(&request.result.as_ref()?.error.as_ref()?.message);
    // The lines after the first quote machine logs.
    let error: String = message.chars().take_while(|c| *c != '\n').take(ERROR_CHARS_MAX).collect();
    let mut reason = match key.kind == DeploymentKind::App || error.contains(&format!("version {} ", request.version)) {
        true => error,
        false => format!("deployment of version {} failed: {error}", request.version),
    };
    // The last note of a failed request tells how its rollback ended.
    if let Some(note) = request.result.as_ref()?.notes.last().filter(|note| note.contains("rolled back")) {
        reason = format!("{reason}; {note}");
    }
    let command = format!("{} {}", if key.kind == DeploymentKind::App { "app inspect" } else { "projects" }, key.name);
    let alert = Alert::in_tenant(AlertKind::Project, &key.tenant, key.name.clone(), RELEASE_FAILED, reason, &command);
    Some(Alert { since_ms: Some(request.changed_ms), ..alert })
}
