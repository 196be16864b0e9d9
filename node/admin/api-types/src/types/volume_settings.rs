//! Volume settings for replication, verification, throttling, growth and scheduled snapshots.

use fabric::model::{self, SnapshotSettings, VolumeSettings};
use serde::{Deserialize, Serialize};

use super::volume::{CreateVolume, UpdateVolume, Volume, parse_max_loss};
use crate::failure::Failure;

/// When a new primary verifies a volume's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum VolumeVerification {
    /// While the volume's machines run.
    Background,
    /// Before the machines start, which takes as long as reading the data.
    First,
}

impl VolumeVerification {
    pub fn new(is_first: bool) -> Self {
        if is_first { Self::First } else { Self::Background }
    }
}

/// When a volume's copies receive its writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum VolumeReplication {
    /// At an interval. A failover loses the writes since the last sync.
    #[default]
    Async,
    /// Before a flush returns. A copy that stalls is dropped, and writes continue.
    Sync,
    /// Like `sync`, but writes block while no copy is in sync.
    Strict,
}

impl From<model::Replication> for VolumeReplication {
    fn from(mode: model::Replication) -> Self {
        match mode {
            model::Replication::Async => Self::Async,
            model::Replication::Sync => Self::Sync,
            model::Replication::Strict => Self::Strict,
        }
    }
}

impl From<VolumeReplication> for model::Replication {
    fn from(mode: VolumeReplication) -> Self {
        match mode {
            VolumeReplication::Async => Self::Async,
            VolumeReplication::Sync => Self::Sync,
            VolumeReplication::Strict => Self::Strict,
        }
    }
}

impl std::fmt::Display for VolumeReplication {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        model::Replication::from(*self).fmt(out)
    }
}

impl Volume {
    /// Whether the mode in effect is `sync` or `strict`.
    pub fn is_synchronous(&self) -> bool {
        self.active_replication.or(self.replication).is_some_and(|mode| mode != VolumeReplication::Async)
    }

    /// Whether the configured mode is `sync` or `strict`.
    pub fn wants_synchronous(&self) -> bool {
        self.replication.is_some_and(|mode| mode != VolumeReplication::Async)
    }

    /// Explains how to put the configured mode into effect. An unused volume switches by itself.
    pub fn pending_replication_note(&self) -> Option<String> {
        let (active, configured) = (self.active_replication?, self.replication.unwrap_or_default());
        let names = self.machines.join(" ");
        let condition = match self.machines.len() {
            0 => return None,
            1 => format!("its machine restarts: smartnode machine restart {names}"),
            // Restarts in turn would leave the volume mounted throughout.
            _ => format!(
                "all its machines have stopped: smartnode machine stop {names} --wait && \
                 smartnode machine start {names}"
            ),
        };
        Some(format!("volume {} will switch from {active} to {configured} replication when {condition}", self.name))
    }

    /// The cost of synchronous replication, if the link to the copies is slow.
    pub fn commit_latency_note(&self) -> Option<String> {
        const SLOW_LINK_US: u64 = 1_000;
        let latency_us = self.flush_latency_us.filter(|us| self.wants_synchronous() && *us >= SLOW_LINK_US)?;
        let (latency_ms, rate) = (latency_us as f64 / 1000.0, (1_000_000 / latency_us).max(1));
        Some(format!(
            "warning: each commit to volume {} takes at least {latency_ms:.1} ms longer with synchronous replication; \
             expect at most about {rate} commits/s per connection",
            self.name
        ))
    }
}

/// A change to a volume's snapshot schedule. Omitted fields are unchanged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateSnapshotSchedule {
    /// Remove the schedule. Its snapshots stay. No other field may be set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub off: bool,
    /// Time between two snapshots, in milliseconds. Required for a new schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
    /// Number of newest snapshots to keep. A new schedule without any `keep` field keeps 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<u32>,
    /// Also keep the newest snapshot of this many UTC hours.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_hourly: Option<u32>,
    /// Also keep the newest snapshot of this many UTC days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_daily: Option<u32>,
    /// Also keep the newest snapshot of this many ISO weeks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_weekly: Option<u32>,
    /// Snapshot all writable volumes of the placement group at one instant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<bool>,
}

impl UpdateSnapshotSchedule {
    pub fn off() -> Self {
        UpdateSnapshotSchedule { off: true, ..Self::default() }
    }

    fn into_model(self) -> Result<SnapshotSettings, Failure> {
        if self.off && self != Self::off() {
            return Err(Failure::malformed("snapshot_schedule.off", "true", "`off` excludes the other fields"));
        }
        Ok(SnapshotSettings {
            is_off: self.off,
            interval_ms: self.every_ms,
            last: self.keep,
            hourly: self.keep_hourly,
            daily: self.keep_daily,
            weekly: self.keep_weekly,
            is_group: self.group,
        })
    }
}

/// A volume's snapshot schedule. The volume's `problem` reports failed and late snapshots.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SnapshotSchedule {
    /// Time between two snapshots, in milliseconds.
    pub every_ms: u64,
    /// Number of newest snapshots to keep.
    pub keep: u32,
    /// Number of UTC hours whose newest snapshot is kept.
    pub keep_hourly: u32,
    /// Number of UTC days whose newest snapshot is kept.
    pub keep_daily: u32,
    /// Number of ISO weeks whose newest snapshot is kept.
    pub keep_weekly: u32,
    /// Whether snapshots cover the whole placement group.
    pub group: bool,
    /// Time of the latest complete snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ms: Option<u64>,
}

impl SnapshotSchedule {
    pub fn new(schedule: &model::SnapshotSchedule) -> Self {
        SnapshotSchedule {
            every_ms: schedule.interval_ms,
            keep: schedule.keep.last,
            keep_hourly: schedule.keep.hourly,
            keep_daily: schedule.keep.daily,
            keep_weekly: schedule.keep.weekly,
            group: schedule.is_group,
            last_ms: schedule.ready_ms,
        }
    }

    pub fn retention(&self) -> model::Retention {
        model::Retention { last: self.keep, hourly: self.keep_hourly, daily: self.keep_daily, weekly: self.keep_weekly }
    }

    /// The change that results in this schedule, whatever the current one is.
    pub fn as_update(&self) -> UpdateSnapshotSchedule {
        UpdateSnapshotSchedule {
            off: false,
            every_ms: Some(self.every_ms),
            keep: Some(self.keep),
            keep_hourly: Some(self.keep_hourly),
            keep_daily: Some(self.keep_daily),
            keep_weekly: Some(self.keep_weekly),
            group: Some(self.group),
        }
    }
}

impl UpdateVolume {
    /// The settings that need feature level 6. The ledger checks their limits.
    pub fn settings(&self) -> Result<VolumeSettings, Failure> {
        Ok(VolumeSettings {
            max_loss: parse_max_loss(self.max_loss.as_deref())?,
            verify_first: self.verify.map(|verify| verify == VolumeVerification::First),
            no_throttle: self.throttle.map(|throttle| !throttle),
            grow_to_bytes: self.grow_to_bytes,
            snapshots: self.snapshot_schedule.map(UpdateSnapshotSchedule::into_model).transpose()?,
            replication: self.replication.map(Into::into),
        })
    }
}

impl CreateVolume {
    /// Like [`UpdateVolume::settings`], without those that a new volume has anyway.
    pub fn settings(&self) -> Result<VolumeSettings, Failure> {
        let update = UpdateVolume {
            max_loss: self.max_loss.clone(),
            verify: self.verify.filter(|verify| *verify != VolumeVerification::Background),
            throttle: self.throttle.filter(|throttle| !throttle),
            grow_to_bytes: self.grow_to_bytes.filter(|limit| *limit > 0),
            snapshot_schedule: self.snapshot_schedule.filter(|schedule| *schedule != UpdateSnapshotSchedule::off()),
            replication: self.replication.filter(|mode| *mode != VolumeReplication::Async),
            ..UpdateVolume::default()
        };
        let settings = update.settings()?;
        Ok(VolumeSettings { max_loss: settings.max_loss.filter(|it| !it.is_default()), ..settings })
    }

    /// Rejects these settings for a volume that inherits them or cannot have them.
    pub(super) fn check_settings(&self) -> Result<(), Failure> {
        let fields = [
            ("verify", self.verify.is_some()),
            ("throttle", self.throttle.is_some()),
            ("replication", self.replication.is_some()),
            ("grow_to_bytes", self.grow_to_bytes.is_some()),
            ("snapshot_schedule", self.snapshot_schedule.is_some()),
        ];
        match fields.into_iter().find(|it| it.1) {
            Some((field, _)) if self.is_external() || self.of.is_some() => {
                Err(Failure::malformed(field, "set", "a clone, snapshot, host path or NFS volume cannot set this"))
            }
            _ => self.settings().map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_settings_are_rejected() {
        let parse = |text: &str| serde_json::from_str::<CreateVolume>(text).unwrap().into_model();
        assert!(
            parse(r#"{"name":"a","verify":"first","throttle":false,"snapshot_schedule":{"every_ms":60000}}"#).is_ok()
        );
        for (text, field) in [
            (r#"{"name":"a","of":"b","verify":"first"}"#, "verify"),
            (r#"{"name":"a","of":"b","replication":"sync"}"#, "replication"),
            (r#"{"name":"a","nfs":"nas:/a","grow_to_bytes":1}"#, "grow_to_bytes"),
            (r#"{"name":"a","snapshot_schedule":{"off":true,"keep":1}}"#, "snapshot_schedule.off"),
        ] {
            assert_eq!(parse(text).unwrap_err().refusal.field.as_deref(), Some(field), "{text}");
        }
    }

    #[test]
    fn pending_mode_names_the_machines_to_restart() {
        let note = |machines: &[&str]| {
            let machines = machines.iter().map(|name| (*name).to_owned()).collect();
            let active_replication = Some(VolumeReplication::Sync);
            Volume { name: "data".into(), active_replication, machines, ..Volume::default() }.pending_replication_note()
        };
        assert_eq!(note(&[]), None);
        let one = note(&["pg"]).unwrap();
        assert!(one.contains("from sync to async") && one.ends_with("smartnode machine restart pg"), "{one}");
        assert!(note(&["a", "b"]).unwrap().contains("smartnode machine stop a b --wait"));
    }

    #[test]
    fn commit_latency_is_reported_for_slow_synchronous_links() {
        let note = |replication, latency_us| {
            Volume { replication, flush_latency_us: Some(latency_us), ..Volume::default() }.commit_latency_note()
        };
        assert_eq!(note(None, 2_500), None);
        assert_eq!(note(Some(VolumeReplication::Sync), 999), None);
        let slow = note(Some(VolumeReplication::Strict), 2_500).unwrap();
        assert!(slow.contains("at least 2.5 ms longer") && slow.contains("about 400 commits/s"), "{slow}");
    }

    #[test]
    fn defaults_of_a_new_volume_need_no_feature_level() {
        let text = r#"{"name":"a","verify":"background","throttle":true,"grow_to_bytes":0,"max_loss":"default"}"#;
        assert!(serde_json::from_str::<CreateVolume>(text).unwrap().settings().unwrap().is_empty());
    }
}
