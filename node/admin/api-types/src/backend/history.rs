//! Resource usage history.

use fabric::NodeId;
use fabric::model::Name;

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
