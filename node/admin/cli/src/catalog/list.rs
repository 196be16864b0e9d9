//! `catalog list`.

use clap::Args;
use futures_util::future::join_all;
use serde::Serialize;
use smartnode_catalog::Entry;
use smartnode_settings::error::{CliError, Exit, Result};

use super::{FromArgs, git, sources};
use crate::flags::Global;
use crate::output::{self, Row};

#[derive(Debug, Args)]
pub struct ListArgs {
    /// List only the built-in entries, without contacting a cluster
    #[arg(long, conflicts_with = "from")]
    builtin: bool,
    #[command(flatten)]
    from: FromArgs,
}

#[derive(Serialize)]
struct ListedEntry {
    name: String,
    description: String,
    images: Vec<String>,
    notes: String,
}

impl Row for ListedEntry {
    const COLUMNS: &'static [&'static str] = &["name", "images", "description"];

    fn cells(&self, _: u64) -> Vec<String> {
        vec![self.name.clone(), self.images.join(","), self.description.clone()]
    }
}

fn rows(prefix: &str, entries: Vec<Entry>) -> Vec<ListedEntry> {
    let row = |Entry { name, description, images, notes, .. }| ListedEntry {
        name: format!("{prefix}{name}"),
        description,
        images,
        notes,
    };
    entries.into_iter().map(row).collect()
}

/// Appends the entries of the cluster's sources. A source that fails hides no other.
async fn add_sources(global: &Global, all: &mut Vec<ListedEntry>) -> Result<()> {
    let sources = sources::load(global).await?.unwrap_or_default();
    let results = join_all(sources.iter().map(|(_, repository)| git::fetch(global, repository))).await;
    let mut errors = Vec::new();
    for ((name, _), result) in sources.iter().zip(results) {
        let prefix = format!("{name}/");
        match result {
            Ok(entries) => all.extend(rows(&prefix, git::valid_entries(&prefix, entries))),
            Err(error) if error.exit == Exit::Interrupted => return Err(error),
            Err(error) => errors.push(CliError { cause: format!("source {name}: {}", error.cause), ..error }),
        }
    }
    let joined = errors
        .into_iter()
        .reduce(|first, next| CliError { cause: format!("{}; {}", first.cause, next.cause), ..first });
    joined.map_or(Ok(()), Err)
}

pub(super) async fn run(global: &Global, args: ListArgs) -> Result<()> {
    if let Some(repository) = args.from.repository() {
        let entries = git::fetch(global, &repository).await?;
        let (total, valid) = (entries.len(), git::valid_entries("", entries));
        let invalid = total - valid.len();
        output::print_items(global.output, rows("", valid))?;
        return match invalid {
            0 => Ok(()),
            _ => Err(CliError::new(Exit::Failed, format!("invalid entries: {invalid} of {total}"))),
        };
    }
    let mut all = rows("", smartnode_catalog::builtin());
    let result = if args.builtin { Ok(()) } else { add_sources(global, &mut all).await };
    output::print_items(global.output, all)?;
    result.map_err(|error| CliError { cause: format!("the list is incomplete: {}", error.cause), ..error })
}
