//! Submits app changes to the cluster.

use fabric::Code;
use smartnode_api_types::ops::Call;
use smartnode_api_types::types::{DeploymentPlan, Operation};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::deployment::{self, DeployOperation, OperationError};
use crate::session::Session;

/// API validation errors on these fields exit with the usage error code.
const USAGE_FIELDS: [&str; 7] = ["engine", "instances", "key", "name", "parts", "schedules", "secrets"];

fn to_error(error: OperationError) -> CliError {
    match error {
        OperationError::Failed(failure)
            if failure.refusal.code == Code::Invalid
                && USAGE_FIELDS.contains(&failure.refusal.field.as_deref().unwrap_or_default()) =>
        {
            CliError { exit: Exit::Usage, ..failure.into() }
        }
        error => error.into(),
    }
}

/// Validates a change to an app, and changes nothing.
pub(crate) async fn check_change(session: &Session, call: Call<impl DeployOperation>) -> Result<DeploymentPlan> {
    deployment::fetch_plan(session, call).await.map_err(|it| to_error(OperationError::Failed(it)))
}

/// Sends a change to the app `name` and waits for the operation. Returns `None` for a dry run.
pub(crate) async fn submit_change(
    session: &mut Session,
    name: &str,
    call: Call<impl DeployOperation>,
) -> Result<Option<Operation>> {
    if session.global.dry_run {
        check_change(session, call).await?.notes.iter().for_each(|note| session.info(note));
        session.report_dry_run();
        return Ok(None);
    }
    let status = format!("smartnode app inspect {name}");
    deployment::execute(session, call, &status).await.map(Some).map_err(to_error)
}
