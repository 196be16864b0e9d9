//! Makes a machine's start wait until its volumes have their configured mode and are served.

use std::time::Duration;

use fabric::model::VolumeRecord;
use fabric::{Refusal, VolumeId};
use smartnode_agent::VOLUME_POPULATING;
use smartnode_blocks::Progress;
use tokio::time::{Instant, sleep};

use super::status::ServerState;
use super::{mode, served_by, store};
use crate::damage;
use crate::lookup::local_primary;
use crate::manager::VolumeManager;

/// Covers dropping a copy that is down.
const SERVER_TIMEOUT: Duration = Duration::from_secs(8);
/// Long enough for the first copies of a new volume, so that its first writes are protected.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);
/// A mount may briefly outlive its machine.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

fn not_ready(volume: &VolumeRecord, reason: &str) -> Refusal {
    Refusal::new(VOLUME_POPULATING, format!("volume {} is not ready: {reason}", volume.name))
}

fn current(manager: &VolumeManager, id: VolumeId) -> Option<VolumeRecord> {
    manager.cluster.ledger().read(|state| state.volumes.get(&id).cloned())
}

/// Removes the store of a volume that is not synchronous, if it has one.
pub(super) async fn release(manager: &VolumeManager, id: VolumeId) -> Result<(), Refusal> {
    let is_asynchronous = current(manager, id).is_some_and(|volume| volume.options.sync.is_none());
    match manager.store.synchronous().filter(|volumes| is_asynchronous && volumes.has_store(id)) {
        Some(volumes) => Ok(volumes.release(id).await?),
        None => Ok(()),
    }
}

/// Waits until a local primary's content can be used, or its damage has been recorded on disk.
pub(crate) async fn prepare(manager: &VolumeManager, id: VolumeId) -> Result<(), Refusal> {
    let deadline = Instant::now() + SERVER_TIMEOUT;
    while let Some(volume) = manager.store.synchronous().and_then(|_| current(manager, id)) {
        let Some(primary) = local_primary(&manager.cluster, &volume) else { break };
        let Some(sync) = served_by(&volume, primary.node) else { return release(manager, id).await };
        match manager.servers.state(id, sync.epoch) {
            ServerState::Running(report) if report.is_serving && store(manager)?.server(id).is_some() => break,
            ServerState::Damaged if manager.store.damage(id).await.is_some() => break,
            ServerState::Missing => return Err(damage::report_lost(manager, &volume, primary, None).await),
            ServerState::Failed(refusal) => return Err(refusal),
            ServerState::Running(_) if Instant::now() >= deadline => {
                return Err(not_ready(&volume, "waiting for a copy"));
            }
            _ if Instant::now() >= deadline => return Err(not_ready(&volume, "its block server is starting")),
            _ => sleep(POLL_INTERVAL).await,
        }
    }
    Ok(())
}

/// The number of copies that have all flushed writes, and respond.
fn responding_copies(manager: &VolumeManager, volume: &VolumeRecord) -> usize {
    let Some(sync) = volume.current_sync() else { return 0 };
    let report = manager.servers.report(volume.id, sync.epoch).unwrap_or_default();
    sync.set.in_sync().filter(|node| report.copies.get(node).is_some_and(|it| it.progress == Progress::Current)).count()
}

/// Fails if a flush would block.
pub(crate) fn check_writable(manager: &VolumeManager, volume: &VolumeRecord) -> Result<(), Refusal> {
    match volume.current_sync() {
        Some(sync) if sync.set.is_strict && responding_copies(manager, volume) == 0 => {
            Err(not_ready(volume, "its replication is strict, and no copy is in sync"))
        }
        Some(sync) if !manager.servers.report(volume.id, sync.epoch).is_some_and(|report| report.is_serving) => {
            Err(not_ready(volume, "its block server is starting"))
        }
        _ => Ok(()),
    }
}

/// Like [`check_writable`], for work that would otherwise wait indefinitely, and delay that of other volumes.
pub(crate) fn check_unblocked(manager: &VolumeManager, id: VolumeId) -> Result<(), Refusal> {
    let checked = current(manager, id).map_or(Ok(()), |volume| check_writable(manager, &volume));
    checked.map_err(|refusal| Refusal::new("conflict", refusal.message).hint("try again when a copy is in sync"))
}

/// Gives a starting machine's activated volumes their configured mode, and waits until they can be mounted.
pub(crate) async fn prepare_mounts(manager: &VolumeManager, volumes: &[&VolumeRecord]) -> Result<(), Refusal> {
    if manager.store.synchronous().is_none() {
        return Ok(());
    }
    let (ids, mut has_switched) = (Vec::from_iter(volumes.iter().map(|volume| volume.id)), false);
    if let Some(volume) = volumes.iter().find(|volume| volume.is_switching_mode()) {
        let switched = mode::switch(manager, volume.id, &ids, UNMOUNT_TIMEOUT).await;
        has_switched = switched.map_err(|refusal| not_ready(volume, &refusal.message))?;
    }
    for id in &ids {
        prepare(manager, *id).await?;
    }
    let deadline = Instant::now() + COPY_TIMEOUT;
    for id in ids {
        while let Some(volume) = current(manager, id).filter(|volume| volume.current_sync().is_some()) {
            let writable = check_writable(manager, &volume);
            let is_copying = has_switched && responding_copies(manager, &volume) < volume.desired_copies as usize;
            if Instant::now() >= deadline || (writable.is_ok() && !is_copying) {
                writable?;
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}
