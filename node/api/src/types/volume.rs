//! Volumes and their snapshots.

use std::fmt;

use fabric::ids::NodeId;
use fabric::model::{self, BackupPlan, ExternalSource, Name, VOLUME_BYTES_DEFAULT, VOLUME_SYNC_INTERVAL_MS};
use serde::{Deserialize, Serialize};

use super::parse_name;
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

/// A volume to be made, or a snapshot or a clone of one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateVolume {
    /// Its name: 1 to 63 of a-z, 0-9 and -, unique within the tenant.
    pub name: String,
    /// Bytes of its file system; whole MiB are made of them. One that is made of another has the size of that.
    #[serde(default = "size_bytes")]
    pub size_bytes: u64,
    /// Copies on other nodes.
    #[serde(default)]
    pub copies: u32,
    /// Time between two rounds of copies, milliseconds.
    #[serde(default = "every_ms")]
    pub every_ms: u64,
    /// Name of the volume whose present content it gets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of: Option<String>,
    /// It is a snapshot of that one: nobody writes to it, and the other can be given its content back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
    /// Also snapshot the other volumes of the placement group at the same instant, as `NAME-VOLUME`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub group: bool,
    /// A directory of a node's host that is the volume: it has no size, copies or backups. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_path: Option<String>,
    /// Name or id of that node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// An export of an NFS server that is the volume: `SERVER:/PATH`. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nfs: Option<String>,
}

/// A change of a volume; what is absent stays.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateVolume {
    /// A larger size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Copies on other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    /// Time between two rounds of copies, milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
}

/// A volume is to have the content of one of its snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RestoreVolume {
    /// Name of the snapshot.
    pub snapshot: String,
    /// Restore all volumes of a group snapshot (true) or only this one (false). Required for group snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<bool>,
}

/// A request to repair a damaged volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RepairVolume {
    /// Keep the damaged content and overwrite the copies with it, instead of resuming from a copy.
    #[serde(default)]
    pub accept_damage: bool,
}

/// Damage to a volume's primary, and the effect of resuming from a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct VolumeDamage {
    /// A description of the damage.
    pub reason: String,
    /// Only some blocks are corrupt, so the damage can be accepted.
    pub mountable: bool,
    /// Other volumes of the placement group that would resume from their copies too.
    pub rolled_back: Vec<String>,
    /// Volumes of the group that have no copy and would keep their newer content.
    pub uncopied: Vec<String>,
}

/// A place for backups, with what it takes to write there. It does not take the key by which they are read.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(as = BackupPlace))]
pub struct BackupTarget {
    /// A directory of the volume's node, or `s3://BUCKET/PREFIX`.
    pub to: String,
    /// Address of the bucket's server, unless it is Amazon's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Region of the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Id of the access key for the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key: Option<String>,
    /// Its secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_key: Option<String>,
    /// The token of a key that is good for a while only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_token: Option<String>,
    /// The public key of who reads the backups: `age1...`.
    pub recipient: String,
    /// The secret of those who write them, 64 hexadecimal digits. It follows from the secret key, and not the other way round.
    pub write_key: String,
}

impl fmt::Debug for BackupTarget {
    /// Secrets never reach a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupPlace").field("to", &self.to).finish_non_exhaustive()
    }
}

/// A volume is to be backed up now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BackUpVolume {
    /// Back up all volumes of the placement group at one instant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub group: bool,
    /// Where to.
    pub place: BackupTarget,
    /// Keep the last so many backups of the volume there, and remove others; absent keeps all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<u32>,
    /// A program with its arguments that runs in the machine that writes to the volume, before the moment of the backup. If it fails, there
    /// is no backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<String>,
    /// The same after that moment, whatever has become of the backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
}

/// A volume is to be backed up again and again, by the node that has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ScheduleBackups {
    /// Back up all volumes of the placement group at one instant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub group: bool,
    /// Where to; absent ends it. The ledger keeps this encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<BackupTarget>,
    /// Time between two backups, milliseconds.
    #[serde(default = "day_ms")]
    pub every_ms: u64,
    /// Keep the last so many.
    #[serde(default = "week")]
    pub keep: u32,
    /// A program with its arguments that runs in the machine that writes to the volume, before the moment of each backup. If it fails, there
    /// is no backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<String>,
    /// The same after that moment, whatever has become of the backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
}

/// How a volume or the cluster is backed up, and how that went last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct VolumeBackups {
    /// Where to.
    pub to: String,
    /// Time between two backups, milliseconds.
    pub every_ms: u64,
    /// The last so many are kept.
    pub keep: u32,
    /// Moment of the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ms: Option<u64>,
    /// What is wrong with them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl From<BackupPlan> for VolumeBackups {
    fn from(plan: BackupPlan) -> Self {
        let BackupPlan { target: to, interval_ms: every_ms, keep, last_ms, problem, .. } = plan;
        VolumeBackups { to, every_ms, keep, last_ms, problem }
    }
}

/// A request to make, change or delete a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeChange {
    /// Make it.
    Create {
        /// Sizes and times, with their limits checked.
        new: CreateVolume,
        /// The volume that it is made of.
        source: Option<Name>,
    },
    /// Change it.
    Update(UpdateVolume),
    /// Give it a snapshot's content.
    Restore {
        /// The snapshot.
        from: Name,
        /// See [`RestoreVolume::group`].
        group: Option<bool>,
    },
    /// Repair damage.
    Repair(RepairVolume),
    /// Set or end the schedule of its backups.
    Schedule(ScheduleBackups),
    /// Delete it.
    Delete,
}

impl CreateVolume {
    /// An empty volume of the usual size, without copies.
    pub fn named(name: impl Into<String>) -> Self {
        let (size_bytes, every_ms) = (size_bytes(), every_ms());
        CreateVolume {
            name: name.into(),
            size_bytes,
            copies: 0,
            every_ms,
            of: None,
            snapshot: false,
            group: false,
            host_path: None,
            node: None,
            nfs: None,
        }
    }

    /// Whether its content is outside of what nodes keep.
    pub fn is_external(&self) -> bool {
        self.host_path.is_some() || self.nfs.is_some()
    }

    /// Checks the place of a volume that no node keeps.
    fn check_external(&self) -> Result<(), Failure> {
        let refuse = |field, value: &dyn ToString, rule: &str| Err(Failure::invalid(field, value.to_string(), rule));
        let external = match (&self.host_path, &self.nfs, &self.node) {
            (None, None, None) => return Ok(()),
            (None, None, Some(node)) => return refuse("node", node, "only together with host_path"),
            (Some(_), None, None) => return refuse("node", &"", "the name of the node that has the directory"),
            (Some(path), None, Some(_)) => ExternalSource::HostPath { node: NodeId::default(), path: path.clone() },
            (None, Some(export), None) => ExternalSource::Nfs(export.clone()),
            (_, Some(export), _) => return refuse("nfs", export, "only without host_path and node"),
        };
        if self.copies > 0 {
            return refuse("copies", &self.copies, "0 for a volume that no node keeps");
        }
        if let Some(of) = &self.of {
            return refuse("of", of, "only for volumes that nodes keep");
        }
        Ok(model::check_external_source(&external)?)
    }

    /// Its name and the change, with all limits checked.
    ///
    /// # Errors
    /// `invalid`, with the field.
    pub fn into_domain(self) -> Result<(Name, VolumeChange), Failure> {
        let new = CreateVolume { size_bytes: model::volume_size(self.size_bytes), ..self };
        model::check_volume(new.size_bytes, new.copies, new.every_ms)?;
        new.check_external()?;
        let source = new.of.as_deref().map(|source| parse_name("of", source)).transpose()?;
        if new.group && !new.snapshot {
            return Err(Failure::invalid("group", "true", "only together with snapshot"));
        }
        if new.snapshot && source.is_none() {
            return Err(Failure::invalid("of", "", "the volume that a snapshot is of"));
        }
        Ok((parse_name("name", &new.name)?, VolumeChange::Create { new, source }))
    }
}

/// Error code of a restore whose snapshot is still moving to the volume's node. Repeat the request.
pub const SNAPSHOT_IN_TRANSIT: &str = "snapshot-in-transit";

/// The expected result of deleting a volume now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DeletionForecast {
    /// A reachable node would retain the content.
    pub restorable: bool,
    /// An explanation to show before the deletion.
    pub message: String,
}

/// A copy of a volume on another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct VolumeCopy {
    /// Name of the node.
    pub node: String,
    /// The moment that it is complete for; absent before the first, and when nobody tells.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of_ms: Option<u64>,
    /// Bytes that it may lack of the next moment.
    #[serde(default)]
    pub behind_bytes: u64,
    /// For how long writers stood still in its last round, microseconds.
    #[serde(default)]
    pub pause_us: u64,
    /// A machine can go on with it when the volume's node dies.
    pub complete: bool,
    /// Why it does not follow what is written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Volume {
    /// Its tenant.
    pub tenant: String,
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: String,
    /// Bytes of its file system; 0 for a directory of a host and for an NFS export.
    pub size_bytes: u64,
    /// The directory of its node's host that is the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_path: Option<String>,
    /// The NFS export that is the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nfs: Option<String>,
    /// Bytes that its file system has as long as it has not grown to that size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub present_bytes: Option<u64>,
    /// What is not as it should be: errors in its file system, fewer or older copies than wished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Bytes that it takes on its node's disk; absent when that does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// Name of the node that has its content; absent before a machine has used it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Its content is there, and not still to come.
    pub ready: bool,
    /// It had a content, and no node of the cluster has it any more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// Set while the primary is damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<VolumeDamage>,
    /// Copies on other nodes, as asked.
    pub copies_wanted: u32,
    /// Time between two rounds of copies, milliseconds.
    pub every_ms: u64,
    /// The copies that there are.
    pub copies: Vec<VolumeCopy>,
    /// Name of the volume that it is a snapshot of; its id when that is gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_of: Option<String>,
    /// Names of all snapshots of its group snapshot, including itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshot_group: Vec<String>,
    /// Its backup schedule covers all volumes of its placement group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup_group: bool,
    /// How it is backed up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backups: Option<VolumeBackups>,
    /// The expected result of a deletion. Present only when a single volume is read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_delete: Option<DeletionForecast>,
    /// Increases with each move, failover and restore. A restore succeeded if the volume becomes ready in the same epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// Names of the machines that use it.
    pub machines: Vec<String>,
    /// When it was made.
    pub created_ms: u64,
    /// Its revision, as in the ETag.
    pub revision: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_request_needs_only_a_name() {
        let request: CreateVolume = serde_json::from_str(r#"{"name":"data"}"#).unwrap();
        assert_eq!(request, CreateVolume::named("data"));
        assert!(
            matches!(request.into_domain(), Ok((name, VolumeChange::Create { source: None, .. })) if name.as_str() == "data")
        );
        let scheduled: ScheduleBackups = serde_json::from_str("{}").unwrap();
        assert_eq!(
            scheduled,
            ScheduleBackups { place: None, every_ms: 86_400_000, keep: 7, before: vec![], after: vec![], group: false }
        );
        let without_source = CreateVolume { snapshot: true, ..CreateVolume::named("before") };
        assert_eq!(without_source.into_domain().unwrap_err().refusal.field.as_deref(), Some("of"));
    }

    #[test]
    fn conflicting_external_volume_fields_are_rejected() {
        let parse = |text: &str| serde_json::from_str::<CreateVolume>(text).unwrap().into_domain();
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
