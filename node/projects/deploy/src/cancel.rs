//! Cancels deployments. A project's rolling updates would continue without a monitor, so they are reverted.

use fabric::OperationId;
use raft_store::command::DeployAction;
use raft_store::state::{DeploymentRecord, MONITOR_KIND, State};
use smartnode_api_types::backend::{OperationView, Result, Write};
use smartnode_api_types::limits::DEPLOY_TIMEOUT;
use smartnode_api_types::types::DeploymentPlan;

use crate::deployer::Deployer;
use crate::executor::{deploy_command, should_replan};
use crate::request::{DeploymentRequest, PreparedDeployment};

impl Deployer {
    /// Returns `None` if the deployment is not in the ledger.
    pub(crate) async fn cancel_deployment(&self, write: &Write, id: OperationId) -> Result<Option<OperationView>> {
        let find = |state: &State| state.deployment_request(id).map(|(record, _)| record.clone());
        let Some(record) = self.cluster.ledger().read(find) else { return Ok(None) };
        self.requests.write(write, deploy_command(&record.key, DeployAction::Cancel { request: id })).await?;
        let can_revert = !write.dry_run && write.caller.services.is_empty();
        if let Some(DeploymentRequest::Up(up)) =
            record.running().filter(|it| can_revert && it.id == id).and_then(DeploymentRequest::decode)
            && let Some(current) = self.cluster.ledger().read(find).filter(|it| it.revision == record.revision)
        {
            self.start_revert(write, &current, DeploymentRequest::Revert(up)).await?;
        }
        Ok(self.deployment_operation(id).await)
    }

    async fn start_revert(&self, write: &Write, record: &DeploymentRecord, request: DeploymentRequest) -> Result<()> {
        let Some(last) = record.versions.last() else { return Ok(()) };
        let prepared = PreparedDeployment {
            version: last.number,
            spec: last.spec.clone(),
            ..PreparedDeployment::new(MONITOR_KIND, request, DeploymentPlan::default())
        };
        let write = Write { idempotency: None, if_revision: None, ..write.clone() };
        match self.start_deployment(&write, (record.key.clone(), Some(record)), prepared, DEPLOY_TIMEOUT).await {
            // A newer deployment has started.
            Err(failure) if should_replan(&write, &failure) => Ok(()),
            started => started.map(drop),
        }
    }
}
