//! What users have done to a branch's project or app since its release. These are pure functions.

use smartnode_api_types::types::{App, Commit, GIT_REPLACED_MESSAGE, GitBranchStatus, Project, VersionState};

use super::decide::expire;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Observed {
    Running,
    /// The version of another commit runs.
    Replaced,
    /// It was taken down or deleted.
    Gone,
}

impl Observed {
    fn new(status: &GitBranchStatus, exists: bool, running: Option<&Commit>) -> Self {
        match running {
            _ if !exists => Observed::Gone,
            Some(commit) if commit.id != status.commit => Observed::Replaced,
            _ => Observed::Running,
        }
    }

    pub(super) fn of_project(status: &GitBranchStatus, project: &Project) -> Self {
        let succeeded = project.versions.iter().filter(|version| version.state == VersionState::Succeeded);
        let running = succeeded.max_by_key(|version| version.number).filter(|it| it.number > status.base_version);
        Observed::new(status, !project.services.is_empty(), running.and_then(|version| version.commit.as_ref()))
    }

    pub(super) fn of_app(status: &GitBranchStatus, app: &App) -> Self {
        let running = app.versions.iter().find(|version| version.number == app.version);
        Observed::new(status, !app.name.is_empty(), running.and_then(|version| version.commit.as_ref()))
    }

    /// Updates a released branch's status. A commit that was skipped keeps its message.
    pub(super) fn apply(self, status: &mut GitBranchStatus, is_preview: bool, now_ms: u64) {
        if self == Observed::Gone && is_preview {
            expire(status, "the preview was taken down", now_ms);
        } else if status.message.as_deref().is_none_or(|message| message == GIT_REPLACED_MESSAGE) {
            status.message = (self == Observed::Replaced).then(|| GIT_REPLACED_MESSAGE.to_owned());
        }
    }
}
