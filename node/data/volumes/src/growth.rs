//! Grows nearly full volumes that have a limit for it. The ledger chooses the new size, and the controller applies it.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::VolumeRecord;
use fabric::{Backoff, VolumeId};
use raft_store::command::MaintenanceCommand;
use raft_store::state::Topic;
use smartnode_volume_store::{VolumeUsage, mounted_usage};
use tokio::time::Instant;

use crate::lookup::written_primaries;
use crate::manager::VolumeManager;
use crate::server_checks;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const GROW_PERCENT: u64 = 80;
/// Every refusal, such as for the quota, adds an entry to the audit log.
const REFUSAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(600));

/// `present_bytes` is the size of the file system. Some hosts grow it only when it is next mounted.
fn needs_growth(size_bytes: u64, present_bytes: u64, usage: VolumeUsage) -> bool {
    present_bytes >= size_bytes && usage.percent().is_some_and(|percent| percent >= GROW_PERCENT)
}

async fn is_due(manager: &VolumeManager, volume: &VolumeRecord) -> Option<bool> {
    server_checks::check_unblocked(manager, volume.id).ok()?;
    // Read the size first, so that the usage is not from before a growth.
    let present_bytes = manager.store.size(volume.id).await?;
    let usage = mounted_usage(manager.store.image_path(volume.id)?).await?;
    Some(needs_growth(volume.size_bytes, present_bytes, usage))
}

/// Runs until the ledger stops.
pub(crate) async fn run(manager: &VolumeManager) {
    let cluster = &manager.cluster;
    let mut ledger = cluster.ledger().watch(&[Topic::Node(cluster.me())]);
    let mut refused: BTreeMap<VolumeId, (Instant, Backoff)> = BTreeMap::new();
    loop {
        let volumes: Vec<VolumeRecord> = cluster.ledger().read(|state| {
            let can_grow = |it: &&VolumeRecord| it.growth_limit_bytes().is_some_and(|limit| limit > it.size_bytes);
            written_primaries(state, cluster.me()).filter(can_grow).cloned().collect()
        });
        refused.retain(|id, _| volumes.iter().any(|volume| volume.id == *id));
        for volume in &volumes {
            let is_waiting = refused.get(&volume.id).is_some_and(|(until, _)| Instant::now() < *until);
            if is_waiting || is_due(manager, volume).await != Some(true) {
                continue;
            }
            let epoch = volume.primary.map_or(0, |primary| primary.epoch);
            let grow = MaintenanceCommand::Grow { volume: volume.id, epoch, from_bytes: volume.size_bytes };
            let mut backoff = refused.remove(&volume.id).map_or(REFUSAL_BACKOFF, |(_, backoff)| backoff);
            if let Err(refusal) = cluster.submit(grow.into()).await {
                tracing::info!(volume = %volume.name, reason = %refusal, "failed to grow a volume; retrying later");
                let until = Instant::now() + backoff.advance();
                refused.insert(volume.id, (until, backoff));
            }
        }
        if !volumes.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        } else if ledger.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_waits_until_the_last_one_is_applied() {
        let usage = |used_bytes| VolumeUsage { used_bytes, free_bytes: 100 - used_bytes, image_bytes: 100 };
        assert!(needs_growth(100, 100, usage(80)));
        assert!(!needs_growth(100, 100, usage(79)) && !needs_growth(150, 100, usage(100)));
    }
}
