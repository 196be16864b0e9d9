//! Checks whether a synchronous volume can be written to, and describes its problems.

use fabric::model::VolumeRecord;
use fabric::{Code, Refusal, VolumeId, human};
use smartnode_sync_volumes::{Progress, STALL_TIMEOUT};

use crate::lookup::{local_primary, served_by};
use crate::manager::VolumeManager;
use crate::server_states::ServerState;

pub(crate) fn not_ready(volume: &VolumeRecord, reason: &str) -> Refusal {
    Refusal::new(Code::Filling, format!("volume {} is not ready: {reason}", volume.name))
}

pub(crate) fn current(manager: &VolumeManager, id: VolumeId) -> Option<VolumeRecord> {
    manager.cluster.ledger().read(|state| state.volumes.get(&id).cloned())
}

/// The number of copies that have all flushed writes, and respond.
pub(crate) fn responding_copies(manager: &VolumeManager, volume: &VolumeRecord) -> usize {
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
    checked.map_err(|refusal| Refusal::new(Code::Conflict, refusal.message).hint("try again when a copy is in sync"))
}

/// Whether a volume that is to become asynchronous has yet to read all its blocks. One that cannot be served does not.
pub(crate) fn is_verifying(manager: &VolumeManager, volume: &VolumeRecord) -> bool {
    let sync = volume.current_sync().filter(|_| volume.is_switching_mode());
    sync.is_some_and(|sync| match manager.servers.state(volume.id, sync.epoch) {
        ServerState::Starting => true,
        state => state.report().is_some_and(|report| report.is_verified != Some(true)),
    })
}

/// Whether reads of a local primary are known to fail.
pub(crate) fn has_lost_blocks(manager: &VolumeManager, id: VolumeId) -> bool {
    let epoch = current(manager, id).and_then(|volume| Some(volume.current_sync()?.epoch));
    epoch.and_then(|epoch| manager.servers.report(id, epoch)).is_some_and(|report| report.lost_blocks > 0)
}

/// Why a local primary does not have the protection that is configured, or cannot be used.
pub(crate) fn problem(manager: &VolumeManager, volume: &VolumeRecord) -> Option<String> {
    let primary = local_primary(&manager.cluster, volume)?;
    let Some(sync) = served_by(volume, primary.node) else {
        let is_waiting = primary.settled && volume.options.sync.is_none() && volume.is_switching_mode();
        let is_in_use = is_waiting && manager.cluster.ledger().read(|state| state.is_volume_in_use(volume));
        return is_in_use.then(|| "replication stays asynchronous until all its machines are restarted".to_owned());
    };
    match manager.servers.state(volume.id, sync.epoch) {
        ServerState::Failed(refusal) => Some(format!("failed to serve the volume: {}", refusal.message)),
        ServerState::Missing => Some(format!("the data is missing on {}", manager.cluster.name())),
        ServerState::Running(report) if report.lost_blocks > 0 => Some(format!(
            "reads fail for {} that no copy can supply; restore a backup, or replace the unreadable files and run \
             `smartnode volume trim {}`",
            human::count(report.lost_blocks as usize, "corrupt block"),
            volume.name
        )),
        ServerState::Running(report)
            if sync.set.is_strict && u128::from(report.blocked_ms) > STALL_TIMEOUT.as_millis() =>
        {
            let command =
                format!("smartnode volume copies {} {} --replication sync", volume.name, volume.desired_copies);
            Some(format!("writes are blocked until a copy is in sync; to continue without one, run `{command}`"))
        }
        _ if is_verifying(manager, volume) => {
            Some("verifying its data before it becomes asynchronous; restart its machines afterwards".to_owned())
        }
        _ => None,
    }
}
