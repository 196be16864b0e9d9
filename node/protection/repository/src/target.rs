//! Backup targets, as operators specify them.

use std::path::Path;
use std::sync::Arc;

use fabric::Clock;
use smartnode_http_client::s3::S3Credentials;

use super::bucket::Bucket;
use super::directory::Directory;
use super::store::{ObjectStore, StoreError};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoreConfig {
    /// A directory, or `s3://BUCKET/PREFIX`.
    pub location: String,
    /// The S3 endpoint; `None` for Amazon S3. Requests use virtual-hosted style if the host name starts with the bucket
    /// name, and path style otherwise.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub login: Option<S3Credentials>,
}

impl StoreConfig {
    /// Opens the target without contacting a server.
    ///
    /// # Errors
    /// When `location` is invalid, or the directory does not exist.
    pub fn open(&self, clock: Arc<dyn Clock>) -> Result<Arc<dyn ObjectStore>, StoreError> {
        match self.location.strip_prefix("s3://") {
            Some(to) => Ok(Arc::new(Bucket::open(self, to, clock)?)),
            None => Ok(Arc::new(Directory::open(Path::new(&self.location))?)),
        }
    }
}
