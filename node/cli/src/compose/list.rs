//! `projects`: lists a tenant's projects, or shows one project and its versions.

use clap::Args;
use fabric::human;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{ItemResponse, OperationState, Project, ProjectVersion};
use smartnode_settings::error::{CliError, Exit, Result};

use super::lifecycle::{self, LifecycleCommand};
use crate::lists::print_all;
use crate::output::{self, Row};
use crate::session::Session;

#[derive(Debug, Args)]
pub struct ProjectsArgs {
    /// Show this project's versions and last operation [default: list all projects]
    name: Option<String>,
    #[command(subcommand)]
    command: Option<LifecycleCommand>,
}

impl ProjectsArgs {
    pub(crate) fn is_list(&self) -> bool {
        matches!(self.name.as_deref(), None | Some("ls" | "list")) && self.command.is_none()
    }
}

impl Row for Project {
    const COLUMNS: &'static [&'static str] = &["name", "version", "services", "ready", "last change"];
    fn name(&self) -> String {
        self.name.clone()
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let (ready, wanted) = self.services.iter().fold((0, 0), |sum, it| (sum.0 + it.ready, sum.1 + it.wanted));
        let is_stopped = !self.services.is_empty() && self.services.iter().all(|service| service.stopped);
        let last = self.operation.as_ref().map(|operation| {
            let state = match operation.state {
                OperationState::Running => "running",
                OperationState::Done => "done",
                OperationState::Failed => "failed",
                OperationState::Cancelled => "cancelled",
            };
            format!("{}: {state} ({})", operation.kind, human::age(now_ms, operation.updated_ms))
        });
        let version = self.versions.last().map(|version| version.number.to_string()).unwrap_or_default();
        vec![
            self.name(),
            version,
            self.services.len().to_string(),
            if is_stopped { "stopped".to_owned() } else { format!("{ready}/{wanted}") },
            last.unwrap_or_default(),
        ]
    }
}

/// The project's summary, its versions and the error of its last operation.
fn describe(project: &Project, now_ms: u64) -> String {
    let mut text = output::format_table(Project::COLUMNS, &[project.cells(now_ms)]);
    let row = |version: &ProjectVersion| {
        let operation = project.operation.as_ref().filter(|operation| operation.version == Some(version.number));
        let result = match operation.map(|operation| operation.state) {
            _ if version.worked => "succeeded",
            Some(OperationState::Running) => "deploying",
            Some(OperationState::Failed) => "failed",
            Some(OperationState::Cancelled) => "cancelled",
            Some(OperationState::Done) | None => "incomplete",
        };
        vec![
            version.number.to_string(),
            result.to_owned(),
            version.made_by.clone(),
            human::age(now_ms, version.created_ms),
        ]
    };
    let rows: Vec<_> = project.versions.iter().map(row).collect();
    text.push('\n');
    text.push_str(&output::format_table(&["version", "result", "deployed by", "created"], &rows));
    if let Some(problem) = project.operation.as_ref().and_then(|operation| operation.error.as_ref()) {
        text.push_str(&format!("\nlast error: {}\n", problem.detail));
    }
    text
}

pub(crate) async fn projects(session: &mut Session, args: ProjectsArgs) -> Result<()> {
    if let Some(command) = args.command {
        if args.name.is_some() {
            return Err(CliError::new(Exit::Usage, "the project's name must follow the command")
                .hint("for example: smartnode projects stop NAME"));
        }
        return lifecycle::run(session, command).await;
    }
    if let Some(name) = &args.name {
        match session.client.call(ops::GetProject::at(session.tenant(), name)).await {
            // `ls` is a verb only if no project has that name.
            Err(failure) if failure.class == Class::NotFound && args.is_list() => {}
            response => {
                let ItemResponse { item, .. } = response?;
                return output::print_object(session.global.output, &item, name, || describe(&item, output::now_ms()));
            }
        }
    }
    print_all(session, ops::ListProjects::at(session.tenant()).full_page()).await
}
