//! Projects: validates an API request and turns it into a deployment request.
//!
//! Services, networks and volumes are tied to their project by a label or name prefix. A project deployed by smartnode
//! 0.3 therefore works without a ledger record, and gets its first version on its next `up`.
//!
//! For each volume, the ledger records the Compose names that map to it (`claims`) and a fingerprint of every uploaded
//! file (`manifest`). Any client can then detect changed files and name collisions, even after `down`.

mod claims;
mod deadline;
mod diff;
mod down;
mod edit;
mod file_stores;
mod fill;
mod folders;
mod history;
pub(crate) mod images;
mod layout;
mod legacy_fields;
mod lifecycle;
mod manual;
mod merge;
mod release;
mod secrets;
mod services;
mod snapshots;
mod spec;
mod steps;
mod storage;
pub(crate) mod transfer;
mod up;
mod update_rules;
mod uploads;
pub(crate) mod view;

use std::collections::BTreeMap;

use fabric::Code;
use raft_store::state::{DeploymentRecord, ProjectVersion};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    DownProject, ImagePullPolicy, LifecycleAction, PlannedAction, ProjectChange, ProjectService, PutProject,
    RollBackProject,
};
use smartnode_compose::plan;
use smartnode_project::PROJECT_LABEL;

use self::down::Deleted;
pub(crate) use self::down::Down;
use self::folders::Selector;
use self::history::{History, Resolved};
pub(crate) use self::lifecycle::Lifecycle;
pub(crate) use self::manual::{apply_file_rules, prepare_manual_version};
use self::secrets::{SecretOptions, file_versions, rollback_version, set_secrets};
pub(crate) use self::spec::ProjectSpec;
use self::spec::{check_supported, compose_error, load};
pub(crate) use self::up::Up;
use self::up::{check_losses, label_selector};
use self::view::{unverified_version, version_not_found};
use crate::client::{DeployJob, Kind};
use crate::encoding::{pack, unpack};
use crate::existing_service::ExistingService;
use crate::request::{DeploymentRequest, PreparedDeployment, running_monitor};

/// Validates and plans a change to the project `name`. Unless this is a dry run, it also stores the secret values,
/// because the deployment request must not contain them. Running machines keep their old values until they are updated.
pub(crate) async fn prepare(
    job: &DeployJob<'_>,
    name: &str,
    record: Option<&DeploymentRecord>,
    change: ProjectChange,
    dry_run: bool,
) -> Result<PreparedDeployment> {
    let versions = versions_of(record);
    let mut prepared = match change {
        ProjectChange::Up(request) => prepare_up(job, name, record, *request, dry_run).await?,
        ProjectChange::RollBack(request) => prepare_rollback(job, name, record, request, dry_run).await?,
        ProjectChange::Lifecycle { action, extends_waits } => {
            return prepare_lifecycle(job, name, record, action, extends_waits).await;
        }
        ProjectChange::Down(_) if record.is_some_and(DeploymentRecord::is_locked) => {
            return Err(Failure::new(Code::Conflict, format!("project {name} is locked"))
                .hint(format!("smartnode projects unlock {name}")));
        }
        ProjectChange::Down(request) => return prepare_down(job, name, versions, request).await,
    };
    let last = versions.last();
    prepared.version = last.map_or(1, |last| last.number + u64::from(!last.spec.starts_with(&prepared.spec)));
    Ok(prepared)
}

fn versions_of(record: Option<&DeploymentRecord>) -> &[ProjectVersion] {
    record.map_or(&[], |record| &record.versions)
}

async fn prepare_up(
    job: &DeployJob<'_>,
    name: &str,
    record: Option<&DeploymentRecord>,
    request: PutProject,
    dry_run: bool,
) -> Result<PreparedDeployment> {
    let PutProject { mut source, base, images, logins, mut options } = request;
    if let Some(commit) = &options.commit {
        commit.check()?;
    }
    let versions = versions_of(record);
    let find =
        |number| versions.iter().find(|it| it.number == number).ok_or_else(|| version_not_found(name, record, number));
    let base = base.map(|number| unpack::<ProjectSpec>(&find(number)?.spec)).transpose()?;
    if let Some(base) = &base {
        spec::check_paths(&source)?;
        edit::inherit_files(&mut source, &base.source);
        edit::check_placeholders(&source, name, &base.source)?;
    }
    options.assume_built &= dry_run;
    let loaded = load(&source, name)?;
    let mut planned = plan::plan_services(&loaded.bundle, &loaded.project, &options.services).map_err(compose_error)?;
    check_supported(&planned)?;
    let (original, commit) = (edit::original_of(&source, &loaded), options.commit.take());
    let mut spec = ProjectSpec { source: loaded.stored_source()?, images, original, commit, ..ProjectSpec::default() };
    if let Some(base) = &base {
        edit::inherit_images(&mut spec.images, &spec.source.compose, base);
        edit::inherit_secrets(&mut planned);
    }
    let mut up = Up::new(options)?;
    let services: Vec<ExistingService> = job.list(Some(&label_selector(name))).await?;
    up.record_start(job, &services, record);
    take_over(&mut up, record, &services);
    let (source, loaded, planned, base, sync) = (&source, &loaded, &planned, base.as_ref(), up.options.sync);
    let selector = Selector { job: *job, source, loaded, planned, services: &services, versions, base, sync, dry_run };
    let mut selection = selector.select().await?;
    spec.folders = selection.stored;
    up.edited = view::edited_services(record, &spec);
    let previous = versions.last().and_then(|last| unpack::<ProjectSpec>(&last.spec).ok());
    let secret_options = SecretOptions { previous: previous.as_ref(), overwrite: up.options.overwrite, dry_run: true };
    let secrets = set_secrets(job, planned, &mut spec, secret_options, &mut up.notes).await?;
    let new = secrets.iter().filter(|secret| secret.action != PlannedAction::Keep).map(|secret| secret.name.clone());
    let mut plan = up.plan(job, name, &spec, &new.collect::<Vec<_>>()).await?;
    spec::check_routes(planned)?;
    plan.changes.splice(..0, secrets);
    plan.notes.append(&mut up.notes);
    plan.remarks = planned.remarks.iter().map(ToString::to_string).collect();
    selector.check_refilled(&plan)?;
    let inline = uploads::diff_inline_folders(source, &loaded.bundle, &up.options, base.is_some(), &mut plan);
    selection.inline.extend(inline);
    plan.folders.extend(selection.planned);
    plan.notes.extend(selection.notes);
    if !dry_run {
        check_losses(&plan.losses, &up.options)?;
        up.folders = uploads::store(job, source, &loaded.bundle, selection.inline).await?;
        uploads::mark_updates(&mut up.folders, &plan, up.options.sync);
        set_secrets(job, planned, &mut spec, SecretOptions { dry_run: false, ..secret_options }, &mut vec![]).await?;
    }
    up.notes.clone_from(&plan.notes);
    let replaced = plan.changes.iter().filter(|it| it.kind == "secret" && it.action == PlannedAction::Update);
    up.notes.extend(replaced.map(|secret| format!("secret {} updated", secret.name)));
    Ok(PreparedDeployment {
        spec: pack(&spec),
        logins,
        ..PreparedDeployment::new("up", DeploymentRequest::Up(Box::new(up)), plan)
    })
}

/// Lets `up` continue the deployment that is running, or supersede its monitor.
fn take_over(up: &mut Up, record: Option<&DeploymentRecord>, services: &[ExistingService]) {
    match record.and_then(DeploymentRecord::running).and_then(DeploymentRequest::decode) {
        Some(DeploymentRequest::Up(earlier) | DeploymentRequest::Revert(earlier)) => up.inherit(*earlier, services),
        _ => up.superseded = record.and_then(running_monitor),
    }
}

async fn prepare_rollback(
    job: &DeployJob<'_>,
    name: &str,
    record: Option<&DeploymentRecord>,
    RollBackProject { to, restore_secrets, mut options }: RollBackProject,
    dry_run: bool,
) -> Result<PreparedDeployment> {
    let versions = versions_of(record);
    let history = History::of(versions);
    let has_failed = versions.last().is_some_and(|it| !it.succeeded) && record.and_then(unverified_version).is_none();
    let target = to.or_else(|| history.rollback_target(has_failed));
    let found = versions.iter().zip(history.0).find(|(version, _)| Some(version.number) == target);
    let (found, release) = found.ok_or_else(|| match to {
        Some(to) => version_not_found(name, record, to),
        None => Failure::new(Code::NotFound, format!("project {name} has no earlier successful version"))
            .hint(format!("smartnode projects {name}")),
    })?;
    let mut spec: ProjectSpec = unpack(&found.spec)?;
    let mut notes = vec![format!("rolling back project {name} to version {}", found.number)];
    if record.is_some_and(|record| !view::was_deployed(record, found)) {
        notes.push(format!("warning: version {} has never succeeded", found.number));
    }
    for (secret, version) in &mut spec.secrets {
        let chosen = rollback_version(job, name, secret, restore_secrets.then_some(*version), &mut notes).await?;
        if std::mem::replace(version, chosen) != chosen {
            let why = if restore_secrets { "the old one is no longer stored" } else { "--restore-secrets reverts it" };
            notes.push(format!("secret {secret} keeps its current value; {why}"));
        }
    }
    let previous = versions.last().and_then(|last| unpack::<ProjectSpec>(&last.spec).ok());
    spec.set_file_versions(file_versions(job, name, previous.as_ref()).await?);
    (options.sync_delete, options.assume_built, options.commit) = (false, false, None);
    // Pull only missing images by default: pulling a tag again would fetch the newest image instead of the one being
    // restored.
    options.pull = options.pull.or(Some(ImagePullPolicy::Missing));
    let mut up = Up::new(options)?;
    if release.resolved.is_none() {
        notes.push(format!(
            "warning: version {} has no image digests; using the current image of each name",
            found.number
        ));
    }
    up.restored = Some(Resolved { restores: Some(release.origin()), ..release.resolved.unwrap_or_default() });
    up.edited = view::edited_services(record, &spec);
    let mut plan = up.plan(job, name, &spec, &[]).await?;
    if !dry_run {
        check_losses(&plan.losses, &up.options)?;
    }
    plan.notes.splice(..0, notes);
    up.notes.clone_from(&plan.notes);
    for change in plan.changes.iter().filter(|change| change.fields.iter().any(|field| field == "image")) {
        let image = up.restored.as_ref().and_then(|restored| restored.images.get(&change.name));
        plan.notes.extend(image.map(|image| format!("service {} returns to image {}", change.name, image.label())));
    }
    Ok(PreparedDeployment {
        spec: pack(&spec),
        ..PreparedDeployment::new("up", DeploymentRequest::Up(Box::new(up)), plan)
    })
}

async fn prepare_down(
    job: &DeployJob<'_>,
    name: &str,
    versions: &[ProjectVersion],
    request: DownProject,
) -> Result<PreparedDeployment> {
    let stored = versions.last().map(|last| unpack::<ProjectSpec>(&last.spec)).transpose()?;
    let loaded = match request.source {
        Some(source) => Some(load(&source, name)?),
        // Ignore load errors: a source stored by an older smartnode may exceed the current limits, and the project must
        // still be deletable.
        None => stored.and_then(|spec| load(&spec.source, name).ok()),
    };
    let directory = loaded.as_ref().map(|loaded| loaded.project.folder.clone()).unwrap_or_default();
    let planned = loaded.and_then(|loaded| plan::plan(&loaded.bundle, &loaded.project).ok());
    let is_unknown = planned.is_none() && versions.is_empty();
    let purges = request.purge || request.volumes;
    let (down, plan) =
        Down::prepare(job, name, planned, &directory, Deleted { volumes: request.volumes, secrets: purges }).await?;
    // Repeating `down` succeeds, unless that would suggest that something else with this name was deleted.
    if is_unknown && plan.changes.is_empty() {
        for kind in [Kind::Service, Kind::Machine] {
            let exists = match job.exists(kind, name).await {
                // Unlike those names, a project name may contain underscores.
                Err(failure) if failure.refusal.code == Code::Invalid => false,
                exists => exists?,
            };
            if exists {
                return Err(
                    Failure::not_found("project", name).hint(format!("smartnode {} inspect {name}", kind.as_str()))
                );
            }
        }
    }
    let retained = if purges { None } else { versions.last() };
    let version = retained.map_or(0, |last| last.number);
    Ok(PreparedDeployment { version, ..PreparedDeployment::new("down", DeploymentRequest::Down(down), plan) })
}

async fn prepare_lifecycle(
    job: &DeployJob<'_>,
    name: &str,
    record: Option<&DeploymentRecord>,
    action: LifecycleAction,
    extends_waits: bool,
) -> Result<PreparedDeployment> {
    let restored = record.and_then(view::restored_version);
    let version = restored.or(versions_of(record).last());
    // Without a usable compose file, the services change in no particular order.
    let services = version.map(|version| view::planned_services(name, version)).unwrap_or_default();
    let (mut lifecycle, plan) = Lifecycle::prepare(job, name, action, &services, restored.is_some()).await?;
    if let Some((record, migration)) = record.zip(lifecycle.migration.as_ref()) {
        snapshots::check_not_restored(job, record, migration)?;
    }
    lifecycle.extends_waits = extends_waits;
    lifecycle.monitor = record.and_then(running_monitor).filter(|_| action != LifecycleAction::Stop).map(Box::new);
    let version = versions_of(record).last().filter(|_| lifecycle.monitor.is_some()).map_or(0, |last| last.number);
    Ok(PreparedDeployment {
        version,
        ..PreparedDeployment::new(action.verb(), DeploymentRequest::Lifecycle(lifecycle), plan)
    })
}

/// Lists services, grouped by project. `only` restricts the list to one project.
pub(crate) async fn services_by_project(
    job: &DeployJob<'_>,
    only: Option<&str>,
) -> Result<BTreeMap<String, Vec<ProjectService>>> {
    let mut all: BTreeMap<String, Vec<ProjectService>> = BTreeMap::new();
    let wanted = only.map_or_else(|| PROJECT_LABEL.to_owned(), label_selector);
    let services = job.list::<ExistingService>(Some(&wanted)).await?.into_iter().filter(ExistingService::is_composed);
    for ExistingService { name, spec, ready, wanted, stopped, .. } in services {
        let project = spec["machine"]["labels"][PROJECT_LABEL].as_str().unwrap_or_default().to_owned();
        all.entry(project).or_default().push(ProjectService { name, ready, wanted, stopped });
    }
    Ok(all)
}
