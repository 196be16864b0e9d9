//! `down`: deletes a project. Volumes, secrets and versions are only deleted on request.

use std::io::IsTerminal;

use clap::Args;
use fabric::Code;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{DeploymentPlan, DownProject, GitKind};
use smartnode_settings::error::Result;

use super::local_files::LocalFiles;
use super::project::{ProjectArgs, bundle_source};
use super::service_names::{exists, project_service};
use super::up::{longest_stop_timeout_ms, print_changes, print_target};
use crate::service::{self, ServiceCommand};
use crate::session::Session;
use crate::{deployment, git};

#[derive(Debug, Args)]
pub struct DownArgs {
    #[command(flatten)]
    project: ProjectArgs,
    /// Also delete the project's volumes with their data, its secrets and its versions
    #[arg(short, long)]
    volumes: bool,
    /// Also delete the project's secrets and versions
    #[arg(long)]
    purge: bool,
    /// No effect: services that are no longer in the compose file are always removed
    #[arg(long)]
    remove_orphans: bool,
    /// Delete only these services, as service delete does [default: the whole project]
    #[arg(value_name = "SERVICE", conflicts_with_all = ["volumes", "purge"])]
    services: Vec<String>,
}

pub(crate) async fn down(session: &mut Session, args: DownArgs) -> Result<()> {
    let (name, project) = args.project.resolve()?;
    print_target(session, &name);
    if !args.services.is_empty() {
        return delete_services(session, &name, &args.services).await;
    }
    let source = git::announce_end(session, &name, GitKind::Project).await;
    if source.is_some() {
        session.confirm(&format!("Take project {name} down, and delete its git source"))?;
    }
    let plan = project.as_ref().and_then(|project| smartnode_compose::plan::plan(&LocalFiles, project).ok());
    session.global.allow_for_shutdown(plan.as_ref().and_then(longest_stop_timeout_ms));
    let request = DownProject {
        volumes: args.volumes,
        purge: args.purge,
        source: project.and_then(|project| bundle_source(&project).ok()),
    };
    let call = ops::DownProject::at(session.tenant(), &name).body(&request);
    if session.global.dry_run {
        print_changes(session, &deployment::fetch_plan(session, call).await?);
    } else {
        if (args.volumes || args.purge) && !session.global.yes {
            confirm_deletions(session, &deployment::fetch_plan(session, call.clone()).await?)?;
        }
        let get = ops::GetProject::at(session.tenant(), &name).linearizable();
        let is_unknown = matches!(exists(session, get).await, Ok(false));
        let operation = deployment::execute(session, call, "smartnode projects").await?;
        git::finish_end(session, source).await;
        // Volumes and networks can outlast their project.
        if is_unknown && !operation.notes.iter().any(|note| note.ends_with(" deleted")) {
            return session.report_done(&format!("project {name} is not deployed in tenant {}", session.tenant()));
        }
    }
    session.report_done(&format!("project {name} is down"))
}

/// Outside a terminal, only volumes require `--yes`.
fn confirm_deletions(session: &Session, plan: &DeploymentPlan) -> Result<()> {
    let [volumes, secrets] = ["volume", "secret"].map(|kind| {
        plan.changes.iter().filter(|it| it.kind == kind).map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ")
    });
    match (volumes.is_empty(), secrets.is_empty() || !std::io::stdin().is_terminal()) {
        (true, true) => Ok(()),
        (true, false) => session.confirm(&format!("Delete secrets {secrets}")),
        (false, true) => session.confirm(&format!("Delete volumes {volumes} and all their data")),
        (false, false) => {
            session.confirm(&format!("Delete volumes {volumes} and all their data, and secrets {secrets}"))
        }
    }
}

async fn delete_services(session: &mut Session, project: &str, services: &[String]) -> Result<()> {
    let mut names = Vec::new();
    for name in services {
        names.push(project_service(session, project, name).await?);
    }
    if session.client.call(ops::GetProject::at(session.tenant(), project).linearizable()).await?.item.locked {
        return Err(Failure::new(Code::Conflict, format!("project {project} is locked"))
            .hint(format!("smartnode projects unlock {project}"))
            .into());
    }
    // `down` returns once the machines are gone.
    session.global.wait = true;
    service::run(session, ServiceCommand::Delete { names, force: false }).await
}
