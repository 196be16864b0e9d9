//! The interface between repositories and the places in which they store objects.

use std::io;
use std::ops::Range;

use async_trait::async_trait;
use thiserror::Error;

/// An object in a place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// Its full name.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// The time when it was written, by the place's clock, in Unix milliseconds.
    pub modified_ms: u64,
}

/// Why an operation of a place failed.
#[derive(Debug, Error)]
pub enum StoreError {
    /// The name of the place is invalid.
    #[error("{0}")]
    InvalidTarget(String),
    /// The file system refused.
    #[error("cannot {what}")]
    Io {
        /// The failed action, with its path.
        what: String,
        /// The error.
        #[source]
        source: io::Error,
    },
    /// This host has no certificate authorities to verify servers.
    #[error("this host has no certificate authorities to know servers by")]
    Tls(#[source] reqwest::Error),
    /// The connection failed repeatedly.
    #[error("the bucket {bucket} cannot be reached")]
    Http {
        /// The bucket.
        bucket: String,
        /// The error.
        #[source]
        source: reqwest::Error,
    },
    /// The server refused the credentials, or they do not allow the request.
    #[error("the server refuses access to the bucket {bucket}: {message}")]
    Denied {
        /// The bucket.
        bucket: String,
        /// The server's message.
        message: String,
    },
    /// The place refused to remove an object: it is locked, or the credentials do not allow deletions.
    #[error("{name} cannot be deleted: {message}")]
    Protected {
        /// The object.
        name: String,
        /// The place's message.
        message: String,
    },
    /// The server's list is unreliable.
    #[error("the bucket {bucket} cannot be listed: {message}")]
    List {
        /// The bucket.
        bucket: String,
        /// The reason.
        message: String,
    },
    /// Another error status.
    #[error("the server of the bucket {bucket} answers with status {status}: {message}")]
    Status {
        /// The bucket.
        bucket: String,
        /// The HTTP status.
        status: u16,
        /// The server's message.
        message: String,
    },
}

/// A place that stores objects. Names consist of letters, digits, `-`, `.` and `/`, and neither begin nor end with `/`.
#[async_trait]
pub trait Store: Send + Sync {
    /// Stores or replaces an object. When this returns, the object is complete and durable.
    ///
    /// # Errors
    /// See [`StoreError`]; then the object is either complete or unchanged.
    async fn put(&self, name: &str, content: Vec<u8>) -> Result<(), StoreError>;

    /// Reads an object, or the given range of it; none when it does not exist.
    ///
    /// # Errors
    /// See [`StoreError`].
    async fn get(&self, name: &str, part: Option<Range<u64>>) -> Result<Option<Vec<u8>>, StoreError>;

    /// The objects directly below a folder, sorted by name.
    ///
    /// # Errors
    /// See [`StoreError`]; a missing folder counts as empty.
    async fn list(&self, folder: &str) -> Result<Vec<Object>, StoreError>;

    /// The folders at the top level.
    ///
    /// # Errors
    /// See [`StoreError`].
    async fn folders(&self) -> Result<Vec<String>, StoreError>;

    /// Removes an object if it exists.
    ///
    /// # Errors
    /// See [`StoreError`]; [`StoreError::Kept`] when the object is protected, or the credentials do not allow deletions.
    async fn remove(&self, name: &str) -> Result<(), StoreError>;
}
