//! Volumes whose content no node keeps: a folder of a host, or an export of an NFS server.

#![expect(missing_docs, reason = "rkyv's derive makes undocumented structs of an enum's variants")]

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv6Addr;

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::NodeId;
use crate::model::check::Invalid;
use crate::model::check::rule::invalid;

/// Longest path of a folder or an export, in bytes.
const PATH_BYTES_MAX: usize = 1_024;
/// Longest name of a server, in bytes.
const SERVER_BYTES_MAX: usize = 255;

/// Where the content of such a volume is.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutsideV1 {
    /// In a folder of a node's host.
    HostPath {
        /// The node.
        node: NodeId,
        /// Absolute path on its host, without links.
        path: String,
    },
    /// On an NFS server: `SERVER:/PATH`.
    Nfs(String),
}
/// Current version of such a place.
pub type Outside = OutsideV1;

/// Fields that records of volumes have gained since their first format.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct VolumeOptions {
    /// Where the content is, if no node keeps it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outside: Option<Outside>,
    /// All snapshots that were taken at the same instant as this one, including itself.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub snapshot_group: Vec<crate::ids::VolumeId>,
    /// The other volumes to which a deleted machine wrote together with this one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub written_with: Vec<crate::ids::VolumeId>,
    /// The backup schedule covers all volumes of the placement group.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub backup_group: bool,
    /// The last damage report, which may belong to an earlier epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damage: Option<super::damage::VolumeDamage>,
    /// Fields of later versions of the program.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

/// Splits `SERVER:/PATH` into the server and the path.
pub fn server_of(export: &str) -> Option<(&str, &str)> {
    let at = export.find(":/")?;
    Some((&export[..at], &export[at + 1..]))
}

/// Whether a path is absolute, without `.` and `..`.
fn is_plain(path: &str) -> bool {
    let has_detour = path.split('/').any(|part| part == "." || part == "..");
    path.starts_with('/') && path.len() <= PATH_BYTES_MAX && !path.chars().any(char::is_control) && !has_detour
}

/// Checks the place of a volume that no node keeps.
///
/// # Errors
/// When a path or the name of the server is malformed.
pub fn check_outside(outside: &Outside) -> Result<(), Invalid> {
    match outside {
        Outside::HostPath { path, .. } if !is_plain(path) => {
            Err(invalid("host_path", format!("{path:?}"), "an absolute path without . and .., of at most 1024 bytes"))
        }
        Outside::HostPath { .. } => Ok(()),
        Outside::Nfs(export) => {
            let is_host = |text: &str| {
                let inner = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
                let is_name = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
                inner.map_or(is_name && !text.is_empty(), |inner| inner.parse::<Ipv6Addr>().is_ok())
            };
            let is_good =
                |(server, path): (&str, &str)| server.len() <= SERVER_BYTES_MAX && is_host(server) && is_plain(path);
            match server_of(export).is_some_and(is_good) {
                true => Ok(()),
                false => Err(invalid("nfs", format!("{export:?}"), "SERVER:/PATH, such as nas:/media")),
            }
        }
    }
}

/// What the runtime mounts as a volume. Its text takes the place of the volume's name in a machine's options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MountedFrom {
    /// The device of a volume that this node keeps.
    Device(String),
    /// A folder of this host.
    Folder(String),
    /// An export of an NFS server, which is given by its address: `10.0.0.7:/media`.
    Nfs(String),
}

impl MountedFrom {
    /// Parses the text of a source; none for the name of a volume.
    pub fn parse(source: &str) -> Option<Self> {
        let plain = |text: &str| text.replace("%3A", ":").replace("%25", "%");
        match source.split_once('=') {
            _ if source.starts_with("/dev/") => Some(MountedFrom::Device(source.to_owned())),
            Some(("folder", path)) => Some(MountedFrom::Folder(plain(path))),
            Some(("nfs", export)) => Some(MountedFrom::Nfs(plain(export))),
            _ => None,
        }
    }
}

impl fmt::Display for MountedFrom {
    /// Colons separate the parts of a mount, so others are written as in URLs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let escaped = |text: &str| text.replace('%', "%25").replace(':', "%3A");
        match self {
            MountedFrom::Device(path) => f.write_str(path),
            MountedFrom::Folder(path) => write!(f, "folder={}", escaped(path)),
            MountedFrom::Nfs(export) => write!(f, "nfs={}", escaped(export)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::VolumeMount;

    #[test]
    fn places_are_told_from_mistakes() {
        let folder = |path: &str| check_outside(&Outside::HostPath { node: NodeId([1; 32]), path: path.to_owned() });
        assert_eq!(folder("/srv/my media:1"), Ok(()));
        for bad in ["", "srv", "/srv/../etc", "/srv/.", "/srv\n", &format!("/{}", "x".repeat(1_024))] {
            assert_eq!(folder(bad).unwrap_err().field, "host_path", "{bad:?}");
        }
        let export = |text: &str| check_outside(&Outside::Nfs(text.to_owned()));
        for good in ["nas:/media", "10.0.0.7:/", "[fd00::1]:/a b", "nas.example.org:/x:/y"] {
            assert_eq!(export(good), Ok(()), "{good}");
        }
        for bad in ["nas", ":/media", "nas:media", "[nas]:/media", "n/as:/media", "nas:/a/../b", "fd00::1:/media"] {
            assert_eq!(export(bad).unwrap_err().field, "nfs", "{bad:?}");
        }
    }

    #[test]
    fn a_source_survives_the_colons_of_a_mount() {
        for from in [
            MountedFrom::Device("/dev/loop3".into()),
            MountedFrom::Folder("/srv/50%3A of: it".into()),
            MountedFrom::Nfs("[fd00::1]:/media".into()),
        ] {
            let mount = VolumeMount { source: from.to_string(), ..VolumeMount::parse("data:/srv:ro").unwrap() };
            let again = VolumeMount::parse(&mount.to_string()).unwrap();
            assert_eq!((MountedFrom::parse(&again.source), again.volume()), (Some(from), None));
        }
        assert_eq!([MountedFrom::parse("data"), MountedFrom::parse("/srv")], [None, None]);
    }

    #[test]
    fn an_option_at_its_default_leaves_itself_out() {
        assert_eq!(serde_json::to_string(&VolumeOptions::default()).unwrap(), "{}");
        let place = Outside::HostPath { node: NodeId([1; 32]), path: "/srv".into() };
        let options = VolumeOptions { outside: Some(place), ..VolumeOptions::default() };
        let text = serde_json::to_string(&options).unwrap();
        assert_eq!(serde_json::from_str::<VolumeOptions>(&text).unwrap(), options);
    }
}
