//! Starts a machine: prepares its networks, image, volumes and secrets, then boots it or resumes its guest.

use std::net::IpAddr;
use std::time::Duration;

use fabric::limits::LEASE_WAIVED_DEADLINE;
use fabric::model::{MachineRecord, MachineSpec};
use fabric::{Code, Refusal};
use futures_util::future::BoxFuture;
use raft_store::command::{Actor, Command};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use smartnode_cluster::Cluster;
use smartnode_runtime::{INCOMING_EPOCH, Launch, RuntimeError, SecretFiles};
use smartnode_vm::protocol;
use tokio::io::BufReader;

use crate::agent::Agent;
use crate::guests;
use crate::health_gate;
use crate::mounts::mounted_volumes;
use crate::reconcile::{LocalMachine, can_resume, effective_limits, local_machine};
use crate::sessions::logs;

/// Keeps the defaults of 0.6 in an app's engine, which cannot read the feature level.
const UPGRADE_HELD_VARIABLE: &str = "APP_VAR_SMARTNODE_UPGRADE_HELD";
/// Time between SIGTERM and SIGKILL.
pub(crate) const STOP_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Whether the start failed only because the lease, the ledger or volume content is not available yet, or the daemon is
/// stopping. These do not count as machine failures.
pub(crate) fn is_premature(failure: &Refusal) -> bool {
    [Code::Unleased, Code::Unannounced, Code::Filling, Code::AgentStopping].contains(&failure.code)
}

fn no_lease_error() -> Refusal {
    Refusal::new(Code::Unleased, "the lease of this node expired before the machine could start")
}

/// Records the start in the ledger if older data could otherwise replace the machine's first writes, and returns whether
/// it did. The volumes must be active, since the ledger may settle them from now on.
async fn announce_start(cluster: &Cluster, record: &MachineRecord, epoch: u64) -> Result<bool, Refusal> {
    if !cluster.ledger().read(|state| state.must_announce_start(record)) {
        return Ok(false);
    }
    // The local replica need not apply the entry first, which would add to a move's downtime.
    let starting = Command::Starting { machine: record.id, epoch };
    match cluster.ledger().write(Actor::system(cluster.me()), None, starting).await {
        Ok(_) => Ok(true),
        Err(error) => Err(Refusal::new(
            Code::Unannounced,
            format!("failed to record the start: {}", Refusal::from(error).message),
        )),
    }
}

/// Whether the process may have run although its start failed: the supervisor timed out or was killed.
async fn is_in_doubt(agent: &Agent, record: &MachineRecord, error: &RuntimeError) -> bool {
    if matches!(error, RuntimeError::Timeout { .. }) {
        return true;
    }
    let Ok(machines) = agent.runtime.list().await else { return true };
    machines.iter().any(|machine| machine.id == record.id && machine.lost)
}

pub(crate) async fn launch(agent: &Agent, record: &MachineRecord, epoch: u64) -> Result<(), Refusal> {
    let space = agent.disk_space.borrow().clone();
    if space.full && agent.runtime.status(record.id).await.is_err() {
        // The machine has no disk on this node yet, so it can start elsewhere.
        return Err(space.full_error(agent.cluster.name()));
    }
    if !record.interfaces.is_empty() && record.placement.is_some_and(|placement| placement.confirmed) {
        // The machine's networks may have changed since its last run.
        agent.network()?.wait_synced(record.revision).await;
    }
    if let Some(guest) = resumable_guest(agent, record).await? {
        return resume_guest(agent, record, epoch, guest).await;
    }
    if let Some(gate) = agent.start_gate.get()
        && let Some(reason) = gate(record).await
    {
        // With this code, the wait does not count as a failed start.
        return Err(Refusal::new(Code::Filling, reason));
    }
    let mut launch = prepare(agent, record, epoch).await?;
    launch.secrets = smartnode_secrets::decrypt_for_machine(&agent.cluster, record).await?;
    let hooks = agent.volumes()?;
    let (volumes, announced) =
        tokio::join!(hooks.attach(record, &mut launch.spec), announce_start(&agent.cluster, record, epoch));
    // Keep the volumes attached until the machine has mounted them.
    let (volumes, is_announced) = (volumes?, announced?);
    launch.spec.options.volumes.extend(super::folders::resolve(agent, &record.spec.options).await?);
    if agent.cluster.ledger().read(|state| state.has_safe_defaults()) {
        health_gate::adapt_spec(&mut launch.spec, &launch.config);
    }
    guests::adapt_launch(agent, record, &mut launch).await?;
    // Recompute the deadline, since the image and volumes may have taken a long time.
    launch.lease_deadline = lease_deadline(agent, record, epoch)?;
    let (started, ()) = tokio::join!(agent.runtime.start(&launch), logs::import(agent, record));
    drop(volumes);
    match started {
        Err(RuntimeError::LeaseExpired(_)) => {
            agent.runtime.stop(record.id, Duration::ZERO).await?;
            Err(no_lease_error())
        }
        Err(error) => {
            let stays = is_announced && is_in_doubt(agent, record, &error).await;
            let failure = Refusal::from(error);
            Err(if stays { Refusal::new(Code::StartInDoubt, failure.message) } else { failure })
        }
        Ok(()) => Ok(()),
    }
}

/// A guest in this node's memory that can resume instead of booting.
async fn resumable_guest(agent: &Agent, record: &MachineRecord) -> Result<Option<LocalMachine>, Refusal> {
    let Some(placement) = record.placement.filter(|_| record.spec.options.is_vm()) else { return Ok(None) };
    let guest = agent.runtime.list().await?.iter().find(|machine| machine.id == record.id).map(local_machine);
    // A frozen guest that was never moved off this node cannot appear here, because the reconciler has already stopped
    // it.
    Ok(guest.filter(|guest| can_resume(record, &placement, *guest, true)))
}

/// Resumes a guest that is in memory. If this fails on a move's destination, the machine is handed back to the source,
/// which still has the guest. If it fails on the source, or the guest may have run, the guest reboots here.
async fn resume_guest(agent: &Agent, record: &MachineRecord, epoch: u64, guest: LocalMachine) -> Result<(), Refusal> {
    let (runtime, old_epoch) = (&agent.runtime, guest.epoch);
    let resuming = async {
        let space = agent.disk_space.borrow().clone();
        if old_epoch == INCOMING_EPOCH && space.full {
            return Err(space.full_error(agent.cluster.name()));
        }
        let mut used = mounted_volumes(&agent.cluster, record).into_iter();
        if old_epoch != INCOMING_EPOCH
            && used.any(|(mount, volume)| !mount.read_only && volume.options.outside.is_some())
        {
            return Err(Refusal::new(
                Code::Volume,
                "cannot resume the guest: an external volume may have been modified from the other node",
            ));
        }
        let volumes = agent.volumes()?;
        let (launch, prepared) = tokio::join!(agent.build_launch(record, epoch), volumes.activate(record));
        let mut launch = prepared.and(launch)?;
        // Restarts and limit changes requested meanwhile are applied afterwards.
        launch.requested_restarts = guest.restarts;
        launch.spec.resources = guest.limits.map_or(launch.spec.resources, |limits| limits.resources);
        let (attached, announced) =
            tokio::join!(volumes.attach(record, &mut launch.spec), announce_start(&agent.cluster, record, epoch));
        let _attached = attached?;
        announced?;
        guests::adapt_launch(agent, record, &mut launch).await?;
        let command =
            (old_epoch == INCOMING_EPOCH).then(|| agent.migration()?.guest_resume_command(record.id)).transpose()?;
        let Some(monitor) = runtime.resume(&launch, command.as_deref()).await? else { return Ok(()) };
        let response = protocol::read_line(&mut BufReader::new(monitor), STOP_GRACE_PERIOD).await;
        match response {
            Ok(line) if line == protocol::DONE => Ok(()),
            Ok(error) => Err(Refusal::new(Code::Start, format!("failed to resume the guest: {error}"))),
            Err(error) => Err(Refusal::new(Code::StartInDoubt, format!("failed to resume the guest: {error}"))),
        }
    };
    match tokio::join!(biased; resuming, logs::import(agent, record)).0 {
        Err(failure) if failure.code == Code::StartInDoubt => {
            if let Err(error) = runtime.stop(record.id, Duration::ZERO).await {
                tracing::warn!(machine = %record.name, %error, "failed to stop a guest that did not resume");
            }
            Err(failure)
        }
        Err(failure) if !is_premature(&failure) && old_epoch == INCOMING_EPOCH => {
            runtime.destroy(record.id).await?;
            Err(failure)
        }
        Err(failure) if !is_premature(&failure) => {
            runtime.stop(record.id, Duration::ZERO).await?;
            Err(Refusal::new(Code::Unleased, failure.message))
        }
        result => result,
    }
}

/// The lease deadline for an exclusive machine. Computed at start time, since the machine may have changed owner during
/// a slow image fetch.
fn lease_deadline(agent: &Agent, record: &MachineRecord, epoch: u64) -> Result<Option<Duration>, Refusal> {
    if epoch == record.epoch && agent.lease.waivers.covers(record) {
        return Ok(Some(LEASE_WAIVED_DEADLINE));
    }
    let deadline = || agent.lease.deadline(record.id, epoch).ok_or_else(no_lease_error);
    record.spec.exclusive.then(deadline).transpose()
}

/// The gateways of the machine's first network, which resolve names in all its networks.
fn dns_resolvers(cluster: &Cluster, record: &MachineRecord) -> Vec<IpAddr> {
    let Some(first) = record.interfaces.first() else { return Vec::new() };
    cluster.ledger().read(|state| {
        let subnets = state.networks.get(&first.vni).into_iter().flat_map(|network| &network.subnets);
        subnets.filter_map(|subnet| subnet.gateway()).collect()
    })
}

/// Prepares everything that the machine needs here: its image, its volumes, and the disk that a move has brought.
pub(crate) async fn prepare(agent: &Agent, record: &MachineRecord, epoch: u64) -> Result<Launch, Refusal> {
    let launch = agent.build_launch(record, epoch).await?;
    let (volumes, migration) = (agent.volumes()?, agent.migration()?);
    // Both steps wait for disk I/O, so run them concurrently.
    let (prepared, adopted) = tokio::join!(volumes.activate(record), migration.adopt_staged_disk(record, &launch));
    adopted.and(prepared)?;
    Ok(launch)
}

impl Agent {
    /// Fetches the machine's image and builds its launch parameters.
    ///
    /// # Errors
    /// Fails if no node has the image, or an exclusive machine has no lease.
    pub fn build_launch<'a>(&'a self, record: &'a MachineRecord, epoch: u64) -> BoxFuture<'a, Result<Launch, Refusal>> {
        Box::pin(async move {
            let variant = self.images.local_variant(record);
            let image = self.images.ensure_image(variant).await?;
            // Fetched here, so that no download runs while the volumes are attached.
            super::folders::resolve(self, &record.spec.options).await?;
            let resources = effective_limits(&record.spec, self.offered_capacity).resources;
            let mut spec = MachineSpec { resources, ..record.spec.clone() };
            let restricted = self.cluster.ledger().bounds_of(&record.tenant).filter(|bounds| bounds.is_restricted);
            (spec.options.guarded, spec.options.share_of) =
                (restricted.is_some(), restricted.map(|bounds| bounds.root));
            if spec.options.is_vm() {
                self.hypervisor(record).await?;
            }
            let level = self.cluster.ledger().read(|state| state.settings.feature_level);
            if spec.options.engine && (1..SAFE_DEFAULTS_LEVEL).contains(&level) {
                spec.env.push((UPGRADE_HELD_VARIABLE.to_owned(), "1".to_owned()));
            }
            self.engine.apply(&**self.images.store(), &*self.host, &mut spec.options).await?;
            Ok(Launch {
                id: record.id,
                epoch,
                requested_restarts: record.restarts,
                tenant: record.tenant.clone(),
                name: record.name.clone(),
                spec,
                image: variant,
                rootfs: image.rootfs,
                config: super::image::to_runtime_config(image.config),
                resolvers: dns_resolvers(&self.cluster, record),
                lease_deadline: lease_deadline(self, record, epoch)?,
                secrets: SecretFiles::default(),
            })
        })
    }
}
