//! Runs one job: the release of a commit, or the removal of a preview.
#![expect(clippy::disallowed_methods, reason = "opens a mounted secret, which no seam covers")]

use std::convert::Infallible;
use std::fs::File;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use smartnode_api_types::types::{
    Commit, GIT_PREVIEW_SECRETS_FILE, GIT_SUBJECT_BYTES_MAX, GIT_URL_BYTES_MAX, GitBranchStatus, GitKind, GitSettings,
    GitState, git_text,
};
use smartnode_compose::preview::Preview;
use smartnode_settings::clock::now_ms;
use smartnode_settings::error::Exit;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::api::{Api, retry};
use super::checkout::{Checkout, LIMITS};
use super::child;
use super::client::{self, Exited, Sandbox, run_error};
use super::decide::Job;
use super::git::Remote;
use super::outcome::{self, ATTEMPTS_MAX, Cause, Failed, Outcome, Release, Success};
use super::process::{ProcessGroup, log};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Far more than another node needs to resume a deployment.
const UNDECIDED_POLLS_MAX: u32 = 30;

/// A job's new status, and the sender that confirms that it is recorded.
pub(super) type Progress = (GitBranchStatus, oneshot::Sender<()>);

/// What a job needs from the driver.
pub(super) struct Context {
    pub api: Arc<Api>,
    pub settings: GitSettings,
    pub remote: Remote,
    pub sandbox: Sandbox,
    pub progress: mpsc::UnboundedSender<Progress>,
}

/// Returns the branch's final status, or `None` if the job was cancelled.
pub(super) async fn run(context: Context, job: Job, cancel: CancellationToken) -> Option<GitBranchStatus> {
    let mut runner = Runner { context, status: job.status().clone(), client: None };
    let work = async {
        match job {
            Job::Release(_) => {
                let outcome = runner.release().await;
                outcome::after_release(runner.status.clone(), outcome, now_ms())
            }
            Job::Remove(status) => outcome::after_removal(status, runner.remove().await, now_ms()),
        }
    };
    let finished = cancel.run_until_cancelled(work).await;
    if let Some(client) = runner.client.take() {
        client.interrupt().await;
    }
    finished
}

impl Context {
    /// Returns once the status is recorded.
    async fn report(&self, status: &GitBranchStatus) {
        let (sender, recorded) = oneshot::channel();
        if self.progress.send((status.clone(), sender)).is_err() || recorded.await.is_err() {
            std::future::pending().await
        }
    }

    /// Reports when the client has finished its builds and submitted the version.
    async fn report_submission(&self, status: &GitBranchStatus) -> Infallible {
        loop {
            sleep(POLL_INTERVAL).await;
            if self.api.has_version(status).await {
                break;
            }
        }
        self.report(&GitBranchStatus { state: GitState::Releasing, updated_ms: now_ms(), ..status.clone() }).await;
        std::future::pending().await
    }

    /// Waits for the result of the attempt's version. `None` if the attempt has created none.
    async fn wait_for_version(&self, status: &GitBranchStatus) -> Option<Outcome> {
        let mut undecided = 0;
        while undecided < UNDECIDED_POLLS_MAX {
            match retry("read the versions", || self.api.release(status)).await {
                Release::Absent => return None,
                Release::Ended(outcome) => return Some(outcome),
                Release::Running => undecided = 0,
                Release::Undecided => undecided += 1,
            }
            sleep(POLL_INTERVAL).await;
        }
        Some(Err(Failed::new(Cause::Commit, "the commit's version was created, but has no recorded result")))
    }

    async fn last_version(&self, kind: GitKind, name: &str) -> u64 {
        retry("read the versions", || self.api.last_version(kind, name)).await
    }

    /// A detected kind stays once it has a version, so that no commit can turn a project into an app.
    async fn kind(&self, status: &GitBranchStatus, checkout: &Checkout) -> Result<GitKind, Failed> {
        if self.settings.kind != GitKind::Auto {
            return Ok(self.settings.kind);
        }
        if status.kind != GitKind::Auto && self.last_version(status.kind, &status.name).await > 0 {
            return Ok(status.kind);
        }
        Ok(checkout.detect_kind(&self.settings)?)
    }

    /// The URL of the source's domain, or else of the first one that the files declare.
    async fn url(&self, status: &GitBranchStatus) -> Option<String> {
        let host = match self.settings.previews.as_ref().filter(|_| status.branch != self.settings.branch) {
            Some(previews) => Some(Preview::new(&self.api.source, &status.branch).host(&previews.domain)),
            None => self.settings.domain.as_ref().map(|domain| domain.host.clone()),
        };
        let domains = retry("list the domains", || self.api.domains(status)).await;
        let domain = domains.iter().find(|it| Some(&it.domain) == host.as_ref()).or(domains.first())?;
        let path = domain.routes.iter().map(|route| route.path.as_str()).min_by_key(|path| path.len())?;
        Some(format!("{}{path}", domain.url)).filter(|url| !domain.url.is_empty() && url.len() <= GIT_URL_BYTES_MAX)
    }

    /// The client's standard input, which has the secrets of a preview.
    fn input(&self, branch: &str) -> std::io::Result<Stdio> {
        let has_secrets = self.settings.previews.as_ref().is_some_and(|previews| previews.secrets.is_some());
        match has_secrets && branch != self.settings.branch {
            true => File::open(GIT_PREVIEW_SECRETS_FILE).map(Stdio::from),
            false => Ok(Stdio::null()),
        }
    }
}

struct Runner {
    context: Context,
    status: GitBranchStatus,
    /// Outlives a cancelled job, so that the client can cancel its build.
    client: Option<ProcessGroup>,
}

impl Runner {
    /// `Building` is recorded with `base_version` before the client starts. So after a restart, a later version with
    /// the commit shows that the commit must not be deployed again.
    async fn release(&mut self) -> Outcome {
        let outcome = match self.status.state {
            GitState::Fetching => None,
            _ => self.context.wait_for_version(&self.status).await,
        };
        let success = match outcome {
            Some(outcome) => outcome?,
            None => self.attempt().await?,
        };
        self.status.url = self.context.url(&self.status).await;
        Ok(success)
    }

    async fn attempt(&mut self) -> Outcome {
        let (context, status) = (&self.context, &mut self.status);
        let Context { settings, remote, sandbox, .. } = context;
        if status.attempts > ATTEMPTS_MAX {
            return Err(Failed::new(Cause::Commit, "the follower was interrupted in each attempt at this commit"));
        }
        let (checkout, is_resumed) = (Checkout::new(&sandbox.directory, LIMITS), status.state != GitState::Fetching);
        let fetched = checkout.fetch(remote, &status.commit, settings.path.as_deref()).await?;
        status.subject = git_text(&fetched.subject, GIT_SUBJECT_BYTES_MAX);
        // Without a directory, an empty commit is the usual way to deploy again.
        if settings.path.is_some() && !is_resumed && fetched.tree == status.tree {
            return Ok(Success::Unchanged);
        }
        checkout.switch_to(&fetched.tree).await?;
        if !is_resumed {
            status.kind = context.kind(status, &checkout).await?;
            status.base_version = context.last_version(status.kind, &status.name).await;
        }
        if status.kind == GitKind::App {
            checkout.disable_programs()?;
        } else if settings.db || settings.health_path.as_ref().is_some_and(|path| path != "none") {
            let message = "--health-path and --db are for apps, but this is a compose project; hint: declare them in \
                           the compose file, and repeat up --git with --health-path none --db=false";
            return Err(Failed::new(Cause::Commit, message));
        }
        (status.state, status.tree, status.updated_ms) = (GitState::Building, fetched.tree, now_ms());
        context.report(status).await;
        let exited = self.deploy(&checkout).await.map_err(run_error)?;
        self.interpret(exited).await
    }

    async fn deploy(&mut self, checkout: &Checkout) -> std::io::Result<Exited> {
        let (context, status) = (&self.context, &self.status);
        let commit = Commit::new(&status.commit, &status.branch, &status.subject);
        let is_app = status.kind == GitKind::App;
        let release =
            child::Release { source: &context.api.source, settings: &context.settings, commit: &commit, is_app };
        let client = context.sandbox.spawn(&release.arguments(), &checkout.files, context.input(&status.branch)?)?;
        tokio::select! {
            exited = client::wait(self.client.insert(client), &status.branch) => {
                exited.map(|it| Exited { message: it.message.replace(&format!("{}/", checkout.files.display()), ""), ..it })
            }
            never = context.report_submission(status) => match never {},
        }
    }

    /// A deployment continues when its client loses the connection, so the cluster's record takes precedence.
    async fn interpret(&self, Exited { code, message }: Exited) -> Outcome {
        if code == Some(0) {
            return Ok(Success::Released);
        }
        if Cause::of_exit(code, &self.status, &[]) == Cause::Commit {
            return Err(Failed::new(Cause::Commit, message));
        }
        if let Some(outcome) = self.context.wait_for_version(&self.status).await {
            return outcome;
        }
        let operations = retry("list the operations", || self.context.api.operations()).await;
        Err(Failed::new(Cause::of_exit(code, &self.status, &operations), message))
    }

    async fn remove(&mut self) -> Result<(), Failed> {
        let (Context { api, sandbox, .. }, branch) = (&self.context, &self.status.branch);
        let arguments = ["git", "remove-preview", "--", &api.source, branch].map(str::to_owned);
        let client = sandbox.spawn(&arguments, &sandbox.directory, Stdio::null()).map_err(run_error)?;
        match client::wait(self.client.insert(client), branch).await.map_err(run_error)? {
            Exited { code: Some(0), .. } => Ok(()),
            Exited { code, .. } if code == Some(Exit::Conflict as i32) => {
                log(branch, &format!("left {} unchanged, because it is not this source's preview", self.status.name));
                Ok(())
            }
            Exited { message, .. } => Err(Failed::new(Cause::Outage, message)),
        }
    }
}
