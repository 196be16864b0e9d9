//! Secrets that are set before an app's first deployment.
//!
//! Each value is the tenant secret that the app will mount. The ledger also records its key, which the secret's name
//! does not preserve, until a version has it.

use fabric::Code;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{Secret, UpdateAppSecrets};

use super::secrets::{self, Versions, secret_name};
use super::service::{Service, find_app};
use crate::client::DeployJob;

/// The current versions of an app's staged secrets. Omits those whose tenant secret has been deleted.
pub(crate) async fn versions(job: &DeployJob<'_>, app: &str) -> Result<Versions> {
    let mut versions = Versions::new();
    for key in job.context.staged_secrets(app) {
        if let Some(secret) = job.find::<Secret>(&secret_name(app, &key)).await? {
            versions.insert(key, Some(secret.version));
        }
    }
    Ok(versions)
}

/// Sets and deletes secrets of an app that does not exist. Returns the keys that it then has.
pub(crate) async fn update(
    job: &DeployJob<'_>,
    app: &str,
    change: &UpdateAppSecrets,
    dry_run: bool,
) -> Result<Vec<String>> {
    if find_app(job, app).await?.is_some() {
        let failure = Failure::new(Code::Exists, format!("app {app} is already deployed"));
        return Err(failure.hint(format!("smartnode app secrets set {app} KEY")));
    }
    let keys = secrets::check_update(job, app, versions(job, app).await?.into_keys(), change).await?;
    // Keys come first, so that no value is left without one.
    for (key, value) in change.set.iter().filter(|_| !dry_run) {
        job.context.set_staged_secret(app, key, true).await?;
        job.set_secret(&secret_name(app, key), value, false).await?;
    }
    for key in job.context.staged_secrets(app).iter().filter(|key| !dry_run && change.delete.contains(key)) {
        if !keys.contains(key) {
            secrets::delete_if_unused(job, &secret_name(app, key)).await?;
            job.context.set_staged_secret(app, key, false).await?;
        }
    }
    Ok(keys.into_iter().collect())
}

/// Forgets the keys that a deployed app has. After a failure, the next deployment mounts the same secrets again.
pub(crate) async fn release(job: &DeployJob<'_>, app: &Service) {
    let (name, mounted) = (&app.name, secrets::names_by_key(&app.spec.machine));
    for key in job.context.staged_secrets(name) {
        if mounted.contains_key(&key) || matches!(job.find::<Secret>(&secret_name(name, &key)).await, Ok(None)) {
            let _ = job.context.set_staged_secret(name, &key, false).await;
        }
    }
}
