//! Verifies new primaries while their machines run, and handles the damage that this finds.
//!
//! The machines are stopped, since they could turn corrupt blocks into corrupt writes. The copies' nodes retain the
//! checkpoint from before those machines started.

use std::time::Duration;

use fabric::model::{EpochOrigin, VolumeRecord};
use fabric::{MachineId, NewEvent, Refusal, VolumeId};
use futures_util::future::join_all;
use raft_store::state::State;
use smartnode_data_io::space::usable_bytes;
use smartnode_volume_store::{SMALL_VOLUME_BYTES, VerifyFirst, VolumeError};
use tokio::time::Instant;

use crate::lookup::{is_moving, local_primary};
use crate::manager::VolumeManager;
use crate::retained::{self, LEFT_BEHIND};

/// Also leaves the disk to a database's crash recovery at first.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How much of a copy to verify before it becomes the primary. `is_moved` is whether its former primary has just
/// updated it, and verified it if [`is_verified_before_move`].
pub(crate) async fn first_part(manager: &VolumeManager, volume: &VolumeRecord, is_moved: bool) -> VerifyFirst {
    // Otherwise the growth would have to wait for the verification, and for another restart.
    let will_grow = async || manager.store.size(volume.id).await.is_some_and(|bytes| bytes < volume.size_bytes);
    if (volume.options.verify_first && !is_moved) || will_grow().await {
        VerifyFirst::Everything
    } else if is_moved {
        VerifyFirst::Nothing
    } else {
        VerifyFirst::Recent
    }
}

/// Whether a move verifies the destination's copy while the machine still runs, and not afterwards.
pub(crate) async fn is_verified_before_move(manager: &VolumeManager, id: VolumeId) -> bool {
    let is_required =
        manager.cluster.ledger().read(|state| state.volumes.get(&id).is_none_or(|volume| volume.options.verify_first));
    let is_small = async || Some(manager.store.list_local().await.ok()?.get(&id)?.bytes <= SMALL_VOLUME_BYTES);
    is_required || is_small().await.unwrap_or(true)
}

/// Runs until the node stops.
pub(super) async fn run(manager: &VolumeManager) {
    let cluster = &manager.cluster;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (primaries, copies): (Vec<VolumeRecord>, Vec<VolumeRecord>) = cluster.ledger().read(|state| {
            let is_relevant = |volume: &&VolumeRecord| match local_primary(cluster, volume) {
                Some(primary) => primary.settled,
                None => is_group_damaged(state, volume) || manager.store.is_earlier_wanted(volume.id),
            };
            let relevant = state.volumes_on(cluster.me()).filter(is_relevant).cloned();
            relevant.partition(|volume| local_primary(cluster, volume).is_some())
        });
        for volume in &copies {
            if let Err(refusal) = retain_earlier(manager, volume).await {
                tracing::warn!(volume = %volume.name, reason = %refusal, "failed to retain a copy's earlier checkpoint");
            }
        }
        verify_for_a_while(manager, primaries).await;
    }
}

/// Takes turns between the volumes, and uses half of the disk's time.
async fn verify_for_a_while(manager: &VolumeManager, mut volumes: Vec<VolumeRecord>) {
    let deadline = Instant::now() + 12 * POLL_INTERVAL;
    while !volumes.is_empty() && Instant::now() < deadline {
        for volume in std::mem::take(&mut volumes) {
            // Each step of a move would wait for a batch. A move that needs the verification continues it itself.
            if manager.cluster.ledger().read(|state| is_moving(state, &volume)) {
                continue;
            }
            let started = Instant::now();
            match manager.store.verify_next(volume.id).await {
                Ok(false) => {}
                Ok(true) => {
                    volumes.push(volume);
                    tokio::time::sleep(started.elapsed()).await;
                }
                Err(VolumeError::Damaged(reason)) => stop_machines(manager, volume.id, &reason).await,
                Err(error @ VolumeError::VerificationAbandoned) => report_abandoned(manager, &volume, &error),
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(volume = %volume.name, error, "failed to verify a volume; retrying");
                }
            }
        }
    }
}

fn report_abandoned(manager: &VolumeManager, volume: &VolumeRecord, error: &VolumeError) {
    let (name, node) = (&volume.name, manager.cluster.name());
    let advice = "its copies retain their earlier data: `smartnode volume retained list`";
    let message = format!("volume {name} on {node} may have corrupt blocks: {error}; {advice}");
    tracing::warn!("{message}");
    let subject = name.to_string();
    manager.cluster.events().record(NewEvent { kind: "volume-errors", subject, message, data: vec![] });
}

/// Kills the machines of a damaged volume's placement group. They cannot start again until the repair.
async fn stop_machines(manager: &VolumeManager, id: VolumeId, reason: &str) {
    let (cluster, runtime) = (&manager.cluster, &manager.machines);
    let up: Vec<MachineId> =
        runtime.list().await.into_iter().flatten().filter(|it| it.is_up()).map(|it| it.id).collect();
    let found = cluster.ledger().read_at(|view, state: &State| {
        let volume = state.volumes.get(&id)?;
        let group = state.users_of(volume).into_iter().flat_map(|user| state.group_members(user));
        let running: std::collections::BTreeSet<MachineId> =
            group.map(|it| it.id).filter(|id| up.contains(id)).collect();
        Some((volume.clone(), !state.secondary_nodes(volume).is_empty(), running, view))
    });
    let Some((volume, has_copy, running, view)) = found else { return };
    if volume.damage().is_none() {
        manager.damage_found.notify_one();
    }
    // A machine that is locked is stopped at the next poll.
    let locked = running.into_iter().filter_map(|id| Some((id, manager.agent.locks().lock_for_action(id, view)?)));
    let locked = Vec::from_iter(locked);
    if locked.is_empty() {
        return;
    }
    let name = &volume.name;
    let remedy = match has_copy {
        true => format!("to switch to a copy, run `smartnode volume repair {name}`"),
        false => "restore retained data (`smartnode volume retained list`) or a backup".to_owned(),
    };
    let message = format!("stopped the machines of volume {name}, which failed its verification ({reason}); {remedy}");
    tracing::warn!("{message}");
    cluster.events().record(NewEvent { kind: "volume-damaged", subject: name.to_string(), message, data: vec![] });
    // An orderly shutdown would write more.
    join_all(locked.iter().map(|(id, _)| runtime.stop(*id, Duration::ZERO))).await;
}

/// Whether a volume of the placement group was damaged in its current epoch, or in the one that this continues.
pub(super) fn is_group_damaged(state: &State, volume: &VolumeRecord) -> bool {
    let is_damaged = |member: &VolumeRecord| {
        let Some((damage, primary)) = member.options.damage.as_ref().zip(member.primary) else { return false };
        damage.epoch == primary.epoch || (!primary.settled && primary.origin == EpochOrigin::Epoch(damage.epoch))
    };
    !volume.deleted && (is_damaged(volume) || state.sibling_volumes(volume).into_iter().any(is_damaged))
}

/// Turns the earlier checkpoint of the local copy, if it has one, into a retained volume.
pub(super) async fn retain_earlier(manager: &VolumeManager, volume: &VolumeRecord) -> Result<(), Refusal> {
    let bytes = manager.store.list_local().await?.get(&volume.id).map_or(0, |stored| stored.bytes);
    let has_space = manager.agent.host().disk().is_none_or(|disk| usable_bytes(disk) >= bytes);
    let retention = retained::new_retention(manager, LEFT_BEHIND);
    if bytes > 0 && has_space {
        manager.store.save_identity(volume.id, retained::identity_of(volume)).await?;
    }
    if manager.store.retain_earlier(volume.id, retention, has_space).await? {
        tracing::info!(volume = %volume.name, "retained the checkpoint from before an unverified primary was used");
    }
    Ok(())
}
