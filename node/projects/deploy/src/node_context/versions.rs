//! The versions of projects and services in the ledger.

use async_trait::async_trait;
use fabric::Code;
use raft_store::command::{Command, DeployAction, DeployCommand, DeploymentKey, DeploymentKind, FencingToken};
use raft_store::state::ProjectVersion;
use smartnode_agent::ErrorRate;
use smartnode_api_types::backend::{Caller, Result};
use smartnode_api_types::failure::Failure;

use super::NodeDeployContext;
use crate::context::{DeployVersions, GoodTemplate};

impl NodeDeployContext<'_> {
    fn project_key(&self, name: &str) -> DeploymentKey {
        DeploymentKey { tenant: self.tenant.clone(), kind: DeploymentKind::Project, name: name.to_owned() }
    }
}

#[async_trait]
impl DeployVersions for NodeDeployContext<'_> {
    fn project_versions(&self, project: &str) -> Result<Vec<ProjectVersion>> {
        let key = self.project_key(project);
        let record = self.deployer.cluster.ledger().read(|state| state.deployments.get(&key).cloned());
        let mut requests = record.iter().flat_map(|record| &record.requests);
        if self.caller.fence.as_ref().is_some_and(|fence| requests.all(|request| request.id != fence.operation_id)) {
            // This ends the attempt, and a supervisor resumes the deployment.
            return Err(Failure::new(Code::NotReady, "this node's ledger replica does not have the deployment yet"));
        }
        Ok(record.map(|record| record.versions.clone()).unwrap_or_default())
    }

    async fn resolve_version(&self, is_new_version: bool, offset: u32, bytes: Vec<u8>) -> Result<()> {
        let fence = self.caller.fence.as_ref().ok_or_else(|| Failure::internal("the deployment is not recorded"))?;
        let token = FencingToken { request: fence.operation_id, number: fence.fencing_token };
        let action = DeployAction::Resolve { token, is_new_version, offset, bytes };
        let command = Command::Deploy(Box::new(DeployCommand { key: self.project_key(&fence.name), action }));
        // The command has its own fencing token, and must not be wrapped as a step.
        self.write_with_retries(Caller { fence: None, ..self.caller.clone() }, command).await
    }

    fn last_good_template(&self, service: &str) -> Option<GoodTemplate> {
        self.deployer
            .cluster
            .ledger()
            .read(|state| GoodTemplate::of(state.service(&self.tenant, &service.parse().ok()?)?))
    }

    async fn error_rate(&self, service: &str, previous_template: u64) -> Option<ErrorRate> {
        self.deployer.agent.error_rate(&self.tenant, &service.parse().ok()?, previous_template).await.ok()
    }
}
