//! Records of a node about itself: its cluster, and how far `init` or `join` has come.
//!
//! The file `cluster` is the commit point of `init` and `join`: everything else is written before it, so that a crash at
//! any step leaves either nothing that counts, or a member. Its key, certificate and trust have files of their own.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use fabric::extension::{self, Extensible};
use fabric::ids::{ClusterId, NodeId};
use fabric::model::{Labels, Name, Role};
use fabric::records;
use fabric::seams::Disk;
use fabric::wire::{self, WireError};
use rkyv::with::Skip;
use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;

use crate::admin::AdminTls;
use crate::config::LogFormat;
use crate::ingress::IngressPorts;

/// Name of the file in the data directory.
pub const FILE: &str = "cluster";
/// The file of [`HostNote`].
pub const HOST_FILE: &str = "host";
/// Peers remembered for the next start.
pub const PEERS_MAX: usize = 64;

/// Options that the operator has set by flag or file, at the last start or before. They serve the next start, and
/// clients that look for the socket. None means the default.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedOptionsV1 {
    /// UDP address for peers.
    pub listen: Option<SocketAddr>,
    /// TCP address of the admin port.
    pub admin_listen: Option<SocketAddr>,
    /// Absolute path of the admin port's socket.
    pub admin_socket: Option<String>,
    /// Further names that the Host header may have.
    pub admin_names: Option<Vec<String>>,
    /// How the log is written.
    pub log_format: Option<LogFormat>,
    /// Options added since the first format.
    #[rkyv(with = Skip)]
    pub extension: SavedOptionsExtension,
}
/// Current version of these options.
pub type SavedOptions = SavedOptionsV1;

/// Options added since the first format of [`ToldV1`]: see [`fabric::extension`].
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct SavedOptionsExtension {
    /// Absence that the node announces before a reboot of its host, milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reboot_absence_ms: Option<u64>,
    /// Thousandths of each core of the host that are offered to machines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub core_millis: Option<u32>,
    /// Bytes of memory that are not for machines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_memory: Option<u64>,
    /// Ports at which it accepts HTTP and HTTPS for machines.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "front_door")]
    pub ingress: Option<IngressPorts>,
    /// Certificate of its admin port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin_tls: Option<AdminTls>,
    /// The directory of the ACME server that it orders certificates from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_directory: Option<String>,
    /// Mail address for that server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_contact: Option<String>,
    /// Proxies before its front door that it trusts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trusted_proxies: Option<Vec<String>>,
    /// Fields of later versions of the program.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

/// A node's own description, as of its last start.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ClusterFileV1 {
    /// The cluster.
    pub cluster: ClusterId,
    /// This node's name, as admitted.
    pub name: Name,
    /// Its role, as admitted.
    pub role: Role,
    /// Failure domain.
    pub zone: String,
    /// Operator's labels.
    pub labels: Labels,
    /// `ip:port` at which peers reach it.
    pub advertise: String,
    /// The framed first command of a cluster whose `init` has not been committed yet.
    pub bootstrap: Option<Vec<u8>>,
    /// Its ledger has been created, and must exist from now on.
    pub has_ledger: bool,
    /// Peers seen last, for the next start.
    pub peers: Vec<(NodeId, String)>,
    /// The options of earlier starts.
    pub saved: SavedOptionsV1,
    /// Its membership is over: it has left, or its peers have said that it was removed. Its key is of no more use.
    pub removed: bool,
}
/// Current version of the file.
pub type ClusterFile = ClusterFileV1;

/// A node's record of its host. It has a file of its own, so that an earlier version of the program can still read
/// [`ClusterFileV1`] after a downgrade.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HostRecordV1 {
    /// Where the directory was at its last start, as by [`Disk::place`]: a copy is somewhere else.
    pub location: String,
    /// The address that the operator has named for this node; none while the node works it out.
    pub advertise: Option<SocketAddr>,
}
/// Current version of the note.
pub type HostRecord = HostRecordV1;

records!(ClusterFileV1 = (360, 1), HostRecordV1 = (390, 1));

impl Extensible for ClusterFileV1 {
    type Extension = SavedOptionsExtension;
    fn extension(&self) -> Option<&SavedOptionsExtension> {
        Some(&self.saved.extension)
    }
    fn extension_mut(&mut self) -> Option<&mut SavedOptionsExtension> {
        Some(&mut self.saved.extension)
    }
}

/// Why the data directory cannot be used.
#[derive(Debug, Error)]
pub enum DirError {
    /// The disk failed.
    #[error("cannot {what} {file} in the data directory")]
    Disk {
        /// Read or write.
        what: &'static str,
        /// The file.
        file: &'static str,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// A later program wrote it.
    #[error("the data directory was written by a newer smartnode: upgrade this program, or use another --data-dir")]
    Newer(#[source] WireError),
    /// Bits have changed.
    #[error("{file} in the data directory is damaged")]
    Damaged {
        /// The file.
        file: &'static str,
        /// The damage.
        #[source]
        source: WireError,
    },
}

impl ClusterFileV1 {
    /// Reads the file; none when this directory belongs to no cluster.
    ///
    /// # Errors
    /// See [`DirError`].
    pub fn load(disk: &dyn Disk) -> Result<Option<Self>, DirError> {
        let content = disk.read(FILE).map_err(|source| DirError::Disk { what: "read", file: FILE, source })?;
        content.map(|frame| extension::decode::<Self>(&frame).map_err(newer_or_damaged)).transpose()
    }

    /// Replaces the file.
    ///
    /// # Errors
    /// When the disk fails; the old content is still there then.
    pub fn save(&self, disk: &dyn Disk) -> Result<(), DirError> {
        let frame = extension::encode(self);
        disk.write(FILE, &frame).map_err(|source| DirError::Disk { what: "write", file: FILE, source })
    }
}

impl HostRecordV1 {
    /// Reads the note. None when there is none, or when it cannot be read: the node then asks its peers, as after a copy.
    pub fn load(disk: &dyn Disk) -> Option<Self> {
        let read = disk.read(HOST_FILE).map_err(|error| error.to_string());
        let record = read.and_then(|frame| {
            let record = frame.map(|frame| wire::decode::<Self>(&frame)).transpose();
            record.map_err(|error| error.to_string())
        });
        record.unwrap_or_else(|reason| {
            tracing::warn!(reason, "the file {HOST_FILE} cannot be read, and is written anew");
            None
        })
    }

    /// Replaces the note.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn save(&self, disk: &dyn Disk) -> Result<(), DirError> {
        let written = disk.write(HOST_FILE, &wire::encode(self));
        written.map_err(|source| DirError::Disk { what: "write", file: HOST_FILE, source })
    }
}

fn newer_or_damaged(source: WireError) -> DirError {
    match source {
        WireError::Protocol(_) => DirError::Newer(source),
        WireError::Type { found_type, found_version, want_type, want_version }
            if found_type == want_type && found_version > want_version =>
        {
            DirError::Newer(source)
        }
        source => DirError::Damaged { file: FILE, source },
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use fabric::seams::real::Directory;

    pub(crate) fn file() -> ClusterFile {
        ClusterFile {
            cluster: ClusterId([1; 16]),
            name: "n1".parse().unwrap(),
            role: Role::Voter,
            zone: "z".into(),
            labels: Labels::new(),
            advertise: "127.0.0.1:7420".into(),
            bootstrap: Some(vec![1, 2]),
            has_ledger: false,
            peers: vec![(NodeId([2; 32]), "127.0.0.1:7430".into())],
            saved: SavedOptions { admin_listen: Some(([127, 0, 0, 1], 7431).into()), ..SavedOptions::default() },
            removed: true,
        }
    }

    #[test]
    fn round_trips_and_distinguishes_damage_from_newer_version() {
        let temporary = tempfile::tempdir().unwrap();
        let disk = Directory::open(temporary.path()).unwrap();
        assert_eq!(ClusterFile::load(&disk).unwrap(), None);
        file().save(&disk).unwrap();
        assert_eq!(ClusterFile::load(&disk).unwrap(), Some(file()));
        let newer = SavedOptionsExtension { reboot_absence_ms: Some(1), ..SavedOptionsExtension::default() };
        let saved = ClusterFile { saved: SavedOptions { extension: newer, ..file().saved }, ..file() };
        saved.save(&disk).unwrap();
        assert_eq!(ClusterFile::load(&disk).unwrap(), Some(saved));

        let mut frame = wire::encode(&file());
        frame[60] ^= 1;
        disk.write(FILE, &frame).unwrap();
        assert!(matches!(ClusterFile::load(&disk), Err(DirError::Damaged { .. })));

        let mut newer = wire::encode(&file());
        newer[4] = 2;
        let covered = [&newer[..16], &newer[wire::HEADER_BYTES..]].concat();
        newer[16..wire::HEADER_BYTES].copy_from_slice(&fabric::ids::Digest::of(&covered).0);
        disk.write(FILE, &newer).unwrap();
        assert!(matches!(ClusterFile::load(&disk), Err(DirError::Newer(_))));
    }

    #[test]
    fn damaged_host_record_loads_as_none() {
        let temporary = tempfile::tempdir().unwrap();
        let disk = Directory::open(temporary.path()).unwrap();
        assert_eq!(HostRecord::load(&disk), None);
        let record = HostRecord { location: "here".into(), advertise: Some(([10, 0, 0, 1], 7420).into()) };
        record.save(&disk).unwrap();
        assert_eq!(HostRecord::load(&disk), Some(record));
        disk.write(HOST_FILE, b"here").unwrap();
        assert_eq!(HostRecord::load(&disk), None);
    }
}
