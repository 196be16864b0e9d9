//! Reads and prints git sources and commits.

use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    Commit, GIT_REPLACED_MESSAGE, GitBranchStatus, GitSource, GitState, git_follower_service,
};
use smartnode_settings::error::Result;

use crate::flags::Output;
use crate::output::{self, Row};
use crate::session::Session;

pub(super) async fn get(session: &mut Session, name: &str) -> Result<GitSource> {
    Ok(session.client.call(ops::GetGitSource::at(session.tenant(), name).linearizable()).await?)
}

/// The source of a project or app, for a note. A failure counts as none.
pub(crate) async fn lookup(session: &mut Session, name: &str) -> Option<GitSource> {
    session.client.call(ops::GetGitSource::at(session.tenant(), name)).await.ok()
}

/// The source whose follower has this name.
pub(crate) async fn source_of_service(session: &mut Session, service: &str) -> Option<GitSource> {
    lookup(session, service.strip_prefix(&git_follower_service(""))?).await
}

/// Reports that a manual deployment or rollback is temporary.
pub(crate) async fn warn_if_followed(session: &mut Session, name: &str) {
    if let Some(GitSource { settings, .. }) = lookup(session, name).await {
        session.info(&format!(
            "warning: {name} follows branch {}, so its next commit replaces this version; to stop following, run \
             `smartnode git unfollow {name}`",
            settings.branch
        ));
    }
}

pub(super) fn short_id(id: &str) -> &str {
    id.get(..7).unwrap_or(id)
}

/// The short id and the subject.
pub(crate) fn describe_commit(commit: &Commit) -> String {
    format!("{} {}", short_id(&commit.id), commit.subject).trim_end().to_owned()
}

fn state_name(status: &GitBranchStatus) -> &'static str {
    match status.state {
        GitState::Fetching => "fetching",
        GitState::Building => "building",
        GitState::Releasing => "releasing",
        GitState::Released if status.message.as_deref() == Some(GIT_REPLACED_MESSAGE) => "replaced",
        GitState::Released => "released",
        GitState::Failed if status.name.is_empty() => "waiting",
        GitState::Failed if status.retry_ms.is_some() => "retrying",
        GitState::Failed => "failed",
        GitState::Expired => "expired",
    }
}

/// Why the source deploys nothing.
fn problem(source: &GitSource) -> Option<&str> {
    source.problem.as_deref().or(source.status.error.as_deref())
}

/// A line for `projects NAME`.
pub(crate) fn describe_source(source: &GitSource) -> String {
    let last = source.followed().map(|it| format!("; commit {}: {}", short_id(&it.commit), state_name(it)));
    let problem = problem(source).map(|problem| format!("; {}", problem.replace('\n', " ")));
    let (branch, url) = (&source.settings.branch, &source.settings.url);
    format!("follows branch {branch} of {url}{}{}", last.unwrap_or_default(), problem.unwrap_or_default())
}

/// The URL of the project or app, or nothing.
pub(super) fn url_line(source: &GitSource) -> String {
    source.followed().and_then(|status| Some(format!("{}\n", status.url.as_ref()?))).unwrap_or_default()
}

impl Row for GitSource {
    const COLUMNS: &'static [&'static str] = &["name", "repository", "branch", "commit", "state", "previews"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let state = match (&self.problem, &self.status.error, self.followed()) {
            (Some(_), ..) => "not following".to_owned(),
            (_, Some(_), _) => "poll failed".to_owned(),
            (.., Some(status)) => format!("{} ({})", state_name(status), human::age(now_ms, status.updated_ms)),
            _ => "starting".to_owned(),
        };
        let is_preview = |it: &&GitBranchStatus| {
            it.branch != self.settings.branch && !it.name.is_empty() && it.state != GitState::Expired
        };
        vec![
            self.name.clone(),
            self.settings.url.clone(),
            self.settings.branch.clone(),
            self.followed().map_or("-", |status| short_id(&status.commit)).to_owned(),
            state,
            self.status.branches.iter().filter(is_preview).count().to_string(),
        ]
    }
}

fn describe_branches(source: &GitSource, now_ms: u64) -> String {
    let row = |it: &GitBranchStatus| {
        vec![
            it.branch.clone(),
            it.name.clone(),
            state_name(it).to_owned(),
            human::age(now_ms, it.updated_ms),
            it.url.clone().unwrap_or_default(),
            format!("{} {}", short_id(&it.commit), it.subject),
        ]
    };
    let rows = Vec::from_iter(source.status.branches.iter().map(row));
    let mut text = output::format_table(&["branch", "name", "state", "changed", "url", "commit"], &rows);
    let messages = source.status.branches.iter().filter_map(|it| Some((it.branch.as_str(), it.message.as_deref()?)));
    for (subject, message) in messages.chain(problem(source).map(|problem| ("error", problem))) {
        text.push_str(&format!("\n{subject}: {message}\n"));
    }
    text
}

pub(super) fn print(session: &Session, source: &GitSource) -> Result<()> {
    if session.global.output != Output::Table {
        return output::print_details(session.global.output, source, &source.name);
    }
    output::print_details(Output::Table, &source.settings, &source.name)?;
    let host_key = source.status.host_key.as_ref().map(|key| format!("pinned host key: {}\n", key.trim_end()));
    output::print(&format!("{}\n{}", host_key.unwrap_or_default(), describe_branches(source, output::now_ms())))
}
