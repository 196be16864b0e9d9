//! The project version that an update of one of its services creates.

use fabric::Code;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Operation, Service};
use smartnode_project::PROJECT_LABEL;
use smartnode_settings::error::Result;

use crate::deployment::{self, OperationError};
use crate::session::Session;

/// The operation that monitors the version. `None` also if the caller may not read the project.
pub(super) async fn find(session: &mut Session, service: &Service) -> Option<Operation> {
    let name =
        service.spec.machine.labels.get(PROJECT_LABEL).filter(|_| !session.global.dry_run && !service.stopped)?;
    let project = session.client.call(ops::GetProject::at(session.tenant(), name).linearizable()).await.ok()?;
    session.client.call(ops::GetOperation::at(&project.item.monitor?)).await.ok()
}

/// With `--wait`, waits for the version's result. Otherwise reports that it is pending.
pub(super) async fn report(session: &mut Session, monitor: Operation) -> Result<()> {
    let subject = format!("version {} of project {}", monitor.version.unwrap_or_default(), monitor.subject);
    let status_command = format!("smartnode projects {}", monitor.subject);
    if !session.should_wait() {
        session.info(&format!("{subject} is pending; see `{status_command}`"));
        return Ok(());
    }
    match deployment::wait(session, monitor, &status_command).await {
        // Scripts update several services of a project at once, and each update supersedes the previous monitor.
        Err(OperationError::Failed(failure)) if failure.refusal.code == Code::Cancelled => {
            session.info(&format!("{subject} is unverified: {failure}; see `{status_command}`"));
            Ok(())
        }
        result => Ok(result.map(drop)?),
    }
}
