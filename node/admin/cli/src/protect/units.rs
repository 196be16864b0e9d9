//! Selects the unit that a `protect` command acts on.

use smartnode_settings::error::{CliError, Exit, Result};

use crate::compose;
use crate::session::Session;

/// The given `NAME` or `KIND/NAME`, or else the compose project in the current directory.
pub(crate) async fn unit_name(session: &Session, given: Option<String>) -> Result<String> {
    if let Some(unit) = given {
        return Ok(unit);
    }
    let project = compose::current_project_name(&session.global)?.ok_or_else(|| CliError {
        hint: Some("name a project, app, service or machine; list them with: smartnode protect status".into()),
        ..CliError::new(Exit::Usage, "no unit was given, and this directory has no compose file")
    })?;
    Ok(format!("project/{project}"))
}
