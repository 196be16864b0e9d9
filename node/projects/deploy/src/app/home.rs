//! Recognizes the service that serves the stores on an app's volume.

use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{APP_LABEL, APP_STORES_KEY_VARIABLE, app_stores_service};

use super::service::Service;
use crate::client::DeployJob;

pub(crate) const SERVE_FLAG: &str = "--serve-stores";
/// The `app-server` flag of an instance without the volume. Its value is the app's name.
pub(crate) const HOME_FLAG: &str = "--home";

pub(crate) fn is_companion(service: &Service, app: &str) -> bool {
    let machine = &service.spec.machine;
    service.name == app_stores_service(app)
        && machine.labels.get(APP_LABEL).is_some_and(|label| label == app)
        && machine.command.iter().any(|word| word == SERVE_FLAG)
}

/// Whether the app's instances use a companion.
pub(crate) fn has_companion(app: &Service) -> bool {
    app.spec.machine.command.iter().any(|word| word == HOME_FLAG)
}

pub(crate) fn key_of(service: &Service) -> Option<String> {
    service.spec.machine.env.get(APP_STORES_KEY_VARIABLE).cloned()
}

pub(crate) async fn find_companion(job: &DeployJob<'_>, app: &str) -> Result<Option<Service>> {
    Ok(job.find::<Service>(&app_stores_service(app)).await?.filter(|service| is_companion(service, app)))
}
