//! Changes to the volume settings of feature level 6, and the steps of automatic growth.

use rkyv::{Archive, Deserialize, Serialize};

use super::snapshots::{SNAPSHOT_INTERVAL_RANGE_MS, SnapshotSchedule};
use super::{MaxLoss, Replication, VOLUME_BYTES_RANGE, VOLUME_SIZE_STEP_BYTES, VolumeRecord, round_volume_size};
use crate::model::Retention;
use crate::model::check::Invalid;
use crate::model::check::rule::invalid;
use crate::{human, reason};

/// The feature level of [`VolumeSettings`], scheduled snapshots, automatic growth and trimming.
pub const VOLUME_MAINTENANCE_LEVEL: u32 = 6;
/// The number of snapshots that a new schedule keeps if it has no retention rule.
const SNAPSHOTS_KEPT_DEFAULT: u32 = 7;
const GROWTH_BYTES_MIN: u64 = 256 << 20;

/// A change to a volume's settings. `None` keeps a setting.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeSettingsV1 {
    pub max_loss: Option<MaxLoss>,
    pub verify_first: Option<bool>,
    pub no_throttle: Option<bool>,
    /// 0 disables automatic growth.
    pub grow_to_bytes: Option<u64>,
    pub snapshots: Option<SnapshotSettingsV1>,
    pub replication: Option<Replication>,
}
pub type VolumeSettings = VolumeSettingsV1;

/// A change to a snapshot schedule. `None` keeps a setting.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotSettingsV1 {
    /// Removes the schedule, whatever the other fields are.
    pub is_off: bool,
    pub interval_ms: Option<u64>,
    pub last: Option<u32>,
    pub hourly: Option<u32>,
    pub daily: Option<u32>,
    pub weekly: Option<u32>,
    pub is_group: Option<bool>,
}
pub type SnapshotSettings = SnapshotSettingsV1;

impl SnapshotSettingsV1 {
    /// The schedule that replaces `current`. A failed snapshot is due again at once.
    fn merged(&self, current: Option<&SnapshotSchedule>, now_ms: u64) -> Result<SnapshotSchedule, Invalid> {
        let has_rule = [self.last, self.hourly, self.daily, self.weekly].iter().any(Option::is_some);
        let keep = Retention { last: if has_rule { 0 } else { SNAPSHOTS_KEPT_DEFAULT }, ..Retention::default() };
        let old = current.cloned().unwrap_or(SnapshotSchedule { keep, created_ms: now_ms, ..Default::default() });
        let interval_ms = self.interval_ms.unwrap_or(old.interval_ms);
        if current.is_none() && self.interval_ms.is_none() {
            return Err(invalid("every", "none", "an interval, since the volume has no snapshot schedule yet"));
        }
        if !SNAPSHOT_INTERVAL_RANGE_MS.contains(&interval_ms) {
            return Err(invalid("every", format!("{interval_ms} ms"), "10 seconds to 366 days"));
        }
        let keep = Retention {
            last: self.last.unwrap_or(old.keep.last),
            hourly: self.hourly.unwrap_or(old.keep.hourly),
            daily: self.daily.unwrap_or(old.keep.daily),
            weekly: self.weekly.unwrap_or(old.keep.weekly),
        };
        keep.check()?;
        let (is_group, attempt_ms) =
            (self.is_group.unwrap_or(old.is_group), old.attempt_ms.filter(|_| old.problem.is_none()));
        Ok(SnapshotSchedule { interval_ms, keep, is_group, attempt_ms, problem: None, ..old })
    }
}

impl VolumeSettingsV1 {
    /// The change that gives a new volume the settings of `volume`.
    pub fn of(volume: &VolumeRecord) -> Self {
        let options = &volume.options;
        let snapshots = options.snapshot_schedule.as_deref().map(|schedule| SnapshotSettings {
            is_off: false,
            interval_ms: Some(schedule.interval_ms),
            last: Some(schedule.keep.last),
            hourly: Some(schedule.keep.hourly),
            daily: Some(schedule.keep.daily),
            weekly: Some(schedule.keep.weekly),
            is_group: Some(schedule.is_group),
        });
        VolumeSettingsV1 {
            max_loss: Some(options.max_loss).filter(|it| !it.is_default()),
            verify_first: options.verify_first.then_some(true),
            no_throttle: options.no_throttle.then_some(true),
            grow_to_bytes: volume.growth_limit_bytes().filter(|limit| *limit >= volume.size_bytes),
            snapshots,
            replication: Some(options.replication).filter(|it| !it.is_async() && volume.desired_copies > 0),
        }
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether this would make a volume grow, take snapshots or replicate its writes, which a snapshot cannot.
    pub fn needs_writable_volume(&self) -> bool {
        self.grow_to_bytes.is_some_and(|limit| limit > 0)
            || self.snapshots.is_some_and(|it| !it.is_off)
            || self.replication.is_some_and(|it| !it.is_async())
    }

    /// Returns the changed record.
    pub fn applied_to(&self, mut volume: VolumeRecord, now_ms: u64) -> Result<VolumeRecord, Invalid> {
        let options = &mut volume.options;
        options.max_loss = self.max_loss.unwrap_or(options.max_loss);
        options.verify_first = self.verify_first.unwrap_or(options.verify_first);
        options.no_throttle = self.no_throttle.unwrap_or(options.no_throttle);
        options.replication = self.replication.unwrap_or(options.replication);
        match self.grow_to_bytes {
            None => {}
            Some(0) => options.grow_to_bytes = None,
            Some(limit) => options.grow_to_bytes = Some(checked_growth_limit(limit, volume.size_bytes)?),
        }
        if let Some(change) = self.snapshots {
            let merged = (!change.is_off).then(|| change.merged(options.snapshot_schedule.as_deref(), now_ms));
            options.snapshot_schedule = merged.transpose()?.map(Box::new);
        }
        Ok(volume)
    }
}

/// Rounds a limit up to a whole MiB.
fn checked_growth_limit(limit_bytes: u64, size_bytes: u64) -> Result<u64, Invalid> {
    let rounded = round_volume_size(limit_bytes);
    if !VOLUME_BYTES_RANGE.contains(&rounded) {
        return Err(invalid("grow_to", human::bytes(limit_bytes), reason!(VolumeSizeRange)));
    }
    if rounded < size_bytes {
        let rule = format!("at least the volume's size, which is {} MiB", size_bytes >> 20);
        return Err(invalid("grow_to", human::bytes(limit_bytes), rule));
    }
    Ok(rounded)
}

impl VolumeRecord {
    /// The size up to which the volume grows automatically. A snapshot stores the limit only for its clones.
    pub fn growth_limit_bytes(&self) -> Option<u64> {
        self.options.grow_to_bytes.filter(|_| self.snapshot_of.is_none())
    }

    /// The size after the next automatic growth: half as much again, or less if only that `fits`. If no growth fits,
    /// returns the smallest one. `None` if the volume has reached its limit.
    pub fn grown_size_bytes(&self, fits: impl Fn(u64) -> bool) -> Option<u64> {
        let limit = self.growth_limit_bytes().filter(|limit| *limit > self.size_bytes)?;
        let wanted = round_volume_size(self.size_bytes + (self.size_bytes / 2).max(GROWTH_BYTES_MIN)).min(limit);
        let (mut low, mut high) = (self.size_bytes / VOLUME_SIZE_STEP_BYTES + 1, wanted / VOLUME_SIZE_STEP_BYTES);
        while low < high {
            let middle = (low + high).div_ceil(2);
            if fits(middle * VOLUME_SIZE_STEP_BYTES) {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        Some(low * VOLUME_SIZE_STEP_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::VolumeId;

    const MIB: u64 = 1 << 20;

    fn volume(size_mib: u64) -> VolumeRecord {
        let key = (VolumeId([7; 16]), "default".parse().unwrap(), "data".parse().unwrap());
        VolumeRecord::new(key, size_mib * MIB, (0, 10_000), 0)
    }

    fn schedule(volume: VolumeRecord, change: SnapshotSettings) -> Result<VolumeRecord, Invalid> {
        VolumeSettings { snapshots: Some(change), ..VolumeSettings::default() }.applied_to(volume, 5)
    }

    fn limited(size_mib: u64, limit_mib: u64) -> Result<VolumeRecord, Invalid> {
        let settings = VolumeSettings { grow_to_bytes: Some(limit_mib * MIB), ..VolumeSettings::default() };
        settings.applied_to(volume(size_mib), 0)
    }

    #[test]
    fn growth_is_bounded_by_the_limit_and_the_quota() {
        let grown = |size, limit, quota: u64| {
            limited(size, limit).unwrap().grown_size_bytes(|bytes| bytes <= quota * MIB).map(|bytes| bytes / MIB)
        };
        assert_eq!([grown(32, 9_000, 9_000), grown(1_001, 9_000, 9_000)], [Some(288), Some(1_502)]);
        assert_eq!([grown(32, 100, 9_000), grown(32, 100, 70), grown(32, 100, 0)], [Some(100), Some(70), Some(33)]);
        assert_eq!([grown(100, 100, 9_000), grown(100, 0, 9_000)], [None, None]);
        assert_eq!([limited(100, 99), limited(100, 16 << 20)].map(|it| it.unwrap_err().field), ["grow_to"; 2]);
    }

    #[test]
    fn omitted_schedule_settings_are_kept() {
        let none = SnapshotSettings::default();
        let hourly = SnapshotSettings { interval_ms: Some(3_600_000), ..none };
        let keep = |volume: &VolumeRecord| volume.options.snapshot_schedule.as_ref().unwrap().keep.to_string();
        assert_eq!(keep(&schedule(volume(32), SnapshotSettings { daily: Some(3), ..hourly }).unwrap()), "3 daily");
        let first = schedule(volume(32), hourly).unwrap();
        let second = schedule(first, SnapshotSettings { weekly: Some(2), ..none }).unwrap();
        assert_eq!(keep(&second), "last 7, 2 weekly");
        assert_eq!(VolumeSettings::of(&second).applied_to(volume(32), 5).as_ref(), Ok(&second));
        assert_eq!(schedule(second, SnapshotSettings { is_off: true, ..none }), Ok(volume(32)));
    }

    #[test]
    fn a_schedule_needs_an_interval_and_a_rule() {
        let none = SnapshotSettings::default();
        let field = |change| schedule(volume(32), change).unwrap_err().field;
        assert_eq!([field(none), field(SnapshotSettings { interval_ms: Some(9_999), ..none })], ["every"; 2]);
        assert_eq!(field(SnapshotSettings { interval_ms: Some(10_000), last: Some(0), ..none }), "keep");
    }
}
