//! The object store interface between repositories and backup targets.

use std::io;
use std::ops::Range;

use async_trait::async_trait;
use thiserror::Error;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// Full name.
    pub name: String,
    pub bytes: u64,
    /// Modification time by the target's clock, in Unix milliseconds.
    pub modified_ms: u64,
}

/// Why an operation on a backup target failed.
#[derive(Debug, Error)]
pub enum StoreError {
    #[error("{0}")]
    InvalidTarget(String),
    #[error("failed to {what}")]
    Io {
        /// The failed action, with its path.
        what: String,
        #[source]
        source: io::Error,
    },
    /// This host has no certificate authorities to verify servers.
    #[error("no CA certificates found on this host to verify the S3 server")]
    Tls(#[source] reqwest::Error),
    /// The connection failed repeatedly.
    #[error("bucket {bucket} is unreachable")]
    Http {
        bucket: String,
        #[source]
        source: reqwest::Error,
    },
    /// The server refused the credentials, or they do not allow the request.
    #[error("access to bucket {bucket} denied: {message}")]
    Denied { bucket: String, message: String },
    /// The target refused to remove an object: it is locked, or the credentials do not allow deletion.
    #[error("failed to delete {name}: {message}")]
    Protected { name: String, message: String },
    #[error("failed to list bucket {bucket}: {reason}")]
    List { bucket: String, reason: ListError },
    /// Any other HTTP error status.
    #[error("bucket {bucket} returned HTTP {status}: {message}")]
    Status { bucket: String, status: u16, message: String },
}

/// Why a bucket listing is unreliable.
#[derive(Debug, Error)]
pub enum ListError {
    #[error("the response is not an object listing")]
    Malformed,
    #[error("object {name} is outside the requested prefix {prefix}")]
    OutsidePrefix { name: String, prefix: String },
    #[error("object {name} has no size or modification time")]
    NoMetadata { name: String },
    #[error("the listing is truncated but has no continuation token")]
    NoContinuation,
    #[error("pagination loop detected")]
    PagingLoop,
}

/// An object store. Names consist of letters, digits, `-`, `.` and `/`, and neither begin nor end with `/`.
#[async_trait]
pub trait ObjectStore: Send + Sync {
    /// Stores or replaces an object. On success, the object is complete and durable. On error, it is either completely
    /// written or unchanged.
    async fn put(&self, name: &str, content: Vec<u8>) -> Result<(), StoreError>;

    /// Reads an object, or a byte range of it. Returns `None` if the object does not exist.
    async fn get(&self, name: &str, part: Option<Range<u64>>) -> Result<Option<Vec<u8>>, StoreError>;

    /// Lists the objects directly below a folder, sorted by name. A missing folder counts as empty.
    async fn list(&self, folder: &str) -> Result<Vec<Object>, StoreError>;

    /// The folders at the top level.
    async fn list_folders(&self) -> Result<Vec<String>, StoreError>;

    /// Removes an object if it exists. Fails with [`StoreError::Protected`] if the object is locked or the credentials
    /// do not allow deletion.
    async fn remove(&self, name: &str) -> Result<(), StoreError>;
}
