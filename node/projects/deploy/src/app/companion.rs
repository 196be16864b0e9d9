//! The companion service `APP-stores`, which serves the stores on an app's volume and runs none of its code.
//!
//! An app with one instance mounts its volume, and serves the stores itself. With a companion, the instances are
//! stateless, so there can be any number of them. A companion also remains for the apps that use a deleted app's stores.

use std::time::Duration;

use fabric::Code;
use fabric::model::DEFAULT_NETWORK;
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    APP_LABEL, APP_STORES_KEY_VARIABLE, Attachment, HealthCheck, LifecycleAction, MachineSpec, ServiceSpec,
    app_stores_service,
};

use super::home::{HOME_FLAG, SERVE_FLAG, find_companion, has_companion, is_companion};
use super::rollout::{create_service, machine_patch, patch_service, wait_ready};
use super::service::{Service, find_app};
use super::stores::{self, RECORD_FILE};
use super::{database, health, links};
use crate::client::{DeployJob, Kind};

/// The port on which apps call each other.
const PEER_PORT: &str = "8081";
/// Enough for several requests of the largest size.
const MEMORY_BYTES: u64 = 512 << 20;
/// Longer than an instance takes to finish its requests.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);

/// How a deployment serves the stores on the app's volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Hosting {
    /// Other processes present this key to use the stores.
    pub key: String,
    pub has_companion: bool,
    /// Whether an unused volume starts with Miniflare's behaviour.
    pub follows_miniflare: bool,
}

/// Makes an app's command line use the stores of its volume over the network.
pub(crate) fn with_home(command: Vec<String>, app: &str) -> Vec<String> {
    database::without_flags(command).into_iter().chain([HOME_FLAG, app].map(str::to_owned)).collect()
}

pub(crate) async fn is_name_taken(job: &DeployJob<'_>, app: &str) -> Result<bool> {
    Ok(job.find::<Service>(&app_stores_service(app)).await?.is_some_and(|service| !is_companion(&service, app)))
}

fn machine(app: &str, hosting: &Hosting, networks: &[Attachment]) -> MachineSpec {
    let flags = ["app-server", "--packed", RECORD_FILE, SERVE_FLAG].into_iter();
    let command = flags.chain(hosting.follows_miniflare.then_some("--follows-miniflare")).map(str::to_owned);
    let names = networks.iter().map(|it| it.network.as_str()).chain(networks.is_empty().then_some(DEFAULT_NETWORK));
    MachineSpec {
        command: database::with_flags(command.collect(), &[]),
        engine: true,
        env: [(APP_STORES_KEY_VARIABLE.to_owned(), hosting.key.clone())].into(),
        burst_memory_bytes: Some(MEMORY_BYTES),
        networks: names.map(|name| Attachment { network: name.to_owned(), addresses: vec![] }).collect(),
        labels: [(APP_LABEL.to_owned(), app.to_owned())].into(),
        volumes: vec![database::mount_entry(app)],
        health: HealthCheck { test: ["TCP", PEER_PORT].map(str::to_owned).into(), ..health::start_check() },
        ..MachineSpec::with_image(stores::record_image(app))
    }
}

impl Hosting {
    /// Creates the companion, or moves it to the app's `networks`. It starts serving once no instance has the volume.
    /// A deployer may do this, since the companion has only what the app had.
    pub(crate) async fn start(&self, job: &DeployJob<'_>, app: &str, networks: &[Attachment]) -> Result<()> {
        let member = job.context.as_member();
        let job = &DeployJob { context: &*member, timeout: job.timeout };
        let (name, machine) = (app_stores_service(app), machine(app, self, networks));
        let existing = find_companion(job, app).await?;
        if existing.as_ref().is_some_and(|service| service.stopped) {
            // Its removal was interrupted.
            job.switch_service(&name, LifecycleAction::Start, false).await?;
        }
        match existing.map(|service| service.spec.machine) {
            Some(old) if old.networks == machine.networks => Ok(()),
            Some(old) => {
                let new = MachineSpec { networks: machine.networks, ..old.clone() };
                patch_service(job, &name, machine_patch(&old, &new)).await
            }
            None if is_name_taken(job, app).await? => {
                Err(Failure::new(Code::Exists, format!("service {name} exists, and is not part of app {app}")))
            }
            None => {
                stores::retain(job, app, &stores::latest(job, app).await?.unwrap_or_default()).await?;
                create_service(job, &name, ServiceSpec::new(machine), true).await
            }
        }
    }

    /// Starts or removes the companion, as the app's instances need it. A failed update restores the earlier ones.
    pub(crate) async fn settle(&self, job: &DeployJob<'_>, name: &str) -> Result<()> {
        match find_app(job, name).await? {
            Some(app) if has_companion(&app) => {
                self.start(job, name, &app.spec.machine.networks).await?;
                wait(job, name).await
            }
            None if !links::dependants(job, name).await?.of_volume.is_empty() => Ok(()),
            _ => remove(job, name).await,
        }
    }
}

pub(crate) async fn wait(job: &DeployJob<'_>, app: &str) -> Result<()> {
    wait_ready(job, &app_stores_service(app)).await
}

/// Restarts the companion if its volume waits for that to change its replication mode.
pub(crate) async fn apply_replication(job: &DeployJob<'_>, app: &str) -> Result<()> {
    if job.current_volume(&database::volume_name(app)).await?.pending_replication_note().is_none() {
        return Ok(());
    }
    let member = job.context.as_member();
    let job = &DeployJob { context: &*member, timeout: job.timeout };
    job.switch_service(&app_stores_service(app), LifecycleAction::Restart, false).await?;
    wait(job, app).await
}

/// Deletes a service that serves stores. A deletion alone would kill it during the calls of other apps.
pub(crate) async fn stop_and_delete(job: &DeployJob<'_>, service: &str) -> Result<()> {
    let was_running = job.find::<Service>(service).await?.is_some_and(|it| it.ready > 0)
        && job.switch_service(service, LifecycleAction::Stop, false).await.is_ok();
    if was_running {
        // Its node may be down.
        let _ = DeployJob { timeout: STOP_TIMEOUT, ..*job }.wait_stopped(service).await;
    }
    let result = job.delete(Kind::Service, service).await.map(drop);
    if was_running && result.is_err() {
        job.switch_service(service, LifecycleAction::Start, false).await?;
    }
    result
}

/// Deletes the companion, and waits until it has closed the stores.
pub(crate) async fn remove(job: &DeployJob<'_>, app: &str) -> Result<()> {
    let member = job.context.as_member();
    let job = &DeployJob { context: &*member, timeout: job.timeout };
    let Some(service) = find_companion(job, app).await? else { return Ok(()) };
    stop_and_delete(job, &service.name).await?;
    for machine in &service.machines {
        job.wait_gone(&machine.name).await?;
    }
    Ok(())
}
