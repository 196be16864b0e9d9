//! Creates and updates app services, with rolling updates.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::Code;
use fabric::model::{self, PortGrant};
use serde::Serialize;
use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    APP_PORT, CreateService, Machine, MachineSpec, Scaling, ServiceSpec, Share, create_merge_patch,
};

use super::health::start_check;
use super::service::Service;
use crate::client::{DeployJob, ServiceWrite, to_json};
use crate::output::FailedMachineLog;

/// Time for which a new instance without a health check must stay up before an old one is stopped.
const MONITOR_MS: u64 = 1_000;
/// Instances that an app with a [`start_check`] replaces at a time. With one, an update that closely follows another
/// would wait until earlier instances have drained.
const PARALLELISM: u32 = 2;
/// Number of further ports to try if other tenants use the first free one.
const PORT_RETRIES_MAX: u32 = 100;
/// Interval at which the output of new instances is read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Changes to a service's spec. `None` keeps a field, and `Some(None)` removes it.
#[derive(Debug, Default, Serialize)]
pub(crate) struct ServicePatch {
    /// A JSON merge patch for the machine template.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scaling: Option<Option<ScalingPatch>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share: Option<Option<Share>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update: Option<UpdatePatch>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct UpdatePatch {
    monitor_ms: u64,
    parallelism: u32,
}

/// Removes the monitoring period that an app got before it had the [`start_check`]. The period stays until a version
/// with the check runs, because a failed update restores the earlier template but not the period.
pub(crate) fn update_patch(app: &Service) -> Option<UpdatePatch> {
    let is_obsolete = app.spec.machine.health == start_check() && app.spec.update.monitor_ms == MONITOR_MS;
    is_obsolete.then_some(UpdatePatch { monitor_ms: 0, parallelism: PARALLELISM })
}

/// The autoscaling fields that apps set. An update keeps the others.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ScalingPatch {
    pub min: u32,
    pub max: u32,
    pub cpu_percent: u32,
}

impl ScalingPatch {
    pub(crate) fn with_defaults(self) -> Scaling {
        let ScalingPatch { min, max, cpu_percent } = self;
        let model::Scaling { grow_after_ms, shrink_after_ms, .. } = model::Scaling::between(min, max, cpu_percent);
        Scaling { min, max, cpu_percent, requests_per_second: None, metric: None, grow_after_ms, shrink_after_ms }
    }
}

/// Creates a service. If its published port is taken, retries with the next port, unless `is_port_fixed`. Other
/// tenants' ports are not visible, and deployments may be concurrent, so a conflict shows only when the
/// write is rejected.
pub(crate) async fn create_service(
    job: &DeployJob<'_>,
    name: &str,
    mut spec: ServiceSpec,
    is_port_fixed: bool,
) -> Result<()> {
    match spec.machine.health.is_default() {
        true => spec.update.monitor_ms = MONITOR_MS,
        false => (spec.update.monitor_ms, spec.update.parallelism) = (0, PARALLELISM),
    }
    let mut request = CreateService { name: name.to_owned(), spec };
    let (mut tries, mut first_denial) = (0, None);
    loop {
        let failure = match job.create_service(&request).await {
            Err(failure) if !is_port_fixed && failure.refusal.field.as_deref() == Some("publish") => failure,
            result => return result,
        };
        let is_denied = failure.refusal.code == Code::Denied;
        let failure = first_denial.take().filter(|_| is_denied).unwrap_or(failure);
        match request.spec.machine.publish.first_mut() {
            Some(port) if tries < PORT_RETRIES_MAX && port.host_port < u16::MAX => port.host_port += 1,
            _ => return Err(suggest_domain(failure)),
        }
        (tries, first_denial) = (tries + 1, is_denied.then_some(failure));
    }
}

/// An app with a domain needs no port.
fn suggest_domain(failure: Failure) -> Failure {
    let alternative = failure.refusal.hint.as_ref().map(|hint| format!(", or {hint}")).unwrap_or_default();
    failure.hint(format!("serve the app through the ingress with --domain HOST{alternative}"))
}

/// Finds a port that none of the tenant's machines publishes. Tries the ports granted by the tenant's policy first,
/// then those from 8080 up.
pub(crate) async fn find_free_port(job: &DeployJob<'_>) -> Result<u16> {
    let machines: Vec<Machine> = job.list(None).await?;
    let used: BTreeSet<u16> = machines.iter().flat_map(|it| &it.spec.publish).map(|port| port.host_port).collect();
    let tenant = job.tenant().await?;
    let granted =
        tenant.policy.ports.iter().filter_map(|ports| ports.parse::<PortGrant>().ok()).filter(|it| it.ip.is_none());
    let free =
        granted.flat_map(|ports| ports.first..=ports.last).chain(APP_PORT..=u16::MAX).find(|port| !used.contains(port));
    free.ok_or_else(|| Failure::new(Code::Conflict, "no free port available").hint("specify a port with --port PORT"))
}

/// Changes fields of a service's spec.
pub(crate) async fn patch_service(job: &DeployJob<'_>, service: &str, spec: ServicePatch) -> Result<()> {
    job.write_service(service, &ServiceWrite::Update { spec: to_json(&spec), pull: false, image_digest: None }, false)
        .await
        .map(drop)
}

/// The service spec patch that changes the machine template from `old` to `new`.
pub(crate) fn machine_patch(old: &MachineSpec, new: &MachineSpec) -> ServicePatch {
    ServicePatch { machine: Some(create_merge_patch(&to_json(old), &to_json(new))), ..ServicePatch::default() }
}

/// Whether an interrupted attempt at this deployment already started the service's rollout. The rollout must not be
/// started again, even if it has since been rolled back.
pub(crate) fn is_rollout_started(job: &DeployJob<'_>, service: &str) -> bool {
    ["create-service", "update-service"].iter().any(|verb| job.context.has_written(verb, service))
}

/// Replaces the instances of an app one after the other, and waits until they are ready.
pub(crate) async fn replace_instances(job: &DeployJob<'_>, app: &Service, machine: &MachineSpec) -> Result<()> {
    if !is_rollout_started(job, &app.name) {
        patch_service(job, &app.name, machine_patch(&app.spec.machine, machine)).await?;
    }
    wait_ready(job, &app.name).await
}

/// Waits until all instances are ready. If new ones fail, the old ones keep running and the error reports that.
pub(crate) async fn wait_ready(job: &DeployJob<'_>, name: &str) -> Result<()> {
    let mut output = FailedMachineLog::default();
    let mut waiting = std::pin::pin!(job.wait_ready(name));
    loop {
        let poll = async {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Ok(Some(service)) = job.find::<Service>(name).await {
                output.capture(job, &service.rollout, service.template, &service.machines).await;
            }
        };
        tokio::select! {
            biased;
            result = &mut waiting => return result.map_err(|failure| output.add_to(failure)),
            () = poll => {}
        }
    }
}
