//! Submits app changes to the cluster.

use fabric::codes;
use serde::Serialize;
use smartnode_api_types::backend::Method;
use smartnode_api_types::types::{DeploymentPlan, Operation};
use smartnode_settings::error::{CliError, Exit, Result};

use super::view::app_path;
use crate::deployment::{self, OperationError};
use crate::session::Session;

/// API validation errors on these fields exit with the usage error code.
const USAGE_FIELDS: [&str; 6] = ["engine", "instances", "key", "name", "parts", "schedules"];

fn to_error(error: OperationError) -> CliError {
    match error {
        OperationError::Failed(failure)
            if failure.refusal.code == codes::INVALID
                && USAGE_FIELDS.contains(&failure.refusal.field.as_deref().unwrap_or_default()) =>
        {
            CliError { exit: Exit::Usage, ..failure.into() }
        }
        error => error.into(),
    }
}

/// Validates a request to the app's path plus `suffix`, and changes nothing.
pub(crate) async fn check_change(
    session: &Session,
    name: &str,
    (method, suffix): (Method, &str),
    body: &impl Serialize,
) -> Result<DeploymentPlan> {
    let path = format!("{}{suffix}", app_path(session, name));
    deployment::fetch_plan(session, method, &path, body).await.map_err(|it| to_error(OperationError::Failed(it)))
}

/// Sends a request to the app's path plus `suffix` and waits for the operation. Returns `None` for a dry run.
pub(crate) async fn submit_change(
    session: &mut Session,
    name: &str,
    (method, suffix): (Method, &str),
    body: &impl Serialize,
) -> Result<Option<Operation>> {
    if session.global.dry_run {
        check_change(session, name, (method, suffix), body).await?.notes.iter().for_each(|note| session.info(note));
        session.report_dry_run();
        return Ok(None);
    }
    let (path, status) = (format!("{}{suffix}", app_path(session, name)), format!("smartnode app inspect {name}"));
    deployment::execute(session, (method, &path), body, &status).await.map(Some).map_err(to_error)
}
