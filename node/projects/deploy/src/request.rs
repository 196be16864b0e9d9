//! Deployment requests, stored in the ledger as compressed JSON.

use std::collections::BTreeMap;

use raft_store::state::{DeploymentRecord, DeploymentRequest as StoredRequest};
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{DeploymentPlan, RegistryLogin};

use crate::client::DeployJob;
use crate::encoding::unpack;
use crate::monitor::Monitor;
use crate::{app, project};

/// A requested change to a project or an app.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum DeploymentRequest {
    /// Deploys a version of a project.
    Up(Box<project::Up>),
    /// Takes a project down.
    Down(project::Down),
    App(app::Change),
    /// Stops, starts or restarts a project.
    Lifecycle(project::Lifecycle),
    /// Decides whether a project's pending version succeeds.
    Monitor(Monitor),
    /// Reverts the services that a cancelled deployment has changed.
    Revert(Box<project::Up>),
}

/// A validated request and its plan.
#[derive(Debug)]
pub(crate) struct PreparedDeployment {
    pub plan: DeploymentPlan,
    /// The operation kind.
    pub kind: &'static str,
    /// The request to execute. It is incomplete, and must not be executed, if it was prepared in a dry run.
    pub request: DeploymentRequest,
    /// The version being deployed, or 0 for none.
    pub version: u64,
    /// The packed spec of that project version. Empty for other requests.
    pub spec: Vec<u8>,
    /// Registry credentials by image. They are not stored in the ledger, so a node that resumes the deployment uses
    /// the tenant's stored logins.
    pub logins: BTreeMap<String, RegistryLogin>,
}

impl PreparedDeployment {
    pub(crate) fn new(kind: &'static str, request: DeploymentRequest, plan: DeploymentPlan) -> Self {
        PreparedDeployment { plan, kind, request, version: 0, spec: Vec::new(), logins: BTreeMap::new() }
    }
}

/// The monitor of a project's pending version.
pub(crate) fn running_monitor(record: &DeploymentRecord) -> Option<Monitor> {
    match DeploymentRequest::decode(record.running()?)? {
        DeploymentRequest::Monitor(monitor) => Some(monitor),
        DeploymentRequest::Lifecycle(lifecycle) => lifecycle.monitor.map(|monitor| *monitor),
        _ => None,
    }
}

impl DeploymentRequest {
    /// Returns `None` for a finished request, whose task the ledger has cleared.
    pub(crate) fn decode(stored: &StoredRequest) -> Option<Self> {
        #[derive(Deserialize)]
        struct Task {
            order: DeploymentRequest,
        }
        unpack::<Task>(&stored.task).ok().map(|task| task.order)
    }

    /// Runs the remaining steps for the project or app `name`. `spec` is the packed spec of its version. Returns
    /// the request that must monitor the version, if its result is pending.
    pub(crate) async fn run(
        &self,
        job: &DeployJob<'_>,
        name: &str,
        spec: &[u8],
        logins: &BTreeMap<String, RegistryLogin>,
    ) -> Result<Option<DeploymentRequest>> {
        match self {
            DeploymentRequest::Up(up) => {
                Ok(up.run(job, name, &unpack(spec)?, logins).await?.map(DeploymentRequest::Monitor))
            }
            DeploymentRequest::Revert(up) => up.revert_cancelled(job, name, &unpack(spec)?).await.map(|()| None),
            DeploymentRequest::Down(down) => down.run(job, name).await.map(|()| None),
            DeploymentRequest::Lifecycle(lifecycle) => Ok(lifecycle.run(job).await?.map(DeploymentRequest::Monitor)),
            DeploymentRequest::Monitor(monitor) => monitor.run(job).await.map(|()| None),
            DeploymentRequest::App(change) => Ok(change.run(job, name).await?.map(DeploymentRequest::App)),
        }
    }
}
