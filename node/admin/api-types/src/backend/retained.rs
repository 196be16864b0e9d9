//! Backend trait for retained volume data.

use async_trait::async_trait;
use fabric::model::Name;

use super::{OperationView, Page, Query, Read, Result, Write};
use crate::types::RetainedVolume;

/// Volume data that nodes retain for later restoration.
#[async_trait]
pub trait RetainedBackend: Send + Sync {
    /// Lists the retained data that the caller may see, sorted by tenant and volume. Supports the query's `after` and
    /// `limit`.
    async fn list_retained(&self, read: &Read, query: &Query, tenant: Option<&Name>) -> Result<Page<RetainedVolume>>;
    /// Restores retained data to its volume or to a new one.
    async fn restore_retained(&self, write: &Write, id: &str, to: Option<&Name>) -> Result<OperationView>;
    async fn delete_retained(&self, write: &Write, id: &str) -> Result<()>;
    /// Imports volumes as retained data from `directory`, the data directory of a former node on this host. Returns the
    /// number of volumes.
    async fn adopt_volumes(&self, write: &Write, directory: &str) -> Result<u32>;
}
