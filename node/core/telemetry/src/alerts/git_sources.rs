//! The alert for a git source that cannot notice or release new commits.

use fabric::model::Name;
use raft_store::state::State;
use smartnode_api_types::types::{AlertKind, GitStatus};

use super::Alert;

/// `None` for a working source, and for one that its user has paused.
fn problem(state: &State, tenant: &Name, name: &str) -> Option<String> {
    if state.follower_service(tenant, name).is_some_and(|service| service.options.stopped) {
        return None;
    }
    if state.granted_follower(tenant, name).is_none() {
        return Some("its follower was changed or deleted; repeat `up --git`".to_owned());
    }
    // Most statuses have no error, and need not be parsed.
    let status = Some(&state.git_source(tenant, name)?.status).filter(|json| json.contains(r#""error":""#))?;
    Some(format!("failed to poll: {}", serde_json::from_str::<GitStatus>(status).ok()?.error?))
}

pub(super) fn alerts(state: &State) -> impl Iterator<Item = Alert> {
    state.git_source_names().filter_map(|(tenant, name)| {
        let reason = format!("new commits are not released: {}", problem(state, tenant, name)?);
        let command = format!("git inspect {name}");
        Some(Alert::in_tenant(AlertKind::Project, tenant, name.to_owned(), "git-not-following", reason, &command))
    })
}
