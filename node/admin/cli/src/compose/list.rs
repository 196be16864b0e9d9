//! `projects`: lists a tenant's projects, or shows one project and its versions.

use clap::Args;
use fabric::human;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    Commit, GitSource, ItemResponse, Operation, OperationState, Project, ProjectVersion, ProjectVersionFile,
    VersionState,
};
use smartnode_settings::error::{CliError, Exit, Result};

use super::lifecycle::{self, LifecycleCommand};
use crate::git;
use crate::lists::print_all;
use crate::output::{self, Row};
use crate::session::Session;

#[derive(Debug, Args)]
pub struct ProjectsArgs {
    /// Show this project's versions and last operation [default: list all projects]
    name: Option<String>,
    /// Show this version's images, diff and deployment log
    #[arg(value_name = "VERSION")]
    number: Option<u64>,
    #[command(subcommand)]
    command: Option<LifecycleCommand>,
}

impl ProjectsArgs {
    pub(crate) fn is_list(&self) -> bool {
        matches!(self.name.as_deref(), None | Some("ls" | "list")) && self.command.is_none() && self.number.is_none()
    }
}

fn describe_operation(operation: &Operation, now_ms: u64) -> String {
    let state = match operation.state {
        OperationState::Running => "running",
        OperationState::Done => "done",
        OperationState::Failed => "failed",
        OperationState::Cancelled => "cancelled",
    };
    format!("{}: {state} ({})", operation.kind, human::age(now_ms, operation.updated_ms))
}

/// The latest version. If that failed or was cancelled, the last good version comes first.
fn version_cell(versions: &[ProjectVersion]) -> String {
    let Some(last) = versions.last() else { return String::new() };
    match (versions.iter().rfind(|version| version.worked), last.state) {
        (Some(good), VersionState::Failed) => format!("{} ({} failed)", good.number, last.number),
        (Some(good), VersionState::Cancelled) => format!("{} ({} cancelled)", good.number, last.number),
        _ => last.number.to_string(),
    }
}

impl Row for Project {
    const COLUMNS: &'static [&'static str] = &["name", "version", "services", "ready", "last change"];
    fn name(&self) -> String {
        self.name.clone()
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let (ready, wanted) =
            self.services.iter().fold((0, 0), |sum, it| (sum.0 + it.ready.min(it.wanted), sum.1 + it.wanted));
        let last = self.operation.as_ref().map(|operation| describe_operation(operation, now_ms));
        vec![
            self.name(),
            version_cell(&self.versions),
            self.services.len().to_string(),
            match self.services.iter().all(|service| service.stopped) {
                true if self.services.is_empty() => "down".to_owned(),
                true => "stopped".to_owned(),
                false => format!("{ready}/{wanted}"),
            },
            last.unwrap_or_default(),
        ]
    }
}

/// The project's summary, versions and git source, and the error of its last operation.
fn describe(project: &Project, source: Option<&GitSource>, now_ms: u64) -> String {
    let mut text = output::format_table(Project::COLUMNS, &[project.cells(now_ms)]);
    let has_commits = project.versions.iter().any(|version| version.commit.is_some());
    let row = |version: &ProjectVersion| {
        let result = match version.state {
            VersionState::Deploying => "deploying",
            VersionState::Pending => "pending",
            VersionState::Failed => "failed",
            VersionState::Cancelled => "cancelled",
            VersionState::Unverified => "unverified",
            VersionState::Incomplete => "incomplete",
            VersionState::Succeeded => "succeeded",
        };
        let rollback = version.restores.map(|number| format!("rollback to {number}"));
        let changes = Vec::from_iter(rollback.into_iter().chain(version.changes.iter().cloned())).join("; ");
        let age = human::age(now_ms, version.created_ms);
        let mut cells = vec![version.number.to_string(), result.to_owned(), version.made_by.clone(), age];
        cells.extend(has_commits.then(|| version.commit.as_ref().map(git::describe_commit).unwrap_or_default()));
        cells.push(changes);
        cells
    };
    let rows: Vec<_> = project.versions.iter().map(row).collect();
    text.push('\n');
    let mut columns = vec!["version", "result", "deployed by", "created", "commit", "changes"];
    columns.retain(|column| has_commits || *column != "commit");
    text.push_str(&output::format_table(&columns, &rows));
    if let Some(source) = source {
        text.push_str(&format!("\n{}\n", git::describe_source(source)));
    }
    if project.locked {
        text.push_str("\nlocked against `down`\n");
    }
    if let Some(problem) = project.operation.as_ref().and_then(|operation| operation.error.as_ref()) {
        text.push_str(&format!("\nlast error: {}\n", problem.detail));
    }
    text
}

fn describe_version(version: &ProjectVersionFile, commit: Option<&Commit>, now_ms: u64) -> String {
    let images: Vec<_> = version.images.iter().map(|(service, image)| vec![service.clone(), image.clone()]).collect();
    let mut lines = Vec::from_iter(commit.map(|it| match it.branch.as_str() {
        "" => format!("commit: {} {}\n", it.id, it.subject),
        branch => format!("commit: {} ({branch}) {}\n", it.id, it.subject),
    }));
    lines.push(output::format_table(&["service", "image"], &images));
    if let Some(base) = version.base {
        lines.push(format!("changes since version {base}:"));
        for difference in &version.diff {
            let [before, after] = [&difference.before, &difference.after].map(|it| it.as_deref().unwrap_or("(none)"));
            lines.push(format!("  {}: {before} -> {after}", difference.path.join(".")));
        }
        lines.push(String::new());
    }
    for operation in &version.operations {
        lines.push(describe_operation(operation, now_ms));
        lines.extend(operation.notes.iter().map(|note| format!("  {note}")));
        lines.extend(operation.error.iter().map(|problem| format!("  error: {}", problem.detail)));
    }
    lines.join("\n").replace(|it: char| it.is_control() && it != '\n', " ") + "\n"
}

pub(crate) async fn projects(session: &mut Session, mut args: ProjectsArgs) -> Result<()> {
    if let Some(name) =
        args.command.as_ref().and_then(LifecycleCommand::shadowed_project).filter(|_| args.name.is_none())
        && session.client.call(ops::GetProject::at(session.tenant(), name)).await.is_ok()
    {
        session.info(&format!("showing the project named {name}; to {name}, add a name: projects {name} NAME"));
        (args.name, args.command) = (Some(name.to_owned()), None);
    }
    if let Some(command) = args.command {
        if args.name.is_some() {
            return Err(CliError::new(Exit::Usage, "the project's name must follow the command")
                .hint("for example: smartnode projects stop NAME"));
        }
        return lifecycle::run(session, command).await;
    }
    if let Some((name, number)) = args.name.as_ref().zip(args.number) {
        let version = session.client.call(ops::GetProjectVersion::at(session.tenant(), name, number)).await?;
        let project = session.client.call(ops::GetProject::at(session.tenant(), name)).await?.item;
        let commit = project.versions.into_iter().find(|it| it.number == number).and_then(|it| it.commit);
        return output::print_object(session.global.output, &version, name, || {
            describe_version(&version, commit.as_ref(), output::now_ms())
        });
    }
    if let Some(name) = &args.name {
        match session.client.call(ops::GetProject::at(session.tenant(), name)).await {
            // `ls` is a verb only if no project has that name.
            Err(failure) if failure.class == Class::NotFound && args.is_list() => {}
            response => {
                let ItemResponse { item, .. } = response?;
                let source = git::lookup(session, name).await;
                let text = || describe(&item, source.as_ref(), output::now_ms());
                return output::print_object(session.global.output, &item, name, text);
            }
        }
    }
    print_all(session, ops::ListProjects::at(session.tenant()).full_page()).await
}
