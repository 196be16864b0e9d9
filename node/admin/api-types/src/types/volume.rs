//! Volumes and their snapshots.

use std::fmt;

use fabric::NodeId;
use fabric::model::{self, BackupSchedule, ExternalSource, Name, VOLUME_BYTES_DEFAULT, VOLUME_SYNC_INTERVAL_MS};
use serde::{Deserialize, Serialize};

use super::{
    NodeName, SnapshotSchedule, UpdateSnapshotSchedule, VolumeReplication, VolumeTask, VolumeVerification, WriteLimit,
    parse_name,
};
use crate::failure::Failure;

fn size_bytes() -> u64 {
    VOLUME_BYTES_DEFAULT
}
fn every_ms() -> u64 {
    VOLUME_SYNC_INTERVAL_MS
}
pub(super) fn day_ms() -> u64 {
    86_400_000
}
pub(super) fn week() -> u32 {
    7
}

/// A request to create a volume, snapshot or clone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateVolume {
    /// Volume name: 1 to 63 characters from a-z, 0-9 and -, unique within the tenant.
    pub name: String,
    /// File system size, rounded up to whole MiB. Snapshots and clones have the size of their source.
    #[serde(default = "size_bytes")]
    pub size_bytes: u64,
    /// Number of copies to keep on other nodes. With 0, the default protection applies; an update to 0 overrides that.
    #[serde(default)]
    pub copies: u32,
    /// Sync interval of the copies, in milliseconds.
    #[serde(default = "every_ms")]
    pub every_ms: u64,
    /// The longest span of writes that an automatic failover may discard: a whole number with a unit (`90s`, `5m`) up
    /// to `365d`, `any`, or `default` (six sync intervals, at least 60 s).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_loss: Option<String>,
    /// When a new primary verifies the data. The default is `background`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<VolumeVerification>,
    /// Whether writers are slowed if a reachable copy would exceed the maximum loss. The default is true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub throttle: Option<bool>,
    /// The replication mode. The default is `async`; the others need a copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<VolumeReplication>,
    /// Grow the volume automatically up to this size when it is 80 % full. 0 disables that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grow_to_bytes: Option<u64>,
    /// Take snapshots regularly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_schedule: Option<UpdateSnapshotSchedule>,
    /// Required of the nodes that store copies, such as `zone==home` or `labels.disk!=hdd`. At most 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<String>,
    /// Constraints that those nodes should meet if possible. At most 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preferences: Vec<String>,
    /// The source volume of a snapshot or clone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of: Option<String>,
    /// Create a read-only snapshot, from which the source can be restored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
    /// Also snapshot the other volumes of the placement group at the same instant, as `NAME-VOLUME`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub group: bool,
    /// Use this host directory as the volume. It has no size, copies or backups. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_path: Option<String>,
    /// Name or id of the node that has `host_path`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Use this NFS export as the volume: `SERVER:/PATH`. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nfs: Option<String>,
}

/// A volume update. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateVolume {
    /// Required of the nodes that store copies, such as `zone==home` or `labels.disk!=hdd`. At most 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub constraints: Option<Vec<String>>,
    /// Constraints that those nodes should meet if possible. At most 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferences: Option<Vec<String>>,
    /// The new size. Volumes can only grow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Number of copies to keep on other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    /// Sync interval of the copies, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
    /// The longest span of writes that an automatic failover may discard: a whole number with a unit (`90s`, `5m`) up
    /// to `365d`, `any`, or `default` (six sync intervals, at least 60 s).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_loss: Option<String>,
    /// When a new primary verifies the data. The default is `background`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<VolumeVerification>,
    /// Whether writers are slowed if a reachable copy would exceed the maximum loss. The default is true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub throttle: Option<bool>,
    /// The replication mode, also for the other copied volumes of the placement group. A change from or to `async` takes
    /// effect once no machine has them mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<VolumeReplication>,
    /// Grow the volume automatically up to this size when it is 80 % full. 0 disables that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grow_to_bytes: Option<u64>,
    /// Take snapshots regularly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_schedule: Option<UpdateSnapshotSchedule>,
}

/// A request to restore a volume from a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RestoreVolume {
    /// Name of the snapshot.
    pub snapshot: String,
    /// Restore all volumes of a group snapshot (true) or only this one (false). Required for group snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<bool>,
}

/// Parses the `max_loss` field of a request.
pub fn parse_max_loss(text: Option<&str>) -> Result<Option<model::MaxLoss>, Failure> {
    const RULE: &str = "a duration of at most 365d such as 90s or 5m, `any` or `default`";
    text.map(|text| model::MaxLoss::parse(text).ok_or_else(|| Failure::invalid("max_loss", text, RULE))).transpose()
}

/// A failover that is blocked or in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeFailover {
    /// The node with the latest writes.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub from: NodeName,
    /// The node with the best usable copy.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub to: NodeName,
    /// Time of that copy's last confirmed sync.
    pub synced_ms: u64,
    /// Time of the last possible write on the old primary.
    pub until_ms: u64,
    /// Whether the loss exceeds the volume's maximum and has not been accepted. A synchronous volume allows no loss.
    pub blocked: bool,
    /// The other volumes of the placement group, which fail over too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub group: Vec<String>,
}

/// Writes that a failover may have discarded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeLoss {
    /// The old primary.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub from: NodeName,
    /// The new primary.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub to: NodeName,
    /// Time of the copy's last confirmed sync. No earlier write was lost.
    pub synced_ms: u64,
    /// Time of the last possible write on the old primary.
    pub until_ms: u64,
    /// Time of the failover.
    pub at_ms: u64,
    /// Whether a user accepted a loss above the maximum.
    pub accepted: bool,
    /// Whether the alert has been acknowledged.
    pub acknowledged: bool,
    /// Id of the retained volume with the old primary's data. Updated until the alert is acknowledged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retained: Option<String>,
}

/// A request to repair a damaged volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RepairVolume {
    /// Keep the damaged content and overwrite the copies with it, instead of resuming from a copy.
    #[serde(default)]
    pub accept_damage: bool,
}

/// Damage to a volume's primary, and the effect of resuming from a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeDamage {
    /// A description of the damage.
    pub reason: String,
    /// Whether the volume can still be mounted. If so, only some blocks are corrupt and the damage can be accepted.
    pub mountable: bool,
    /// Other volumes of the placement group that would resume from their copies too.
    pub rolled_back: Vec<String>,
    /// Volumes of the group that have no copy and would keep their newer content.
    pub uncopied: Vec<String>,
}

/// A backup target and the credentials to write to it. The decryption key is not needed.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(as = BackupPlace))]
pub struct BackupTarget {
    /// A directory on the volume's node, or `s3://BUCKET/PREFIX`.
    pub to: String,
    /// S3 endpoint, if not Amazon's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Region of the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Id of the access key for the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key: Option<String>,
    /// Secret access key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_key: Option<String>,
    /// Session token for temporary credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_token: Option<String>,
    /// The public key to encrypt backups for: `age1...`.
    pub recipient: String,
    /// The key for writing backups, as 64 hexadecimal digits. It is derived from the secret decryption key, which
    /// cannot be recovered from it. A schedule with an empty `recipient` also accepts the secret key here: the node
    /// derives both values and discards it.
    pub write_key: String,
}

impl fmt::Debug for BackupTarget {
    /// Omits the credentials, so that they cannot appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupPlace").field("to", &self.to).finish_non_exhaustive()
    }
}

/// A request to back up a volume now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BackUpVolume {
    /// Back up all volumes of the placement group at one instant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub group: bool,
    /// The backup target.
    pub place: BackupTarget,
    /// Number of this volume's backups to keep at the target. Without any `keep` field, all are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<u32>,
    /// Also keep the newest backup of each of the last N UTC hours that have one.
    #[serde(default, skip_serializing_if = "super::volume_backup::is_unset")]
    pub keep_hourly: u32,
    /// Also keep the newest backup of each of the last N UTC days that have one.
    #[serde(default, skip_serializing_if = "super::volume_backup::is_unset")]
    pub keep_daily: u32,
    /// Also keep the newest backup of each of the last N ISO weeks that have one.
    #[serde(default, skip_serializing_if = "super::volume_backup::is_unset")]
    pub keep_weekly: u32,
    /// A command to run before the backup's checkpoint, in the machine that writes to the volume. If it fails, the
    /// backup is aborted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<String>,
    /// A command to run after the checkpoint, even if the backup fails.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
}

/// A request to schedule backups, which the volume's node runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ScheduleBackups {
    /// Back up all volumes of the placement group at one instant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub group: bool,
    /// The backup target, stored encrypted in the ledger. Absent removes the schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<BackupTarget>,
    /// Time between two backups, milliseconds.
    #[serde(default = "day_ms")]
    pub every_ms: u64,
    /// Number of backups to keep.
    #[serde(default = "week")]
    pub keep: u32,
    /// Also keep the newest backup of each of the last N UTC hours that have one.
    #[serde(default, skip_serializing_if = "super::volume_backup::is_unset")]
    pub keep_hourly: u32,
    /// Also keep the newest backup of each of the last N UTC days that have one.
    #[serde(default, skip_serializing_if = "super::volume_backup::is_unset")]
    pub keep_daily: u32,
    /// Also keep the newest backup of each of the last N ISO weeks that have one.
    #[serde(default, skip_serializing_if = "super::volume_backup::is_unset")]
    pub keep_weekly: u32,
    /// A command to run before each backup's checkpoint, in the machine that writes to the volume. If it fails, the
    /// backup is aborted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<String>,
    /// A command to run after the checkpoint, even if the backup fails.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
}

/// The backup schedule of a volume or the cluster, and its latest result.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeBackups {
    /// The backup target.
    pub to: String,
    /// Time between two backups, milliseconds.
    pub every_ms: u64,
    /// Number of backups to keep. Lists omit the other `keep` fields.
    pub keep: u32,
    /// Also keep the newest backup of each of the last N UTC hours that have one.
    #[serde(default, skip_serializing_if = "super::volume_backup::is_unset")]
    pub keep_hourly: u32,
    /// Also keep the newest backup of each of the last N UTC days that have one.
    #[serde(default, skip_serializing_if = "super::volume_backup::is_unset")]
    pub keep_daily: u32,
    /// Also keep the newest backup of each of the last N ISO weeks that have one.
    #[serde(default, skip_serializing_if = "super::volume_backup::is_unset")]
    pub keep_weekly: u32,
    /// Time of the latest backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ms: Option<u64>,
    /// The current backup problem, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Whether the schedule waits to be resumed, as it does after a cluster restore.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// The lineage of new backups. Absent before version 0.6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<String>,
    /// Whether backups cover the whole placement group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub group: bool,
    /// Whether cluster backups include all images.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub images: bool,
    /// Whether cluster backups omit even the images that no registry has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_images: bool,
    /// The command that runs before each backup. Shown only to operators, and not in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<String>,
    /// The command that runs afterwards. Shown like `before`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
    /// S3 endpoint. Shown like `before`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// S3 region. Shown like `before`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
}

impl From<BackupSchedule<'_>> for VolumeBackups {
    fn from(schedule: BackupSchedule<'_>) -> Self {
        VolumeBackups {
            to: schedule.plan.target.clone(),
            every_ms: schedule.plan.interval_ms,
            keep: schedule.plan.keep,
            last_ms: schedule.plan.last_ms,
            problem: schedule.problem().map(str::to_owned),
            paused: schedule.is_paused,
            ..VolumeBackups::default()
        }
    }
}

/// A request to create, change or delete a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeChange {
    Create {
        /// The validated request.
        new: CreateVolume,
        /// The source of a snapshot or clone.
        source: Option<Name>,
    },
    Update(UpdateVolume),
    /// Restores the volume from a snapshot.
    Restore {
        snapshot: Name,
        /// See [`RestoreVolume::group`].
        group: Option<bool>,
    },
    Repair(RepairVolume),
    /// Lets a blocked failover proceed.
    AcceptLoss,
    /// Sets or removes the backup schedule.
    Schedule(ScheduleBackups),
    Delete,
}

impl CreateVolume {
    /// An empty volume of the default size, without copies.
    pub fn named(name: impl Into<String>) -> Self {
        let (size_bytes, every_ms) = (size_bytes(), every_ms());
        CreateVolume {
            name: name.into(),
            size_bytes,
            copies: 0,
            every_ms,
            max_loss: None,
            verify: None,
            throttle: None,
            replication: None,
            grow_to_bytes: None,
            snapshot_schedule: None,
            constraints: Vec::new(),
            preferences: Vec::new(),
            of: None,
            snapshot: false,
            group: false,
            host_path: None,
            node: None,
            nfs: None,
        }
    }

    /// Whether this is a host directory or an NFS export.
    pub fn is_external(&self) -> bool {
        self.host_path.is_some() || self.nfs.is_some()
    }

    /// Validates the fields of an external volume.
    fn check_external(&self) -> Result<(), Failure> {
        let refuse = |field, value: &dyn ToString, rule: &str| Err(Failure::invalid(field, value.to_string(), rule));
        let external = match (&self.host_path, &self.nfs, &self.node) {
            (None, None, None) => return Ok(()),
            (None, None, Some(node)) => {
                return Err(Failure::malformed("node", node, "only a host path volume can be pinned to a node"));
            }
            (Some(_), None, None) => return refuse("node", &"", "the node that has the host_path directory"),
            (Some(path), None, Some(_)) => ExternalSource::HostPath { node: NodeId::default(), path: path.clone() },
            (None, Some(export), None) => ExternalSource::Nfs(export.clone()),
            (_, Some(export), _) => return refuse("nfs", export, "host_path and node to be unset"),
        };
        if self.copies > 0 {
            return refuse("copies", &self.copies, "0 for a host path or NFS volume");
        }
        if let Some(of) = &self.of {
            return refuse("of", of, "no source volume for a host path or NFS volume");
        }
        Ok(model::check_external_source(&external)?)
    }

    /// Validates the request. Returns the volume name and the change.
    pub fn into_model(self) -> Result<(Name, VolumeChange), Failure> {
        let new = CreateVolume { size_bytes: model::round_volume_size(self.size_bytes), ..self };
        model::check_volume(new.size_bytes, new.copies, new.every_ms)?;
        new.check_external()?;
        if let Some(max_loss) = parse_max_loss(new.max_loss.as_deref())?
            && (new.is_external() || new.of.is_some())
        {
            return Err(Failure::invalid("max_loss", max_loss, "none for a clone, snapshot, host path or NFS volume"));
        }
        new.check_settings()?;
        model::check_constraints(&new.constraints, &new.preferences)?;
        if let Some(first) = new.constraints.first().or(new.preferences.first())
            && (new.is_external() || new.of.is_some())
        {
            return Err(Failure::invalid("constraints", first, "none for a clone, snapshot, host path or NFS volume"));
        }
        let source = new.of.as_deref().map(|source| parse_name("of", source)).transpose()?;
        if new.group && !new.snapshot {
            return Err(Failure::malformed("group", "true", "`group` can be set only when creating a snapshot"));
        }
        if new.snapshot && source.is_none() {
            return Err(Failure::invalid("of", "", "the name of the volume to snapshot"));
        }
        Ok((parse_name("name", &new.name)?, VolumeChange::Create { new, source }))
    }
}

/// The expected result of deleting a volume now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeletionForecast {
    /// Whether the volume could be restored, because a reachable node would retain its content.
    pub restorable: bool,
    /// An explanation to show before the deletion.
    pub message: String,
}

/// A copy of a volume on another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeCopy {
    /// Name of the node.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub node: NodeName,
    /// Time of the last complete sync. Absent before the first sync, or if not reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of_ms: Option<u64>,
    /// Upper bound on the bytes still needed for the next sync.
    #[serde(default)]
    pub behind_bytes: u64,
    /// How long writers were paused during the last sync, in microseconds.
    #[serde(default)]
    pub pause_us: u64,
    /// Whether a machine can fail over to this copy.
    pub complete: bool,
    /// Whether the copy has every flushed write. Present only while the volume is synchronous.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_sync: Option<bool>,
    /// Whether the node of a synchronous copy did not respond. The copy may still have every flushed write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unreachable: bool,
    /// When the copy was last compared in full with the primary; 0 if never. Absent if the primary does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrubbed_ms: Option<u64>,
    /// Why the copy is not syncing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Volume {
    /// Tenant name.
    pub tenant: String,
    /// Volume name.
    pub name: String,
    /// Volume id.
    pub id: String,
    /// File system size. 0 for host directories and NFS exports.
    pub size_bytes: u64,
    /// The host directory that backs the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_path: Option<String>,
    /// The NFS export that backs the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nfs: Option<String>,
    /// Current file system size while a resize is pending.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub present_bytes: Option<u64>,
    /// The current problem, such as file system errors, or missing or stale copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The verification of a new primary, and transfers that have run for at least two seconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tasks: Vec<VolumeTask>,
    /// Set while the throttle slows the volume's writers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_limit: Option<WriteLimit>,
    /// Disk usage on the volume's node, if reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// The primary node. Absent until a machine has used the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub node: Option<NodeName>,
    /// Whether the content is available, rather than still being transferred.
    pub ready: bool,
    /// Whether the content is lost: no node has it any more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// While the volume's node is down, the time at which the responding node detected that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unavailable_since_ms: Option<u64>,
    /// Set while the primary is damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<VolumeDamage>,
    /// Desired number of copies on other nodes.
    pub copies_wanted: u32,
    /// Whether a protection declaration or default has set `copies_wanted`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub managed_copies: bool,
    /// The count that a user has stated for this volume, if it is 0 or a declaration has raised it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stated_copies: Option<u32>,
    /// Sync interval of the copies, in milliseconds.
    pub every_ms: u64,
    /// Required of the nodes that store copies, such as `zone==home` or `labels.disk!=hdd`. At most 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<String>,
    /// Constraints that those nodes should meet if possible. At most 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preferences: Vec<String>,
    /// The configured maximum loss of a failover: `default`, `any` or a duration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_loss: Option<String>,
    /// The effective maximum loss. Absent if a failover may use a copy of any age.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_loss_ms: Option<u64>,
    /// When a new primary verifies the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<VolumeVerification>,
    /// Whether writers are slowed if a reachable copy would exceed the maximum loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub throttle: Option<bool>,
    /// The configured replication mode. Absent for `async`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<VolumeReplication>,
    /// The mode in effect, if the configured one waits for a restart of the machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub active_replication: Option<VolumeReplication>,
    /// The network round trip that synchronous replication adds to each flush, in microseconds. It is an estimate until the
    /// volume has copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flush_latency_us: Option<u64>,
    /// The limit of automatic growth.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grow_to_bytes: Option<u64>,
    /// Set if snapshots are taken regularly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_schedule: Option<SnapshotSchedule>,
    /// Whether a schedule has created this snapshot, and deletes it when it expires.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scheduled: bool,
    /// Set while a failover is blocked or in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<VolumeFailover>,
    /// The last eight failovers that may have discarded writes, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<VolumeLoss>,
    /// Existing copies.
    pub copies: Vec<VolumeCopy>,
    /// For a snapshot, the name of the source volume, or its id if it was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_of: Option<String>,
    /// For a member of a group snapshot, the names of all members, including this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshot_group: Vec<String>,
    /// Whether the backup schedule covers all volumes of the placement group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup_group: bool,
    /// Backup schedule and status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backups: Option<VolumeBackups>,
    /// The expected result of a deletion. Present only when a single volume is read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_delete: Option<DeletionForecast>,
    /// Increases with each move, failover and restore. A restore has succeeded if the volume becomes ready in the epoch
    /// that the restore request returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// Names of the machines that use it.
    pub machines: Vec<String>,
    /// Creation time.
    pub created_ms: u64,
    /// Revision, as in the ETag.
    pub revision: u64,
}

impl Volume {
    /// Explains a maximum loss that healthy copies cannot meet. A limit of zero requests manual failovers.
    pub fn max_loss_warning(&self) -> Option<String> {
        /// The time to detect a failed primary, plus its lease.
        const DETECTION_MS: u64 = 15_000;
        let needed_ms = self.every_ms.saturating_add(DETECTION_MS);
        let has_interval = self.copies_wanted > 0 && !self.wants_synchronous();
        let max_ms = self.max_loss_ms.filter(|max_ms| has_interval && (1..needed_ms).contains(max_ms))?;
        let [max, every, needed] = [max_ms, self.every_ms, needed_ms].map(model::MaxLoss::Millis);
        Some(format!(
            "warning: volume {} may not fail over automatically: its maximum loss is {max}, but a sync interval of \
             {every} needs at least {needed}",
            self.name
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_request_needs_only_a_name() {
        let request: CreateVolume = serde_json::from_str(r#"{"name":"data"}"#).unwrap();
        assert_eq!(request, CreateVolume::named("data"));
        assert!(
            matches!(request.into_model(), Ok((name, VolumeChange::Create { source: None, .. })) if name.as_str() == "data")
        );
        let scheduled: ScheduleBackups = serde_json::from_str("{}").unwrap();
        assert_eq!(serde_json::to_string(&scheduled).unwrap(), r#"{"every_ms":86400000,"keep":7}"#);
        let without_source = CreateVolume { snapshot: true, ..CreateVolume::named("before") };
        assert_eq!(without_source.into_model().unwrap_err().refusal.field.as_deref(), Some("of"));
    }

    #[test]
    fn conflicting_external_volume_fields_are_rejected() {
        let parse = |text: &str| serde_json::from_str::<CreateVolume>(text).unwrap().into_model();
        assert!(parse(r#"{"name":"media","host_path":"/srv/media","node":"nas"}"#).is_ok());
        assert!(parse(r#"{"name":"media","nfs":"nas:/media"}"#).is_ok());
        for (text, field) in [
            (r#"{"name":"media","host_path":"/srv/media"}"#, "node"),
            (r#"{"name":"media","node":"nas"}"#, "node"),
            (r#"{"name":"media","host_path":"srv","node":"nas"}"#, "host_path"),
            (r#"{"name":"media","host_path":"/srv","node":"nas","copies":1}"#, "copies"),
            (r#"{"name":"media","nfs":"nas:/media","of":"data"}"#, "of"),
            (r#"{"name":"media","nfs":"nas:/media","host_path":"/srv","node":"nas"}"#, "nfs"),
            (r#"{"name":"media","nfs":"nas"}"#, "nfs"),
        ] {
            assert_eq!(parse(text).unwrap_err().refusal.field.as_deref(), Some(field), "{text}");
        }
    }
}
