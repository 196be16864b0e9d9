//! Warnings about the routes that a deployment changes. A failed lookup omits the warning.

use smartnode_api_types::route_warnings;

use crate::client::DeployJob;

fn as_notes(warnings: Vec<String>) -> impl Iterator<Item = String> {
    warnings.into_iter().map(|warning| format!("warning: {warning}"))
}

pub(crate) async fn warn_removed_rules(job: &DeployJob<'_>, old: &[String], new: &[String]) {
    as_notes(route_warnings::removed_rules(old, new)).for_each(|note| job.note(note));
    let dropped = route_warnings::dropped_routes(old, new);
    if !dropped.is_empty()
        && let Ok(domains) = job.domains().await
    {
        as_notes(route_warnings::exposed_paths(&dropped, &domains)).for_each(|note| job.note(note));
    }
}

pub(crate) async fn warn_missing_auth(job: &DeployJob<'_>, routes: Vec<String>) {
    if route_warnings::has_forward_auth(&routes)
        && let Ok(domains) = job.domains().await
    {
        as_notes(route_warnings::missing_auth_routes(&routes, &domains)).for_each(|note| job.note(note));
    }
}

/// Notes for the routes that will have another source address if these services are deleted and created again.
pub(crate) async fn lost_source_notes(job: &DeployJob<'_>, services: Vec<String>) -> Vec<String> {
    let domains = job.domains().await.unwrap_or_default();
    as_notes(route_warnings::lost_sources(&domains, |name| services.iter().any(|it| it == name))).collect()
}
