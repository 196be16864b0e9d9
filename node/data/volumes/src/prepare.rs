//! Prepares the volumes of a machine that starts here.

use fabric::model::{Desired, EpochOrigin, MachineRecord, MachineSpec, VolumeMount, VolumePrimary, VolumeRecord};
use fabric::{Code, NewEvent, Refusal, VolumeId};
use futures_util::future::join_all;
use raft_store::state::unsettled_move;
use smartnode_agent::mounted_volumes;
use smartnode_cluster::Cluster;
use smartnode_volume_store::{AttachedVolume, Damage, VolumeError};

use crate::lookup::local_primary;
use crate::manager::VolumeManager;
use crate::sync_times::detached::check_in_use;
use crate::{damage, external, failover, synchronous};

/// Returns all volumes of a machine. Fails if the local ledger replica lacks one.
fn required_volumes(cluster: &Cluster, record: &MachineRecord) -> Result<Vec<(VolumeMount, VolumeRecord)>, Refusal> {
    let volumes = mounted_volumes(cluster, record);
    if volumes.len() < record.spec.options.volumes.len() {
        return Err(Refusal::new(
            Code::Volume,
            format!("this node has not received the volume configuration of machine {} yet", record.name),
        ));
    }
    Ok(volumes)
}

/// Starts the current epoch of each of a machine's volumes, from existing local content or, for a new volume, an empty
/// file system.
///
/// # Errors
/// Fails if the content that the ledger expects is not on this node. Missing content is never replaced by an empty file
/// system.
pub(crate) async fn activate(manager: &VolumeManager, record: &MachineRecord) -> Result<(), Refusal> {
    let mut volumes = required_volumes(&manager.cluster, record)?;
    volumes.retain(|(_, volume)| volume.options.outside.is_none() && !volume.options.is_standby());
    volumes.sort_by_key(|(_, volume)| volume.id);
    volumes.dedup_by_key(|(_, volume)| volume.id);
    if record.desired == Desired::Running {
        for (_, volume) in &volumes {
            manager.check_start_gate(volume).await?;
        }
    }
    let group: Vec<VolumeRecord> = manager.cluster.ledger().read(|state| {
        let mounts = state.group_members(record).into_iter().flat_map(|machine| state.mounts_of(machine));
        mounts.map(|(_, volume)| volume.clone()).collect()
    });
    let prepared = join_all(group.iter().map(|volume| synchronous::start::prepare(manager, volume.id))).await;
    prepared.into_iter().collect::<Result<(), _>>()?;
    damage::verify_all(manager, group, &|primary| !is_moved(record, primary)).await?;
    // Continue after a failure, so that every lost volume is reported: the choice of failover node depends on all of
    // them.
    let results = join_all(volumes.iter().map(|(_, volume)| activate_one(manager, record, volume))).await;
    let mut failed: Vec<Refusal> = results.into_iter().filter_map(Result::err).collect();
    let first = failed.iter().position(|refusal| refusal.code == Code::Filling).unwrap_or_default();
    if failed.is_empty() { Ok(()) } else { Err(failed.swap_remove(first)) }
}

/// Whether a move has just transferred the volume's latest content. If not, a new primary resumes from a copy.
fn is_moved(record: &MachineRecord, primary: VolumePrimary) -> bool {
    primary.previous_node.is_some() && record.placement.is_some_and(|placement| unsettled_move(&placement).is_some())
}

/// Whether the volume resumes from a copy that may lack recent writes. That is not the case after a move, or when a
/// live primary has just handed the volume over.
fn is_rolled_back(cluster: &Cluster, record: &MachineRecord, primary: VolumePrimary) -> bool {
    if primary.previous_node == Some(cluster.me()) {
        return false;
    }
    let is_takeover = record.placement.is_some_and(|placement| placement.needs_new_disk);
    let is_gone = primary.previous_node.is_none_or(|from| !cluster.membership().active().contains_key(&from));
    !is_moved(record, primary) && (is_takeover || is_gone)
}

async fn activate_one(manager: &VolumeManager, record: &MachineRecord, volume: &VolumeRecord) -> Result<(), Refusal> {
    let Some(primary) = local_primary(&manager.cluster, volume) else {
        return Err(Refusal::new(Code::Volume, format!("volume {} is not on this node", volume.name)));
    };
    // A settled volume must already have content here. Using its original origin could recreate it empty, which would
    // also wipe its copies.
    let origin = if primary.settled { EpochOrigin::Epoch(primary.epoch) } else { primary.origin };
    let is_copy = volume.promoted_failover().is_some()
        || (volume.options.sync.is_none() && is_rolled_back(&manager.cluster, record, primary));
    if !primary.settled && is_copy && matches!(origin, EpochOrigin::Epoch(_)) {
        failover::commit(manager, volume, primary).await?;
    }
    let (volumes, size) = (&manager.store, volume.size_bytes);
    let result = match record.desired {
        Desired::Running => volumes.begin_epoch_in_use(volume.id, primary.epoch, origin, size).await,
        _ => volumes.begin_epoch(volume.id, primary.epoch, origin, size).await,
    };
    let Err(error) = result else { return Ok(()) };
    Err(match error {
        VolumeError::WrongEpoch { local: local_epoch, .. }
            if local_epoch < primary.epoch && matches!(origin, EpochOrigin::Epoch(_)) =>
        {
            damage::report_lost(manager, volume, primary, None).await
        }
        VolumeError::Damaged(reason) => {
            damage::reject_damaged(manager, volume, primary, &Damage { reason, is_mountable: false }).await
        }
        VolumeError::WrongEpoch { .. } if matches!(origin, EpochOrigin::Volume(_)) => {
            Refusal::new(Code::Filling, format!("volume {} is still being populated", volume.name))
        }
        error if fabric::MissingRequirement::find_in(&error).is_some() => Refusal::from(error),
        error => {
            let refusal = Refusal::from(error);
            let message = format!("failed to prepare volume {}: {}", volume.name, refusal.message);
            Refusal { message, ..refusal }.hint(format!("smartnode volume inspect {}", volume.name))
        }
    })
}

/// Attaches a volume for a machine, and reports a repair of its file system.
async fn attach_one(manager: &VolumeManager, volume: &VolumeRecord) -> Result<AttachedVolume, Refusal> {
    let is_periodic =
        manager.cluster.ledger().read(|state| state.volumes.get(&volume.id)?.current_sync().map(drop)).is_none();
    let needs_tracing = (is_periodic && volume.desired_copies > 0) || volume.options.site.is_some();
    let attached = match manager.store.attach(volume.id, needs_tracing).await {
        Err(VolumeError::Damaged(reason)) => {
            let primary = local_primary(&manager.cluster, volume);
            let primary = primary.ok_or_else(|| {
                Refusal::new(Code::Volume, format!("volume {} is no longer on this node", volume.name))
            })?;
            return Err(damage::reject_damaged(manager, volume, primary, &Damage { reason, is_mountable: false }).await);
        }
        attached => attached?,
    };
    if let Some(repair) = &attached.repairs {
        let message = format!("checked the file system of volume {}: {repair}", volume.name);
        tracing::warn!("{message}");
        let subject = volume.name.to_string();
        manager.cluster.events().record(NewEvent { kind: "volume-checked", subject, message, data: vec![] });
    }
    Ok(attached)
}

/// Attaches a starting machine's volumes and replaces their names in `spec` with their devices or external sources. No
/// other machine can mount them until the result is dropped.
pub(crate) async fn attach(
    manager: &VolumeManager,
    record: &MachineRecord,
    spec: &mut MachineSpec,
) -> Result<Vec<AttachedVolume>, Refusal> {
    let mut volumes = required_volumes(&manager.cluster, record)?;
    // Attach in a fixed order, so that machines that share several volumes cannot deadlock.
    volumes.sort_by_key(|(_, volume)| volume.id);
    synchronous::start::prepare_mounts(manager, &Vec::from_iter(volumes.iter().map(|(_, volume)| volume))).await?;
    let (mut devices, mut guards) = (Vec::new(), Vec::<(VolumeId, AttachedVolume)>::new());
    for (mount, volume) in volumes {
        if let Some(source) = external::mount_source(manager, &volume).await? {
            devices.push(VolumeMount { source: source.to_string(), ..mount }.to_string());
            continue;
        }
        if manager.replication.outgoing_to(volume.id).is_some() {
            return Err(Refusal::new(Code::Volume, format!("volume {} is being moved to another node", volume.name)));
        }
        if guards.last().is_none_or(|(id, _)| *id != volume.id) {
            guards.push((volume.id, attach_one(manager, &volume).await?));
            check_in_use(&manager.cluster, &volume)?;
            crate::settle::settle_added(manager, record, &volume).await?;
        }
        let device = guards.last().map(|(_, attached)| attached.device.display().to_string()).unwrap_or_default();
        devices.push(VolumeMount { source: device, ..mount }.to_string());
    }
    spec.options.volumes = devices;
    Ok(guards.into_iter().map(|(_, attached)| attached).collect())
}
