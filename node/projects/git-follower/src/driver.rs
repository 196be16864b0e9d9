//! The follower's loop: polls the repository, records each decision, and then starts or cancels its jobs.

use std::sync::Arc;
use std::time::Duration;

use fabric::{Backoff, human};
use smartnode_api_types::types::{
    GIT_CREDENTIAL_FILE, GIT_HOST_KEYS_BYTES_MAX, GIT_MESSAGE_BYTES_MAX, GitBranchStatus, GitSource, GitState,
    GitStatus, git_text,
};
use smartnode_settings::clock::now_ms;
use smartnode_settings::stdio::print_diagnostic;
use tokio::sync::{Notify, mpsc};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::api::{Api, retry};
use super::client::Sandbox;
use super::decide::{self, Decision, Facts, Lane, PREVIEW_BRANCHES_MAX, Step};
use super::git::{GitError, Remote};
use super::heads::{Heads, Listing};
use super::job::{self, Context, Progress};
use super::observed::Observed;
use super::process::log;

/// How often the source's settings and counters are read.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// Any number of hooks within this time cause one more poll.
const POLL_GAP: Duration = Duration::from_secs(1);
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(600));
const SCRATCH_DIRECTORY: &str = "/dev/shm";
/// The length of messages and subjects in a status that would otherwise be too large.
const SHORT_TEXT_BYTES: usize = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LaneId {
    Production,
    Preview,
}

/// A lane with the means to run its jobs.
struct Worker {
    lane: Lane,
    sandbox: Sandbox,
    cancel: CancellationToken,
}

struct Poll {
    /// The source's counter when the poll began.
    polls: u64,
    listing: Result<Listing, GitError>,
    host_key: Option<String>,
    /// The released branches, with their status when the poll began.
    observed: Vec<(GitBranchStatus, Observed)>,
}

/// When to poll.
#[derive(Debug, Default)]
struct PollSchedule {
    last_start: Option<Instant>,
    /// A request during a poll causes another, since the server may already have responded.
    is_requested: bool,
    failures: u32,
}

impl PollSchedule {
    /// Returns whether a poll must start now.
    fn start(&mut self, interval: Duration, now: Instant) -> bool {
        let delay = match self.failures.checked_sub(1) {
            _ if self.is_requested => POLL_GAP,
            Some(step) => interval.min(POLL_BACKOFF.delay_at(step)),
            None => interval,
        };
        let is_due = self.last_start.is_none_or(|start| now >= start + delay);
        if is_due {
            (self.last_start, self.is_requested) = (Some(now), false);
        }
        is_due
    }
}

pub(super) struct Driver {
    api: Arc<Api>,
    /// Has the status that is to be recorded.
    source: GitSource,
    recorded: GitStatus,
    heads: Option<Heads>,
    /// The source's `polls` that the last poll has covered.
    finished_polls: u64,
    /// The last poll's warnings, which are logged when they change.
    warnings: Vec<String>,
    schedule: PollSchedule,
    poll: JoinSet<Poll>,
    production: Worker,
    preview: Worker,
    jobs: JoinSet<(LaneId, Option<GitBranchStatus>)>,
    progress: (mpsc::UnboundedSender<Progress>, mpsc::UnboundedReceiver<Progress>),
}

fn describe(status: &GitBranchStatus) -> String {
    let GitBranchStatus { name, subject, attempts, .. } = status;
    let (commit, message) = (status.commit.get(..7).unwrap_or_default(), status.message.as_deref());
    let took = human::duration(Duration::from_millis(status.updated_ms.saturating_sub(status.started_ms)));
    let retry = status.retry_ms.map(|at| Duration::from_millis(at.saturating_sub(now_ms())));
    let retry = retry.map(|delay| format!("; retrying in {}", human::duration(delay))).unwrap_or_default();
    match (status.state, message) {
        (GitState::Fetching, _) if *attempts > 1 => format!("fetching {commit} (attempt {attempts})"),
        (GitState::Fetching, _) => format!("fetching {commit}"),
        (GitState::Building, _) => format!("building {commit} for {name}: {subject}"),
        (GitState::Releasing, _) => format!("releasing {commit}"),
        (GitState::Released, None) => format!("released {commit} in {took}"),
        (GitState::Released, Some(message)) => format!("{commit} {message}"),
        (GitState::Failed, Some(message)) if name.is_empty() => format!("{commit} is {message}"),
        (GitState::Failed, _) => format!("failed to release {commit}: {}{retry}", message.unwrap_or_default()),
        (GitState::Expired, _) if name.is_empty() => "removed the preview".to_owned(),
        (GitState::Expired, _) => format!("removing preview {name}: {}{retry}", message.unwrap_or_default()),
    }
}

impl Driver {
    pub(super) fn new(api: Arc<Api>, source: GitSource, production: Sandbox, preview: Sandbox) -> Self {
        let worker = |sandbox| Worker { lane: Lane::default(), sandbox, cancel: CancellationToken::new() };
        Driver {
            api,
            recorded: source.status.clone(),
            finished_polls: source.status.polls,
            source,
            heads: None,
            warnings: Vec::new(),
            schedule: PollSchedule::default(),
            poll: JoinSet::new(),
            production: worker(production),
            preview: worker(preview),
            jobs: JoinSet::new(),
            progress: mpsc::unbounded_channel(),
        }
    }

    /// Returns only if a task has panicked.
    pub(super) async fn run(&mut self, hooks: &Notify) -> Result<(), JoinError> {
        let mut refresh = tokio::time::interval(REFRESH_INTERVAL);
        refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.start_poll();
            self.apply_decision().await;
            tokio::select! {
                biased;
                Some((status, recorded)) = self.progress.1.recv() => {
                    // A job that no longer waits has ended, and its final status is newer.
                    if !recorded.is_closed() {
                        decide::record(&mut self.source.status.branches, status);
                        self.save().await;
                        let _ = recorded.send(());
                    }
                }
                Some(finished) = self.jobs.join_next() => {
                    self.finish_job(finished?);
                    self.save().await;
                }
                Some(poll) = self.poll.join_next() => self.finish_poll(poll?),
                _ = refresh.tick() => self.refresh().await,
                () = hooks.notified(), if !self.schedule.is_requested => self.schedule.is_requested = true,
            }
        }
    }

    /// Cancels the jobs. The next follower resumes them from the recorded status.
    pub(super) async fn stop(mut self) {
        self.poll.shutdown().await;
        self.production.cancel.cancel();
        self.preview.cancel.cancel();
        while self.jobs.join_next().await.is_some() {}
    }

    fn worker(&mut self, id: LaneId) -> &mut Worker {
        if id == LaneId::Production { &mut self.production } else { &mut self.preview }
    }

    fn remote(&self) -> Remote {
        let GitSource { settings, status, .. } = &self.source;
        Remote {
            url: settings.url.clone(),
            known_hosts: settings.known_hosts.clone().or_else(|| status.host_key.clone()),
            ca_pem: settings.ca_pem.clone(),
            credential_file: settings.credential.as_ref().map(|_| GIT_CREDENTIAL_FILE.into()),
            scratch: SCRATCH_DIRECTORY.into(),
        }
    }

    /// Adopts new settings and requests. The status in memory is never older than the cluster's.
    async fn refresh(&mut self) {
        let Ok(GitSource { settings, generation, polls, .. }) = self.api.recent_source().await else { return };
        if generation > self.source.generation {
            if settings.url != self.source.settings.url {
                self.source.status.host_key = None;
            }
            (self.source.settings, self.source.generation, self.heads) = (settings, generation, None);
            (self.schedule, self.poll) = (PollSchedule::default(), JoinSet::new());
        }
        if polls > self.source.polls {
            (self.source.polls, self.schedule.is_requested) = (polls, true);
        }
    }

    fn start_poll(&mut self) {
        let interval = Duration::from_millis(self.source.settings.interval_ms);
        if self.poll.is_empty() && self.schedule.start(interval, Instant::now()) {
            let (remote, settings, polls) = (self.remote(), self.source.settings.clone(), self.source.polls);
            let (api, mut released) = (self.api.clone(), self.source.status.branches.clone());
            released.retain(|status| status.state == GitState::Released);
            self.poll.spawn(async move {
                let ((listing, host_key), observed) = tokio::join!(remote.list(&settings), api.observe(released));
                Poll { polls, listing, host_key, observed }
            });
        }
    }

    fn finish_poll(&mut self, Poll { polls, listing, host_key, observed }: Poll) {
        for (before, observed) in observed {
            if let Some(status) = self.source.status.branches.iter_mut().find(|status| **status == before) {
                observed.apply(status, before.name != self.source.name, now_ms());
            }
        }
        if let Some(key) = host_key.filter(|key| key.len() <= GIT_HOST_KEYS_BYTES_MAX) {
            print_diagnostic(&format!("pinned the server's host key: {key}"));
            self.source.status.host_key = Some(key);
        }
        let branch = &self.source.settings.branch;
        let error = match &listing {
            Ok(listing) if listing.heads.contains_key(branch) => None,
            Ok(_) => Some(format!("the repository has no branch {branch:?}")),
            Err(error) => Some(error.to_string()),
        };
        let error = error.map(|message| git_text(&message, GIT_MESSAGE_BYTES_MAX));
        match &error {
            Some(message) if error != self.source.status.error => log(branch, &format!("failed to poll: {message}")),
            None if self.source.status.error.is_some() => log(branch, "polling works again"),
            _ => {}
        }
        self.schedule.failures = if listing.is_ok() { 0 } else { self.schedule.failures.saturating_add(1) };
        if let Ok(listing) = &listing {
            self.warn_about(listing);
        }
        (self.source.status.error, self.finished_polls) = (error, polls);
        self.heads = listing.ok().map(|listing| listing.heads);
    }

    fn warn_about(&mut self, Listing { heads, ignored }: &Listing) {
        let matching = heads.keys().filter(|branch| self.source.settings.is_preview(branch)).count();
        let too_many = (matching > PREVIEW_BRANCHES_MAX).then(|| {
            format!(
                "{matching} branches match the pattern, but only {PREVIEW_BRANCHES_MAX} are tracked; delete old ones"
            )
        });
        let unusable = ignored.iter().take(10).map(|branch| {
            format!("ignored the branch {:?}: its name is too long or not valid", git_text(branch, SHORT_TEXT_BYTES))
        });
        let warnings = Vec::from_iter(unusable.chain(too_many));
        for warning in warnings.iter().filter(|warning| !self.warnings.contains(warning)) {
            print_diagnostic(&format!("warning: {warning}"));
        }
        self.warnings = warnings;
    }

    fn finish_job(&mut self, (id, status): (LaneId, Option<GitBranchStatus>)) {
        let lane = &mut self.worker(id).lane;
        let job = lane.job.take();
        lane.cancellations = if status.is_some() { 0 } else { lane.cancellations + 1 };
        match (status, job) {
            (Some(status), _) => {
                // After a force push, the server may no longer have the commit.
                self.schedule.is_requested |= status.retry_ms.is_some();
                decide::record(&mut self.source.status.branches, status);
            }
            (None, Some(job)) => log(&job.status().branch, "cancelled the outdated attempt"),
            (None, None) => {}
        }
    }

    async fn apply_decision(&mut self) {
        let Decision { branches, production, preview } = decide::decide(Facts {
            source: &self.source,
            heads: self.heads.as_ref(),
            production: &self.production.lane,
            preview: &self.preview.lane,
            now_ms: now_ms(),
        });
        self.source.status.branches = branches;
        // A client that waits for the poll expects the status of the commit that it found.
        if production != Step::Cancel {
            self.source.status.polls = self.finished_polls;
        }
        self.save().await;
        self.take_step(LaneId::Production, production);
        self.take_step(LaneId::Preview, preview);
    }

    fn take_step(&mut self, id: LaneId, step: Step) {
        let job = match step {
            Step::Wait => return,
            Step::Cancel => return self.worker(id).cancel.cancel(),
            Step::Start(job) => *job,
        };
        let cancel = CancellationToken::new();
        let context = Context {
            api: self.api.clone(),
            settings: self.source.settings.clone(),
            remote: self.remote(),
            sandbox: self.worker(id).sandbox.clone(),
            progress: self.progress.0.clone(),
        };
        let worker = self.worker(id);
        (worker.lane.job, worker.cancel) = (Some(job.clone()), cancel.clone());
        self.jobs.spawn(async move { (id, Box::pin(job::run(context, job, cancel)).await) });
    }

    /// Records the status if it has changed, and logs the changes.
    async fn save(&mut self) {
        let status = &mut self.source.status;
        if *status == self.recorded {
            return;
        }
        if status.check().is_err() {
            for branch in &mut status.branches {
                branch.subject = git_text(&branch.subject, SHORT_TEXT_BYTES);
                branch.message = branch.message.as_ref().map(|message| git_text(message, SHORT_TEXT_BYTES));
            }
        }
        let (api, status) = (&self.api, &self.source.status);
        retry("record the status", || api.report(status)).await;
        for branch in status.branches.iter().filter(|branch| !self.recorded.branches.contains(branch)) {
            log(&branch.branch, &describe(branch));
        }
        self.recorded = status.clone();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(60);

    #[test]
    fn a_thousand_hooks_cause_one_poll_per_second_and_none_is_lost() {
        let (mut schedule, start, mut polls) = (PollSchedule::default(), Instant::now(), 0);
        for hook in 0..1_000 {
            schedule.is_requested = true;
            polls += u32::from(schedule.start(INTERVAL, start + Duration::from_millis(hook * 3)));
        }
        assert_eq!(polls, 3);
        assert!(schedule.start(INTERVAL, start + Duration::from_secs(4)));
        assert!(!schedule.start(INTERVAL, start + Duration::from_secs(63)));
        assert!(schedule.start(INTERVAL, start + Duration::from_secs(64)));
    }

    #[test]
    fn failed_polls_are_repeated_with_backoff_up_to_the_interval() {
        let start = Instant::now();
        for (failures, seconds) in [(1, 2), (3, 8), (30, 60)] {
            let mut schedule = PollSchedule { last_start: Some(start), is_requested: false, failures };
            assert!(!schedule.start(INTERVAL, start + Duration::from_secs(seconds - 1)));
            assert!(schedule.start(INTERVAL, start + Duration::from_secs(seconds)));
        }
    }
}
