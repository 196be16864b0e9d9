//! Records the images of the version that a deployment runs, and reports that version's state at the end.

use fabric::model::Domain;
use raft_store::limits::RELEASE_LEVEL;
use smartnode_api_types::backend::Result;
use smartnode_compose::plan::Service;

use super::history::{History, Resolved};
use super::steps::ExistingService;
use crate::client::DeployJob;

/// Completes the latest version, or adds one if an image has changed. Returns the number of the deployed version.
pub(super) async fn record(
    job: &DeployJob<'_>,
    history: &History,
    running: &[ExistingService],
    mut resolved: Resolved,
) -> Result<Option<u64>> {
    let Some(last) = history.0.last().filter(|_| job.context.feature_level() >= RELEASE_LEVEL) else {
        return Ok(history.0.last().map(|last| last.number));
    };
    let is_new_version = match &last.resolved {
        Some(stored) => resolved.contradicts(&stored.images),
        None => {
            last.succeeded && resolved.contradicts(&running.iter().map(|it| (it.name.clone(), it.image())).collect())
        }
    };
    if let Some(stored) = last.resolved.as_ref().filter(|_| !is_new_version) {
        resolved.restores = stored.restores;
        resolved.images.extend(stored.images.clone());
    }
    let bytes = resolved.pack();
    if last.resolved.as_ref() != Some(&resolved) {
        job.context.resolve_version(is_new_version, last.spec_bytes, bytes).await?;
    }
    Ok(Some(last.number + u64::from(is_new_version)))
}

/// The last line of a deployment of the `planned` services.
pub(super) fn summary(project: &str, version: u64, planned: &[&Service], services: &[ExistingService]) -> String {
    let is_pending = |service: &&ExistingService| {
        let ready = service.machines.iter().filter(|it| it.ready && it.template == service.template).count();
        ready < service.wanted as usize && planned.iter().any(|it| it.name == service.name)
    };
    let pending: Vec<&str> = services.iter().filter(is_pending).map(|service| service.name.as_str()).collect();
    let domains = planned.iter().flat_map(|service| &service.machine.domains).filter_map(|text| Domain::parse(text));
    let domains: Vec<String> = domains.map(|domain| domain.host_path()).collect();
    let state = match (&pending[..], &domains[..]) {
        ([], []) => "live".to_owned(),
        ([], _) => format!("live at {}", domains.join(", ")),
        _ => format!("pending; not ready yet: {}", pending.join(", ")),
    };
    format!("version {version} of project {project} is {state}")
}
