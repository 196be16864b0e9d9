//! Describes a quarantined disk that moves to another node.

use std::path::PathBuf;

use rkyv::{Archive, Deserialize, Serialize};

/// Everything of a quarantined disk that moves with its layer.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct DiskMetadataV1 {
    /// The directory name, which determines the disk's id and expiry.
    pub name: String,
    /// The encoded launch record.
    pub launch: Option<Vec<u8>>,
    /// `TENANT/SERVICE`, for the disk of a replaced replica.
    pub service: Option<String>,
    pub bytes: Option<u64>,
    /// Time since the disk was created.
    pub age_ms: u64,
}

/// The place of a quarantined or incoming disk on this host.
#[derive(Debug, Clone)]
pub struct DiskLocation {
    pub dir: PathBuf,
    /// The writable layer, below `dir`.
    pub layer: PathBuf,
}

/// A quarantined disk that is about to be sent.
#[derive(Debug, Clone)]
pub struct ExportedDisk {
    pub metadata: DiskMetadataV1,
    pub location: DiskLocation,
}
