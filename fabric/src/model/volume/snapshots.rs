//! Snapshot schedules: when a snapshot is due, what it is named, and when a schedule is late.
//!
//! All times are cluster time, in Unix milliseconds.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{BACKUP_GRACE_MS, VolumeRecord};
use crate::human;
use crate::ids::VolumeId;
use crate::model::{Name, Retention};

/// Allowed interval between scheduled snapshots: 10 seconds to 366 days.
pub const SNAPSHOT_INTERVAL_RANGE_MS: RangeInclusive<u64> = 10_000..=31_622_400_000;
/// Delay before a failed snapshot is tried again, unless the next one is due sooner.
const RETRY_MS: u64 = 300_000;
/// The schedules of different volumes are spread over at most this long.
const SPREAD_MS_MAX: u64 = 300_000;
/// How long a hold protects a snapshot from expiry.
pub const SNAPSHOT_HOLD_MS: u64 = 900_000;
/// Leaves room in a name for the time and for the number of a group's member.
const NAME_STEM_BYTES_MAX: usize = 44;

/// A volume's scheduled snapshots, with the result of the last attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotSchedule {
    pub interval_ms: u64,
    pub keep: Retention,
    /// Whether each snapshot covers the volume's placement group.
    pub is_group: bool,
    pub created_ms: u64,
    /// The tenant whose token last changed the schedule; `None` for an operator.
    pub requested_by: Option<Name>,
    /// When the last attempt started or failed. `None` if a snapshot is due at once.
    pub attempt_ms: Option<u64>,
    /// The snapshot whose result has not been recorded yet.
    pub pending: Option<VolumeId>,
    /// The time of the last snapshot that became ready.
    pub ready_ms: Option<u64>,
    /// Why the last attempt failed.
    pub problem: Option<String>,
}

/// Marks a snapshot that a schedule has created, and may delete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduledSnapshot {
    /// The volume that has the schedule. In a group, this need not be the snapshot's source.
    pub owner: VolumeId,
    /// When a restore last needed the snapshot on another node.
    pub held_ms: Option<u64>,
    /// Whether the schedule has deleted the snapshot. No node retains its data.
    pub is_expired: bool,
}

impl ScheduledSnapshot {
    pub fn is_held(&self, now_ms: u64) -> bool {
        self.held_ms.is_some_and(|held_ms| now_ms < held_ms.saturating_add(SNAPSHOT_HOLD_MS))
    }
}

impl SnapshotSchedule {
    /// When the next snapshot of `volume` is due. The times are fixed multiples of the interval, since a drift would
    /// leave some hours or days without a snapshot.
    pub fn due_ms(&self, volume: VolumeId) -> u64 {
        let Some(attempt_ms) = self.attempt_ms else { return 0 };
        let interval_ms = self.interval_ms.max(*SNAPSHOT_INTERVAL_RANGE_MS.start());
        let seed = u32::from_le_bytes([volume.0[0], volume.0[1], volume.0[2], volume.0[3]]);
        let offset_ms = u64::from(seed) % (interval_ms / 10).min(SPREAD_MS_MAX);
        let slot = attempt_ms.saturating_sub(offset_ms) / interval_ms + 1;
        let next_ms = slot.saturating_mul(interval_ms).saturating_add(offset_ms);
        if self.problem.is_some() { next_ms.min(attempt_ms.saturating_add(RETRY_MS)) } else { next_ms }
    }
}

impl VolumeRecord {
    /// Whether this is a snapshot that its schedule has deleted.
    pub fn is_expired_snapshot(&self) -> bool {
        self.deleted && self.options.scheduled.as_ref().is_some_and(|mark| mark.is_expired)
    }

    /// The start of the names of the snapshots that this volume's schedule creates.
    pub fn snapshot_prefix(&self) -> String {
        let name = self.name.as_str();
        if name.len() <= NAME_STEM_BYTES_MAX {
            return format!("{name}-");
        }
        let id = self.id.short();
        format!("{}-{id}-", &name[..NAME_STEM_BYTES_MAX - id.len() - 1])
    }

    /// The name of a scheduled snapshot, such as `data-20261231-235900`, with the time in UTC.
    pub fn snapshot_name(&self, at_ms: u64) -> String {
        let time = i64::try_from(at_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
        let time = jiff::tz::Offset::UTC.to_datetime(time.unwrap_or(jiff::Timestamp::MAX));
        let day = format!("{:04}{:02}{:02}", time.year(), time.month(), time.day());
        format!("{}{day}-{:02}{:02}{:02}", self.snapshot_prefix(), time.hour(), time.minute(), time.second())
    }

    /// A warning if the last scheduled snapshot failed or the next one is late.
    pub fn snapshot_warning(&self, now_ms: u64) -> Option<String> {
        let schedule = self.options.snapshot_schedule.as_deref().filter(|_| !self.options.is_standby())?;
        let primary = self.primary.filter(|primary| primary.settled)?;
        let last = schedule.ready_ms.map_or("none".to_owned(), |ready_ms| human::age(now_ms, ready_ms));
        if let Some(problem) = &schedule.problem {
            return Some(format!("scheduled snapshot failed: {problem} (last snapshot: {last})"));
        }
        let grace_ms = (schedule.interval_ms / 4).clamp(*BACKUP_GRACE_MS.start(), *BACKUP_GRACE_MS.end());
        let since_ms = schedule.ready_ms.unwrap_or(schedule.created_ms.max(primary.since_ms));
        let every = human::duration(Duration::from_millis(schedule.interval_ms));
        (now_ms > since_ms.saturating_add(schedule.interval_ms).saturating_add(grace_ms))
            .then(|| format!("scheduled snapshots are late (last snapshot: {last}, expected every {every})"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;
    use crate::model::{EpochOrigin, HOUR_MS, VolumePrimary};

    fn volume(name: &str) -> VolumeRecord {
        let key = (VolumeId([7; 16]), "default".parse().unwrap(), name.parse().unwrap());
        VolumeRecord::new(key, 1 << 30, (0, 10_000), 0)
    }

    fn hourly() -> SnapshotSchedule {
        SnapshotSchedule { interval_ms: HOUR_MS, ..SnapshotSchedule::default() }
    }

    #[test]
    fn a_late_attempt_does_not_delay_the_next_one() {
        let due = |attempt_ms| SnapshotSchedule { attempt_ms, ..hourly() }.due_ms(VolumeId([7; 16]));
        let next_ms = due(Some(9 * HOUR_MS + SPREAD_MS_MAX));
        assert!((10 * HOUR_MS..10 * HOUR_MS + SPREAD_MS_MAX).contains(&next_ms));
        assert_eq!([due(Some(next_ms)), due(Some(next_ms + HOUR_MS - 1))], [next_ms + HOUR_MS; 2]);
        assert_eq!(due(None), 0);
    }

    #[test]
    fn a_failure_is_retried_before_the_next_interval() {
        let failed = SnapshotSchedule { attempt_ms: Some(HOUR_MS / 2), problem: Some("full".into()), ..hourly() };
        assert_eq!(failed.due_ms(VolumeId([7; 16])), HOUR_MS / 2 + RETRY_MS);
    }

    #[test]
    fn names_have_the_time_and_space_for_a_member_number() {
        assert_eq!(volume("data").snapshot_name(1_704_067_261_000), "data-20240101-000101");
        let long = volume(&"x".repeat(63)).snapshot_name(u64::MAX);
        assert!(format!("{long}-63").parse::<Name>().is_ok(), "{long}");
    }

    #[test]
    fn failed_or_late_snapshots_produce_a_warning() {
        let (node, origin) = (NodeId([1; 32]), EpochOrigin::Empty);
        let primary =
            VolumePrimary { node, epoch: 1, origin, previous_node: None, settled: true, lost: false, since_ms: 0 };
        let warning = |schedule: SnapshotSchedule, primary, now_ms| {
            let mut volume = VolumeRecord { primary, ..volume("data") };
            volume.options.snapshot_schedule = Some(Box::new(schedule));
            volume.snapshot_warning(now_ms)
        };
        assert_eq!(warning(hourly(), None, 9 * HOUR_MS), None, "the volume has no data yet");
        assert_eq!(warning(hourly(), Some(primary), HOUR_MS + 1), None);
        let late = warning(SnapshotSchedule { ready_ms: Some(HOUR_MS), ..hourly() }, Some(primary), 3 * HOUR_MS);
        assert_eq!(late.unwrap(), "scheduled snapshots are late (last snapshot: 2h ago, expected every 1h 0m)");
        let failed = warning(SnapshotSchedule { problem: Some("no space".into()), ..hourly() }, Some(primary), 0);
        assert_eq!(failed.unwrap(), "scheduled snapshot failed: no space (last snapshot: none)");
    }
}
