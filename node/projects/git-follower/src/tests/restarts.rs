//! Random pushes, rollbacks and kills against a model of a job's steps and of the project's versions.

use proptest::prelude::*;
use smartnode_api_types::types::{Commit, GitState, Project, ProjectVersion, VersionState};

use super::decisions::Follower;
use crate::decide::Lane;
use crate::outcome::Release;

#[derive(Debug, Clone, Copy)]
enum Event {
    /// Pushes one of a few commits, so that force pushes return to earlier ones.
    Push(u8),
    RollBack,
    Kill,
    Decide,
    JobStep,
    /// The cluster finishes its deployment, with or without a follower.
    Deployed,
}

struct World {
    follower: Follower,
    project: Project,
    /// For each submitted version, the start time of its attempt.
    submissions: Vec<u64>,
}

impl World {
    fn add_version(&mut self, commit: Option<Commit>) {
        for version in self.project.versions.iter_mut().filter(|it| it.state == VersionState::Deploying) {
            version.state = VersionState::Cancelled;
        }
        self.project.versions.push(ProjectVersion {
            number: self.project.versions.len() as u64 + 1,
            made_by: String::new(),
            created_ms: 0,
            worked: false,
            state: VersionState::Deploying,
            restores: None,
            changes: Vec::new(),
            commit,
        });
    }

    fn job_step(&mut self) {
        let Some(status) = self.follower.production.job.as_ref().map(|job| job.status().clone()) else { return };
        if status.state == GitState::Fetching {
            let base_version = self.project.versions.len() as u64;
            return self.follower.update(|it| (it.state, it.base_version) = (GitState::Building, base_version));
        }
        match Release::of_project(&status, &self.project) {
            Release::Absent => {
                self.submissions.push(status.started_ms);
                self.add_version(Some(Commit::new(&status.commit, "main", "")));
            }
            Release::Running | Release::Undecided => self.follower.update(|it| it.state = GitState::Releasing),
            Release::Ended(outcome) => self.follower.finish(outcome),
        }
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Push(commit) => self.follower.push("main", &commit.to_string()),
            Event::RollBack => self.add_version(None),
            Event::Kill => self.follower.production = Lane::default(),
            Event::Decide => drop(self.follower.decide()),
            Event::JobStep => self.job_step(),
            Event::Deployed => {
                self.project.versions.last_mut().into_iter().for_each(|it| it.state = VersionState::Succeeded)
            }
        }
    }

    fn settle(&mut self) {
        for _ in 0..20 {
            [Event::Decide, Event::JobStep, Event::Deployed].into_iter().for_each(|event| self.apply(event));
        }
    }
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        1 => (0..3_u8).prop_map(Event::Push),
        1 => Just(Event::RollBack),
        2 => Just(Event::Kill),
        4 => Just(Event::Decide),
        4 => Just(Event::JobStep),
        1 => Just(Event::Deployed),
    ];
    prop::collection::vec(event, 0..60)
}

proptest! {
    #[test]
    fn the_newest_commit_is_deployed_once_and_a_rollback_holds(before in events(), after in events()) {
        let mut world = World { follower: Follower::new(), project: Project::default(), submissions: Vec::new() };
        before.into_iter().for_each(|event| world.apply(event));
        world.apply(Event::Push(9));
        let faults = after.into_iter().filter(|event| !matches!(event, Event::Push(_) | Event::RollBack));
        faults.for_each(|event| world.apply(event));
        world.settle();

        let is_newest = |version: &ProjectVersion| version.commit.as_ref().is_some_and(|commit| commit.id == "9");
        prop_assert_eq!(world.project.versions.iter().filter(|it| is_newest(it)).count(), 1);
        prop_assert!(world.project.versions.last().is_some_and(is_newest));
        prop_assert_eq!(world.follower.source.followed().map(|it| it.state), Some(GitState::Released));
        prop_assert!(world.submissions.is_sorted_by(|one, next| one < next), "{:?}", world.submissions);

        world.apply(Event::RollBack);
        world.apply(Event::Kill);
        world.settle();
        prop_assert!(world.project.versions.last().is_some_and(|version| version.commit.is_none()));
    }
}
