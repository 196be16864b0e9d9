//! Makes a machine's start wait until its volumes have their configured mode and are served.

use std::time::Duration;

use fabric::model::VolumeRecord;
use fabric::{Refusal, VolumeId};
use tokio::time::{Instant, sleep};

use super::{mode, store};
use crate::damage;
use crate::lookup::{local_primary, served_by};
use crate::manager::VolumeManager;
use crate::server_checks::{check_writable, current, not_ready, responding_copies};
use crate::server_states::ServerState;

/// Covers dropping a copy that is down.
const SERVER_TIMEOUT: Duration = Duration::from_secs(8);
/// Long enough for the first copies of a new volume, so that its first writes are protected.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);
/// A volume whose verification takes longer stays synchronous, so that its machine can start.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);
/// A mount outlives its machine until the kernel has torn down its namespace, which is slow on a busy host.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);
/// Another machine probably has the volume mounted, so a longer wait would only delay the start.
const SHARED_UNMOUNT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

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

fn unmount_timeout(manager: &VolumeManager, volumes: &[&VolumeRecord]) -> Duration {
    let is_shared = manager.cluster.ledger().read(|state| volumes.iter().any(|it| state.users_of(it).len() > 1));
    if is_shared { SHARED_UNMOUNT_TIMEOUT } else { UNMOUNT_TIMEOUT }
}

/// Gives a starting machine's activated volumes their configured mode, and waits until they can be mounted.
pub(crate) async fn prepare_mounts(manager: &VolumeManager, volumes: &[&VolumeRecord]) -> Result<(), Refusal> {
    if manager.store.synchronous().is_none() {
        return Ok(());
    }
    let (ids, mut has_switched) = (Vec::from_iter(volumes.iter().map(|volume| volume.id)), false);
    if let Some(volume) = volumes.iter().find(|volume| volume.is_switching_mode()) {
        mode::wait_verified(manager, volume.id, VERIFY_TIMEOUT).await;
        let switched = mode::switch(manager, volume.id, &ids, unmount_timeout(manager, volumes)).await;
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
