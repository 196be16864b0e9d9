//! The result of an attempt, and whether it is repeated. These are pure functions.

use std::time::Duration;

use fabric::{Backoff, Code};
use smartnode_api_types::failure::Class;
use smartnode_api_types::types::{
    App, Commit, GIT_MESSAGE_BYTES_MAX, GitBranchStatus, GitState, Operation, OperationState, Project, VersionState,
    git_text,
};
use smartnode_settings::error::Exit;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
pub(super) const ATTEMPTS_MAX: u32 = 10;

/// Why an attempt failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The commit or its settings. Repeating the attempt would give the same result.
    Commit,
    /// A refusal or a timeout that a node's failure can also cause.
    Unclear,
    /// A lost node, connection or process.
    Outage,
}

impl Cause {
    fn attempts_max(self) -> u32 {
        match self {
            Cause::Commit => 1,
            Cause::Unclear => 3,
            Cause::Outage => ATTEMPTS_MAX,
        }
    }

    /// Classifies the client's failure if it has created no version. `code` is `None` if a signal ended it.
    pub(super) fn of_exit(code: Option<i32>, status: &GitBranchStatus, operations: &[Operation]) -> Self {
        let is = |exit: Exit| code == Some(exit as i32);
        let build_ended_with = |code: Code| {
            let mut builds = operations.iter().filter(|it| it.kind == "build" && it.updated_ms >= status.started_ms);
            builds.any(|build| build.error.as_ref().is_some_and(|problem| problem.code == code))
        };
        if is(Exit::Failed)
            || is(Exit::Usage)
            || (is(Exit::Timeout) && build_ended_with(Code::Timeout))
            || (is(Exit::Conflict) && build_ended_with(Code::Cancelled))
        {
            Cause::Commit
        } else if code.is_none() || is(Exit::Unreachable) {
            Cause::Outage
        } else {
            Cause::Unclear
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failed {
    pub cause: Cause,
    pub message: String,
}

impl Failed {
    pub(super) fn new(cause: Cause, message: impl Into<String>) -> Self {
        Failed { cause, message: message.into() }
    }

    fn of_operation(operation: &Operation) -> Option<Self> {
        let problem = operation.error.as_ref()?;
        let is_outage = Class::from_code(&problem.code) == Class::Unreachable;
        let hint = problem.hint.as_ref().map(|hint| format!("; hint: {hint}")).unwrap_or_default();
        Some(Failed::new(if is_outage { Cause::Outage } else { Cause::Commit }, format!("{}{hint}", problem.detail)))
    }
}

/// A successful attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Success {
    Released,
    /// The commit has the same files in the source's directory as the released one.
    Unchanged,
}

pub(super) type Outcome = Result<Success, Failed>;

/// What the cluster has recorded about the release of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Release {
    /// The attempt has created no version.
    Absent,
    Running,
    /// The version has no result yet, as while a node resumes its deployment.
    Undecided,
    Ended(Outcome),
}

/// Versions up to `base_version` do not count, since a force push or a retry can return to an earlier commit.
fn is_of_attempt(status: &GitBranchStatus, number: u64, commit: Option<&Commit>) -> bool {
    number > status.base_version && commit.is_some_and(|commit| commit.id == status.commit)
}

impl Release {
    pub(super) fn of_project(status: &GitBranchStatus, project: &Project) -> Self {
        let found = project.versions.iter().find(|it| is_of_attempt(status, it.number, it.commit.as_ref()));
        let Some(version) = found else { return Release::Absent };
        let failed = |result: &str| {
            let operation = project.operation.as_ref().filter(|it| it.version == Some(version.number));
            let summary = || Failed::new(Cause::Commit, format!("version {} {result}", version.number));
            Release::Ended(Err(operation.and_then(Failed::of_operation).unwrap_or_else(summary)))
        };
        match version.state {
            VersionState::Deploying | VersionState::Pending => Release::Running,
            VersionState::Succeeded | VersionState::Unverified => Release::Ended(Ok(Success::Released)),
            VersionState::Failed => failed("failed"),
            VersionState::Cancelled => failed("was cancelled"),
            VersionState::Incomplete => Release::Undecided,
        }
    }

    /// An app's versions have no result, and a failed one is deleted, so this also needs the tenant's operations.
    pub(super) fn of_app(status: &GitBranchStatus, app: &App, operations: &[Operation]) -> Self {
        let version = app.versions.iter().find(|it| is_of_attempt(status, it.number.into(), it.commit.as_ref()));
        let is_own = |operation: &&Operation| match (operation.version, version) {
            (number, Some(version)) => number == Some(version.number.into()),
            (number, None) => number > Some(status.base_version),
        };
        let recent = operations.iter().filter(|it| it.subject == status.name && it.created_ms >= status.started_ms);
        let own: Vec<_> = recent.filter(is_own).collect();
        if own.iter().any(|it| it.state == OperationState::Running) {
            return Release::Running;
        }
        let is_serving = |number| app.version == number && app.ready >= app.wanted;
        match (own.iter().find_map(|it| Failed::of_operation(it)), version) {
            (Some(failed), _) => Release::Ended(Err(failed)),
            (None, None) => Release::Absent,
            (None, Some(version)) if own.is_empty() && !is_serving(version.number) => Release::Undecided,
            (None, Some(_)) => Release::Ended(Ok(Success::Released)),
        }
    }
}

fn retry_time(attempts: u32, now_ms: u64) -> u64 {
    now_ms + BACKOFF.delay_at(attempts.saturating_sub(1)).as_millis() as u64
}

/// The status after an attempt.
pub(super) fn after_release(mut status: GitBranchStatus, outcome: Outcome, now_ms: u64) -> GitBranchStatus {
    if outcome.is_err() && status.state != GitState::Fetching {
        status.tree.clear();
    }
    (status.state, status.message, status.retry_ms) = match outcome {
        Ok(Success::Released) => (GitState::Released, None, None),
        Ok(Success::Unchanged) => {
            (GitState::Released, Some("not deployed: the commit changes no file in the directory".to_owned()), None)
        }
        Err(Failed { cause, message }) => {
            let retry_ms = (status.attempts < cause.attempts_max()).then(|| retry_time(status.attempts, now_ms));
            (
                GitState::Failed,
                Some(git_text(&message.replace("\nhint: ", "; hint: "), GIT_MESSAGE_BYTES_MAX)),
                retry_ms,
            )
        }
    };
    GitBranchStatus { updated_ms: now_ms, ..status }
}

/// The status after an attempt to remove a preview, which is repeated until it succeeds.
pub(super) fn after_removal(status: GitBranchStatus, result: Result<(), Failed>, now_ms: u64) -> GitBranchStatus {
    let Err(failed) = result else {
        let message = status.message.filter(|_| status.retry_ms.is_none());
        return GitBranchStatus { name: String::new(), tree: String::new(), retry_ms: None, message, ..status };
    };
    let attempts = status.attempts.saturating_add(1);
    let message = git_text(&format!("failed to remove the preview: {}", failed.message), GIT_MESSAGE_BYTES_MAX);
    GitBranchStatus { attempts, retry_ms: Some(retry_time(attempts, now_ms)), message: Some(message), ..status }
}
