//! Backend trait for resource usage history.

use async_trait::async_trait;
use fabric::NodeId;
use fabric::model::Name;

use super::{Read, Result};
use crate::types::History;

/// Selects the machines that a usage history covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HistoryScope {
    Cluster,
    Node(NodeId),
    Tenant(Name),
    /// Tenant and service name.
    Service(Name, Name),
    /// Tenant and machine name.
    Machine(Name, Name),
}

/// Resource usage history.
#[async_trait]
pub trait HistoryBackend: Send + Sync {
    /// The history from `from_ms` until now, as far as nodes have retained it.
    async fn history(&self, read: &Read, scope: &HistoryScope, from_ms: u64) -> Result<History>;
}
