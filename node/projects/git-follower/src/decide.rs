//! Decides what the follower does next. Everything here is a pure function of the recorded status and the last poll, so
//! a restart needs no other path.
//!
//! The followed branch and the previews each have a *lane*, which runs one job at a time. A preview therefore never
//! delays the followed branch. The status of a branch with a running job belongs to that job.

use smartnode_api_types::types::{GIT_BRANCHES_MAX, GitBranchStatus, GitPreviews, GitSettings, GitSource, GitState};
use smartnode_compose::preview::Preview;

use super::heads::Heads;

/// After this many cancellations in a row, newer commits wait, so that frequent pushes cannot prevent every release.
const CANCELLATIONS_MAX: u32 = 3;
/// One entry of the status is reserved for the followed branch.
pub(super) const PREVIEW_BRANCHES_MAX: usize = GIT_BRANCHES_MAX - 1;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Job {
    /// Attempts a commit, or resumes an interrupted attempt.
    Release(GitBranchStatus),
    /// Deletes an expired preview.
    Remove(GitBranchStatus),
}

impl Job {
    pub(super) fn status(&self) -> &GitBranchStatus {
        let (Job::Release(status) | Job::Remove(status)) = self;
        status
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Lane {
    pub job: Option<Job>,
    /// How many of the preceding jobs were cancelled in a row.
    pub cancellations: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    Cancel,
    Start(Box<Job>),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Facts<'a> {
    pub source: &'a GitSource,
    /// `None` unless the last poll has succeeded in the source's current generation.
    pub heads: Option<&'a Heads>,
    pub production: &'a Lane,
    pub preview: &'a Lane,
    pub now_ms: u64,
}

/// `branches` must be recorded before a job starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Decision {
    pub branches: Vec<GitBranchStatus>,
    pub production: Step,
    pub preview: Step,
}

pub(super) fn is_in_progress(status: &GitBranchStatus) -> bool {
    matches!(status.state, GitState::Fetching | GitState::Building | GitState::Releasing)
}

/// Replaces or adds the status of a branch.
pub(super) fn record(branches: &mut Vec<GitBranchStatus>, status: GitBranchStatus) {
    match branches.iter_mut().find(|it| it.branch == status.branch) {
        Some(existing) => *existing = status,
        None => branches.push(status),
    }
}

/// Marks a preview for removal. It returns only with a new commit.
pub(super) fn expire(status: &mut GitBranchStatus, reason: &str, now_ms: u64) {
    (status.state, status.message) = (GitState::Expired, Some(reason.to_owned()));
    (status.url, status.retry_ms, status.attempts, status.updated_ms) = (None, None, 0, now_ms);
}

fn find<'a>(branches: &'a [GitBranchStatus], branch: &str) -> Option<&'a GitBranchStatus> {
    branches.iter().find(|status| status.branch == branch)
}

pub(super) fn decide(facts: Facts<'_>) -> Decision {
    let mut branches = facts.source.status.branches.clone();
    branches.retain(|status| facts.is_busy(status) || !facts.is_obsolete(status));
    facts.expire_previews(&mut branches);
    facts.record_waiting(&mut branches);
    let production = facts.step(facts.production, || facts.next_for_production(&branches));
    let preview = facts.step(facts.preview, || facts.next_for_previews(&branches));
    for step in [&production, &preview] {
        if let Step::Start(job) = step {
            record(&mut branches, job.status().clone());
        }
    }
    Decision { branches, production, preview }
}

impl Facts<'_> {
    fn settings(&self) -> &GitSettings {
        &self.source.settings
    }

    fn head(&self, branch: &str) -> Option<&String> {
        self.heads?.get(branch)
    }

    fn is_busy(&self, status: &GitBranchStatus) -> bool {
        [self.production, self.preview].iter().flat_map(|lane| &lane.job).any(|it| it.status().branch == status.branch)
    }

    /// Whether the status names a preview that may exist in the cluster.
    fn has_preview(&self, status: &GitBranchStatus) -> bool {
        !status.name.is_empty() && status.name != self.source.name
    }

    /// A failed poll does not show that a branch is gone.
    fn wants_preview(&self, branch: &str) -> bool {
        self.settings().is_preview(branch) && self.heads.is_none_or(|heads| heads.contains_key(branch))
    }

    fn is_obsolete(&self, status: &GitBranchStatus) -> bool {
        match status.name.as_str() {
            "" => !self.wants_preview(&status.branch),
            name => name == self.source.name && status.branch != self.settings().branch,
        }
    }

    fn step(&self, lane: &Lane, next: impl FnOnce() -> Option<Job>) -> Step {
        match &lane.job {
            None => next().map_or(Step::Wait, |job| Step::Start(Box::new(job))),
            Some(Job::Release(status)) if self.should_cancel(status, lane) => Step::Cancel,
            Some(_) => Step::Wait,
        }
    }

    fn should_cancel(&self, running: &GitBranchStatus, lane: &Lane) -> bool {
        let is_outdated = self.head(&running.branch).is_some_and(|head| *head != running.commit);
        running.generation != self.source.generation
            || (self.has_preview(running) && !self.wants_preview(&running.branch))
            || (is_outdated && lane.cancellations < CANCELLATIONS_MAX)
    }

    /// The status with which an attempt at `commit` starts, if one is due.
    fn attempt(&self, previous: Option<&GitBranchStatus>, branch: &str, commit: &str) -> Option<GitBranchStatus> {
        let (generation, now_ms) = (self.source.generation, self.now_ms);
        let mut status = GitBranchStatus {
            branch: branch.to_owned(),
            commit: commit.to_owned(),
            generation,
            attempts: 1,
            started_ms: now_ms,
            updated_ms: now_ms,
            ..GitBranchStatus::default()
        };
        let Some(previous) = previous.filter(|it| !it.name.is_empty()) else { return Some(status) };
        if previous.generation == generation && previous.commit == commit {
            let attempts = previous.attempts.saturating_add(1);
            if is_in_progress(previous) {
                return Some(GitBranchStatus { attempts, ..previous.clone() });
            }
            previous.retry_ms.filter(|retry_ms| *retry_ms <= now_ms)?;
            (status.attempts, status.subject) = (attempts, previous.subject.clone());
        }
        // An interrupted release may or may not have replaced the files.
        if previous.generation == generation && !matches!(previous.state, GitState::Building | GitState::Releasing) {
            status.tree.clone_from(&previous.tree);
        }
        Some(GitBranchStatus { kind: previous.kind, url: previous.url.clone(), ..status })
    }

    fn next_for_production(&self, branches: &[GitBranchStatus]) -> Option<Job> {
        let (name, branch) = (&self.source.name, &self.settings().branch);
        let previous = find(branches, branch);
        // The branch had a preview before it was followed, and that must be removed first.
        if previous.is_some_and(|status| status.name != *name) {
            return None;
        }
        let interrupted = previous.filter(|status| is_in_progress(status)).map(|status| &status.commit);
        let status = self.attempt(previous, branch, self.heads?.get(branch).or(interrupted)?)?;
        Some(Job::Release(GitBranchStatus { name: name.clone(), ..status }))
    }

    fn has_timed_out(&self, status: &GitBranchStatus, previews: &GitPreviews) -> bool {
        let is_idle = !is_in_progress(status) && status.retry_ms.is_none();
        let is_current = self.head(&status.branch).is_none_or(|head| *head == status.commit);
        is_idle && is_current && status.updated_ms.saturating_add(previews.ttl_ms) <= self.now_ms
    }

    /// Marks the previews that must end. They keep their name until they are removed.
    fn expire_previews(&self, branches: &mut [GitBranchStatus]) {
        let is_live = |status: &&mut GitBranchStatus| self.has_preview(status) && status.state != GitState::Expired;
        let mut live: Vec<_> = branches.iter_mut().filter(is_live).collect();
        live.sort_by_key(|status| std::cmp::Reverse(status.updated_ms));
        let mut retained = 0;
        for status in live {
            let reason = match self.settings().previews.as_ref() {
                _ if !self.settings().is_preview(&status.branch) => "the branch no longer gets a preview",
                _ if !self.wants_preview(&status.branch) => "the branch was deleted",
                Some(previews) if self.has_timed_out(status, previews) => "the preview reached its time to live",
                Some(previews) if retained >= previews.max => "the maximum number of previews was lowered",
                _ => {
                    retained += 1;
                    continue;
                }
            };
            if !self.is_busy(status) {
                expire(status, reason, self.now_ms);
            }
        }
    }

    /// A preview whose removal has failed takes no slot, since its node may stay down.
    fn has_free_slot(&self, branches: &[GitBranchStatus]) -> bool {
        let is_stuck = |status: &GitBranchStatus| status.state == GitState::Expired && status.retry_ms.is_some();
        let used = branches.iter().filter(|status| self.has_preview(status) && !is_stuck(status)).count();
        self.settings().previews.as_ref().is_some_and(|previews| used < previews.max as usize)
    }

    fn preview_heads(&self) -> impl Iterator<Item = (&String, &String)> {
        self.heads.into_iter().flatten().filter(|(branch, _)| self.settings().is_preview(branch))
    }

    /// Whether a branch needs a preview and has none. An expired preview returns only with a new commit.
    fn needs_slot(&self, branches: &[GitBranchStatus], branch: &str, commit: &str) -> bool {
        match find(branches, branch) {
            Some(status) => status.name.is_empty() && (status.state != GitState::Expired || status.commit != commit),
            None => branches.iter().filter(|status| status.name != self.source.name).count() < PREVIEW_BRANCHES_MAX,
        }
    }

    fn record_waiting(&self, branches: &mut Vec<GitBranchStatus>) {
        if self.has_free_slot(branches) {
            return;
        }
        for (branch, commit) in self.preview_heads() {
            if self.needs_slot(branches, branch, commit)
                && find(branches, branch).is_none_or(|status| status.commit != *commit)
                && let Some(status) = self.attempt(None, branch, commit)
            {
                let message = Some("waiting: the source has its maximum number of previews".to_owned());
                record(branches, GitBranchStatus { state: GitState::Failed, message, attempts: 0, ..status });
            }
        }
    }

    /// Removals come first, then the branch that has waited longest since its last attempt.
    fn next_for_previews(&self, branches: &[GitBranchStatus]) -> Option<Job> {
        let is_removable = |status: &&GitBranchStatus| {
            self.has_preview(status)
                && status.state == GitState::Expired
                && status.retry_ms.is_none_or(|retry_ms| retry_ms <= self.now_ms)
        };
        if let Some(status) = branches.iter().find(is_removable) {
            return Some(Job::Remove(status.clone()));
        }
        let has_free_slot = self.has_free_slot(branches);
        let due = self.preview_heads().filter_map(|(branch, commit)| {
            let previous = find(branches, branch);
            let is_live = previous.is_some_and(|status| self.has_preview(status) && status.state != GitState::Expired);
            let is_eligible = is_live || (has_free_slot && self.needs_slot(branches, branch, commit));
            let status = self.attempt(previous, branch, commit).filter(|_| is_eligible)?;
            Some((previous.map_or(0, |status| status.started_ms), status))
        });
        let (_, status) = due.min_by_key(|(started_ms, _)| *started_ms)?;
        Some(Job::Release(GitBranchStatus { name: Preview::new(&self.source.name, &status.branch).name, ..status }))
    }
}
