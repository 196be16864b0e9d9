//! The alert for a project or an app whose latest release failed.

use fabric::Code;
use fabric::render_reason;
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
            Some(error) => is_release && error.code != Code::Cancelled,
            None => {
                ((is_release || request.kind == "deploy") && !is_monitored)
                    || matches!(request.kind.as_str(), "down" | "rollback" | "delete")
            }
        };
        is_conclusive.then_some(request)
    })
}

/// The lines after the first quote machine logs.
fn first_line(text: &str) -> String {
    text.chars().take_while(|c| *c != '\n').take(ERROR_CHARS_MAX).collect()
}

/// How the rollback of a failed request ended. A service that was not rolled back matters more than those that were.
fn rollback_outcome(notes: &[String]) -> Option<String> {
    let find = |words: &str| notes.iter().rev().map(|note| first_line(note)).find(|note| note.contains(words));
    find("was not rolled back").or_else(|| find("rolled back"))
}

pub(super) fn alert(record: &DeploymentRecord) -> Option<Alert> {
    let key = &record.key;
    let request = last_conclusive(&record.requests)?;
    let message = render_reason(&request.result.as_ref()?.error.as_ref()?.message);
    let error = first_line(&message);
    let mut reason = match key.kind == DeploymentKind::App || error.contains(&format!("version {} ", request.version)) {
        true => error,
        false => format!("deployment of version {} failed: {error}", request.version),
    };
    if let Some(outcome) = rollback_outcome(&request.result.as_ref()?.notes) {
        reason = format!("{reason}; {outcome}");
    }
    let command = format!("{} {}", if key.kind == DeploymentKind::App { "app inspect" } else { "projects" }, key.name);
    let alert = Alert::in_tenant(AlertKind::Project, &key.tenant, key.name.clone(), RELEASE_FAILED, reason, &command);
    Some(Alert { since_ms: Some(request.changed_ms), ..alert })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_rollback_is_reported_instead_of_a_successful_one() {
        let notes = ["service a was not rolled back: no luck\n  log", "service b rolled back"].map(String::from);
        assert_eq!(rollback_outcome(&notes).as_deref(), Some("service a was not rolled back: no luck"));
        assert_eq!(rollback_outcome(&notes[1..]).as_deref(), Some("service b rolled back"));
    }
}
