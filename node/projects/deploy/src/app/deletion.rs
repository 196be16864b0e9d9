//! Deletes an app. Its data stays, and so does the service of the stores that other apps use.

use fabric::model::SERVICE_LABEL;
use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{APP_LABEL, Machine, app_stores_service, is_app_command};

use super::companion::{self, Hosting};
use super::links::{self, Dependants};
use super::service::{Service, auxiliary_services, image_name, versions};
use super::store_record::Record;
use super::{database, home, secrets, stores, version};
use crate::client::{DeployJob, Kind};

/// The key with which a companion can keep serving the app's stores.
async fn serving_key(job: &DeployJob<'_>, name: &str, app: Option<&Service>) -> Result<Option<String>> {
    let companion = home::find_companion(job, name).await?;
    Ok(companion.as_ref().or(app.filter(|app| database::is_enabled(app))).and_then(home::key_of))
}

/// Fails if the ledger would refuse one of the deletions of [`run`]. The previews have the app's routes, so the app's
/// service cannot be checked alone. Returns the notes of the plan.
pub(super) async fn check(job: &DeployJob<'_>, app: &Service) -> Result<Vec<String>> {
    let name = app.name.as_str();
    let others = auxiliary_services(job, name).await?;
    let services: Vec<&str> = others.iter().map(|other| other.name.as_str()).chain([name]).collect();
    job.context.check_deletions(&services)?;
    notes(job, app).await
}

/// Describes the effect of the deletion on other apps.
async fn notes(job: &DeployJob<'_>, app: &Service) -> Result<Vec<String>> {
    let (name, mut notes) = (&app.name, Vec::new());
    let Dependants { callers, of_volume, of_kv } = links::dependants(job, name).await?;
    if !callers.is_empty() {
        notes.push(format!("warning: these apps call app {name}, and will fail: {}", callers.join(", ")));
    }
    if !of_volume.is_empty() {
        let (users, service) = (of_volume.join(", "), app_stores_service(name));
        notes.push(match serving_key(job, name, Some(app)).await? {
            Some(_) => format!("service {service} keeps serving the stores of app {name} to these apps: {users}"),
            None => format!("warning: these apps use the stores of app {name}, and will fail: {users}"),
        });
    }
    if !of_kv.is_empty() {
        notes.push(format!("these apps keep using the KV namespaces of app {name}: {}", of_kv.join(", ")));
    }
    Ok(notes)
}

/// Keeps what a later app needs to find the data. Returns whether the companion stays.
async fn retain(job: &DeployJob<'_>, name: &str, app: Option<&Service>) -> Result<bool> {
    let is_used = !links::dependants(job, name).await?.of_volume.is_empty();
    let key = serving_key(job, name, app).await?.filter(|_| is_used);
    let Some(app) = app else { return Ok(key.is_some()) };
    notes(job, app).await?.into_iter().for_each(|note| job.note(note));
    let info = match version::read(job, name, app.version()).await {
        Ok(read) => read.map(|(_, info)| info).unwrap_or_default(),
        // The companion needs the layout of the stores that other apps keep using.
        Err(failure) if key.is_some() => return Err(failure),
        Err(failure) => {
            job.note(format!("warning: a new app {name} must list any renamed classes again: {failure}"));
            Default::default()
        }
    };
    if database::is_enabled(app)
        && !info.renamed_classes.is_empty()
        && let Err(failure) = database::retain_keys(job, name, &info.renamed_classes).await
    {
        job.note(format!("warning: a new app {name} must list its renamed classes again: {failure}"));
    }
    let keep_record = async {
        let has_ids = |record: &Record| record.stores.iter().any(|store| store.identity.text().is_some());
        match stores::latest(job, name).await?.filter(has_ids) {
            Some(record) => stores::retain(job, name, &record).await,
            None => Ok(()),
        }
    };
    if let Err(failure) = keep_record.await {
        job.note(format!("warning: a new app {name} finds its stores only under their first binding names: {failure}"));
    }
    let Some(key) = key else { return Ok(false) };
    let hosting = Hosting { key, has_companion: true, follows_miniflare: info.follows_miniflare };
    hosting.start(job, name, &app.spec.machine.networks).await.map(|()| true)
}

pub(super) async fn run(job: &DeployJob<'_>, name: &str, secrets: &[String]) -> Result<()> {
    let app = job.find::<Service>(name).await?;
    let kept = retain(job, name, app.as_ref()).await?.then(|| app_stores_service(name));
    for service in auxiliary_services(job, name).await?.iter().map(|other| other.name.as_str()).chain([name]) {
        if service == name && kept.is_some() {
            companion::stop_and_delete(job, name).await?;
        } else if Some(service) != kept.as_deref() {
            job.delete(Kind::Service, service).await?;
        }
    }
    // Wait for the machines first, since they use the secrets and images.
    let mut machines = job.list::<Machine>(Some(&format!("{APP_LABEL}={name}"))).await?;
    machines.retain(|machine| kept.is_none() || machine.spec.labels.get(SERVICE_LABEL) != kept.as_ref());
    for machine in machines.iter().filter(|machine| is_app_command(&machine.spec.command)) {
        job.wait_gone(&machine.name)
            .await
            .map_err(|failure| failure.hint("delete the app's images later; find them with `smartnode image list`"))?;
    }
    for secret in secrets {
        secrets::delete_if_unused(job, secret).await?;
    }
    for version in versions(job, name).await? {
        job.context.delete_image(&image_name(name, version.number)).await?;
    }
    if kept.is_some() {
        companion::wait(job, name).await?;
    }
    Ok(())
}
