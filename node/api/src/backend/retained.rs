//! The interface between the admin port and volumes on nodes: their place, and contents that nodes keep aside.

use async_trait::async_trait;
use fabric::model::Name;

use super::{OperationView, Page, Query, Read, Result, Write};
use crate::types::RetainedVolume;

/// Contents of volumes that nodes keep aside, as the admin port uses them.
#[async_trait]
pub trait RetainedBackend: Send + Sync {
    /// Kept contents that the caller has rights to, by tenant and volume; uses `after` and `limit`.
    async fn list_retained(&self, read: &Read, query: &Query, tenant: Option<&Name>) -> Result<Page<RetainedVolume>>;
    /// Gives a kept content back to its volume, or makes a volume of it.
    async fn restore_retained(&self, write: &Write, id: &str, to: Option<&Name>) -> Result<OperationView>;
    /// Deletes a kept content.
    async fn delete_retained(&self, write: &Write, id: &str) -> Result<()>;
    /// Keeps the contents of volumes from a former node's data directory on this host; returns their number.
    async fn adopt_volumes(&self, write: &Write, directory: &str) -> Result<u32>;
    /// Moves a volume that no machine uses to another node.
    async fn move_volume(&self, write: &Write, tenant: &Name, name: &Name, to: Option<&str>) -> Result<OperationView>;
}
