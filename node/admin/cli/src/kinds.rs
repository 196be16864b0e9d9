//! Keeps destructive commands to their own kind of resource. In the API, a snapshot is a volume and an app is a service.

use smartnode_api_types::failure::Class;
use smartnode_api_types::ops::{self, Accepts, Call, JsonOperation};
use smartnode_api_types::types::{APP_LABEL, ItemResponse, Volume, is_app_command};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::session::Session;

/// Returns `None` if the command's own request should decide: a retry with an idempotency key succeeds even though the
/// resource is gone.
async fn find<T>(
    session: &mut Session,
    get: Call<impl Accepts<ops::ReadOptions> + JsonOperation<Output = ItemResponse<T>>>,
) -> Result<Option<T>> {
    match session.client.call(get.linearizable()).await {
        Err(failure) if failure.class == Class::NotFound => Ok(None),
        response => Ok(Some(response?.item)),
    }
}

fn wrong_kind(wanted: &str, name: &str, actual: &str) -> CliError {
    CliError::new(Exit::NotFound, format!("{wanted} {name} not found; {name} is {actual}"))
}

pub(crate) async fn check_volume(session: &mut Session, name: &str) -> Result<()> {
    match find(session, ops::GetVolume::at(session.tenant(), name)).await? {
        Some(Volume { snapshot_of: Some(_), .. }) => {
            Err(wrong_kind("volume", name, "a snapshot").hint(format!("smartnode snapshot delete {name}")))
        }
        _ => Ok(()),
    }
}

pub(crate) async fn check_snapshot(session: &mut Session, name: &str) -> Result<()> {
    match find(session, ops::GetVolume::at(session.tenant(), name)).await? {
        Some(Volume { snapshot_of: None, .. }) => {
            Err(wrong_kind("snapshot", name, "a volume").hint("smartnode snapshot list"))
        }
        _ => Ok(()),
    }
}

pub(crate) async fn check_service(session: &mut Session, name: &str) -> Result<()> {
    match find(session, ops::GetService::at(session.tenant(), name)).await?.map(|service| service.spec.machine) {
        Some(spec) if spec.labels.get(APP_LABEL).is_some_and(|app| app == name) && is_app_command(&spec.command) => {
            Err(wrong_kind("service", name, "an app").hint(format!("smartnode app delete {name}")))
        }
        _ => Ok(()),
    }
}
