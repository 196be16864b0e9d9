//! Records the images of the version that a deployment runs, and finds its URLs.

use fabric::model::Domain;
use smartnode_api_types::backend::Result;
use smartnode_compose::plan::Service;

use super::history::{History, Resolved};
use crate::client::DeployJob;
use crate::existing_service::ExistingService;

/// Completes the latest version, or adds one if it would deploy anything else. Returns its number.
pub(super) async fn record(
    job: &DeployJob<'_>,
    history: &History,
    running: &[ExistingService],
    mut resolved: Resolved,
) -> Result<Option<u64>> {
    let Some(last) = history.0.last() else { return Ok(None) };
    let is_new_version = match &last.resolved {
        Some(stored) => {
            resolved.contradicts(&stored.images)
                || (&resolved.edits, &resolved.undeployed) != (&stored.edits, &stored.undeployed)
        }
        None => {
            last.succeeded && resolved.contradicts(&running.iter().map(|it| (it.name.clone(), it.image())).collect())
        }
    };
    if let Some(stored) = last.resolved.as_ref().filter(|_| !is_new_version) {
        (resolved.restores, resolved.replaces_healthy) = (stored.restores, stored.replaces_healthy);
        resolved.is_partial &= stored.is_partial;
        resolved.images.extend(stored.images.clone());
    }
    let bytes = resolved.pack();
    if last.resolved.as_ref() != Some(&resolved) {
        job.context.resolve_version(is_new_version, last.spec_bytes, bytes).await?;
    }
    Ok(Some(last.number + u64::from(is_new_version)))
}

/// The addresses of the services' routes.
pub(super) async fn urls(job: &DeployJob<'_>, services: &[&Service]) -> Vec<String> {
    let routes: Vec<Domain> =
        services.iter().flat_map(|it| &it.machine.domains).filter_map(|it| Domain::parse(it)).collect();
    let domains = if routes.is_empty() { Vec::new() } else { job.domains().await.unwrap_or_default() };
    let url = |route: &Domain| match domains.iter().find(|it| it.domain == route.host && !it.url.is_empty()) {
        Some(domain) => format!("{}{}", domain.url.trim_end_matches('/'), route.path),
        None => route.host_path(),
    };
    routes.iter().map(url).collect()
}
