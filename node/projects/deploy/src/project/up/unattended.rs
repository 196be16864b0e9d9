//! Finds the changes that a rollback cannot undo. A commit must not make them, since nobody reviews its plan.

use fabric::Code;
use fabric::model::VolumeMount;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_compose::plan::Plan;
use smartnode_project::mount_source;

use super::{ProjectState, Up};
use crate::existing_service::ExistingService;
use crate::project::services::ServiceReconciler;
use crate::project::storage::{self, Volumes};

/// A volume that no service will mount, and the new one that takes its path.
#[derive(Debug, PartialEq, Eq)]
struct Replacement {
    path: String,
    old: String,
    new: String,
}

/// `mounts` are the current ones. For a volume per replica, the result names that of the first.
fn replacements<'a>(plan: &Plan, mounts: impl Iterator<Item = &'a str>, existing: &Volumes) -> Vec<Replacement> {
    let planned = Vec::from_iter(plan.services.iter().flat_map(|service| &service.machine.volumes));
    let is_used = |source: &str| planned.iter().any(|mount| mount_source(mount) == source);
    let is_scratch = |source: &str| plan.volumes.iter().any(|it| it.name == source && it.is_scratch());
    let first = |source: &str| source.replace('#', "1");
    let replacement = |old: VolumeMount| {
        let mut others = planned.iter().filter_map(|text| VolumeMount::parse(text)).filter(|it| it.path == old.path);
        let new = others.find(|it| !existing.contains_key(&first(&it.source)) && !is_scratch(&it.source))?;
        Some(Replacement { old: first(&old.source), new: first(&new.source), path: old.path })
    };
    let dropped = mounts.filter_map(VolumeMount::parse).filter(|mount| !is_used(&mount.source));
    let mut all: Vec<_> = dropped.filter_map(replacement).filter(|it| existing.contains_key(&it.old)).collect();
    all.dedup();
    all
}

fn refuse(project: &str, problem: &str, remedy: &str) -> Failure {
    Failure::new(Code::Invalid, format!("{problem}; the running version is unchanged"))
        .hint(format!("{remedy}, and then `smartnode git poll {project} --retry`"))
}

impl Up {
    /// Fails for a commit with such changes. Otherwise, returns the notes about volumes that start empty.
    pub(super) fn check_irreversible(
        &self,
        reconciler: &ServiceReconciler<'_>,
        state: &ProjectState,
    ) -> Result<Vec<String>> {
        let ProjectState { plan, before, orphans, volumes, .. } = state;
        let is_changed = |it: &&ExistingService| plan.services.iter().any(|service| service.name == it.name);
        let replaced = before.iter().filter(is_changed).chain(orphans.iter().filter(|_| self.options.remove_orphans));
        let replacements = replacements(plan, replaced.flat_map(storage::mounts_of), volumes);
        let mut notes = replacements.iter().map(|Replacement { path, old, new }| {
            format!("new volume {new} replaces volume {old} at {path}, without its data")
        });
        let project = &plan.project;
        // A preview has another name than its source.
        if reconciler.job.context.git_source() != Some(project) {
            return Ok(notes.collect());
        }
        if let Some(orphan) = orphans.first().filter(|_| self.is_locked) {
            let problem = format!("the commit deletes service {}, but project {project} is locked", orphan.name);
            return Err(refuse(project, &problem, &format!("run `smartnode projects unlock {project}`")));
        }
        if let Some(ExistingService { name, .. }) = self.split_orphans(reconciler, state).0.first() {
            let problem = format!(
                "the commit needs the volumes, ports, addresses or quota of service {name}, which it removes, so a \
                 failed release could not restore that service"
            );
            return Err(refuse(
                project,
                &problem,
                &format!("keep the service, or run `smartnode service delete {name}`"),
            ));
        }
        match notes.next().zip(replacements.first()) {
            Some((problem, Replacement { old, new, .. })) => Err(refuse(
                project,
                &problem,
                &format!(
                    "to keep the data, mount a volume with `name: {old}`; to start empty, run `smartnode volume create \
                     {new}`"
                ),
            )),
            None => Ok(Vec::new()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::project::storage::tests::{plan_of, volumes_named};

    #[test]
    fn only_a_new_volume_at_the_path_of_an_abandoned_one_is_a_replacement() {
        let existing = volumes_named(&["shop-data", "shop-other", "shop-db-at-x-1"]);
        let found = |mount: &str, services: &str| {
            let plan = plan_of(&format!("{{services: {services}, volumes: {{data: , other: , new: }}}}"));
            let all = replacements(&plan, [mount].into_iter(), &existing);
            Vec::from_iter(all.iter().map(|it| format!("{} {} {}", it.old, it.new, it.path))).concat()
        };
        assert_eq!(found("shop-data:/x", "{db: {image: x, volumes: ['new:/x']}}"), "shop-data shop-new /x");
        assert_eq!(found("shop-db-at-x-#:/x", "{pg: {image: x, volumes: [/x]}}"), "shop-db-at-x-1 shop-pg-at-x-1 /x");
        for services in [
            "{pg: {image: x, volumes: ['data:/x']}}",
            "{db: {image: x, volumes: ['other:/x']}}",
            "{db: {image: x, volumes: ['new:/y']}}",
            "{db: {image: x, volumes: ['new:/x', 'data:/old']}}",
        ] {
            assert_eq!(found("shop-data:/x", services), "", "{services}");
        }
    }
}
