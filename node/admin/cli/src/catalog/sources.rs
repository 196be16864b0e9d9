//! `catalog source`: the git repositories that the cluster lists for all of its users.

use clap::Subcommand;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CatalogRepository, CatalogSource};
use smartnode_settings::error::{CliError, Exit, Result};

use super::git;
use crate::flags::Global;
use crate::lists::{list_all, print_all};
use crate::output::{self, Row};
use crate::session::Session;
use crate::{dry_run, edition};

#[derive(Debug, Subcommand)]
pub enum SourceCommand {
    /// Add or replace a source (operators only)
    ///
    /// Fetches the repository with your git to check it. The cluster stores only the URL and the branch.
    #[command(visible_alias = "add")]
    Set {
        /// Name of the source; its entries are named NAME/ENTRY
        name: String,
        /// URL of the git repository, without credentials
        url: String,
        /// Branch or tag [default: the repository's default branch]
        #[arg(long, value_name = "NAME")]
        branch: Option<String>,
    },
    /// List the sources
    #[command(visible_alias = "ls")]
    List,
    /// Delete a source; its projects stay (operators only)
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the source
        name: String,
    },
}

impl Row for CatalogSource {
    const COLUMNS: &'static [&'static str] = &["name", "url", "branch"];

    fn cells(&self, _: u64) -> Vec<String> {
        vec![self.name.clone(), self.url.clone(), self.branch.clone().unwrap_or_else(|| "-".to_owned())]
    }
}

/// The cluster's sources, by name. `None` if no cluster is selected and this host is not a node.
pub(super) async fn load(global: &Global) -> Result<Option<Vec<(String, CatalogRepository)>>> {
    let mut session = Session::new(global.clone())?;
    let has_cluster = session.global.admin.is_some() || session.is_member();
    let list = match list_all(&mut session, ops::ListCatalogSources::at().full_page()).await {
        Ok(list) => list,
        Err(error) if !has_cluster && error.exit == Exit::Unreachable => return Ok(None),
        Err(error) => return Err(error),
    };
    if list.partial {
        output::print_diagnostic(&format!("{}; run the command on a voter to use the sources", output::WORKER_NOTE));
    }
    let split = |CatalogSource { name, url, branch }| (name, CatalogRepository { url, branch });
    Ok(Some(list.items.into_iter().map(split).collect()))
}

async fn set(session: &mut Session, name: &str, repository: CatalogRepository) -> Result<()> {
    // Checked here first, so that a password in the URL does not leave this host.
    repository.check().map_err(|failure| CliError { exit: Exit::Usage, ..failure.into() })?;
    let call = || ops::SetCatalogSource::at(name).body(&repository);
    dry_run::check(session, call()).await?;
    let entries = git::valid_entries(&format!("{name}/"), git::fetch(&session.global, &repository).await?);
    if entries.is_empty() {
        return Err(CliError::new(Exit::Failed, format!("{} has no valid entry; nothing was changed", repository.url)));
    }
    let source = session.write(call()).await?;
    let names: Vec<String> = entries.iter().map(|entry| format!("{name}/{}", entry.name)).collect();
    session.info(&format!("entries: {}", names.join(", ")));
    output::print_name(session.global.output, &source, &source.name)
}

async fn run_command(session: &mut Session, command: SourceCommand) -> Result<()> {
    match command {
        SourceCommand::Set { name, url, branch } => set(session, &name, CatalogRepository { url, branch }).await,
        SourceCommand::List => print_all(session, ops::ListCatalogSources::at().full_page()).await,
        SourceCommand::Delete { name } => {
            session.write_no_response(ops::DeleteCatalogSource::at(&name)).await?;
            session.report_done(&format!("deleted catalog source {name}"))
        }
    }
}

pub(super) async fn run(session: &mut Session, command: SourceCommand) -> Result<()> {
    let has_address = session.global.admin.is_some();
    let result = run_command(session, command).await;
    result.map_err(|error| if has_address { error } else { edition::explain_missing_context(error) })
}
