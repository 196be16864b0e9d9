//! Admin API for inspecting and cancelling operations. Deployments are in the ledger; other operations are only in the
//! registry of the node that runs them, so a list queries all nodes.

use fabric::OperationId;
use fabric::model::Name;
use raft_store::command::DeploymentKind;
use smartnode_api_types::backend::*;
use smartnode_api_types::types::ServiceView;
use smartnode_cluster::{ClusterOperations, find_operation};

use crate::deployer::Deployer;
use crate::stored_view::stored_view;

impl Deployer {
    /// Looks up an operation on any node.
    pub async fn operation(&self, id: OperationId) -> Result<OperationView> {
        if let Some(deployment) = self.deployment_operation(id).await {
            return Ok(deployment);
        }
        Ok(find_operation(&self.cluster, self.requests.operations(), id, false).await?)
    }

    /// The running and recent operations of all nodes.
    pub async fn list_operations(&self, query: &Query) -> Result<Page<OperationView>> {
        let ClusterOperations { by_id, unreachable, read_at } = self.requests.cluster_operations().await;
        let mut all: Vec<OperationView> = by_id.into_values().collect();
        // Prefer the ledger's view: a deployment that stopped on one node may have continued on another.
        self.cluster.ledger().read(|state| {
            for view in all.iter_mut().filter(|view| view.state != OperationState::Running) {
                state
                    .deployment_request(view.id)
                    .into_iter()
                    .for_each(|(record, request)| *view = stored_view(record, request));
            }
        });
        let page =
            self.requests.paginate(query, all.into_iter().map(|operation| (operation.id.to_string(), operation)));
        Ok(Page { unreachable, staleness_ms: page.staleness_ms.max(read_at.elapsed().as_millis() as u64), ..page })
    }

    /// The app that an operation deploys or monitors.
    pub fn app_of(&self, id: OperationId) -> Option<Name> {
        let key = self.cluster.ledger().read(|state| Some(state.deployment_request(id)?.0.key.clone()))?;
        key.name.parse().ok().filter(|_| key.kind == DeploymentKind::App)
    }

    /// Records and monitors a project version, if the changed service belongs to a project.
    pub async fn monitor_service_change(&self, write: &Write, before: &ServiceView, after: &ServiceView) {
        if let Err(failure) = self.record_manual_change(write, before, after).await {
            tracing::warn!(service = %after.record.name, error = %failure, "failed to record a project version");
        }
    }

    /// Completes a direct update of a project's service with the update policy that `up` would give it.
    pub fn apply_project_rules(&self, before: &ServiceView, spec: &mut fabric::model::ServiceSpec, pull: bool) {
        self.complete_manual_change(&before.record, spec, pull);
    }

    /// Fails if a service's previous template belongs to a project version that was rolled back.
    pub fn check_previous_template(&self, service: &ServiceView) -> Result<()> {
        self.cluster.ledger().read(|state| crate::manual_changes::check_previous_template(state, &service.record))
    }

    /// Requests cancellation. Fails with `conflict` if it is too late.
    pub async fn cancel_operation(&self, write: &Write, id: OperationId) -> Result<OperationView> {
        if let Some(deployment) = self.cancel_deployment(write, id).await? {
            return Ok(deployment);
        }
        Ok(find_operation(&self.cluster, self.requests.operations(), id, !write.dry_run).await?)
    }
}
