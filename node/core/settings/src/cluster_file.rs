//! A node's records about itself: its cluster, and the progress of `init` or `join`.
//!
//! The `cluster` file is the commit point of `init` and `join`. Everything else is written first, so a crash at any
//! step leaves either an uninitialized directory or a member. The key, certificate and trust store have their own
//! files.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use fabric::extension;
use fabric::model::{KvmMode, Labels, Name, Role};
use fabric::wire::{self, WireError};
use fabric::{ClusterId, Disk, NodeId, records};
use rkyv::with::Skip;
use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;

use crate::admin_tls::AdminTls;
use crate::config::LogFormat;
use crate::ingress::IngressPorts;
use crate::traffic::TrafficArgs;

/// Name of the file in the data directory.
pub const CLUSTER_FILE: &str = "cluster";
/// The file that stores the [`HostRecord`].
pub const HOST_FILE: &str = "host";
/// Peers remembered for the next start.
pub const PEERS_MAX: usize = 64;

/// Options that the operator set by flag or configuration file at an earlier start. They still apply at later starts,
/// and clients read them to find the admin socket. `None` means the default.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedOptionsV1 {
    /// UDP address for peers.
    pub listen: Option<SocketAddr>,
    /// TCP address of the admin port.
    pub admin_listen: Option<SocketAddr>,
    /// Absolute path of the admin port's socket.
    pub admin_socket: Option<String>,
    /// Additional names accepted in the `Host` header.
    pub admin_names: Option<Vec<String>>,
    pub log_format: Option<LogFormat>,
    /// Options added since the first format.
    #[rkyv(with = Skip)]
    pub extension: SavedOptionsExtension,
}
pub type SavedOptions = SavedOptionsV1;

/// Options added since the first format of [`SavedOptionsV1`]. See [`fabric::extension`].
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct SavedOptionsExtension {
    /// The planned downtime that the node announces before a host reboot, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reboot_absence_ms: Option<u64>,
    /// CPU overcommit factor, as millicores offered to machines per host core.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub core_millis: Option<u32>,
    /// Bytes of memory reserved for the host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_memory: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kvm: Option<KvmMode>,
    /// Limit for outgoing transfers in bytes per second; zero for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer_rate: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unprotected_sync_volumes: Option<bool>,
    /// The HTTP and HTTPS ports of the ingress.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "front_door")]
    pub ingress: Option<IngressPorts>,
    /// The admin port's certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin_tls: Option<AdminTls>,
    /// The ACME server's directory URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_directory: Option<String>,
    /// Contact address for the ACME account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_contact: Option<String>,
    /// Proxies whose forwarding headers the ingress trusts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trusted_proxies: Option<Vec<String>>,
    /// Absolute path of the ACME configuration file, or `off`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_config: Option<String>,
    #[serde(flatten)]
    pub traffic: TrafficArgs,
    /// Fields written by newer versions.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

/// The content of the `cluster` file: this node's identity and settings as of its last start.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ClusterFileV1 {
    pub cluster: ClusterId,
    /// The name with which this node joined the cluster.
    pub name: Name,
    /// The role with which this node joined the cluster.
    pub role: Role,
    /// Failure domain.
    pub zone: String,
    /// Operator's labels.
    pub labels: Labels,
    /// `ip:port` at which peers reach it.
    pub advertise: String,
    /// The encoded first ledger command of a new cluster. Set only until `init` has committed it.
    pub bootstrap_command: Option<Vec<u8>>,
    /// The ledger has been created, so a missing ledger is an error from now on.
    pub has_ledger: bool,
    /// The most recently seen peers, which are contacted at the next start.
    pub peers: Vec<(NodeId, String)>,
    /// The options of earlier starts.
    pub saved: SavedOptionsV1,
    /// The node has left, or peers have reported its removal. Its key can no longer be used.
    pub removed: bool,
}
pub type ClusterFile = ClusterFileV1;

/// A node's record of its host. It has its own file, so that an older version can still read [`ClusterFileV1`] after a
/// downgrade.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HostRecordV1 {
    /// The data directory's location at the last start, as reported by its [`Disk`]. Used to detect that the directory
    /// has been copied.
    pub location: String,
    /// The address that the operator configured. `None` if the node detects it.
    pub advertise: Option<SocketAddr>,
}
pub type HostRecord = HostRecordV1;

records!(ClusterFileV1 = (360, 1), HostRecordV1 = (390, 1));

fabric::extensible!(ClusterFileV1, saved.extension: SavedOptionsExtension);

#[derive(Debug, Error)]
pub enum DataDirError {
    #[error("failed to {what} file {file:?} in the data directory")]
    Disk {
        /// Read or write.
        what: &'static str,
        file: &'static str,
        #[source]
        source: io::Error,
    },
    /// A newer version wrote the directory.
    #[error("the data directory was written by a newer version; upgrade smartnode or use another --data-dir")]
    Newer(#[source] WireError),
    #[error("file {file:?} in the data directory is corrupt")]
    Damaged {
        file: &'static str,
        #[source]
        source: WireError,
    },
}

impl ClusterFileV1 {
    /// Reads the file; none when this directory belongs to no cluster.
    pub fn load(disk: &dyn Disk) -> Result<Option<Self>, DataDirError> {
        let content = disk.read(CLUSTER_FILE).map_err(|source| DataDirError::Disk {
            what: "read",
            file: CLUSTER_FILE,
            source,
        })?;
        content.map(|frame| extension::decode::<Self>(&frame).map_err(classify_decode_error)).transpose()
    }

    /// Replaces the file atomically.
    pub fn save(&self, disk: &dyn Disk) -> Result<(), DataDirError> {
        let frame = extension::encode(self);
        disk.write(CLUSTER_FILE, &frame).map_err(|source| DataDirError::Disk {
            what: "write",
            file: CLUSTER_FILE,
            source,
        })
    }
}

impl HostRecordV1 {
    /// Loads the record, or returns `None` if it is missing or unreadable. The node then treats its data directory as a
    /// possible copy and checks with its peers.
    pub fn load(disk: &dyn Disk) -> Option<Self> {
        let read = disk.read(HOST_FILE).map_err(|error| error.to_string());
        let record = read.and_then(|frame| {
            let record = frame.map(|frame| wire::decode::<Self>(&frame)).transpose();
            record.map_err(|error| error.to_string())
        });
        record.unwrap_or_else(|reason| {
            tracing::warn!(reason, "failed to read file {HOST_FILE:?}; recreating it");
            None
        })
    }

    pub fn save(&self, disk: &dyn Disk) -> Result<(), DataDirError> {
        let written = disk.write(HOST_FILE, &wire::encode(self));
        written.map_err(|source| DataDirError::Disk { what: "write", file: HOST_FILE, source })
    }
}

fn classify_decode_error(source: WireError) -> DataDirError {
    match source {
        WireError::Protocol(_) => DataDirError::Newer(source),
        WireError::Type { found_type, found_version, want_type, want_version }
            if found_type == want_type && found_version > want_version =>
        {
            DataDirError::Newer(source)
        }
        source => DataDirError::Damaged { file: CLUSTER_FILE, source },
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use fabric::HostDirectory;

    pub(crate) fn sample_file() -> ClusterFile {
        ClusterFile {
            cluster: ClusterId([1; 16]),
            name: "n1".parse().unwrap(),
            role: Role::Voter,
            zone: "z".into(),
            labels: Labels::new(),
            advertise: "127.0.0.1:7420".into(),
            bootstrap_command: Some(vec![1, 2]),
            has_ledger: false,
            peers: vec![(NodeId([2; 32]), "127.0.0.1:7430".into())],
            saved: SavedOptions { admin_listen: Some(([127, 0, 0, 1], 7431).into()), ..SavedOptions::default() },
            removed: true,
        }
    }

    #[test]
    fn round_trips_and_distinguishes_damage_from_newer_version() {
        let temporary = tempfile::tempdir().unwrap();
        let disk = HostDirectory::open(temporary.path()).unwrap();
        assert_eq!(ClusterFile::load(&disk).unwrap(), None);
        sample_file().save(&disk).unwrap();
        assert_eq!(ClusterFile::load(&disk).unwrap(), Some(sample_file()));
        let traffic = TrafficArgs { ingress_threads: Some(2), dnat: Some(false), ..TrafficArgs::default() };
        let newer = SavedOptionsExtension { reboot_absence_ms: Some(1), traffic, ..SavedOptionsExtension::default() };
        let saved = ClusterFile { saved: SavedOptions { extension: newer, ..sample_file().saved }, ..sample_file() };
        saved.save(&disk).unwrap();
        assert_eq!(ClusterFile::load(&disk).unwrap(), Some(saved));

        let mut frame = wire::encode(&sample_file());
        frame[60] ^= 1;
        disk.write(CLUSTER_FILE, &frame).unwrap();
        assert!(matches!(ClusterFile::load(&disk), Err(DataDirError::Damaged { .. })));

        let mut newer = wire::encode(&sample_file());
        newer[4] = 2;
        let covered = [&newer[..16], &newer[wire::HEADER_BYTES..]].concat();
        newer[16..wire::HEADER_BYTES].copy_from_slice(&fabric::Digest::of(&covered).0);
        disk.write(CLUSTER_FILE, &newer).unwrap();
        assert!(matches!(ClusterFile::load(&disk), Err(DataDirError::Newer(_))));
    }

    #[test]
    fn damaged_host_record_loads_as_none() {
        let temporary = tempfile::tempdir().unwrap();
        let disk = HostDirectory::open(temporary.path()).unwrap();
        assert_eq!(HostRecord::load(&disk), None);
        let record = HostRecord { location: "here".into(), advertise: Some(([10, 0, 0, 1], 7420).into()) };
        record.save(&disk).unwrap();
        assert_eq!(HostRecord::load(&disk), Some(record));
        disk.write(HOST_FILE, b"here").unwrap();
        assert_eq!(HostRecord::load(&disk), None);
    }
}
