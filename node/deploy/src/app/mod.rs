//! JavaScript apps: checks a request, and makes an order of it.
//!
//! An app is a service whose machines run their node's program as `app-server`. Each version is an image with the modules,
//! `app-NAME-VERSION`, so a rollback only changes the image of the service.

mod database;
mod deploy;
mod previews;
mod rollout;
mod schedules;
mod secrets;
mod service;
mod view;

use serde::{Deserialize, Serialize};
use smartnode_api::backend::Result;
use smartnode_api::failure::Failure;
use smartnode_api::types::{AppChange, AppPart, DeploymentPlan, Machine, MachineSpec, PlannedAction, PlannedChange};

use self::deploy::Deploy;
pub use self::service::{LABEL, PORT};
use self::service::{Service, existing, image, others, versions};
pub use self::view::{inspect, list};
use crate::{Accepted, Job, Order};

/// The order to change an app.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Change {
    /// A new version.
    Deploy(Box<Deploy>),
    /// An earlier version.
    RollBack(u32),
    /// Other parts of the requests.
    Traffic(Vec<AppPart>),
    /// Other schedules.
    Schedules(Vec<String>),
    /// A secret by the app's name for it, and its version; none deletes it.
    Secret(String, Option<u64>),
    /// Its end, and that of these secrets of the tenant.
    Delete(Vec<String>),
}

/// Checks a change of the app `name`. `last` is the highest version that an earlier order may still bring about. Unless it is
/// a dry run, modules and the value of a secret are stored, since orders keep neither.
///
/// # Errors
/// What the cluster would refuse.
pub async fn accept(job: &Job<'_>, name: &str, last: u32, change: AppChange, is_dry: bool) -> Result<Accepted> {
    let numbers = async || -> Result<Vec<u32>> { Ok(versions(job, name).await?.iter().map(|it| it.number).collect()) };
    let mut changes = vec![PlannedChange::new(PlannedAction::Update, "service", name)];
    let (kind, version, change) = match change {
        AppChange::Deploy(asked) => {
            let (deploy, exists) = Deploy::of(job, name, *asked, last, is_dry).await?;
            changes[0].action = if exists { PlannedAction::Update } else { PlannedAction::Create };
            changes.insert(0, PlannedChange::new(PlannedAction::Create, "image", image(name, deploy.number)));
            ("deploy", deploy.number, Change::Deploy(Box::new(deploy)))
        }
        AppChange::RollBack(asked) => {
            let number = earlier(&existing(job, name).await?, asked.to, &numbers().await?)?;
            ("rollback", number, Change::RollBack(number))
        }
        AppChange::Traffic(asked) => {
            previews::check_parts(&existing(job, name).await?, &asked.parts, &numbers().await?)?;
            ("traffic", 0, Change::Traffic(asked.parts))
        }
        AppChange::Schedules(asked) => {
            existing(job, name).await?;
            schedules::check(&asked.schedules)?;
            ("schedules", 0, Change::Schedules(asked.schedules))
        }
        AppChange::Secret(key, value) => {
            let version = secrets::set(job, &existing(job, name).await?, &key, value, is_dry).await?;
            ("secret", 0, Change::Secret(key, version))
        }
        AppChange::Delete => {
            let secrets = secrets::of(&existing(job, name).await?.spec.machine).into_values().collect();
            changes[0].action = PlannedAction::Delete;
            let images = numbers().await?.into_iter().map(|number| image(name, number));
            changes.extend(images.map(|image| PlannedChange::new(PlannedAction::Delete, "image", image)));
            ("delete", 0, Change::Delete(secrets))
        }
    };
    let plan = DeploymentPlan { changes, ..DeploymentPlan::default() };
    Ok(Accepted { version: version.into(), ..Accepted::new(kind, Order::App(change), plan) })
}

/// The version to which an app returns.
fn earlier(app: &Service, to: Option<u32>, numbers: &[u32]) -> Result<u32> {
    let now = app.version();
    let wanted = to.or_else(|| numbers.iter().copied().filter(|number| *number < now).max());
    wanted.filter(|wanted| numbers.contains(wanted)).ok_or_else(|| {
        let known: Vec<String> = numbers.iter().map(ToString::to_string).collect();
        let words = format!("{} has no such version; it has {}, and runs {now}", app.name, known.join(", "));
        Failure::new(fabric::codes::NOT_FOUND, words)
    })
}

impl Change {
    /// Does what is left of the order.
    pub(crate) async fn run(&self, job: &Job<'_>, name: &str) -> Result<()> {
        let app = || existing(job, name);
        match self {
            Change::Deploy(deploy) => return deploy.run(job, name).await,
            Change::Delete(secrets) => return delete(job, name, secrets).await,
            Change::RollBack(number) => {
                let app = app().await?;
                rollout::replace(job, &app, &app.with_version(*number, job.site.level())).await?;
                previews::rest(job, name).await?;
            }
            Change::Traffic(parts) => previews::split(job, &app().await?, parts).await?,
            Change::Schedules(wanted) => match app().await? {
                app if database::is_there(&app) => {
                    let command = database::with_flags(app.spec.machine.command.clone(), wanted);
                    rollout::replace(job, &app, &MachineSpec { command, ..app.spec.machine.clone() }).await?;
                }
                _ => schedules::replace(job, name, wanted).await?,
            },
            Change::Secret(key, version) => secrets::give(job, &app().await?, key, *version).await?,
        }
        schedules::follow(job, name).await?;
        match self {
            Change::Secret(key, None) => secrets::forget(job, &secrets::name_of(name, key)).await,
            _ => Ok(()),
        }
    }
}

async fn delete(job: &Job<'_>, name: &str, secrets: &[String]) -> Result<()> {
    for service in others(job, name).await?.iter().map(|other| other.name.as_str()).chain([name]) {
        job.delete("services", service).await?;
    }
    // Its machines use its secrets and images.
    for machine in job.list::<Machine>("machines", Some(&format!("{LABEL}={name}"))).await? {
        job.wait_gone(&machine.name)
            .await
            .map_err(|failure| failure.hint("delete its images later: smartnode image list"))?;
    }
    for secret in secrets {
        secrets::forget(job, secret).await?;
    }
    for version in versions(job, name).await? {
        job.site.forget_image(&image(name, version.number)).await?;
    }
    Ok(())
}
