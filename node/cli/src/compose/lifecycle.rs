//! `projects stop`, `start` and `restart`.

use clap::{Args, Subcommand};
use smartnode_api_types::ops::{self, Call};
use smartnode_api_types::types::LifecycleAction;
use smartnode_settings::error::Result;

use super::project::ProjectArgs;
use crate::deployment::{self, DeployOperation};
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum LifecycleCommand {
    /// Stop a project's services, and keep their machines and data
    Stop(ProjectName),
    /// Start a stopped project
    Start(ProjectName),
    /// Restart a project's services, and apply changed secrets
    ///
    /// Each service's machines are replaced in a rolling update. Files outside of volumes are not kept.
    Restart(ProjectName),
}

#[derive(Debug, Args)]
pub(crate) struct ProjectName {
    /// Name of the project [default: the project in the current directory]
    name: Option<String>,
}

pub(super) async fn run(session: &mut Session, command: LifecycleCommand) -> Result<()> {
    let (action, ProjectName { name }) = match command {
        LifecycleCommand::Stop(name) => (LifecycleAction::Stop, name),
        LifecycleCommand::Start(name) => (LifecycleAction::Start, name),
        LifecycleCommand::Restart(name) => (LifecycleAction::Restart, name),
    };
    let name = match name {
        Some(name) => name,
        None => ProjectArgs::current(&session.global).resolve()?.0,
    };
    match action {
        LifecycleAction::Start => apply(session, action, ops::StartProject::at(session.tenant(), &name)).await?,
        LifecycleAction::Stop => apply(session, action, ops::StopProject::at(session.tenant(), &name)).await?,
        LifecycleAction::Restart => apply(session, action, ops::RestartProject::at(session.tenant(), &name)).await?,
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
