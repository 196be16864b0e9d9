//! Creates and updates app services, with rolling updates.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::model::PortGrant;
use serde_json::{Value, json};
use smartnode_api::backend::Result;
use smartnode_api::direct::Method;
use smartnode_api::failure::Failure;
use smartnode_api::types::{ItemResponse, Machine, MachineSpec, Tenant, difference};

use super::service::{PORT, Service};
use crate::DeployJob;
use crate::output::LastOutput;

/// Time for which a new instance must stay ready before an old one is stopped.
const MONITOR_MS: u64 = 1_000;
/// Number of further ports to try if other tenants use the first free one.
const PORT_RETRIES_MAX: u32 = 100;
/// Interval at which the output of new instances is read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Creates a service. Unless the user chose the port, a conflict is retried with the next port, since only the ledger
/// has other tenants' ports.
pub async fn create(job: &DeployJob<'_>, name: &str, mut spec: Value, is_port_fixed: bool) -> Result<()> {
    // An app listens as soon as it starts, so a short monitoring period is enough.
    spec["update"] = json!({ "monitor_ms": MONITOR_MS });
    let mut tries = 0;
    loop {
        let result = job.write(Method::POST, &job.list_path("services"), &json!({ "name": name, "spec": spec })).await;
        let port =
            spec.pointer_mut("/machine/publish/0/host_port").filter(|_| !is_port_fixed && tries < PORT_RETRIES_MAX);
        match (result, port) {
            (Err(failure), Some(port)) if failure.refusal.field.as_deref() == Some("publish") => {
                *port = (port.as_u64().unwrap_or_default() + 1).into();
                tries += 1;
            }
            (result, _) => return result,
        }
    }
}

/// The first port that none of the tenant's machines publishes. Granted ports come first, then ports from 8080 up.
pub async fn free_port(job: &DeployJob<'_>) -> Result<u16> {
    let machines: Vec<Machine> = job.list("machines", None).await?;
    let used: BTreeSet<u16> = machines.iter().flat_map(|it| &it.spec.publish).map(|port| port.host_port).collect();
    let tenant: ItemResponse<Tenant> = job.get(&format!("/v1/tenants/{}", job.context.tenant())).await?;
    let granted = tenant
        .item
        .policy
        .ports
        .iter()
        .filter_map(|ports| ports.parse::<PortGrant>().ok())
        .filter(|it| it.ip.is_none());
    let free =
        granted.flat_map(|ports| ports.first..=ports.last).chain(PORT..=u16::MAX).find(|port| !used.contains(port));
    free.ok_or_else(|| Failure::new("conflict", "no port is free").hint("choose one: --port PORT"))
}

/// Changes fields of a service's spec.
pub async fn patch(job: &DeployJob<'_>, service: &str, spec: Value) -> Result<()> {
    job.write(Method::PATCH, &job.item_path("services", service), &json!({ "spec": spec })).await
}

/// The service spec patch that changes the machine template from `old` to `new`.
pub fn machine_patch(old: &MachineSpec, new: &MachineSpec) -> Value {
    json!({ "machine": difference(&json!(old), &json!(new)) })
}

/// Whether a previous executor already started this rollout. It must not be repeated, even if it was rolled back since.
pub fn is_started(job: &DeployJob<'_>, service: &str) -> bool {
    ["create-service", "update-service"].iter().any(|verb| job.context.has_written(verb, service))
}

/// Replaces the instances of an app one after the other, and waits until they are ready.
pub async fn replace(job: &DeployJob<'_>, app: &Service, machine: &MachineSpec) -> Result<()> {
    if !is_started(job, &app.name) {
        patch(job, &app.name, machine_patch(&app.spec.machine, machine)).await?;
    }
    wait_ready(job, &app.name).await
}

/// Waits until all instances are ready. If new ones fail, the old ones keep running and the error reports that.
pub async fn wait_ready(job: &DeployJob<'_>, name: &str) -> Result<()> {
    let (path, mut output) = (format!("{}?wait=ready", job.item_path("services", name)), LastOutput::default());
    let mut waiting = std::pin::pin!(job.wait_for(&path));
    loop {
        let poll = async {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Ok(Some(service)) = job.find::<Service>("services", name).await {
                output.read(job, &service.rollout, service.template, &service.machines).await;
            }
        };
        tokio::select! {
            biased;
            result = &mut waiting => return result.map_err(|failure| output.add_to(failure)),
            () = poll => {}
        }
    }
}
