//! Submits a change to a project or an app and follows the operation. The cluster does the work and continues if this
//! process exits.

use std::collections::BTreeSet;

use fabric::Code;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::limits::API_BULK_TIMEOUT;
use smartnode_api_types::ops::{self, Accepts, Call, DryRun, JsonOperation};
use smartnode_api_types::types::{DeploymentPlan, INITIAL_PHASE, Operation, OperationState};
use smartnode_settings::error::{CliError, Exit};

use super::progress::Progress;
use super::session::Session;

/// An API operation that starts a deployment, or returns its plan in a dry run.
pub(crate) trait DeployOperation:
    JsonOperation<Output = Operation> + DryRun + Accepts<ops::DeployOptions>
{
}

impl<O: JsonOperation<Output = Operation> + DryRun + Accepts<ops::DeployOptions>> DeployOperation for O {}

/// An operation failed, or the client stopped following it before it finished.
#[derive(Debug)]
pub enum OperationError {
    /// The operation was rejected or failed.
    Failed(Failure),
    /// The client stopped following the operation, which may still be running.
    Detached(CliError),
}

impl From<OperationError> for CliError {
    fn from(unfinished: OperationError) -> Self {
        match unfinished {
            OperationError::Failed(failure) => failure.into(),
            OperationError::Detached(error) => error,
        }
    }
}

/// Sends a request as a dry run and returns its plan.
pub(crate) async fn fetch_plan(session: &Session, call: Call<impl DeployOperation>) -> Result<DeploymentPlan, Failure> {
    session.client.duplicate().call_as(call.dry_run(true)).await
}

/// Starts an operation and prints its progress messages until it finishes. If waiting is interrupted, the error
/// suggests `status_command`.
pub(crate) async fn execute(
    session: &mut Session,
    call: Call<impl DeployOperation>,
    status_command: &str,
) -> Result<Operation, OperationError> {
    let call = match session.global.default_timeout == Some(session.global.timeout) {
        // The cluster's default also allows for health checks.
        true => call,
        false => call.with(ops::DeployOptions::TIMEOUT_MS, session.global.timeout.as_millis() as u64),
    };
    let saved_timeout = std::mem::replace(&mut session.client.timeout, API_BULK_TIMEOUT);
    let started = session.client.call(call).await;
    session.client.timeout = saved_timeout;
    let started = started.map_err(OperationError::Failed)?;
    wait(session, started, status_command).await
}

/// Like [`execute`], for an operation that has started.
pub(crate) async fn wait(
    session: &mut Session,
    started: Operation,
    status_command: &str,
) -> Result<Operation, OperationError> {
    let result = tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => Err(CliError::new(Exit::Interrupted, "stopped waiting")),
        result = follow(session, started) => result.map_err(CliError::from),
    };
    let detached = |error: CliError| CliError {
        cause: format!("{}; the operation continues in the background", error.cause),
        ..error
    };
    let mut result = result.map_err(|error| OperationError::Detached(detached(error).hint(status_command)))?;
    match result.error.take() {
        Some(problem) => Err(OperationError::Failed(problem.into())),
        None if result.state == OperationState::Done => Ok(result),
        None => Err(OperationError::Failed(
            Failure::new(Code::Conflict, "the deployment was cancelled").hint(status_command),
        )),
    }
}

async fn follow(session: &mut Session, mut operation: Operation) -> Result<Operation, Failure> {
    let get = ops::GetOperation::at(&operation.id);
    // A node that resumes an operation repeats its progress messages (`notes`), so print each one only once.
    let (mut shown, progress) = (BTreeSet::new(), Progress::new(session.global.quiet));
    loop {
        for note in operation.notes.iter().filter(|note| shown.insert((*note).clone())) {
            progress.suspend(&|| session.info(note));
        }
        if operation.state != OperationState::Running {
            return Ok(operation);
        }
        if operation.phase != INITIAL_PHASE {
            progress.update(&operation.phase);
        }
        operation = match session.client.call(get.clone().wait("done").with(ops::WaitOptions::TIMEOUT_MS, 200)).await {
            Err(failure) if failure.class == Class::Timeout => session.client.call(get.clone()).await?,
            next => next?,
        };
    }
}
