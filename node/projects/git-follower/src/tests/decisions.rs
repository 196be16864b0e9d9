//! The decisions about the followed branch and previews.

use smartnode_api_types::types::{GIT_BRANCHES_MAX, GitBranchStatus, GitPreviews, GitSettings, GitSource, GitState};

use crate::decide::{self, Facts, Job, Lane, Step};
use crate::heads::Heads;
use crate::outcome::{self, Cause, Failed, Outcome, Success};

const TTL_MS: u64 = 1_000_000;
const RELEASED: Outcome = Ok(Success::Released);

/// A follower whose jobs end when the test says so.
pub(super) struct Follower {
    pub source: GitSource,
    pub heads: Option<Heads>,
    pub production: Lane,
    pub preview: Lane,
    pub now_ms: u64,
}

impl Follower {
    pub(super) fn new() -> Self {
        let previews = Some(GitPreviews { pattern: "pr/*".into(), max: 2, ttl_ms: TTL_MS, ..GitPreviews::default() });
        let settings = GitSettings { previews, ..GitSettings::default() };
        let source = GitSource { name: "shop".into(), settings, generation: 1, ..GitSource::default() };
        Follower { source, heads: Some(Heads::new()), production: Lane::default(), preview: Lane::default(), now_ms: 1 }
    }

    pub(super) fn push(&mut self, branch: &str, commit: &str) {
        self.heads.get_or_insert_default().insert(branch.to_owned(), commit.to_owned());
    }

    fn delete(&mut self, branch: &str) {
        self.heads.as_mut().unwrap().remove(branch);
    }

    /// Applies a decision, and describes its steps.
    pub(super) fn decide(&mut self) -> Vec<String> {
        self.now_ms += 1;
        let Follower { source, heads, production, preview, now_ms } = &*self;
        let decision = decide::decide(Facts { source, heads: heads.as_ref(), production, preview, now_ms: *now_ms });
        self.source.status.branches = decision.branches;
        self.source.status.check().unwrap();
        let steps = [(&mut self.production, decision.production), (&mut self.preview, decision.preview)];
        let apply = |(lane, step): (&mut Lane, Step)| match step {
            Step::Wait => None,
            Step::Cancel => {
                lane.cancellations += 1;
                Some(format!("cancel {}", lane.job.take().unwrap().status().commit))
            }
            Step::Start(job) => Some(match lane.job.insert(*job) {
                Job::Release(status) => format!("release {}", status.commit),
                Job::Remove(status) => format!("remove {}", status.branch),
            }),
        };
        steps.into_iter().filter_map(apply).collect()
    }

    fn is_idle(&mut self) -> bool {
        self.decide().is_empty()
    }

    /// Ends all running jobs.
    pub(super) fn finish(&mut self, outcome: Outcome) {
        for lane in [&mut self.production, &mut self.preview] {
            let status = match lane.job.take() {
                Some(Job::Release(status)) => outcome::after_release(status, outcome.clone(), self.now_ms),
                Some(Job::Remove(status)) => outcome::after_removal(status, outcome.clone().map(drop), self.now_ms),
                None => continue,
            };
            lane.cancellations = 0;
            decide::record(&mut self.source.status.branches, status);
        }
    }

    /// Records progress of the followed branch's job.
    pub(super) fn update(&mut self, change: impl FnOnce(&mut GitBranchStatus)) {
        let Some(Job::Release(status)) = &mut self.production.job else { panic!("no release is running") };
        change(status);
        decide::record(&mut self.source.status.branches, status.clone());
    }

    fn release(&mut self, branch: &str, commit: &str) {
        self.push(branch, commit);
        assert_eq!(self.decide(), [format!("release {commit}")]);
        self.finish(RELEASED);
    }

    fn status(&self, branch: &str) -> Option<&GitBranchStatus> {
        self.source.status.branches.iter().find(|status| status.branch == branch)
    }
}

fn failed(cause: Cause) -> Outcome {
    Err(Failed::new(cause, "no"))
}

#[test]
fn a_commit_is_attempted_once_per_generation_and_a_force_push_is_a_new_commit() {
    let mut follower = Follower::new();
    follower.release("main", "a");
    assert!(follower.is_idle());
    follower.push("main", "b");
    follower.decide();
    follower.finish(failed(Cause::Commit));
    follower.now_ms += 100 * TTL_MS;
    assert!(follower.is_idle());
    follower.source.generation += 1;
    follower.release("main", "b");
    follower.release("main", "a");
}

#[test]
fn a_deleted_branch_or_a_failed_poll_changes_no_release() {
    let mut follower = Follower::new();
    follower.release("main", "a");
    follower.release("pr/1", "p");
    let before = follower.source.status.clone();
    follower.delete("main");
    assert!(follower.is_idle());
    let heads = follower.heads.take();
    assert!(follower.is_idle());
    follower.heads = heads;
    follower.push("main", "a");
    assert!(follower.is_idle());
    assert_eq!(follower.source.status, before);
}

#[test]
fn newer_commits_cancel_only_three_attempts_in_a_row_but_a_retry_always_does() {
    let mut follower = Follower::new();
    follower.push("main", "0");
    follower.decide();
    for commit in 1..=3 {
        follower.push("main", &commit.to_string());
        assert_eq!(follower.decide(), [format!("cancel {}", commit - 1)]);
        assert_eq!(follower.decide(), [format!("release {commit}")]);
    }
    follower.push("main", "4");
    follower.push("main", "5");
    assert!(follower.is_idle());
    follower.source.generation += 1;
    assert_eq!(follower.decide(), ["cancel 3"]);
    assert_eq!(follower.decide(), ["release 5"]);
}

#[test]
fn only_failures_that_the_commit_did_not_cause_are_retried_with_backoff() {
    let outage = [5, 10, 20, 40, 80, 160, 300, 300, 300];
    for (cause, expected) in [(Cause::Commit, &[][..]), (Cause::Unclear, &[5, 10]), (Cause::Outage, &outage)] {
        let (mut follower, mut delays) = (Follower::new(), Vec::new());
        follower.push("main", "a");
        while follower.decide() == ["release a"] {
            follower.finish(failed(cause));
            let Some(retry_ms) = follower.status("main").unwrap().retry_ms else { continue };
            delays.push((retry_ms - follower.now_ms) / 1_000);
            assert!(follower.is_idle());
            follower.now_ms = retry_ms;
        }
        assert_eq!(delays, expected);
    }
}

#[test]
fn the_released_tree_is_remembered_only_while_it_is_certainly_deployed() {
    let next_tree = |interfere: fn(&mut Follower)| {
        let mut follower = Follower::new();
        follower.push("main", "a");
        follower.decide();
        follower.update(|status| status.tree = "files".into());
        follower.finish(RELEASED);
        follower.push("main", "b");
        follower.decide();
        interfere(&mut follower);
        follower.production.job = None;
        follower.push("main", "c");
        assert_eq!(follower.decide(), ["release c"]);
        follower.status("main").unwrap().tree.clone()
    };
    assert_eq!(next_tree(|_| {}), "files");
    assert_eq!(next_tree(|it| it.finish(failed(Cause::Outage))), "files");
    assert_eq!(next_tree(|it| it.update(|status| status.state = GitState::Building)), "");
    assert_eq!(next_tree(|it| it.source.generation += 1), "");
    let failed_build = |follower: &mut Follower| {
        follower.update(|status| status.state = GitState::Building);
        follower.finish(failed(Cause::Commit));
    };
    assert_eq!(next_tree(failed_build), "");
}

#[test]
fn a_running_preview_does_not_delay_the_followed_branch() {
    let mut follower = Follower::new();
    follower.push("pr/1", "p");
    follower.push("other", "o");
    assert_eq!(follower.decide(), ["release p"]);
    follower.push("main", "a");
    assert_eq!(follower.decide(), ["release a"]);
    assert_eq!(follower.status("main").unwrap().name, "shop");
    assert!(follower.status("pr/1").unwrap().name.starts_with("shop-pr-1"));
    assert_eq!(follower.status("other"), None);
}

#[test]
fn a_preview_is_removed_with_its_branch_even_during_a_build_and_after_failures() {
    let mut follower = Follower::new();
    follower.push("pr/1", "p");
    follower.decide();
    follower.delete("pr/1");
    assert_eq!(follower.decide(), ["cancel p"]);
    assert_eq!(follower.decide(), ["remove pr/1"]);
    follower.finish(failed(Cause::Outage));
    assert!(follower.is_idle());
    follower.now_ms += 5_000;
    assert_eq!(follower.decide(), ["remove pr/1"]);
    follower.preview.job = None;
    assert_eq!(follower.decide(), ["remove pr/1"]);
    follower.finish(RELEASED);
    assert!(follower.is_idle());
    assert_eq!(follower.source.status.branches, []);
}

#[test]
fn an_expired_preview_returns_only_with_a_new_commit() {
    let mut follower = Follower::new();
    follower.release("pr/1", "p");
    follower.now_ms += TTL_MS - 10;
    follower.release("pr/1", "q");
    follower.now_ms += TTL_MS - 10;
    assert!(follower.is_idle());
    follower.now_ms += 10;
    assert_eq!(follower.decide(), ["remove pr/1"]);
    follower.finish(RELEASED);
    follower.source.generation += 1;
    assert!(follower.is_idle());
    assert_eq!(follower.status("pr/1").map(|it| (it.state, it.name.as_str())), Some((GitState::Expired, "")));
    follower.release("pr/1", "r");
}

#[test]
fn branches_beyond_the_maximum_wait_for_a_slot_and_a_lower_maximum_removes_the_oldest() {
    let mut follower = Follower::new();
    follower.release("pr/1", "p");
    follower.release("pr/2", "q");
    follower.push("pr/3", "r");
    assert!(follower.is_idle());
    assert!(follower.status("pr/3").unwrap().message.as_ref().unwrap().contains("maximum"));
    let before = follower.source.status.clone();
    assert!(follower.is_idle() && follower.source.status == before);
    follower.delete("pr/1");
    assert_eq!(follower.decide(), ["remove pr/1"]);
    follower.finish(RELEASED);
    follower.release("pr/3", "r");
    follower.source.settings.previews.as_mut().unwrap().max = 1;
    assert_eq!(follower.decide(), ["remove pr/2"]);
}

#[test]
fn a_preview_that_cannot_be_removed_frees_its_slot() {
    let mut follower = Follower::new();
    follower.release("pr/1", "p");
    follower.release("pr/2", "q");
    follower.push("pr/3", "r");
    follower.delete("pr/1");
    assert_eq!(follower.decide(), ["remove pr/1"]);
    follower.finish(failed(Cause::Outage));
    assert_eq!(follower.decide(), ["release r"]);
}

#[test]
fn a_thousand_branches_leave_space_for_the_followed_one() {
    let mut follower = Follower::new();
    (0..1_000).for_each(|number| follower.push(&format!("pr/{number}"), "p"));
    while !follower.is_idle() {
        follower.finish(RELEASED);
    }
    follower.release("main", "a");
    let branches = &follower.source.status.branches;
    assert_eq!((branches.len(), branches.iter().filter(|it| !it.name.is_empty()).count()), (GIT_BRANCHES_MAX, 3));
}

#[test]
fn following_a_previewed_branch_removes_its_preview_but_never_the_project() {
    let mut follower = Follower::new();
    follower.release("main", "a");
    follower.release("pr/1", "p");
    (follower.source.settings.branch, follower.source.generation) = ("pr/1".into(), 2);
    assert_eq!(follower.decide(), ["remove pr/1"]);
    follower.finish(RELEASED);
    follower.release("pr/1", "p");
    assert_eq!(Vec::from_iter(follower.source.status.branches.iter().map(|it| it.name.as_str())), ["shop"]);
}
