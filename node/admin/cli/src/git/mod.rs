//! Git sources: `up --git`, the `git` commands, and the client's part of a release or preview.
//!
//! `settings`, `follow` and `wait` serve users. A source's follower (`smartnode-git-follower`) runs `up` or
//! `app deploy`, which use `preview` to isolate a branch, and `git remove-preview`, which is in `removal`.

mod follow;
mod preview;
mod preview_access;
mod removal;
mod settings;
mod view;
mod wait;

use clap::Subcommand;
use smartnode_api_types::ops;
use smartnode_api_types::types::PollGitSource;
use smartnode_settings::error::Result;

pub(crate) use self::follow::{FollowRequest, follow};
pub(crate) use self::preview::{CommitArgs, Isolation, PreviewArgs, source_variables};
pub(crate) use self::preview_access::DeployedRoutes;
pub(crate) use self::removal::{announce_end, finish_end, remove_preview};
pub(crate) use self::settings::{SharedFlags, SourceArgs, parse_domain};
pub(crate) use self::view::{describe_commit, describe_source, lookup, source_of_service, warn_if_followed};
use crate::flags::{Tail, parse_tail};
use crate::lists::list_all;
use crate::merged_logs::{LogSelection, print_logs};
use crate::output;
use crate::session::Session;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum GitCommand {
    /// List the projects and apps that follow a branch
    #[command(visible_alias = "ls")]
    List,
    /// Show a source's settings, last commit and previews
    Inspect {
        /// Name of the project or app.
        name: String,
    },
    /// Check the repository for new commits now
    ///
    /// With --wait, show the release and exit with its result.
    Poll {
        /// Name of the project or app.
        name: String,
        /// Deploy the newest commit even if it has failed or was rolled back
        #[arg(long)]
        retry: bool,
    },
    /// Show the log of a source's clones, builds and releases
    Logs {
        /// Name of the project or app.
        name: String,
        /// Stream new lines
        #[arg(short, long)]
        follow: bool,
        /// Number of lines to show from the end of the log
        #[arg(short = 'n', long, value_name = "LINES", default_value = "all", value_parser = parse_tail)]
        tail: Tail,
    },
    /// Stop following a branch, and delete its previews
    ///
    /// The project or app keeps running.
    Unfollow {
        /// Name of the project or app.
        name: String,
    },
    /// Delete a branch's preview with its data (internal)
    #[command(hide = true)]
    RemovePreview {
        /// Name of the project or app.
        name: String,
        /// Branch of the preview
        branch: String,
    },
}

pub(crate) async fn run(session: &mut Session, command: GitCommand) -> Result<()> {
    match command {
        GitCommand::List => {
            let sources = list_all(session, ops::ListGitSources::at(session.tenant()).full_page()).await?;
            output::print_list(session.global.output, &sources)
        }
        GitCommand::Inspect { name } => {
            let source = view::get(session, &name).await?;
            view::print(session, &source)
        }
        GitCommand::Poll { name, retry } => {
            let (call, since_ms) = (ops::PollGitSource::at(session.tenant(), &name), output::now_ms());
            let source = session.write(call.body(&PollGitSource { retry })).await?;
            if !session.should_wait() {
                return session.report_done(&format!("requested a poll of {}", source.settings.url));
            }
            let source = wait::until_released(session, &source, since_ms).await?;
            output::print_object(session.global.output, &source, &name, || view::url_line(&source))
        }
        GitCommand::Logs { name, follow, tail } => {
            let service = view::get(session, &name).await?.service;
            let machines = async |session: &mut Session| wait::machines_of(session, &service).await;
            print_logs(session, &LogSelection { follow, tail: tail.0, ..LogSelection::default() }, machines).await
        }
        GitCommand::Unfollow { name } => removal::unfollow(session, &name).await,
        GitCommand::RemovePreview { name, branch } => remove_preview(session, &name, &branch).await,
    }
}
