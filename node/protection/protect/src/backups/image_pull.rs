//! Pulls an image that a backup only names from its registry.

use std::time::Duration;

use fabric::model::Name;
use smartnode_api_types::backend::{Caller, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{OperationState, PullImage};
use smartnode_cluster::Progress;

use super::definition::RegistrySource;
use crate::handle::Protect;

const PULL_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The reference that pulls the same content even if the tag has moved.
fn pinned_reference(RegistrySource { reference, digest }: &RegistrySource) -> String {
    if digest.is_empty() || reference.contains('@') { reference.clone() } else { format!("{reference}@{digest}") }
}

impl Protect {
    /// Prefers the tag, which `up` would otherwise pull again. A tag that the tenant uses must keep its image.
    pub(super) async fn pull_again(
        &self,
        caller: &Caller,
        tenant: &Name,
        name: &Name,
        source: &RegistrySource,
        progress: &Progress,
    ) -> Result<()> {
        let is_in_use = self.read(|state| state.images_of(tenant).any(|it| it.source.reference == source.reference));
        if !is_in_use && self.pull(caller, tenant, name, source.reference.clone(), progress).await.is_ok() {
            self.cluster.ledger().linearizable().await?;
            let key = (tenant.clone(), name.clone());
            if self.read(|state| state.images.get(&key).is_some_and(|it| it.source.named == source.digest)) {
                return Ok(());
            }
        }
        self.pull(caller, tenant, name, pinned_reference(source), progress).await
    }

    async fn pull(
        &self,
        caller: &Caller,
        tenant: &Name,
        name: &Name,
        reference: String,
        progress: &Progress,
    ) -> Result<()> {
        progress.set_phase(&format!("pulling image {reference}"), 0);
        let request = PullImage { reference: Some(reference.clone()), platform: None, login: Default::default() };
        let mut operation =
            self.call(caller, ops::PullImage::at(tenant.as_str(), name.as_str()).body(&request)).await?;
        while operation.state == OperationState::Running {
            tokio::time::sleep(PULL_POLL_INTERVAL).await;
            operation = self.call(caller, ops::GetOperation::at(&operation.id)).await?;
        }
        let Some(problem) = operation.error else { return Ok(()) };
        let mut failure = Failure::from(problem);
        failure.refusal.message = format!("failed to pull image {reference}: {}", failure.refusal.message);
        Err(failure.hint("make the registry reachable, or store its login with `smartnode image login`"))
    }
}
