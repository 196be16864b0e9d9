//! Trims the primaries that running machines write to: daily, and sooner after many deletions.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::VolumeId;
use smartnode_volume_store::{VolumeUsage, mounted_usage};
use tokio::time::Instant;

use super::{check, run_local};
use crate::lookup::written_primaries;
use crate::manager::VolumeManager;
use crate::server_checks;

const POLL_INTERVAL: Duration = Duration::from_secs(30);
const TRIM_INTERVAL: Duration = Duration::from_secs(86_400);
/// Trims are not recorded, so the first one comes early: the daemon may restart more often than daily.
const FIRST_DELAY: Duration = Duration::from_secs(3_600);
/// The shortest time between two trims of a volume.
const PAUSE_MIN: Duration = Duration::from_secs(600);
/// Limits for the unused bytes that cause an early trim. Within them, it takes an eighth of the volume.
const EXCESS_BYTES_MIN: u64 = 16 << 20;
const EXCESS_BYTES_MAX: u64 = 1 << 30;

/// When a volume is trimmed next.
#[derive(Debug, Clone, Copy)]
struct Plan {
    earliest: Instant,
    latest: Instant,
    /// The excess that the last trim left, such as the journal.
    base_bytes: u64,
}

/// How much more disk space the image takes than its files.
fn excess_bytes(usage: VolumeUsage) -> u64 {
    usage.image_bytes.saturating_sub(usage.used_bytes)
}

impl Plan {
    fn is_due(&self, usage: VolumeUsage, now: Instant) -> bool {
        let share = ((usage.used_bytes + usage.free_bytes) / 8).clamp(EXCESS_BYTES_MIN, EXCESS_BYTES_MAX);
        let is_wasteful = excess_bytes(usage).saturating_sub(self.base_bytes) >= share.max(usage.used_bytes / 10);
        now >= self.latest || (now >= self.earliest && is_wasteful)
    }
}

async fn measure(manager: &VolumeManager, id: VolumeId) -> Option<VolumeUsage> {
    server_checks::check_unblocked(manager, id).ok()?;
    mounted_usage(manager.store.image_path(id)?).await
}

/// Runs until shutdown, and trims one volume at a time.
pub(crate) async fn run(manager: &VolumeManager) {
    let (cluster, mut plans) = (&manager.cluster, BTreeMap::<VolumeId, Plan>::new());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let volumes: Vec<(VolumeId, u64)> = cluster.ledger().read(|state| {
            plans.retain(|id, _| state.volumes.contains_key(id));
            let written = written_primaries(state, cluster.me());
            written.filter_map(|volume| Some((volume.id, check(state, volume).ok()?.epoch))).collect()
        });
        for (id, epoch) in volumes {
            let Some(usage) = measure(manager, id).await else { continue };
            let now = Instant::now();
            let plan = *plans.entry(id).or_insert(Plan { earliest: now, latest: now + FIRST_DELAY, base_bytes: 0 });
            if !plan.is_due(usage, now) {
                continue;
            }
            let (delay, base_bytes) = match run_local(manager, (id, epoch), &|_| ()).await {
                Ok(result) => {
                    tracing::debug!(volume = %id.short(), ?result, "trimmed a volume");
                    (TRIM_INTERVAL, measure(manager, id).await.map_or(plan.base_bytes, excess_bytes))
                }
                Err(refusal) => {
                    tracing::info!(volume = %id.short(), reason = %refusal, "failed to trim a volume; retrying later");
                    (FIRST_DELAY, plan.base_bytes)
                }
            };
            let now = Instant::now();
            plans.insert(id, Plan { earliest: now + PAUSE_MIN, latest: now + delay, base_bytes });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn trim_is_due_daily_or_after_many_deletions() {
        let start = Instant::now();
        let plan = Plan { earliest: start + PAUSE_MIN, latest: start + TRIM_INTERVAL, base_bytes: 1 << 30 };
        let is_due = |used_gib: u64, image_gib: u64, after: Duration| {
            let (used_bytes, image_bytes) = (used_gib << 30, image_gib << 30);
            plan.is_due(VolumeUsage { used_bytes, free_bytes: (1 << 40) - used_bytes, image_bytes }, start + after)
        };
        assert!(is_due(5, 7, PAUSE_MIN) && is_due(5, 5, TRIM_INTERVAL));
        assert!(!is_due(5, 7, Duration::ZERO), "the last trim has just ended");
        assert!(!is_due(5, 6, PAUSE_MIN), "the last trim could not free this");
        assert!(!is_due(500, 520, PAUSE_MIN), "it is little for so much data");
    }
}
