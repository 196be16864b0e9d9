//! Deletes a source with its follower and its previews.

use std::sync::Arc;

use fabric::model::Name;
use raft_store::command::{DeploymentKey, DeploymentKind};
use raft_store::policies::git_sources::delete_source;
use serde::Deserialize;
use smartnode_api_types::backend::{Caller, Result, Write};
use smartnode_api_types::types::{
    GitKind, GitSource, Operation, OperationState, PlannedAction, PlannedChange, parse_name,
};
use smartnode_compose::preview::Preview;
use smartnode_kv::namespace::{DEFAULT_BINDING, store_name};

use crate::api::read_job;
use crate::client::{DeployJob, Kind, not_found_as_none};
use crate::deployer::Deployer;
use crate::node_context::NodeDeployContext;

#[derive(Deserialize)]
struct Named {
    name: String,
}

/// The previews in a source's status. A name that its branch does not produce belongs to something else.
fn previews(source: &GitSource) -> Vec<(Preview, GitKind)> {
    let branches = source.status.branches.iter().map(|it| (Preview::new(&source.name, &it.branch), it));
    branches.filter(|(preview, it)| preview.name == it.name).map(|(preview, it)| (preview, it.kind)).collect()
}

/// Whether a source deploys a project or app of this kind, or may do so later.
fn deploys(source: &GitSource, kind: DeploymentKind) -> bool {
    let detected = source.followed().map(|it| it.kind).filter(|_| source.settings.kind == GitKind::Auto);
    let other = if kind == DeploymentKind::App { GitKind::Project } else { GitKind::App };
    detected.unwrap_or(source.settings.kind) != other
}

/// A preview whose project or app is being deleted.
struct Removal {
    preview: Preview,
    deletion: Operation,
    /// The key-value stores, which only the app could name.
    stores: Vec<Name>,
}

/// `None` if the preview has neither a project nor an app.
async fn start_removal(job: &DeployJob<'_>, preview: Preview, kind: GitKind) -> Result<Option<Removal>> {
    let mut stores = Vec::new();
    let started = if kind == GitKind::App {
        let (name, app) = (parse_name("app", &preview.name)?, job.find_app(&preview.name).await?);
        let bindings = app.into_iter().flat_map(|app| app.bindings).filter(|binding| binding.kind == "kv");
        for namespace in bindings.map(|it| it.store.unwrap_or(it.name)).chain([DEFAULT_BINDING.to_owned()]) {
            stores.push(store_name(&name, &namespace)?);
        }
        job.delete_app(&preview.name).await
    } else {
        job.delete_project_with_data(&preview.name).await
    };
    Ok(not_found_as_none(started)?.map(|deletion| Removal { preview, deletion, stores }))
}

/// Deletes the resources that remain after a preview's deletion, such as its images and the volumes of earlier commits.
async fn sweep(job: &DeployJob<'_>, Removal { preview, mut deletion, stores }: Removal) -> Result<()> {
    while deletion.state == OperationState::Running {
        deletion = job.poll_operation(&deletion).await?;
    }
    if let Some(problem) = deletion.error {
        return Err(problem.into());
    }
    let mut result = Ok(());
    for store in stores {
        result = result.and(job.delete_keys(store.as_str()).await);
    }
    for kind in ["project", "app"] {
        result = result.and(job.unset_protection(&format!("{kind}/{}", preview.name)).await);
    }
    for kind in [Kind::Volume, Kind::Secret, Kind::Network, Kind::Image] {
        for Named { name } in job.list_as::<Named>(kind).await? {
            if preview.owns(&name) {
                result = result.and(job.delete(kind, &name).await.map(drop));
            }
        }
    }
    result
}

impl Deployer {
    /// Whether a follower would deploy this project or app again after its deletion.
    pub(crate) fn has_git_source(&self, key: &DeploymentKey) -> bool {
        self.find_git_source(&key.tenant, &key.name).is_some_and(|source| deploys(&source, key.kind))
    }

    /// The plan of [`Self::end_git_source`].
    pub(crate) fn git_source_deletions(&self, key: &DeploymentKey) -> Vec<PlannedChange> {
        let previews = previews(&self.find_git_source(&key.tenant, &key.name).unwrap_or_default());
        let with_data = |(preview, _): (Preview, GitKind)| PlannedChange {
            fields: vec!["with its data".to_owned()],
            ..PlannedChange::new(PlannedAction::Delete, "preview", preview.name)
        };
        let source = PlannedChange::new(PlannedAction::Delete, "git-source", &key.name);
        std::iter::once(source).chain(previews.into_iter().map(with_data)).collect()
    }

    /// Deletes the follower first, so that it adds no preview, and the record last, so that a failure can be retried.
    pub(crate) async fn end_git_source(&self, caller: &Caller, tenant: &Name, name: &str) -> Result<()> {
        let context = NodeDeployContext::new(self, caller, tenant, None)?;
        let job = read_job(&context);
        let follower = self.cluster.ledger().read(|state| Some(state.follower_service(tenant, name)?.name.clone()));
        if let Some(service) = follower {
            job.delete(Kind::Service, service.as_str()).await?;
        }
        for (preview, kind) in previews(&self.find_git_source(tenant, name).unwrap_or_default()) {
            if let Some(removal) = start_removal(&job, preview, kind).await? {
                tokio::spawn(self.to_arc().sweep_preview(caller.clone(), tenant.clone(), removal));
            }
        }
        let write = Write { caller: caller.clone(), idempotency: None, if_revision: None, dry_run: false };
        not_found_as_none(self.requests.set_policy(&write, delete_source(tenant, name)).await).map(drop)
    }

    async fn sweep_preview(self: Arc<Self>, caller: Caller, tenant: Name, removal: Removal) {
        let Ok(context) = NodeDeployContext::new(&self, &caller, &tenant, None) else { return };
        let preview = removal.preview.name.clone();
        if let Err(error) = sweep(&read_job(&context), removal).await {
            tracing::warn!(%tenant, %preview, %error, "failed to delete the resources of a preview");
        }
    }
}

#[cfg(test)]
mod tests {
    use smartnode_api_types::types::GitBranchStatus;

    use super::*;

    fn source(branches: &[(&str, &str, GitKind)]) -> GitSource {
        let mut source = GitSource { name: "shop".into(), ..GitSource::default() };
        for (branch, name, kind) in branches.iter().copied() {
            let (branch, name) = (branch.to_owned(), name.to_owned());
            source.status.branches.push(GitBranchStatus { branch, name, kind, ..GitBranchStatus::default() });
        }
        source
    }

    #[test]
    fn only_previews_are_deleted_with_their_source() {
        let preview = Preview::new("shop", "feature/a");
        let source = source(&[
            ("main", "shop", GitKind::Project),
            ("feature/a", preview.name.as_str(), GitKind::App),
            ("feature/b", "billing", GitKind::Project),
            ("feature/c", "", GitKind::Auto),
        ]);
        assert_eq!(previews(&source), [(preview, GitKind::App)]);
    }

    #[test]
    fn source_outlives_an_unrelated_project_or_app_of_its_name() {
        let kinds = |source: &GitSource| [DeploymentKind::Project, DeploymentKind::App].map(|it| deploys(source, it));
        assert_eq!(kinds(&source(&[])), [true, true]);
        let mut app = source(&[("main", "shop", GitKind::App)]);
        assert_eq!(kinds(&app), [false, true]);
        app.settings.kind = GitKind::Project;
        assert_eq!(kinds(&app), [true, false]);
    }
}
