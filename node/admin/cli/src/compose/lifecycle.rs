//! The subcommands of `projects`.

use clap::{Args, Subcommand};
use fabric::Code;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops::{self, Call};
use smartnode_api_types::types::{LifecycleAction, OperationState, ProjectLock};
use smartnode_settings::error::Result;

use super::project::ProjectArgs;
use crate::deployment::{self, DeployOperation, OperationError};
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum LifecycleCommand {
    /// Stop a project's services, and keep their machines and data
    Stop(ProjectName),
    /// Start a stopped project
    Start(ProjectName),
    /// Restart a project's services, and apply changed secrets
    ///
    /// Each service's machines restart in turn, and keep their files.
    Restart(ProjectName),
    /// Cancel a project's running deployment
    ///
    /// The services that it changed are rolled back. A running migration continues.
    Cancel(ProjectName),
    /// Protect a project against `down`
    Lock(ProjectName),
    /// Allow `down` for a locked project
    Unlock(ProjectName),
}

impl LifecycleCommand {
    /// The project that this command line shows in version 0.5, which lacks the subcommand.
    pub(super) fn shadowed_project(&self) -> Option<&'static str> {
        match self {
            LifecycleCommand::Cancel(ProjectName { name: None }) => Some("cancel"),
            LifecycleCommand::Lock(ProjectName { name: None }) => Some("lock"),
            LifecycleCommand::Unlock(ProjectName { name: None }) => Some("unlock"),
            _ => None,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct ProjectName {
    /// Name of the project [default: the project in the current directory]
    name: Option<String>,
}

impl ProjectName {
    fn resolve(self, session: &Session) -> Result<String> {
        self.name.map_or_else(|| Ok(ProjectArgs::current(&session.global).resolve()?.0), Ok)
    }
}

pub(super) async fn run(session: &mut Session, command: LifecycleCommand) -> Result<()> {
    let (action, name) = match command {
        LifecycleCommand::Stop(name) => (LifecycleAction::Stop, name),
        LifecycleCommand::Start(name) => (LifecycleAction::Start, name),
        LifecycleCommand::Restart(name) => (LifecycleAction::Restart, name),
        LifecycleCommand::Cancel(name) => return cancel(session, name).await,
        LifecycleCommand::Lock(name) => return set_lock(session, name, true).await,
        LifecycleCommand::Unlock(name) => return set_lock(session, name, false).await,
    };
    let name = name.resolve(session)?;
    match action {
        LifecycleAction::Start => apply(session, action, ops::StartProject::at(session.tenant(), &name)).await?,
        LifecycleAction::Stop => apply(session, action, ops::StopProject::at(session.tenant(), &name)).await?,
        LifecycleAction::Restart => {
            crate::service::warn_of_replacement(session).await;
            apply(session, action, ops::RestartProject::at(session.tenant(), &name)).await?;
        }
    }
    if action == LifecycleAction::Stop
        && let Some(source) = crate::git::lookup(session, &name).await.filter(|source| source.problem.is_none())
    {
        let pause = format!("smartnode service stop {}", source.service);
        session.info(&format!("warning: the next commit starts {name} again; to pause its source, run `{pause}`"));
    }
    session.report_done(&format!("project {name} {}", action.participle()))
}

async fn apply(session: &mut Session, action: LifecycleAction, call: Call<impl DeployOperation>) -> Result<()> {
    if session.global.dry_run {
        for change in deployment::fetch_plan(session, call).await?.changes {
            session.info(&format!("service {} would be {}", change.name, action.participle()));
        }
    } else {
        deployment::execute(session, call, "smartnode projects").await?;
    }
    Ok(())
}

async fn set_lock(session: &mut Session, name: ProjectName, locked: bool) -> Result<()> {
    let name = name.resolve(session)?;
    session.write_no_response(ops::LockProject::at(session.tenant(), &name).body(&ProjectLock { locked })).await?;
    session.report_done(&format!("project {name} {}", if locked { "locked" } else { "unlocked" }))
}

/// Follows the operation that reverts the services of a cancelled `up`, if there is one.
async fn follow_revert(session: &mut Session, name: &str) -> Result<()> {
    let project = match session.client.call(ops::GetProject::at(session.tenant(), name).linearizable()).await {
        // A cancelled `down` may have deleted the project.
        Err(failure) if failure.class == Class::NotFound => return Ok(()),
        response => response?.item,
    };
    let status_command = format!("smartnode projects {name}");
    let Some(id) = project.monitor else {
        session.info(&format!("for the state of the project, run `{status_command}`"));
        return Ok(());
    };
    let monitor = session.client.call(ops::GetOperation::at(&id)).await?;
    match deployment::wait(session, monitor, &status_command).await {
        Err(OperationError::Failed(failure)) if failure.refusal.code == Code::Cancelled => Ok(()),
        result => Ok(result.map(drop)?),
    }
}

async fn cancel(session: &mut Session, name: ProjectName) -> Result<()> {
    let name = name.resolve(session)?;
    let project = session.client.call(ops::GetProject::at(session.tenant(), &name).linearizable()).await?.item;
    let Some(operation) = project.operation.filter(|operation| operation.state == OperationState::Running) else {
        let failure = Failure::new(Code::Conflict, format!("project {name} has no running deployment"));
        return Err(failure.hint(format!("to leave the latest version: smartnode up -p {name} --rollback")).into());
    };
    session.write(ops::CancelOperation::at(&operation.id)).await?;
    // The phase of a running migration names the command that aborts it.
    session.info(&format!("last step: {}", operation.phase));
    if !session.global.dry_run {
        follow_revert(session, &name).await?;
    }
    session.report_done(&format!("deployment of project {name} cancelled"))
}
