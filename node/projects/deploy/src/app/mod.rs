//! JavaScript apps: validates an API request and turns it into a deployment request.
//!
//! An app is a service whose machines run `smartnode app-server` with their node's own binary. Each version is an image
//! named `app-NAME-VERSION` that contains the modules, so a rollback only changes the service's image. The image
//! does not contain the built-in engine, so upgrading the nodes upgrades it for every app. The image of a Workers project
//! also has a manifest, the project's files and, unless it runs on the built-in engine, workerd.

mod companion;
mod copies;
mod database;
mod deletion;
mod deploy;
mod exposure;
mod health;
mod home;
mod hosting;
mod links;
mod manifest;
mod object_keys;
mod pending;
mod previews;
mod rollout;
mod schedules;
pub(crate) mod scope;
mod secrets;
mod service;
pub(crate) mod staged;
mod store_record;
mod stores;
mod uploaded;
mod version;
mod view;
mod worker;

use fabric::Code;
use raft_store::state::DeploymentRequest as StoredRequest;
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    AppChange, AppTrafficShare, DeploymentPlan, MachineSpec, PlannedAction, PlannedChange,
};

pub use self::copies::COPY_FLAG;
use self::deploy::Deploy;
use self::pending::Pending;
pub use self::secrets::secret_name;
pub(crate) use self::service::parse_version;
use self::service::{Service, image_name, require_app, versions};
pub(crate) use self::stores::record_owner;
pub(crate) use self::view::{inspect, list};
use crate::client::DeployJob;
use crate::monitor::check_period;
use crate::request::{DeploymentRequest, PreparedDeployment};

/// A deployment request for an app.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Change {
    Deploy(Box<Deploy>),
    RollBack(u32),
    Traffic(Vec<AppTrafficShare>),
    Schedules(Vec<String>),
    /// Sets the app secret with this key to this version, or deletes it if the version is `None`.
    Secret(String, Option<u64>),
    Secrets(secrets::Versions),
    /// Deletes the app and these tenant secrets.
    Delete(Vec<String>),
    /// Applies a change, and then monitors a version: in this request if it `waits`, otherwise in the background.
    Monitored {
        change: Box<Change>,
        pending: Box<Pending>,
        waits: bool,
    },
    /// Decides whether a pending version succeeds.
    Monitor(Box<Pending>),
}

/// The version that a request monitors, now or after its change.
fn pending_version(request: &StoredRequest) -> Option<Pending> {
    match DeploymentRequest::decode(request)? {
        DeploymentRequest::App(Change::Monitor(pending) | Change::Monitored { pending, .. }) => Some(*pending),
        _ => None,
    }
}

/// Validates and plans a change to the app `name`, which will supersede the `running` request. Except in a dry run,
/// modules and secret values are stored here, since deployment requests contain neither.
pub(crate) async fn prepare(
    job: &DeployJob<'_>,
    name: &str,
    running: Option<&StoredRequest>,
    change: AppChange,
    dry_run: bool,
) -> Result<PreparedDeployment> {
    let (mut changes, mut notes) = (vec![PlannedChange::new(PlannedAction::Update, "service", name)], Vec::new());
    let (mut pending, mut waits) = (running.and_then(pending_version), false);
    let (kind, version, change) = match change {
        AppChange::Deploy(request) => {
            let (stable_ms, wait, is_preview) = (request.stable_ms, request.wait, request.preview);
            check_period(stable_ms)?;
            let reserved_version = running.and_then(|it| u32::try_from(it.version).ok()).unwrap_or(0);
            let (deploy, exists) = Deploy::prepare(job, name, *request, reserved_version, dry_run).await?;
            changes[0].action = if exists { PlannedAction::Update } else { PlannedAction::Create };
            changes.insert(0, PlannedChange::new(PlannedAction::Create, "image", image_name(name, deploy.number)));
            notes = deploy.notes();
            if !is_preview {
                pending = Some(Pending::new(job, name, deploy.number, stable_ms, pending).await?);
                waits = wait;
            }
            ("deploy", deploy.number, Change::Deploy(Box::new(deploy)))
        }
        AppChange::RollBack(request) => {
            let app = require_app(job, name).await?;
            let number = rollback_target(&app, request.to, &version_numbers(job, name).await?)?;
            version::machine_for(job, &app, number).await?;
            pending = None;
            ("rollback", number, Change::RollBack(number))
        }
        AppChange::Traffic(request) => {
            previews::check_split(job, name, &request.parts, &version_numbers(job, name).await?).await?;
            ("traffic", 0, Change::Traffic(request.parts))
        }
        AppChange::Schedules(request) => {
            require_app(job, name).await?;
            schedules::check(&request.schedules)?;
            pending.iter_mut().for_each(|pending| pending.keep_schedules(&request.schedules));
            ("schedules", 0, Change::Schedules(request.schedules))
        }
        AppChange::Secret(key, value) => {
            let version = secrets::set(job, &require_app(job, name).await?, &key, value, dry_run).await?;
            ("secret", 0, Change::Secret(key, version))
        }
        AppChange::Secrets(request) => {
            let app = require_app(job, name).await?;
            ("secret", 0, Change::Secrets(secrets::update(job, name, Some(&app), &request, dry_run).await?))
        }
        AppChange::Delete => {
            let app = require_app(job, name).await?;
            let secrets = secrets::names_by_key(&app.spec.machine).into_values().collect();
            notes = deletion::check(job, &app).await?;
            changes[0].action = PlannedAction::Delete;
            let images = version_numbers(job, name).await?.into_iter().map(|number| image_name(name, number));
            changes.extend(images.map(|image| PlannedChange::new(PlannedAction::Delete, "image", image)));
            pending = None;
            ("delete", 0, Change::Delete(secrets))
        }
    };
    let change = match pending {
        Some(pending) => Change::Monitored { change: Box::new(change), pending: Box::new(pending), waits },
        None => change,
    };
    let plan = DeploymentPlan { changes, notes, ..DeploymentPlan::default() };
    Ok(PreparedDeployment {
        version: version.into(),
        ..PreparedDeployment::new(kind, DeploymentRequest::App(change), plan)
    })
}

async fn version_numbers(job: &DeployJob<'_>, name: &str) -> Result<Vec<u32>> {
    Ok(versions(job, name).await?.iter().map(|it| it.number).collect())
}

fn rollback_target(app: &Service, to: Option<u32>, numbers: &[u32]) -> Result<u32> {
    let current = app.version();
    let target = to.or_else(|| numbers.iter().copied().filter(|number| *number < current).max());
    target.filter(|target| numbers.contains(target)).ok_or_else(|| {
        let available: Vec<String> = numbers.iter().map(ToString::to_string).collect();
        let message =
            format!("version not found for app {} (available: {}; current: {current})", app.name, available.join(", "));
        Failure::new(Code::NotFound, message)
    })
}

impl Change {
    /// Runs the request. Returns the request that must monitor the app's version, if its result is pending.
    pub(crate) async fn run(&self, job: &DeployJob<'_>, name: &str) -> Result<Option<Change>> {
        let Change::Monitored { change, pending, waits } = self else {
            return self.apply(job, name, None).await.map(|()| None);
        };
        change.apply(job, name, pending.good_version()).await?;
        match *waits {
            true => pending.run(job, name).await.map(|()| None),
            false => Ok(pending.postpone(job, name).await?.then(|| Change::Monitor(pending.clone()))),
        }
    }

    /// Applies the change, skipping steps that an interrupted attempt has completed. Does not prune `good_version`.
    async fn apply(&self, job: &DeployJob<'_>, name: &str, good_version: Option<u32>) -> Result<()> {
        let app = || require_app(job, name);
        match self {
            Change::Deploy(deploy) => return deploy.run(job, name, good_version).await,
            Change::Monitor(pending) | Change::Monitored { pending, .. } => return pending.run(job, name).await,
            Change::Delete(secrets) => return deletion::run(job, name, secrets).await,
            Change::RollBack(number) => {
                let app = app().await?;
                rollout::replace_instances(job, &app, &version::machine_for(job, &app, *number).await?).await?;
                previews::reset_traffic(job, name).await?;
            }
            Change::Traffic(parts) => previews::split_traffic(job, &app().await?, parts).await?,
            Change::Schedules(wanted) => match app().await? {
                app if database::is_enabled(&app) => {
                    let command = database::with_flags(app.spec.machine.command.clone(), wanted);
                    rollout::replace_instances(job, &app, &MachineSpec { command, ..app.spec.machine.clone() }).await?;
                }
                _ => schedules::replace(job, name, wanted).await?,
            },
            Change::Secret(key, version) => {
                return secrets::apply(job, &app().await?, &[(key.clone(), *version)].into()).await;
            }
            Change::Secrets(versions) => return secrets::apply(job, &app().await?, versions).await,
        }
        schedules::sync_jobs(job, name).await
    }
}
