//! Backups of volumes, and of clusters themselves, outside of the cluster: in a directory or an S3-compatible bucket.
//!
//! ```text
//! <place>/<volume>/format         the version of the format, and a mark of the key
//!                  backups/<id>   one for each backup; written last
//!                  pieces/<id>    the names of its blocks, in the order of the volume
//!                  packs/<id>     blocks, encrypted to the operator's key
//!                  index/<id>     locations of the blocks; rebuilt from the packs when it is lost
//!                  locks/<id>     locks of writers
//!                  removed        removed backups whose blocks are still to be deleted
//! ```
//! Blocks are 1 MiB pieces of the volume, named by a keyed hash of their content: a block that is stored already is never
//! sent again, however old it is. A volume in use is read in the same way as for its copies, so that a backup is consistent
//! with a single moment.
//!
//! What is absent: when to make backups, and which node has a volume. The place is not trusted: it can lose backups, but
//! neither read nor alter them.

use std::io;

use fabric::human::with_causes;
use fabric::rpc::Refusal;
use thiserror::Error;

use crate::stream::StreamError;

mod archive;
mod bucket;
mod directory;
mod index;
mod keys;
mod listing;
mod lock;
pub mod login;
mod moment;
mod pack;
mod place;
mod prune;
mod read;
mod repository;
mod retention;
pub mod seal;
mod sign;
mod store;
#[cfg(test)]
mod tests;
mod writer;

pub use archive::Archive;
pub use keys::{BackupKey, KeyError, WriteKey};
pub use lock::Holder;
pub use moment::{Moment, Tell, add_present, take};
pub use place::Place;
pub use read::Verified;
pub use repository::{Backup, BackupGroup, CLUSTER, Content, FORMAT, Repository, Surroundings};
pub use sign::Login;
pub use store::{Object, Store, StoreError};
pub use writer::Writer;

/// Why an operation on backups failed.
#[derive(Debug, Error)]
pub enum VaultError {
    /// The place failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The backups were made with another key.
    #[error("these backups were made with another key")]
    Key,
    /// The backups were made by a later version.
    #[error("these backups have format {0}, and this version of smartnode reads formats up to {FORMAT}")]
    Newer(u32),
    /// An object has changed since it was written.
    #[error("{0} is damaged")]
    Damaged(String),
    /// An object does not exist.
    #[error("{0} is missing")]
    Missing(String),
    /// Another writer has the lock.
    #[error("{0} writes to the backups of this volume now")]
    Locked(String),
    /// Another writer has taken over the lock.
    #[error("another node has begun to write to the backups of this volume")]
    Outrun,
    /// The place's lists are incomplete, so nothing may be removed.
    #[error("{0} is there, but is missing in the list of its folder")]
    Unlisted(String),
    /// Blocks of this backup were deleted while it was made.
    #[error("somebody has deleted blocks that this backup needs while it was made")]
    Emptied,
    /// The volume changes too much during the backup to store the changes on this node.
    #[error("more of the volume changes during a backup than its node has room for")]
    TooMuch,
    /// The stream from the volume's node failed.
    #[error("the stream of a volume broke")]
    Stream(#[from] StreamError),
    /// The disk failed, or there is not enough memory.
    #[error("the disk or the kernel refuses")]
    Io(#[from] io::Error),
}

/// Hint for places that do not allow deletions.
const KEPT_HINT: &str = "remove old backups with credentials that may delete: smartnode volume backups prune";

impl From<VaultError> for Refusal {
    fn from(error: VaultError) -> Self {
        let (code, hint) = match &error {
            VaultError::Store(StoreError::Place(_)) => ("invalid", None),
            VaultError::Store(StoreError::Denied { .. }) => ("denied", None),
            VaultError::Store(StoreError::Kept { .. }) => ("denied", Some(KEPT_HINT)),
            VaultError::Store(StoreError::Status { status: 404, .. }) => ("not-found", None),
            VaultError::Store(StoreError::Http { .. } | StoreError::Status { status: 408 | 429 | 500..=599, .. }) => {
                ("unreachable", None)
            }
            VaultError::Store(StoreError::Io { .. } | StoreError::Tls(_)) => ("internal", None),
            VaultError::Key => ("denied", Some("name the file of the key that they were made with: --key PATH")),
            VaultError::Newer(_) => ("conflict", Some("use that version or a later one")),
            VaultError::Damaged(_) | VaultError::Missing(_) => ("damaged", Some("smartnode volume backups verify")),
            VaultError::Locked(_) | VaultError::Outrun => ("in-use", Some("try again when that is done")),
            VaultError::Emptied => ("backup", Some("try again: what is missing is sent again")),
            VaultError::TooMuch => ("disk-full", None),
            _ => ("backup", None),
        };
        let refusal = Refusal::new(code, with_causes(&error));
        hint.into_iter().fold(refusal, |refusal, hint| refusal.hint(hint))
    }
}
