//! Off-cluster backups of volumes, units and the cluster itself, in a directory or an S3-compatible bucket.
//!
//! A repository, `<target>/<volume>/`, contains:
//! - `format`: the format version and the key's fingerprint
//! - `backups/<id>`: one per backup; written last
//! - `pieces/<id>`: a backup's content list
//! - `packs/<id>`: blocks, encrypted to the operator's key
//! - `index/<id>`: block locations; rebuilt from the packs if lost
//! - `locks/<id>`: writer locks
//! - `removed`: removed backups whose blocks are still to be deleted
//!
//! Blocks are 1 MiB chunks of the volume, named by a keyed hash of their content, so a stored block is never sent
//! again. Changes to parts of chunks are stored as patches. A volume in use is read with the same protocol as for its
//! copies, so a backup is consistent at one point in time, and reads only what has changed since the previous one.
//!
//! Out of scope: backup scheduling, and which node has a volume. The target is not trusted: it can lose backups, but
//! neither read nor alter them.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unreachable_pub, unused_imports, reason = "omits node modules"))]

use std::io;

use fabric::human::with_causes;
use fabric::{Code, Refusal};
use smartnode_data_io::stream::StreamError;
use thiserror::Error;

mod archive;
pub mod aws_credentials;
#[cfg(target_os = "linux")]
mod base;
mod bucket;
#[cfg(target_os = "linux")]
mod checkpoint;
mod content;
mod directory;
mod index;
mod keys;
mod listing;
mod lock;
mod pack;
mod patch;
mod prune;
mod random_access;
mod read;
mod repo;
mod retention;
#[cfg(target_os = "linux")]
mod scrub;
pub mod seal;
#[cfg(target_os = "linux")]
mod spool;
mod store;
mod target;
#[cfg(test)]
mod tests;
mod unit_record;
mod units;
mod writer;

pub use archive::ArchiveBuilder;
#[cfg(target_os = "linux")]
pub use base::BackupBase;
#[cfg(target_os = "linux")]
pub use checkpoint::{Capture, VolumeCheckpoint, pre_copy};
pub use content::BackupContent;
pub use keys::{BackupKey, KeyError, WriteKey};
pub use lock::{LockEpoch, LockHolder};
pub use random_access::BackupDevice;
pub use read::VerifyReport;
pub use repo::{Backup, BackupEnv, BackupGroup, CLUSTER_PREFIX, FORMAT, ORIGINAL_LINEAGE, Repository};
pub use smartnode_http_client::s3::S3Credentials;
#[cfg(target_os = "linux")]
pub use spool::SpoolLimits;
pub use store::{ListError, Object, ObjectStore, StoreError};
pub use target::StoreConfig;
pub use unit_record::{UNIT_PREFIX, UnitLink, UnitPart, UnitRecord};
pub use units::{RecordReader, RecordWriter, tenant_folder_prefix, unit_folder_prefix};
pub use writer::BackupWriter;

/// Progress callback: `(done, total)`, in bytes of data without holes. Reads from a repository count stored bytes.
pub type BackupProgress<'a> = &'a (dyn Fn(u64, u64) + Send + Sync);

/// Why an operation on backups failed.
#[derive(Debug, Error)]
pub enum RepoError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the backups are encrypted with a different key")]
    WrongKey,
    #[error("unsupported backup format {0}: this version of smartnode supports formats up to {FORMAT}")]
    NewerFormat(u32),
    /// An object has changed since it was written.
    #[error("{0} is corrupt")]
    Damaged(String),
    /// An object does not exist.
    #[error("{0} is missing")]
    Missing(String),
    #[error("the backup target did not return the data that was just written to {0}")]
    ReadBack(String),
    /// Another writer has the lock.
    #[error("the backup repository is locked by {0}")]
    Locked(String),
    /// Another writer has taken over the lock.
    #[error("another node took over the lock on the backup repository")]
    LockLost,
    /// The target's listings are incomplete, so nothing may be removed.
    #[error("{0} exists but is missing from the backup target's listing")]
    Unlisted(String),
    /// Blocks of this backup were deleted while it was being written.
    #[error("data that this backup needs was deleted from the repository while the backup was running")]
    BlocksDeleted,
    /// The volume changed so much during the backup that the changes do not fit on this node's disk.
    #[error("not enough disk space on the node to buffer volume changes during the backup")]
    SpoolFull,
    #[error("the volume is changing faster than this node can read it")]
    Outpaced,
    /// The stream from the volume's node failed.
    #[error("failed to transfer volume data")]
    Stream(#[from] StreamError),
    /// The disk failed, or there is not enough memory.
    #[error("I/O error")]
    Io(#[from] io::Error),
}

/// Hint for targets that do not allow deletion.
const PROTECTED_HINT: &str =
    "remove old backups using credentials with delete permission: smartnode volume backups prune";

impl From<RepoError> for Refusal {
    fn from(error: RepoError) -> Self {
        let (code, hint) = match &error {
            RepoError::Store(StoreError::InvalidTarget(_)) => (Code::Invalid, None),
            RepoError::Store(StoreError::Denied { .. }) => (Code::Denied, None),
            RepoError::Store(StoreError::Protected { .. }) => (Code::Denied, Some(PROTECTED_HINT)),
            RepoError::Store(StoreError::Status { status: 404, .. }) => (Code::NotFound, None),
            RepoError::Store(StoreError::Http { .. } | StoreError::Status { status: 408 | 429 | 500..=599, .. }) => {
                (Code::Unreachable, None)
            }
            RepoError::Store(StoreError::Io { .. } | StoreError::Tls(_)) => (Code::Internal, None),
            RepoError::WrongKey => (Code::Denied, Some("specify the key file used to create the backups: --key PATH")),
            RepoError::NewerFormat(_) => {
                (Code::Conflict, Some("upgrade smartnode to the version that created the backups, or later"))
            }
            RepoError::Damaged(_) | RepoError::Missing(_) => (Code::Damaged, Some("smartnode volume backups verify")),
            RepoError::Locked(_) | RepoError::LockLost => {
                (Code::InUse, Some("try again after the other operation finishes"))
            }
            RepoError::BlocksDeleted => (Code::Backup, Some("run the backup again to upload the missing blocks")),
            RepoError::ReadBack(_) => (Code::Backup, Some("check that the target supports range requests")),
            RepoError::SpoolFull => (Code::DiskFull, None),
            _ => (Code::Backup, None),
        };
        let refusal = Refusal::new(code, with_causes(&error));
        hint.into_iter().fold(refusal, |refusal, hint| refusal.hint(hint))
    }
}
