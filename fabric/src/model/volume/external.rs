//! External volumes, whose content is not managed by a node: host directories and NFS exports.

#![expect(missing_docs, reason = "rkyv's derive makes undocumented structs of an enum's variants")]

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv6Addr;

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::NodeId;
use crate::model::check::Invalid;
use crate::model::check::rule::invalid;
use crate::reason;

const PATH_BYTES_MAX: usize = 1_024;
const SERVER_BYTES_MAX: usize = 255;

/// The location of an external volume.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExternalSourceV1 {
    /// A directory on a node's host.
    HostPath {
        node: NodeId,
        /// Absolute path without symlinks.
        path: String,
    },
    /// On an NFS server: `SERVER:/PATH`.
    Nfs(String),
}
pub type ExternalSource = ExternalSourceV1;

/// Extension fields of a volume record.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct VolumeOptions {
    /// Set for external volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outside: Option<ExternalSource>,
    /// All snapshots that were taken at the same instant as this one, including itself.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub snapshot_group: Vec<crate::ids::VolumeId>,
    /// Volumes that shared a writing machine with this one. Recorded here because that machine has been deleted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub written_with: Vec<crate::ids::VolumeId>,
    /// Whether this volume's backup schedule covers all volumes of its placement group.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub backup_group: bool,
    /// Read it through [`super::VolumeRecord::backup_schedule`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_backup_paused: bool,
    /// The cluster's backup lineage, repeated here because workers do not receive the cluster's settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lineage: Option<String>,
    /// Required of the nodes that store copies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<String>,
    /// Constraints that those nodes should meet if possible.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub preferences: Vec<String>,
    /// The last damage report, which may belong to an earlier epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damage: Option<super::damage::VolumeDamage>,
    #[serde(skip_serializing_if = "super::MaxLoss::is_default")]
    pub max_loss: super::MaxLoss,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<Box<super::PendingFailover>>,
    /// The latest failovers that may have discarded writes, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<super::VolumeLoss>,
    #[serde(skip_serializing_if = "super::VolumeUses::is_default")]
    pub uses: super::VolumeUses,
    /// Epochs in which the volume was created empty for a machine that never ran, newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unstarted_epochs: Vec<u64>,
    /// Set if the volume has a counterpart at another site.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<VolumeSite>,
    /// Whether a new primary verifies all data before a machine starts, instead of in the background.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub verify_first: bool,
    /// Whether writers keep their speed even if a reachable copy then exceeds the maximum loss.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_throttle: bool,
    /// The limit of automatic growth.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grow_to_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_schedule: Option<Box<super::SnapshotSchedule>>,
    /// Set on a snapshot that a schedule has created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduled: Option<Box<super::ScheduledSnapshot>>,
    /// Whether a protection declaration or default has set the number of copies.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_managed_copies: bool,
    /// The number of copies that a user has stated, if it is 0 or a declaration has raised it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stated_copies: Option<u32>,
    /// The configured mode.
    #[serde(skip_serializing_if = "super::Replication::is_async")]
    pub replication: super::Replication,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sync: Option<Box<super::SyncState>>,
    /// Whether the volume is still asynchronous, although another one of its placement group is synchronous.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub trails_sync_peer: bool,
    /// Fields written by newer versions.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

/// A volume's relation to its counterpart at another site.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct VolumeSite {
    pub name: crate::model::Name,
    pub role: VolumeSiteRole,
    /// `None` until the volume's first new epoch at feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<VolumeLineage>,
    #[serde(default, skip_serializing_if = "super::StandbyOptions::is_default")]
    pub options: super::StandbyOptions,
}

impl VolumeSite {
    /// The lineage of a volume whose current epoch is `epoch`.
    pub fn lineage_at(&self, epoch: u64) -> VolumeLineage {
        self.lineage.unwrap_or(VolumeLineage { first_epoch: epoch, since_stamp_ms: 0 })
    }
}

/// The start of the history in which a volume has lost no write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct VolumeLineage {
    pub first_epoch: u64,
    /// A restored ledger reuses epoch numbers, so the time is needed too.
    pub since_stamp_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeSiteRole {
    /// An ordinary volume, whose content is also sent to the other site.
    Source,
    /// The content is a checkpoint from the other site, which may update it.
    Receiving,
    /// Neither site may change the content, because its owner is changing.
    Held,
}

impl super::VolumeRecord {
    /// The number of copies that a user has stated for this volume.
    pub fn stated_copies(&self) -> Option<u32> {
        match self.options.has_managed_copies || self.desired_copies == 0 {
            true => self.options.stated_copies,
            false => Some(self.desired_copies),
        }
    }
}

impl VolumeOptions {
    /// Whether the content belongs to another site. Its epochs are then unrelated to those in the volume's record.
    pub fn is_standby(&self) -> bool {
        self.site.as_ref().is_some_and(|site| site.role != VolumeSiteRole::Source)
    }
}

/// Splits `SERVER:/PATH` into the server and the path.
pub fn split_nfs_export(export: &str) -> Option<(&str, &str)> {
    let at = export.find(":/")?;
    Some((&export[..at], &export[at + 1..]))
}

/// Whether a path is absolute, without `.` and `..`.
fn is_normalized(path: &str) -> bool {
    let has_dots = path.split('/').any(|part| part == "." || part == "..");
    path.starts_with('/') && path.len() <= PATH_BYTES_MAX && !path.chars().any(char::is_control) && !has_dots
}

pub fn check_external_source(source: &ExternalSource) -> Result<(), Invalid> {
    match source {
        ExternalSource::HostPath { path, .. } if !is_normalized(path) => {
            Err(invalid("host_path", format!("{path:?}"), reason!(HostPathSyntax)))
        }
        ExternalSource::HostPath { .. } => Ok(()),
        ExternalSource::Nfs(export) => {
            let is_host = |text: &str| {
                let inner = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
                let is_name = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
                inner.map_or(is_name && !text.is_empty(), |inner| inner.parse::<Ipv6Addr>().is_ok())
            };
            let is_valid = |(server, path): (&str, &str)| {
                server.len() <= SERVER_BYTES_MAX && is_host(server) && is_normalized(path)
            };
            match split_nfs_export(export).is_some_and(is_valid) {
                true => Ok(()),
                false => Err(invalid("nfs", format!("{export:?}"), reason!(NfsExportSyntax))),
            }
        }
    }
}

/// The resolved source of a volume mount. Its text form replaces the volume name in the options passed to the runtime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MountSource {
    /// The block device of a volume stored on this node.
    Device(String),
    /// A folder of this host.
    Folder(String),
    /// An NFS export with the server's IP address: `10.0.0.7:/media`.
    Nfs(String),
}

impl MountSource {
    /// Returns `None` for a plain volume name.
    pub fn parse(source: &str) -> Option<Self> {
        let unescape = |text: &str| text.replace("%3A", ":").replace("%25", "%");
        match source.split_once('=') {
            _ if source.starts_with("/dev/") => Some(MountSource::Device(source.to_owned())),
            Some(("folder", path)) => Some(MountSource::Folder(unescape(path))),
            Some(("nfs", export)) => Some(MountSource::Nfs(unescape(export))),
            _ => None,
        }
    }
}

impl fmt::Display for MountSource {
    /// Percent-encodes colons, since they separate the parts of a mount.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let escaped = |text: &str| text.replace('%', "%25").replace(':', "%3A");
        match self {
            MountSource::Device(path) => f.write_str(path),
            MountSource::Folder(path) => write!(f, "folder={}", escaped(path)),
            MountSource::Nfs(export) => write!(f, "nfs={}", escaped(export)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::VolumeMount;

    #[test]
    fn external_sources_are_validated() {
        let folder = |path: &str| {
            check_external_source(&ExternalSource::HostPath { node: NodeId([1; 32]), path: path.to_owned() })
        };
        assert_eq!(folder("/srv/my media:1"), Ok(()));
        for bad in ["", "srv", "/srv/../etc", "/srv/.", "/srv\n", &format!("/{}", "x".repeat(1_024))] {
            assert_eq!(folder(bad).unwrap_err().field, "host_path", "{bad:?}");
        }
        let export = |text: &str| check_external_source(&ExternalSource::Nfs(text.to_owned()));
        for good in ["nas:/media", "10.0.0.7:/", "[fd00::1]:/a b", "nas.example.org:/x:/y"] {
            assert_eq!(export(good), Ok(()), "{good}");
        }
        for bad in ["nas", ":/media", "nas:media", "[nas]:/media", "n/as:/media", "nas:/a/../b", "fd00::1:/media"] {
            assert_eq!(export(bad).unwrap_err().field, "nfs", "{bad:?}");
        }
    }

    #[test]
    fn mount_source_with_colons_round_trips() {
        for from in [
            MountSource::Device("/dev/loop3".into()),
            MountSource::Folder("/srv/50%3A of: it".into()),
            MountSource::Nfs("[fd00::1]:/media".into()),
        ] {
            let mount = VolumeMount { source: from.to_string(), ..VolumeMount::parse("data:/srv:ro").unwrap() };
            let parsed = VolumeMount::parse(&mount.to_string()).unwrap();
            assert_eq!((MountSource::parse(&parsed.source), parsed.volume()), (Some(from), None));
        }
        assert_eq!([MountSource::parse("data"), MountSource::parse("/srv")], [None, None]);
    }

    #[test]
    fn default_options_are_omitted_from_json() {
        assert_eq!(serde_json::to_string(&VolumeOptions::default()).unwrap(), "{}");
        let source = ExternalSource::HostPath { node: NodeId([1; 32]), path: "/srv".into() };
        let options = VolumeOptions { outside: Some(source), ..VolumeOptions::default() };
        let text = serde_json::to_string(&options).unwrap();
        assert_eq!(serde_json::from_str::<VolumeOptions>(&text).unwrap(), options);
    }
}
