//! Deletes a source with its follower and its previews.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::Name;
use futures_util::future::join_all;
use raft_store::command::{DeploymentKey, DeploymentKind};
use raft_store::policies::git_sources::delete_source;
use serde::Deserialize;
use smartnode_api_types::backend::{Caller, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{GitKind, GitSource, OperationState, PlannedAction, PlannedChange, parse_name};
use smartnode_compose::preview::Preview;
use smartnode_kv::namespace::{DEFAULT_BINDING, store_name};
use tokio::time::timeout;

use crate::api::read_job;
use crate::client::{DeployJob, Kind, not_found_as_none};
use crate::deployer::Deployer;
use crate::node_context::NodeDeployContext;

/// How long a source's record waits for the deletion of its previews. Clients wait longer for a response.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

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

async fn delete_keys(job: &DeployJob<'_>, stores: &[Name]) -> Result<()> {
    let mut result = Ok(());
    for store in stores {
        result = result.and(job.delete_keys(store.as_str()).await);
    }
    result
}

/// Deletes a preview, or whatever an interrupted deletion has left of it.
async fn remove_preview(job: &DeployJob<'_>, preview: &Preview, kind: GitKind) -> Result<()> {
    let mut stores = Vec::new();
    let started = if kind == GitKind::App {
        let (name, app) = (parse_name("app", &preview.name)?, job.find_app(&preview.name).await?);
        let bindings = app.into_iter().flat_map(|app| app.bindings).filter(|binding| binding.kind == "kv");
        for namespace in bindings.map(|it| it.store.unwrap_or(it.name)).chain([DEFAULT_BINDING.to_owned()]) {
            stores.push(store_name(&name, &namespace)?);
        }
        // Only the app names its stores, so a repeated deletion could not find them. The app may still add keys.
        delete_keys(job, &stores).await?;
        job.delete_app(&preview.name).await
    } else {
        job.delete_project_with_data(&preview.name).await
    };
    if let Some(mut deletion) = not_found_as_none(started)? {
        while deletion.state == OperationState::Running {
            deletion = job.poll_operation(&deletion).await?;
        }
        deletion.error.map_or(Ok(()), |problem| Err(Failure::from(problem)))?;
    }
    // These outlast the project or app: its images, for example, and the volumes of earlier commits.
    let mut result = delete_keys(job, &stores).await;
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

    /// Deletes the follower first, so that it adds no preview, and the record last, so that an interrupted
    /// deletion can be repeated.
    pub(crate) async fn end_git_source(&self, caller: &Caller, tenant: &Name, name: &str) -> Result<()> {
        let context = NodeDeployContext::new(self, caller, tenant, None)?;
        let job = read_job(&context);
        let follower = self.cluster.ledger().read(|state| Some(state.follower_service(tenant, name)?.name.clone()));
        if let Some(service) = follower {
            job.delete(Kind::Service, service.as_str()).await?;
        }
        let removals = previews(&self.find_git_source(tenant, name).unwrap_or_default())
            .into_iter()
            .map(|preview| tokio::spawn(self.to_arc().remove_preview(caller.clone(), tenant.clone(), preview)));
        // A preview on a node that is down must not keep its source from being deleted.
        let _ = timeout(REMOVAL_TIMEOUT, join_all(removals)).await;
        let write = Write { caller: caller.clone(), idempotency: None, if_revision: None, dry_run: false };
        not_found_as_none(self.requests.set_policy(&write, delete_source(tenant, name)).await).map(drop)
    }

    async fn remove_preview(self: Arc<Self>, caller: Caller, tenant: Name, (preview, kind): (Preview, GitKind)) {
        let Ok(context) = NodeDeployContext::new(&self, &caller, &tenant, None) else { return };
        if let Err(error) = remove_preview(&read_job(&context), &preview, kind).await {
            tracing::warn!(%tenant, preview = %preview.name, %error, "failed to delete a preview");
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
