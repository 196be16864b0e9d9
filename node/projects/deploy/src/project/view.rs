//! The API's views of a project and its versions. Does no I/O.

use std::collections::BTreeSet;

use fabric::Code;
use raft_store::state::{DeploymentRecord, MONITOR_KIND, ProjectVersion as StoredVersion, VERSIONS_MAX};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{Project, ProjectService, ProjectVersion, ProjectVersionFile, VersionState};
use smartnode_compose::plan;

use super::diff::{self, Settings};
use super::history::Resolved;
use super::spec::{ProjectSpec, load};
use crate::encoding::{split_packed, unpack};
use crate::stored_view::stored_view;

pub(super) fn version_state(record: &DeploymentRecord, version: &StoredVersion) -> VersionState {
    let mut requests = record.requests_of(version.number).rev();
    let (last, previous) = (requests.next(), requests.next());
    // A monitor that follows a cancelled deployment only reverts it.
    let cancelled = previous.filter(|it| it.result.as_ref().is_some_and(|result| result.error.is_some()));
    match cancelled.filter(|_| last.is_some_and(|it| it.kind == MONITOR_KIND)).or(last) {
        _ if version.succeeded => VersionState::Succeeded,
        None => VersionState::Incomplete,
        Some(request) => match (request.kind == MONITOR_KIND, &request.result) {
            _ if request.failure().is_some() => VersionState::Failed,
            (true, None) => VersionState::Pending,
            (true, Some(_)) => VersionState::Unverified,
            (false, None) => VersionState::Deploying,
            (false, Some(_)) => VersionState::Cancelled,
        },
    }
}

pub(super) fn last_deployed(record: &DeploymentRecord) -> Option<&StoredVersion> {
    record.versions.iter().rfind(|version| was_deployed(record, version))
}

pub(super) fn was_deployed(record: &DeploymentRecord, version: &StoredVersion) -> bool {
    matches!(version_state(record, version), VersionState::Succeeded | VersionState::Pending | VersionState::Unverified)
}

/// The number of the latest version, if it is deployed and has no result.
pub(super) fn unverified_version(record: &DeploymentRecord) -> Option<u64> {
    let last = record.versions.last()?;
    matches!(version_state(record, last), VersionState::Pending | VersionState::Unverified).then_some(last.number)
}

pub(super) fn version_not_found(name: &str, record: Option<&DeploymentRecord>, number: u64) -> Failure {
    let is_pruned = record.and_then(|it| it.versions.last()).is_some_and(|last| (1..last.number).contains(&number));
    let cause =
        if is_pruned { format!(": it was pruned, since at most {VERSIONS_MAX} are stored") } else { String::new() };
    Failure::new(Code::NotFound, format!("version {number} of project {name} not found{cause}"))
        .hint(format!("smartnode projects {name}"))
}

fn resolved(version: &StoredVersion) -> Resolved {
    unpack(split_packed(&version.spec).1).unwrap_or_default()
}

/// The keys of the services whose definition in `spec` is not the deployed one.
pub(super) fn edited_services(record: Option<&DeploymentRecord>, spec: &ProjectSpec) -> BTreeSet<String> {
    let base = record.and_then(last_deployed);
    let undeployed = base.map(|base| resolved(base).undeployed).unwrap_or_default();
    let before = base.and_then(|base| unpack::<ProjectSpec>(&base.spec).ok()).unwrap_or_default().source.compose;
    let services = spec.source.compose["services"].as_object().into_iter().flatten();
    let edited = services.filter(|(key, service)| before["services"][*key] != **service || undeployed.contains(*key));
    edited.map(|(key, _)| key.clone()).collect()
}

/// The version that runs, if a rollback or an unfinished deployment may have left services of another one.
pub(crate) fn restored_version(record: &DeploymentRecord) -> Option<&StoredVersion> {
    let last = record.versions.last()?;
    let is_reverted = !was_deployed(record, last) || resolved(last).restores.is_some();
    last_deployed(record).filter(|_| is_reverted)
}

/// The services of a version's file, dependencies first. Empty if the file exceeds the current limits.
pub(super) fn planned_services(project: &str, version: &StoredVersion) -> Vec<plan::Service> {
    let loaded = unpack::<ProjectSpec>(&version.spec).and_then(|spec| load(&spec.source, project)).ok();
    loaded.and_then(|it| plan::plan(&it.bundle, &it.project).ok()).map(|plan| plan.services).unwrap_or_default()
}

/// The names and digests of the images that a version ran.
pub(crate) fn image_names_and_digests(version: &StoredVersion) -> impl Iterator<Item = String> {
    resolved(version).images.into_values().flat_map(|image| [image.name, image.digest])
}

fn settings(record: &DeploymentRecord, version: &StoredVersion) -> Result<Settings> {
    Ok(diff::settings(&record.key.name, &unpack(&version.spec)?, &resolved(version)))
}

/// Returns `None` if the project has no services, no versions and no running deployment.
pub(crate) fn project(name: &str, services: Vec<ProjectService>, record: Option<&DeploymentRecord>) -> Option<Project> {
    let mut project = Project { name: name.to_owned(), services, ..Project::default() };
    if let Some(record) = record {
        let view = |version: &StoredVersion| ProjectVersion {
            number: version.number,
            made_by: version.created_by.clone(),
            created_ms: version.created_ms,
            worked: version.succeeded,
            state: version_state(record, version),
            restores: None,
            changes: Vec::new(),
            commit: None,
        };
        project.versions = record.versions.iter().map(view).collect();
        let has_failed = record.requests.last().filter(|request| request.failure().is_some());
        let is_manual = |version| record.requests_of(version).all(|it| it.kind == MONITOR_KIND && it.result.is_some());
        let latest =
            has_failed.or_else(|| record.requests.iter().rfind(|it| it.kind != MONITOR_KIND || is_manual(it.version)));
        project.operation = latest.map(|request| stored_view(record, request).into());
        project.monitor = record.running().filter(|it| it.kind == MONITOR_KIND).map(|it| it.id.to_string());
        (project.locked, project.revision) = (record.is_locked(), record.revision);
    }
    let exists = !project.services.is_empty() || !project.versions.is_empty();
    (exists || record.is_some_and(|record| record.running().is_some())).then_some(project)
}

/// Adds the fields that require decoding the versions.
pub(crate) fn add_details(project: &mut Project, record: &DeploymentRecord) -> Result<()> {
    let mut base = None;
    for (view, version) in project.versions.iter_mut().zip(&record.versions) {
        let (spec, resolved) = (unpack::<ProjectSpec>(&version.spec)?, resolved(version));
        let mut own = diff::settings(&record.key.name, &spec, &resolved);
        diff::keep_services(&mut own, base.as_ref(), &resolved.undeployed);
        view.changes = base.as_ref().map(|base| diff::summarize(&diff::between(base, &own))).unwrap_or_default();
        (view.restores, view.commit, project.compose) = (resolved.restores, spec.commit, Some(spec.source.compose));
        if was_deployed(record, version) {
            base = Some(own);
        }
    }
    Ok(())
}

pub(crate) fn version(name: &str, record: Option<&DeploymentRecord>, number: u64) -> Result<ProjectVersionFile> {
    let found = record.and_then(|record| Some((record, record.versions.iter().find(|it| it.number == number)?)));
    let (record, version) = found.ok_or_else(|| version_not_found(name, record, number))?;
    let base = record.versions.iter().rfind(|it| it.number < number && was_deployed(record, it));
    let ProjectSpec { source, original, .. } = unpack(&version.spec)?;
    let (original, images) = (original.unwrap_or_default(), resolved(version).images.into_iter());
    Ok(ProjectVersionFile {
        compose: source.compose,
        text: original.compose.as_str().map(str::to_owned),
        variables: original.variables,
        images: images.map(|(service, image)| (service, format!("{}@{}", image.label(), image.digest))).collect(),
        base: base.map(|base| base.number),
        diff: match base {
            Some(base) => diff::between(&settings(record, base)?, &settings(record, version)?),
            None => Vec::new(),
        },
        operations: record.requests_of(number).map(|request| stored_view(record, request).into()).collect(),
    })
}
