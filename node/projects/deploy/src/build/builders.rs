//! Builder machines and their cache volumes.
//!
//! A builder has the name of its cache, so the ledger admits one per cache. After its build, it stays stopped for its
//! log, until its client, the next build or [`expire`] deletes it.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Desired, MachineRecord, Name, VOLUME_BYTES_DEFAULT};
use fabric::{Code, MachineId, OperationId};
use raft_store::command::Command;
use raft_store::state::Topic;
use smartnode_api::handler::{ApiState, ResourcePath, StatusCode};
use smartnode_api_types::backend::{Liveness, OperationState, Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{BUILD_LABEL, CreateNetwork, CreateVolume, Network, UpdateVolume};
use smartnode_cluster::{Progress, find_operation, liveness, sleep_or_shutdown};
use smartnode_scheduler::{rescheduler_of, reschedulers};
use tokio::time::{sleep, timeout};

use super::plan::BuildPlan;
use super::{Build, POLL_INTERVAL};
use crate::builder_name::with_substitutes;
use crate::client::Kind;
use crate::deployer::Deployer;

/// A build counts as abandoned after this many failed requests to the node that runs it.
const FAILED_POLLS_MAX: u32 = 3;
const RETENTION_MS: u64 = 3_600_000;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(300);

/// The operation for which a builder was created. `None` for other machines.
fn operation_of(machine: &MachineRecord) -> Option<OperationId> {
    machine.spec.labels.get(BUILD_LABEL).filter(|_| machine.spec.options.builder)?.parse().ok()
}

pub(super) struct Cache {
    pub size_bytes: u64,
    /// The state of the node that stores the volume.
    pub node: Liveness,
}

impl Deployer {
    fn is_on_dead_node(&self, machine: &MachineRecord) -> bool {
        let state = machine.placement.map(|placement| liveness(&self.cluster, placement.node).0);
        matches!(state, Some(Liveness::Down | Liveness::Unknown))
    }

    /// Selects a substitute if the plan's builder is on a dead node, where it cannot be deleted.
    pub(super) fn avoid_dead_builder(&self, tenant: &Name, plan: &mut BuildPlan, progress: &Progress) {
        let is_usable = |name: &Name| {
            let machine = self.cluster.ledger().read(|state| state.machine_by_name(tenant, name).cloned());
            !machine.is_some_and(|machine| self.is_on_dead_node(&machine))
        };
        let usable = with_substitutes(plan.builder.as_str()).filter_map(|name| name.parse().ok()).find(is_usable);
        if let Some(name) = usable.filter(|name| *name != plan.builder) {
            progress
                .add_note(format!("using {name} instead of build cache {}, because its node is down", plan.builder));
            plan.set_builder(name);
        }
    }

    async fn is_running(&self, operation: OperationId) -> bool {
        for _ in 0..FAILED_POLLS_MAX {
            match find_operation(&self.cluster, self.requests.operations(), operation, false).await {
                Ok(view) => return view.state == OperationState::Running,
                Err(refusal) if refusal.code == Code::NotFound => return false,
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
        false
    }

    /// A deployer may not delete other machines. A builder that runs belongs to a later build.
    pub(super) async fn delete_builder(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<StatusCode> {
        let (tenant, name) = api.authorize_resource(&write.caller, "builder", &path)?;
        self.requests.prepare_read(&Read { caller: write.caller.clone(), linearizable: true }).await?;
        let machine = self.cluster.ledger().read(|state| state.machine_by_name(&tenant, &name).cloned());
        let machine =
            machine.filter(|it| operation_of(it).is_some()).ok_or_else(|| Failure::not_found("builder", &name))?;
        if machine.desired == Desired::Running {
            return Err(Failure::new(Code::InUse, format!("builder {name} is running")).hint("cancel its build first"));
        }
        let (machine, desired, expected_revision) = (machine.id, Desired::Deleted, write.if_revision);
        self.requests
            .write(&write, Command::SetDesired { machine, desired, exited_run: None, expected_revision })
            .await?;
        Ok(StatusCode::NO_CONTENT)
    }

    /// Uses the id, since another build may take over the name, and the node's rights, since the caller's may have
    /// ended.
    pub(super) async fn set_builder_state(&self, machine: MachineId, desired: Desired) {
        let command = Command::SetDesired { machine, desired, exited_run: None, expected_revision: None };
        if let Err(error) = self.write_as_system(command).await {
            tracing::debug!(machine = %machine.short(), %error, "failed to stop or delete a builder");
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Build<'_> {
    fn machine(&self) -> Option<MachineRecord> {
        self.deployer.cluster.ledger().read(|state| state.machine_by_name(self.tenant, &self.plan.builder).cloned())
    }

    /// The builder, if it belongs to this build.
    pub(super) fn own_builder(&self) -> Option<MachineId> {
        self.machine().filter(|machine| operation_of(machine) == Some(self.progress.id())).map(|machine| machine.id)
    }

    pub(super) fn is_builder_deleted(&self) -> bool {
        self.own_builder().is_none() || self.machine().is_none_or(|machine| machine.desired == Desired::Deleted)
    }

    pub(super) fn is_drained(&self) -> bool {
        let node = self.machine().and_then(|machine| machine.placement).map(|placement| placement.node);
        self.deployer.cluster.ledger().read(|state| state.nodes.get(&node?).map(|node| node.draining)) == Some(true)
    }

    pub(super) fn cache(&self) -> Option<Cache> {
        let cluster = &self.deployer.cluster;
        let volume = cluster.ledger().read(|state| state.volume_by_name(self.tenant, &self.plan.builder).cloned())?;
        let node = volume.primary.map_or(Liveness::Alive, |primary| liveness(cluster, primary.node).0);
        Some(Cache { size_bytes: volume.size_bytes, node })
    }

    /// Waits until no other build uses the cache, and creates this build's machine.
    pub(super) async fn create_builder(&self, image: &str) -> Result<()> {
        loop {
            if let Some(previous) = self.machine() {
                self.remove_if_idle(&previous).await?;
                continue;
            }
            if self.cache().is_some_and(|cache| cache.node == Liveness::Suspect) {
                self.progress.set_phase("waiting for the node of the build cache", 0);
                sleep(POLL_INTERVAL).await;
                continue;
            }
            let created = async {
                self.provide_network().await?;
                self.provide_cache().await?;
                self.job().create_machine(&self.plan.machine(image, self.progress.id())).await
            };
            match created.await {
                // Another build was faster.
                Err(failure) if failure.refusal.code == Code::Exists => sleep(POLL_INTERVAL).await,
                Err(failure) if failure.refusal.code == Code::InUse && self.machine().is_some() => {}
                result => return result,
            }
        }
    }

    async fn remove_if_idle(&self, machine: &MachineRecord) -> Result<()> {
        let name = &machine.name;
        let Some(operation) = operation_of(machine) else {
            return Err(Failure::new(Code::Exists, format!("machine {name} has the name of this build's builder"))
                .hint(format!("smartnode machine delete {name}")));
        };
        if self.deployer.is_on_dead_node(machine) {
            return Err(Failure::unreachable(format!("the node of builder {name} is down")).hint("repeat the build"));
        }
        if machine.desired == Desired::Deleted {
            self.progress.set_phase("deleting the previous builder", 0);
            let mut changes = self.deployer.cluster.ledger().watch(&[Topic::Machines]);
            if self.machine().is_some_and(|current| current.id == machine.id) {
                let _ = timeout(POLL_INTERVAL, changes.changed()).await;
            }
        } else if self.deployer.is_running(operation).await {
            self.progress.set_phase("waiting for another build of the project", 0);
            sleep(POLL_INTERVAL).await;
        } else {
            self.deployer.set_builder_state(machine.id, Desired::Deleted).await;
        }
        Ok(())
    }

    async fn provide_network(&self) -> Result<()> {
        let (job, Some(name)) = (self.job(), self.plan.own_network.clone()) else { return Ok(()) };
        if job.find::<Network>(&name).await?.is_some() {
            return Ok(());
        }
        let request = CreateNetwork { name, subnets: vec![], ipv6: false, mtu: None, firewall: vec![], attach: None };
        job.create_network(&request, false).await.map(drop)
    }

    /// Creates the cache volume. Replaces one that has another size or is on a dead node.
    async fn provide_cache(&self) -> Result<()> {
        let (job, name, existing) = (self.job(), self.plan.builder.as_str(), self.cache());
        let current_bytes = existing.as_ref().map(|cache| cache.size_bytes);
        let size_bytes = self.plan.disk_bytes.or(current_bytes).unwrap_or(VOLUME_BYTES_DEFAULT);
        if let Some(cache) = existing {
            let cause = match cache.node {
                Liveness::Down | Liveness::Unknown => "its node is down",
                _ if cache.size_bytes != size_bytes => "its size has changed",
                _ => return Ok(()),
            };
            job.delete(Kind::Volume, name).await?;
            job.note(format!("emptied the build cache, because {cause}"));
        }
        job.create_volume(&CreateVolume { size_bytes, ..CreateVolume::named(name) }).await?;
        // Declines the copies of the default protection.
        job.update_volume(name, &UpdateVolume { copies: Some(0), ..UpdateVolume::default() }).await.map(drop)
    }
}

/// Deletes old builders whose build has ended. Runs until shutdown.
pub(crate) async fn expire(deployer: Arc<Deployer>) {
    let (cluster, label) = (&deployer.cluster, [(BUILD_LABEL.to_owned(), None)]);
    while sleep_or_shutdown(cluster, EXPIRY_INTERVAL).await {
        if rescheduler_of(MachineId([0; 16]), &reschedulers(cluster)) != Some(cluster.me()) {
            continue;
        }
        let now_ms = cluster.now_ms();
        let old: Vec<(MachineId, OperationId)> = cluster.ledger().read(|state| {
            let machines =
                state.tenants.keys().flat_map(|tenant: &Name| state.machines_after(tenant, "", &label, None));
            let old = machines.filter(|it| it.desired != Desired::Deleted && it.created_ms + RETENTION_MS < now_ms);
            old.filter_map(|machine| Some((machine.id, operation_of(machine)?))).collect()
        });
        for (machine, operation) in old {
            if !deployer.is_running(operation).await {
                deployer.set_builder_state(machine, Desired::Deleted).await;
            }
        }
    }
}
