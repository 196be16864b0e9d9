//! Follows a build's operation and prints its log.

use std::time::Duration;

use smartnode_api_types::LAST_LINES_MARKER;
use smartnode_api_types::client::Client;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops;
use smartnode_api_types::types::{BUILD_LABEL, BUILDING_PHASE, LogLine, Operation, OperationState};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::task::JoinSet;

use crate::output;
use crate::progress::{Progress, phase_label};
use crate::session::Session;

/// How long the log may continue after the operation has ended.
const LOG_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the next step waits for the quota that a builder has used.
const DELETION_TIMEOUT: Duration = Duration::from_secs(5);

async fn find_builder(client: &mut Client, tenant: &str, operation: &str) -> Option<String> {
    let label = format!("{BUILD_LABEL}={operation}");
    Some(client.call(ops::ListMachines::at(tenant).labels(&[label])).await.ok()?.items.pop()?.name)
}

/// Prints the log to stderr until the builder stops. Returns `None` if it is unavailable or incomplete.
async fn print_log(mut client: Client, tenant: String, operation: String) -> Option<()> {
    let builder = find_builder(&mut client, &tenant, &operation).await?;
    let log = ops::GetMachineLogs::at(&tenant, &builder).with(ops::LogsQuery::FOLLOW, true);
    let mut lines = client.call_stream(log).await.ok()?;
    while let Some(line) = lines.next().await.ok()? {
        let LogLine { text, continues, .. } = serde_json::from_slice(&line).ok()?;
        output::write_log(std::io::stderr(), &if continues { text } else { text + "\n" }).ok()?;
    }
    Some(())
}

/// If this fails, the cluster deletes the builder later.
async fn delete_builder(client: &mut Client, tenant: &str, operation: &str, waits: bool) -> Option<()> {
    let builder = find_builder(client, tenant, operation).await?;
    client.call_only(ops::DeleteBuilder::at(tenant, &builder)).await.ok()?;
    if waits {
        client.call_only(ops::GetMachine::at(tenant, &builder).wait("gone").timeout(DELETION_TIMEOUT)).await.ok()?;
    }
    Some(())
}

async fn poll(client: &mut Client, operation: &Operation) -> Result<Operation, Failure> {
    let get = ops::GetOperation::at(&operation.id);
    match client.call(get.clone().wait("done").with(ops::WaitOptions::TIMEOUT_MS, 200)).await {
        Err(failure) if failure.class == Class::Timeout => client.call(get).await,
        result => result,
    }
}

async fn follow(session: &Session, mut operation: Operation, is_deployed: bool) -> Result<()> {
    let (mut client, progress) = (session.client.duplicate(), Progress::new(session.global.quiet));
    while operation.state == OperationState::Running && operation.phase != BUILDING_PHASE {
        progress.update(phase_label(&operation.phase));
        operation = poll(&mut client, &operation).await?;
    }
    drop(progress);
    operation.notes.iter().for_each(|note| session.info(note));
    let early_notes = operation.notes.len();
    let mut log = JoinSet::new();
    if !session.global.quiet {
        log.spawn(print_log(session.client.duplicate(), session.tenant().to_owned(), operation.id.clone()));
    }
    while operation.state == OperationState::Running {
        operation = poll(&mut client, &operation).await?;
    }
    let is_printed = matches!(tokio::time::timeout(LOG_TIMEOUT, log.join_next()).await, Ok(Some(Ok(Some(())))));
    operation.notes.iter().skip(early_notes).for_each(|note| session.info(note));
    if is_printed || operation.error.is_none() {
        delete_builder(&mut client, session.tenant(), &operation.id, is_deployed).await;
    }
    let Some(problem) = operation.error else { return Ok(()) };
    let mut failure = Failure::from(problem);
    let message = &mut failure.refusal.message;
    if let Some(start) = message.find(&format!("\n\n{LAST_LINES_MARKER}")).filter(|_| is_printed) {
        message.truncate(start);
    }
    Err(failure.into())
}

/// Waits for a build to succeed. An interrupt cancels it. With `is_deployed`, a deployment follows.
pub(super) async fn wait(session: &Session, operation: Operation, is_deployed: bool) -> Result<()> {
    let cancel = ops::CancelOperation::at(&operation.id);
    tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => {}
        result = follow(session, operation, is_deployed) => return result,
    }
    session.client.duplicate().call_only(cancel).await?;
    Err(CliError::new(Exit::Interrupted, "interrupted; build cancelled"))
}
