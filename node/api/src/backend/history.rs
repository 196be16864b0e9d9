//! The interface between the admin port and the histories that nodes keep.

use async_trait::async_trait;
use fabric::ids::NodeId;
use fabric::model::Name;

use super::{Read, Result};
use crate::types::History;

/// Whose machines a history is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HistoryScope {
    /// All.
    Cluster,
    /// Those of one node.
    Node(NodeId),
    /// Those of a tenant.
    Tenant(Name),
    /// Those of a tenant's service.
    Service(Name, Name),
    /// One of a tenant.
    Machine(Name, Name),
}

/// What machines have used, as the admin port asks for it.
#[async_trait]
pub trait HistoryBackend: Send + Sync {
    /// From a moment until now, as far as nodes remember it.
    async fn history(&self, read: &Read, scope: &HistoryScope, from_ms: u64) -> Result<History>;
}
