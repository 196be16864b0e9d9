//! Synchronous replication in the admin API.

use fabric::NodeId;
use fabric::model::VolumeRecord;
use raft_store::command::{Command, MaintenanceCommand, VolumeCommand};
use raft_store::state::State;
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::types::VolumeReplication;
use smartnode_cluster::Cluster;

use crate::manager::VolumeManager;

/// The mode that a volume keeps until its machines restart.
pub(super) fn outgoing_mode(state: &State, volume: &VolumeRecord) -> Option<VolumeReplication> {
    let is_settled = volume.primary.is_some_and(|primary| primary.settled);
    (is_settled && volume.is_switching_mode() && state.is_volume_in_use(volume))
        .then(|| volume.active_replication().into())
}

/// The longest round trip between this node and the volume's others. Without any, that to the nearest node.
pub(super) fn flush_latency_us(cluster: &Cluster, volume: &VolumeRecord) -> Option<u64> {
    if volume.options.replication.is_async() {
        return None;
    }
    let round_trip = |node: NodeId| fabric::Rpc::round_trip_to(cluster.transport(), node);
    let holders = volume.copy_nodes().chain(volume.primary.map(|primary| primary.node));
    let nearest = || {
        let hosts = |state: &State| Vec::from_iter(state.nodes.keys().copied().filter(|node| !state.is_witness(*node)));
        cluster.ledger().read(hosts).into_iter().filter_map(round_trip).min()
    };
    holders.filter_map(round_trip).max().or_else(nearest).map(|latency| latency.as_micros() as u64)
}

/// Refuses a command that makes a volume synchronous if the hosts cannot do that.
pub(super) async fn check_hosts(
    manager: &VolumeManager,
    write: &Write,
    command: &VolumeCommand,
    volume: Option<&VolumeRecord>,
) -> Result<()> {
    let VolumeCommand::Maintenance(maintenance) = command else { return Ok(()) };
    let MaintenanceCommand::Configure { request, settings } = &**maintenance else { return Ok(()) };
    let is_new = request.new_id.is_some() || volume.is_some_and(|volume| volume.options.replication.is_async());
    if !is_new || settings.replication.is_none_or(|mode| mode.is_async()) {
        return Ok(());
    }
    let constraints =
        request.constraints.as_deref().or(volume.map(|it| &it.options.constraints[..])).unwrap_or_default();
    if let Err(missing) = manager.cluster.check_sync_volume_hosts(manager.agent.host().as_ref(), constraints).await {
        // The ledger's errors come first, since callers rely on `exists`.
        let dry_run = Write { dry_run: true, ..write.clone() };
        manager.requests.write(&dry_run, Command::Volume(Box::new(command.clone()))).await?;
        return Err(missing.into());
    }
    Ok(())
}
