//! Projects: validates an API request and turns it into a deployment request.
//!
//! Services, networks and volumes are tied to their project by a label or name prefix. A project deployed by smartnode
//! 0.3 therefore works without a ledger record, and gets its first version on its next `up`.
//!
//! For each volume, the ledger records the Compose names that map to it (`claims`) and a fingerprint of every uploaded
//! file (`manifest`). Any client can then detect changed files and name collisions, even after `down`.

mod claims;
mod deadline;
mod down;
mod edit;
mod fill;
mod history;
mod images;
mod layout;
mod lifecycle;
mod merge;
mod release;
mod revert;
mod services;
mod spec;
mod steps;
mod storage;
mod up;
mod update_rules;
mod uploads;

use std::collections::BTreeMap;

use raft_store::state::ProjectVersion;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{
    DownProject, ImagePullPolicy, LifecycleAction, PlannedAction, PlannedChange, ProjectChange, ProjectService,
    PutProject, RollBackProject, Secret, SetSecret,
};
use smartnode_compose::plan::{self, Plan};
use smartnode_project::PROJECT_LABEL;

pub(crate) use self::down::Down;
use self::history::{History, Resolved};
pub(crate) use self::lifecycle::Lifecycle;
pub(crate) use self::spec::ProjectSpec;
use self::spec::{check_supported, compose_error, load, with_location};
use self::steps::ExistingService;
pub(crate) use self::up::Up;
use self::up::{check_losses, label_selector, secret_version};
use crate::client::{DeployJob, Kind};
use crate::encoding::{pack, unpack};
use crate::request::{DeploymentRequest, PreparedDeployment};

/// Validates and plans a change to the project `name`. Unless this is a dry run, it also stores the secret values,
/// because the deployment request must not contain them. Running machines keep their old values until they are updated.
pub(crate) async fn prepare(
    job: &DeployJob<'_>,
    name: &str,
    versions: &[ProjectVersion],
    change: ProjectChange,
    dry_run: bool,
) -> Result<PreparedDeployment> {
    let mut prepared = match change {
        ProjectChange::Up(request) => prepare_up(job, name, versions, *request, dry_run).await?,
        ProjectChange::RollBack(request) => prepare_rollback(job, name, versions, request, dry_run).await?,
        ProjectChange::Lifecycle { action, extends_waits } => {
            return prepare_lifecycle(job, name, versions, action, extends_waits).await;
        }
        ProjectChange::Down(request) => return prepare_down(job, name, versions, request).await,
    };
    let last = versions.last();
    prepared.version = last.map_or(1, |last| last.number + u64::from(!last.spec.starts_with(&prepared.spec)));
    Ok(prepared)
}

pub(crate) fn version_not_found(name: &str, number: u64) -> Failure {
    Failure::new(fabric::codes::NOT_FOUND, format!("version {number} of project {name} not found"))
        .hint(format!("smartnode projects {name}"))
}

async fn prepare_up(
    job: &DeployJob<'_>,
    name: &str,
    versions: &[ProjectVersion],
    request: PutProject,
    dry_run: bool,
) -> Result<PreparedDeployment> {
    let PutProject { mut source, base, images, logins, mut options } = request;
    let find = |number| versions.iter().find(|it| it.number == number).ok_or_else(|| version_not_found(name, number));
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
    let original = edit::original_of(&source, &loaded);
    let mut spec = ProjectSpec { source: loaded.stored_source()?, images, secrets: BTreeMap::new(), original };
    if let Some(base) = &base {
        edit::inherit_images(&mut spec.images, &spec.source.compose, base);
        // An inherited secret has only a placeholder, and stays at the version in use.
        let is_inherited = |secret: &plan::Secret| secret.content == spec::REDACTED.as_bytes();
        for secret in planned.secrets.iter().filter(|secret| is_inherited(secret)) {
            let deployed = deployed_secret_version(job, name, &secret.name).await?;
            spec.secrets.insert(secret.name.clone(), secret_version(job, &secret.name, deployed).await?);
        }
        planned.secrets.retain(|secret| !is_inherited(secret));
    }
    let mut up = Up::new(job, options)?;
    let last_good = |it: &plan::Service| Some((it.name.clone(), job.context.last_good_template(&it.name)?));
    up.last_good = planned.services.iter().filter_map(last_good).collect();
    let secrets = set_secrets(job, &planned, &mut spec, true, &mut up.notes).await?;
    let new = secrets.iter().filter(|secret| secret.action != PlannedAction::Keep).map(|secret| secret.name.clone());
    let mut plan = up.plan(job, name, &spec, &new.collect::<Vec<_>>()).await?;
    plan.changes.splice(..0, secrets);
    plan.notes.append(&mut up.notes);
    plan.remarks = planned.remarks.iter().map(ToString::to_string).collect();
    let inline = uploads::diff_inline_folders(&source, &loaded.bundle, &up.options, &mut plan);
    // Clear this option, since version 0.4 nodes reject a stored request that has it. The deletions are already listed
    // in `inline`.
    up.options.sync_delete = false;
    if !dry_run {
        check_losses(&plan.losses, &up.options)?;
        up.folders = uploads::store(job, &source, &loaded.bundle, inline).await?;
        set_secrets(job, &planned, &mut spec, false, &mut vec![]).await?;
    }
    up.notes.clone_from(&plan.notes);
    let replaced = plan.changes.iter().filter(|it| it.kind == "secret" && it.action == PlannedAction::Update);
    up.notes.extend(replaced.map(|secret| format!("secret {} updated", secret.name)));
    Ok(PreparedDeployment {
        spec: pack(&spec),
        logins,
        ..PreparedDeployment::new("up", DeploymentRequest::Up(up), plan)
    })
}

/// Stores a project's secret values and records their versions in its spec.
async fn set_secrets(
    job: &DeployJob<'_>,
    plan: &Plan,
    spec: &mut ProjectSpec,
    dry_run: bool,
    notes: &mut Vec<String>,
) -> Result<Vec<PlannedChange>> {
    let mut changes = vec![];
    for plan::Secret { name, external, content } in &plan.secrets {
        let before = job.find::<Secret>(name).await?.map(|secret| secret.version);
        let version = match external {
            true => secret_version(job, name, None).await?,
            false => match (job.set_secret(name, &SetSecret::from_bytes(content.clone()), dry_run).await, before) {
                (Ok(set), _) => set.version,
                (Err(failure), Some(current)) if failure.class == Class::Denied => {
                    notes.push(format!("secret {name} not updated: this token is not allowed to set secrets"));
                    // The stored value may be one that a rollback has taken out of use.
                    let deployed = deployed_secret_version(job, &plan.project, name).await?.unwrap_or(current);
                    if deployed != current {
                        notes.push(format!(
                            "secret {name} stays at version {deployed}; to apply version {current}, run \
                             `smartnode projects restart {}`",
                            plan.project
                        ));
                    }
                    deployed
                }
                (Err(failure), _) => return Err(with_location(&["secrets", name], "", failure)),
            },
        };
        let action = match before {
            None => PlannedAction::Create,
            Some(before) if before >= version => PlannedAction::Keep,
            Some(_) => PlannedAction::Update,
        };
        spec.secrets.insert(name.clone(), version);
        changes.push(PlannedChange::new(action, "secret", name));
    }
    Ok(changes)
}

/// The newest version of a secret that a project's services use.
async fn deployed_secret_version(job: &DeployJob<'_>, project: &str, secret: &str) -> Result<Option<u64>> {
    let services: Vec<ExistingService> = job.list(Some(&label_selector(project))).await?;
    let mounts = services.iter().filter_map(|service| service.spec["machine"]["secrets"].as_object()).flatten();
    let used = mounts.filter_map(|(_, text)| fabric::model::SecretRef::parse(text.as_str()?));
    Ok(used.filter(|used| used.name.as_str() == secret).filter_map(|used| used.version).max())
}

async fn prepare_rollback(
    job: &DeployJob<'_>,
    name: &str,
    versions: &[ProjectVersion],
    RollBackProject { to, restore_secrets, mut options }: RollBackProject,
    dry_run: bool,
) -> Result<PreparedDeployment> {
    let history = History::of(versions);
    let target = to.or_else(|| history.rollback_target());
    let found = versions.iter().zip(history.0).find(|(version, _)| Some(version.number) == target);
    let (found, release) = found.ok_or_else(|| {
        let message = match to {
            Some(to) => format!("version {to} of project {name} not found"),
            None => format!("project {name} has no earlier successful version"),
        };
        Failure::new(fabric::codes::NOT_FOUND, message).hint(format!("smartnode projects {name}"))
    })?;
    let mut spec: ProjectSpec = unpack(&found.spec)?;
    let mut notes = vec![format!("rolling back project {name} to version {}", found.number)];
    for (secret, version) in &mut spec.secrets {
        let chosen = secret_version(job, secret, restore_secrets.then_some(*version)).await?;
        if std::mem::replace(version, chosen) != chosen {
            let why = if restore_secrets { "the old one is no longer stored" } else { "--restore-secrets reverts it" };
            notes.push(format!("secret {secret} keeps its current value; {why}"));
        }
    }
    (options.sync_delete, options.assume_built) = (false, false);
    // Pull only missing images by default: pulling a tag again would fetch the newest image instead of the one being
    // restored.
    options.pull = options.pull.or(Some(ImagePullPolicy::Missing));
    let mut up = Up::new(job, options)?;
    if release.resolved.is_none() {
        notes.push(format!(
            "warning: version {} has no image digests; using the current image of each name",
            found.number
        ));
    }
    let (restores, images) = (Some(release.origin()), release.resolved.unwrap_or_default().images);
    up.restored = Some(Resolved { restores, images, ..Resolved::default() });
    let mut plan = up.plan(job, name, &spec, &[]).await?;
    if !dry_run {
        check_losses(&plan.losses, &up.options)?;
    }
    plan.notes.splice(..0, notes);
    up.notes.clone_from(&plan.notes);
    Ok(PreparedDeployment { spec: pack(&spec), ..PreparedDeployment::new("up", DeploymentRequest::Up(up), plan) })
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
    let (down, plan) = Down::prepare(job, name, planned, &directory, request.volumes).await?;
    // Repeating `down` succeeds, unless that would suggest that something else with this name was deleted.
    if is_unknown && plan.changes.is_empty() {
        for kind in [Kind::Service, Kind::Machine] {
            if job.exists(kind, name).await.unwrap_or(false) {
                return Err(
                    Failure::not_found("project", name).hint(format!("smartnode {} inspect {name}", kind.as_str()))
                );
            }
        }
    }
    Ok(PreparedDeployment::new("down", DeploymentRequest::Down(down), plan))
}

async fn prepare_lifecycle(
    job: &DeployJob<'_>,
    name: &str,
    versions: &[ProjectVersion],
    action: LifecycleAction,
    extends_waits: bool,
) -> Result<PreparedDeployment> {
    let stored = versions.last().map(|last| unpack::<ProjectSpec>(&last.spec)).transpose()?;
    // Without a usable compose file, the services change in no particular order.
    let loaded = stored.and_then(|spec| load(&spec.source, name).ok());
    let planned = loaded.and_then(|loaded| plan::plan(&loaded.bundle, &loaded.project).ok());
    let services = planned.map(|plan| plan.services).unwrap_or_default();
    let (mut lifecycle, plan) = Lifecycle::prepare(job, name, action, &services).await?;
    lifecycle.extends_waits = extends_waits;
    Ok(PreparedDeployment::new(action.verb(), DeploymentRequest::Lifecycle(lifecycle), plan))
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
