//! `catalog`: lists ready-to-run applications, and creates compose projects from them.
//!
//! A built-in entry has a plain name and needs no cluster. An entry of a source is named `SOURCE/ENTRY`, so no
//! repository can replace a built-in one.

mod git;
mod init;
mod list;
mod sources;

use clap::{Args, Subcommand};
use smartnode_api_types::types::CatalogRepository;
use smartnode_settings::error::Result;

use self::init::InitArgs;
use self::list::ListArgs;
use self::sources::SourceCommand;
use crate::flags::Global;
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub enum CatalogCommand {
    /// List the built-in entries, and those of the cluster's sources
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Create a compose project from an entry, with new passwords
    ///
    /// Never overwrites a file. Deploy the project with `smartnode up`. Built-in entries need no cluster.
    Init(InitArgs),
    /// Manage the git repositories that extend the catalog
    #[command(subcommand)]
    Source(SourceCommand),
}

#[derive(Debug, Args)]
struct FromArgs {
    /// Use only the entries of this git repository, without contacting a cluster
    #[arg(long, value_name = "URL")]
    from: Option<String>,
    /// Branch or tag of that repository [default: its default branch]
    #[arg(long, value_name = "NAME", requires = "from")]
    branch: Option<String>,
}

impl FromArgs {
    fn repository(self) -> Option<CatalogRepository> {
        self.from.map(|url| CatalogRepository { url, branch: self.branch })
    }
}

/// Connects to a cluster only if the command needs one.
pub(crate) async fn run(global: Global, command: CatalogCommand) -> Result<()> {
    match command {
        CatalogCommand::List(args) => list::run(&global, args).await,
        CatalogCommand::Init(args) => init::run(&global, args).await,
        CatalogCommand::Source(command) => sources::run(&mut Session::new(global)?, command).await,
    }
}
