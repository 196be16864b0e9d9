//! Volumes: file systems that exist independently of the machines that use them.
//!
//! One node, the primary, holds a volume's authoritative content and syncs it to copies on other nodes. A new epoch
//! starts whenever the primary changes or the whole content is replaced.

mod backup_schedule;
mod copy_set;
mod damage;
mod external;
mod failover;
mod per_replica;
mod replication;
mod settings;
mod snapshots;
mod standby;

use std::collections::BTreeSet;
use std::time::Duration;

use rkyv::with::Skip;
use rkyv::{Archive, Deserialize, Serialize};

use super::check::Invalid;
use super::check::rule::{check_list, invalid};
use super::{InlineFile, MachineOptions, Name, TmpfsMount};
use crate::human;
use crate::ids::{NodeId, VolumeId};
use crate::reason;
use crate::reason::Reason;
use crate::records;

pub use backup_schedule::*;
pub use copy_set::*;
pub use damage::*;
pub use external::*;
pub use failover::*;
pub use replication::*;
pub use settings::*;
pub use snapshots::*;
pub use standby::*;

/// Size of a volume created implicitly by a machine spec.
pub const VOLUME_BYTES_DEFAULT: u64 = 10 << 30;
const VOLUME_BYTES_RANGE: std::ops::RangeInclusive<u64> = (16 << 20)..=(15 << 40);
/// Sizes are multiples of this.
const VOLUME_SIZE_STEP_BYTES: u64 = 1 << 20;
/// Maximum copies of a volume on other nodes.
pub const VOLUME_COPIES_MAX: u32 = 4;
/// Default interval between syncs to the copies.
pub const VOLUME_SYNC_INTERVAL_MS: u64 = 10_000;
/// Maximum machines per placement group. A placement group is a set of machines that must run on one node because they
/// share volumes, directly or transitively.
pub const GROUP_MACHINES_MAX: usize = 64;
const SYNC_INTERVAL_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=86_400_000;

/// The initial content of a volume epoch.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum EpochOriginV1 {
    /// No content: the volume is new.
    Empty,
    /// Continues from the given earlier epoch, using its final content or its last synced checkpoint.
    Epoch(u64),
    /// Cloned from another volume on the same node, as that volume is when the clone is made.
    Volume(VolumeId),
}
pub type EpochOrigin = EpochOriginV1;

/// The node that holds a volume's authoritative content.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumePrimaryV1 {
    pub node: NodeId,
    /// Incremented when the node changes or the whole content is replaced.
    pub epoch: u64,
    /// The content with which the epoch begins.
    pub origin: EpochOrigin,
    /// The previous primary, which keeps its content until `settled`.
    pub previous_node: Option<NodeId>,
    /// Whether the primary has the complete content of this epoch. It may then have modified the content, so data from
    /// earlier epochs on other nodes is obsolete.
    pub settled: bool,
    /// Whether the primary has reported that the content is missing from its disk. The volume then fails over to a
    /// copy, if there is one.
    pub lost: bool,
    /// When the epoch began, Unix milliseconds.
    pub since_ms: u64,
}
pub type VolumePrimary = VolumePrimaryV1;

/// A complete copy of a volume.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeCopyV1 {
    pub node: NodeId,
    /// The epoch of the copied content.
    pub epoch: u64,
}
pub type VolumeCopy = VolumeCopyV1;

/// Allowed interval between scheduled backups, in milliseconds.
pub const BACKUP_INTERVAL_RANGE: std::ops::RangeInclusive<u64> = 60_000..=31_622_400_000;
/// Maximum backups retained per volume.
pub const BACKUPS_RETAINED_MAX: u32 = 1_000;
/// Maximum length of a backup target.
pub const BACKUP_TARGET_BYTES_MAX: usize = 1_024;
/// Maximum size of a backup plan's encrypted credentials.
const SEALED_BYTES_MAX: usize = 16 << 10;

/// Scheduled backups of a volume or of the cluster itself, with the result of the last one.
#[derive(
    Archive, Serialize, Deserialize, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize, derive_more::Debug,
)]
#[debug("BackupPlan({:?}, last: {:?}, problem: {:?})", self.target, self.last_ms, self.problem)]
pub struct BackupPlanV1 {
    /// A directory or `s3://BUCKET/PREFIX`.
    #[serde(rename = "to")]
    pub target: String,
    /// Time between two backups, milliseconds.
    #[serde(rename = "every_ms")]
    pub interval_ms: u64,
    /// How many of the most recent backups to keep.
    pub keep: u32,
    /// The target, its credentials and the write key, encrypted so that only holders of the CA key can read them.
    pub sealed: Vec<u8>,
    /// Time of the last backup, Unix milliseconds.
    pub last_ms: Option<u64>,
    /// Time of the last attempt, Unix milliseconds; 0 for never.
    #[serde(rename = "tried_ms")]
    pub last_attempt_ms: u64,
    /// Why the last backup failed, or is incomplete.
    pub problem: Option<String>,
}
pub type BackupPlan = BackupPlanV1;

impl BackupPlanV1 {
    /// A schedule that has never run.
    pub fn new(target: String, interval_ms: u64, keep: u32, sealed: Vec<u8>) -> Self {
        BackupPlanV1 { target, interval_ms, keep, sealed, last_ms: None, last_attempt_ms: 0, problem: None }
    }
}

/// A volume's record in the ledger. The sync lag of its copies is reported by nodes and not stored here.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct VolumeRecordV1 {
    pub id: VolumeId,
    pub tenant: Name,
    /// Unique within the tenant.
    pub name: Name,
    /// File system size.
    pub size_bytes: u64,
    /// Desired number of copies on other nodes.
    pub desired_copies: u32,
    /// Interval between syncs to the copies.
    pub interval_ms: u64,
    /// If this volume is a snapshot, the volume that it was taken from. Snapshots are read-only.
    pub snapshot_of: Option<VolumeId>,
    /// `None` until a machine first uses the volume.
    pub primary: Option<VolumePrimary>,
    /// Complete copies that are kept up to date. For a synchronous volume, those that may be promoted.
    pub copies: Vec<VolumeCopy>,
    /// May be paused: see [`VolumeRecordV1::backup_schedule`].
    pub backup: Option<Box<BackupPlanV1>>,
    /// Whether the volume is marked for deletion, which frees its name. The record is removed once no node holds any of
    /// its data.
    pub deleted: bool,
    /// Creation time, Unix milliseconds.
    pub created_ms: u64,
    /// Ledger index of the last change.
    pub revision: u64,
    /// Extension fields.
    #[rkyv(with = Skip)]
    pub options: VolumeOptions,
}
pub type VolumeRecord = VolumeRecordV1;

records!(VolumeRecordV1 = (28, 1));

crate::extensible!(VolumeRecordV1, options: VolumeOptions);

impl VolumeRecordV1 {
    /// The damage report for the current epoch, if any.
    pub fn damage(&self) -> Option<&VolumeDamage> {
        self.options.damage.as_ref().filter(|damage| self.primary.is_some_and(|primary| primary.epoch == damage.epoch))
    }

    /// Like [`VolumeRecordV1::damage`], but also returns a report if the primary has lost the content.
    pub fn damage_or_loss(&self) -> Option<VolumeDamage> {
        self.damage().cloned().or_else(|| {
            let epoch = self.primary.filter(|primary| primary.lost)?.epoch;
            let reason = "data of the placement group is missing or damaged".to_owned();
            Some(VolumeDamage { epoch, reason, is_mountable: false, repair: None })
        })
    }

    /// The repair in progress.
    pub fn repair(&self) -> Option<VolumeRepair> {
        self.damage()?.repair
    }

    /// Creates the record of an empty volume. The ledger assigns the revision.
    pub fn new(
        (id, tenant, name): (VolumeId, Name, Name),
        size_bytes: u64,
        (copies_wanted, interval_ms): (u32, u64),
        created_ms: u64,
    ) -> Self {
        VolumeRecordV1 {
            id,
            tenant,
            name,
            size_bytes,
            desired_copies: copies_wanted,
            interval_ms,
            snapshot_of: None,
            primary: None,
            copies: Vec::new(),
            backup: None,
            deleted: false,
            created_ms,
            revision: 0,
            options: VolumeOptions::default(),
        }
    }
}

/// A volume mount, in one of these forms:
///
/// - `data:/var/lib/data`, optionally followed by `:ro`.
/// - `data:/` makes the volume the machine's root disk, which holds everything not written to other volumes.
/// - `data-#:/data` gives each replica of a service its own volume.
///
/// Before a mount is passed to the runtime, the volume name is replaced by its resolved [`MountSource`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeMount {
    /// The volume name, or the resolved mount source for the runtime.
    pub source: String,
    /// Absolute mount point in the machine.
    pub path: String,
    pub read_only: bool,
    /// The directory within the volume to mount, written as the suffix `:subpath=a/b`. Empty mounts the whole volume.
    pub subpath: String,
}

/// Separates the subpath from the rest of a mount.
const SUBPATH_SEPARATOR: &str = ":subpath=";

/// Whether a path is relative and normalized.
fn is_subpath(path: &str) -> bool {
    !path.contains(char::is_control) && path.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

impl VolumeMount {
    /// Whether this volume stores the machine's writable inline files.
    pub fn is_file_store(&self) -> bool {
        !self.read_only && self.path == InlineFile::STORE_PATH
    }

    pub fn parse(text: &str) -> Option<Self> {
        let (text, subpath) = match text.split_once(SUBPATH_SEPARATOR) {
            Some((_, subpath)) if !is_subpath(subpath) => return None,
            split => split.unwrap_or((text, "")),
        };
        let parts: Vec<&str> = text.split(':').collect();
        let (source, path, read_only) = match parts[..] {
            [source, path] | [source, path, "rw"] => (source, path, false),
            [source, path, "ro"] => (source, path, true),
            _ => return None,
        };
        let is_source = source.parse::<Name>().is_ok()
            || per_replica::is_per_replica(source)
            || MountSource::parse(source).is_some();
        // Reuse the tmpfs parser to validate the path, since all mount types accept the same paths.
        let is_path = TmpfsMount::parse(path).is_some() || (path == "/" && !read_only);
        let is_valid = is_source && is_path && (path != "/" || subpath.is_empty());
        is_valid.then(|| VolumeMount { source: source.into(), path: path.into(), read_only, subpath: subpath.into() })
    }

    /// Whether the volume is mounted as the machine's root disk.
    pub fn is_root_disk(&self) -> bool {
        self.path == "/"
    }

    /// The volume name; `None` for resolved sources and per-replica volumes.
    pub fn volume(&self) -> Option<Name> {
        self.source.parse().ok()
    }
}

impl std::fmt::Display for VolumeMount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}{}", self.source, self.path, if self.read_only { ":ro" } else { "" })?;
        if self.subpath.is_empty() { Ok(()) } else { write!(f, "{SUBPATH_SEPARATOR}{}", self.subpath) }
    }
}

impl MachineOptions {
    /// The volumes that the machine uses.
    pub fn mounts(&self) -> impl Iterator<Item = VolumeMount> + '_ {
        self.volumes.iter().filter_map(|text| VolumeMount::parse(text))
    }

    /// Whether the machine mounts a directory inside a volume.
    pub fn has_subpaths(&self) -> bool {
        self.mounts().any(|mount| !mount.subpath.is_empty())
    }

    /// The volume that is mounted as the machine's root disk, if any.
    pub fn root_disk(&self) -> Option<VolumeMount> {
        self.mounts().find(VolumeMount::is_root_disk)
    }

    /// Whether the machine writes to this volume, or to any volume if none is given.
    pub fn writes_to(&self, volume: Option<&Name>) -> bool {
        let is_match = |mount: &VolumeMount| volume.is_none_or(|volume| mount.source == volume.as_str());
        self.mounts().any(|mount| !mount.read_only && is_match(&mount))
    }

    /// Checks the volumes that the machine uses.
    ///
    /// # Errors
    /// When one does not have the form `NAME:/PATH[:ro]`, or two have the same path.
    pub(super) fn check_volumes(&self) -> Result<(), Invalid> {
        let names_volume = |text: &str| {
            VolumeMount::parse(text).is_some_and(|mount| mount.volume().is_some() || mount.is_per_replica())
        };
        check_list("volumes", &self.volumes, "NAME:/PATH[:ro]", names_volume)?;
        let paths: BTreeSet<String> = self.mounts().map(|mount| mount.path).collect();
        if paths.len() < self.volumes.len() {
            return Err(invalid("volumes", self.volumes.join(", "), reason!(UniqueMountPath)));
        }
        Ok(())
    }
}

/// Rounds a requested size up to a whole MiB.
pub fn round_volume_size(bytes: u64) -> u64 {
    bytes.div_ceil(VOLUME_SIZE_STEP_BYTES).saturating_mul(VOLUME_SIZE_STEP_BYTES)
}

/// Validates a volume's size, number of copies and sync interval.
pub fn check_volume(size_bytes: u64, copies: u32, interval_ms: u64) -> Result<(), Invalid> {
    let invalid = |field, value: String, rule: Reason| Err(Invalid { field, value, rule });
    if !VOLUME_BYTES_RANGE.contains(&size_bytes) || !size_bytes.is_multiple_of(VOLUME_SIZE_STEP_BYTES) {
        return invalid("size", human::bytes(size_bytes), reason!(VolumeSizeRange));
    }
    if copies > VOLUME_COPIES_MAX {
        return invalid("copies", copies.to_string(), reason!(CopiesRange));
    }
    if !SYNC_INTERVAL_RANGE_MS.contains(&interval_ms) {
        return invalid("every", format!("{interval_ms} ms"), reason!(IntervalRange));
    }
    Ok(())
}

/// Checks a plan for scheduled backups.
pub fn check_backup(plan: &BackupPlan) -> Result<(), Invalid> {
    let invalid = |field, value: String, rule: Reason| Err(Invalid { field, value, rule });
    if plan.target.is_empty() || plan.target.len() > BACKUP_TARGET_BYTES_MAX || plan.sealed.len() > SEALED_BYTES_MAX {
        return invalid("to", human::bytes(plan.target.len() as u64), reason!(BackupTargetLength));
    }
    if !BACKUP_INTERVAL_RANGE.contains(&plan.interval_ms) {
        return invalid("every", format!("{} ms", plan.interval_ms), reason!(BackupIntervalRange));
    }
    if !(1..=BACKUPS_RETAINED_MAX).contains(&plan.keep) {
        return invalid("keep", plan.keep.to_string(), "1 to 1000".into());
    }
    Ok(())
}

/// Limits for the grace period before an overdue backup is reported. Within them, the grace period is a quarter of the
/// backup interval.
const BACKUP_GRACE_MS: std::ops::RangeInclusive<u64> = 900_000..=43_200_000;

/// Returns a user-facing warning if the schedule is paused, its last backup failed or the next one is late.
pub fn backup_warning(schedule: BackupSchedule<'_>, now_ms: u64) -> Option<String> {
    let plan = schedule.plan;
    let last = plan.last_ms.map_or("none".to_owned(), |last| human::age(now_ms, last));
    if let Some(problem) = schedule.problem() {
        return Some(format!("backups to {}: {problem} (last backup: {last})", plan.target));
    }
    let grace_ms = (plan.interval_ms / 4).clamp(*BACKUP_GRACE_MS.start(), *BACKUP_GRACE_MS.end());
    let late_ms = plan.last_ms?.saturating_add(plan.interval_ms).saturating_add(grace_ms);
    let every = human::duration(Duration::from_millis(plan.interval_ms));
    (now_ms > late_ms)
        .then(|| format!("backups to {} are late (last backup: {last}, expected every {every})", plan.target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_or_late_backups_produce_a_warning() {
        const HOUR_MS: u64 = 3_600_000;
        let warning = |plan: &BackupPlan, now_ms| backup_warning(BackupSchedule::from_plan(plan), now_ms);
        let plan = BackupPlan {
            target: "s3://b".into(),
            interval_ms: 24 * HOUR_MS,
            keep: 7,
            sealed: vec![],
            last_ms: Some(HOUR_MS),
            last_attempt_ms: HOUR_MS,
            problem: None,
        };
        assert_eq!(warning(&plan, 31 * HOUR_MS), None, "it may take its time");
        let late = warning(&plan, 32 * HOUR_MS).unwrap();
        assert_eq!(late, "backups to s3://b are late (last backup: 1d ago, expected every 1d 0h)");
        let paused = backup_warning(BackupSchedule { plan: &plan, is_paused: true }, 3 * HOUR_MS).unwrap();
        assert!(paused.starts_with("backups to s3://b: paused since"), "{paused}");
        let failed = BackupPlan { problem: Some("it is full".into()), ..plan.clone() };
        assert_eq!(warning(&failed, 3 * HOUR_MS).unwrap(), "backups to s3://b: it is full (last backup: 2h ago)");
        assert!(warning(&BackupPlan { last_ms: None, ..failed }, 0).unwrap().ends_with("(last backup: none)"));
        let never = BackupPlan { last_ms: None, ..plan };
        assert_eq!(warning(&never, 99 * HOUR_MS), None, "its volume may not be in use yet");
    }

    #[test]
    fn parses_docker_volume_syntax() {
        let mount = VolumeMount::parse("data:/var/lib/data:ro").unwrap();
        assert_eq!(
            (mount.volume().unwrap().as_str(), mount.path.as_str(), mount.read_only),
            ("data", "/var/lib/data", true)
        );
        assert_eq!(mount.to_string(), "data:/var/lib/data:ro");
        assert_eq!(VolumeMount::parse("data:/srv:rw"), VolumeMount::parse("data:/srv"));
        assert_eq!(VolumeMount::parse("/dev/loop3:/srv").unwrap().volume(), None);
        assert!(VolumeMount::parse("data:/").unwrap().is_root_disk());
        for bad in
            ["data", "data:srv", "data:/:ro", "data:/a/../b", "/srv:/srv", "Data:/srv", "data:/srv:z", "a:/b:ro:c"]
        {
            assert_eq!(VolumeMount::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn only_writable_mounts_count_as_writers() {
        let with_volumes = |texts: &[&str]| MachineOptions {
            volumes: texts.iter().map(|text| (*text).to_owned()).collect(),
            ..MachineOptions::default()
        };
        let (a, b): (Name, Name) = ("a".parse().unwrap(), "b".parse().unwrap());
        let both = with_volumes(&["a:/a:ro", "b:/b"]);
        assert!(both.writes_to(None) && both.writes_to(Some(&b)) && !both.writes_to(Some(&a)));
        assert!(!with_volumes(&["a:/a:ro"]).writes_to(None) && !with_volumes(&[]).writes_to(None));
    }

    #[test]
    fn sizes_copies_and_times_have_limits() {
        let size = round_volume_size(1_000_000_000);
        assert_eq!(size, 954 << 20);
        assert_eq!(check_volume(size, 2, 10_000), Ok(()));
        for (size, copies, every, field) in [
            (1 << 20, 0, 10_000, "size"),
            (size + 1, 0, 10_000, "size"),
            (size, 5, 10_000, "copies"),
            (size, 1, 10, "every"),
        ] {
            assert_eq!(check_volume(size, copies, every).unwrap_err().field, field);
        }
    }

    #[test]
    fn backup_plan_is_validated_and_debug_hides_secrets() {
        let plan = BackupPlan::new("/mnt/backup".into(), 86_400_000, 7, vec![211; 9]);
        assert_eq!(check_backup(&plan), Ok(()));
        assert!(!format!("{plan:?}").contains("211"));
        let field = |plan: BackupPlan| check_backup(&plan).unwrap_err().field;
        assert_eq!(field(BackupPlan { target: String::new(), ..plan.clone() }), "to");
        assert_eq!(field(BackupPlan { interval_ms: 1_000, ..plan.clone() }), "every");
        assert_eq!(field(BackupPlan { keep: 0, ..plan }), "keep");
    }
}
