//! Copies the engine's measurements into the operations that wait for them.

use std::convert::Infallible;
use std::time::Duration;

use fabric::model::{MachineRecord, VolumeRecord};
use fabric::{NodeId, VolumeId};
use smartnode_api_types::types::ByteProgress;
use smartnode_cluster::Progress;

use super::{ActivityV1, TaskKindV1, progress_of, query_all};
use crate::manager::VolumeManager;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes a measurement. Without one, clears only its predecessor, since the operation may be measuring other work.
fn publish(progress: &Progress, last: &mut Option<ByteProgress>, measured: Option<ByteProgress>) {
    if std::mem::replace(last, measured) != measured {
        progress.set_bytes(measured);
    }
}

/// The work that a move waits for: the transfer, and after the switch any verification that precedes the start.
fn move_progress(volume: &VolumeRecord, activity: &ActivityV1) -> Option<ByteProgress> {
    if volume.primary.is_some_and(|primary| !primary.settled) {
        return activity.verification();
    }
    activity.tasks.iter().find(|(kind, _)| matches!(kind, TaskKindV1::Move(_))).map(|(_, progress)| (*progress).into())
}

/// Reports a volume's move in `progress` until `work` ends.
pub(crate) async fn with_move_progress<T>(
    manager: &VolumeManager,
    id: VolumeId,
    progress: &Progress,
    work: impl Future<Output = T>,
) -> T {
    tokio::select! {
        biased;
        result = work => result,
        never = report_move(manager, id, progress) => match never {},
    }
}

async fn report_move(manager: &VolumeManager, id: VolumeId, progress: &Progress) -> Infallible {
    let mut last = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(volume) = manager.cluster.ledger().read(|state| state.volumes.get(&id).cloned()) else { continue };
        let reports = query_all(manager, std::slice::from_ref(&volume)).await;
        publish(progress, &mut last, reports.get(&id).and_then(|activity| move_progress(&volume, activity)));
    }
}

/// Reports the transfers of local volumes to `receiver` in `progress`, until the future is dropped.
pub(crate) async fn report_transfers(
    manager: &VolumeManager,
    volumes: Vec<VolumeId>,
    receiver: NodeId,
    progress: &Progress,
) -> Infallible {
    let mut last = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut parts: Vec<ByteProgress> = Vec::new();
        for id in &volumes {
            parts.extend(manager.store.activity(*id).await.transfers.get(&receiver).map(progress_of));
        }
        publish(progress, &mut last, ByteProgress::sum(parts));
    }
}

impl VolumeManager {
    /// Reports the transfer of local machines' volumes to `to` in `progress`, until the future is dropped.
    pub async fn report_machine_move(&self, machines: &[MachineRecord], to: NodeId, progress: &Progress) -> Infallible {
        let mut volumes: Vec<VolumeId> = Vec::new();
        for machine in machines {
            volumes.extend(self.local_primaries(machine).into_iter().map(|(volume, _)| volume));
        }
        volumes.sort_unstable();
        volumes.dedup();
        report_transfers(self, volumes, to, progress).await
    }
}
