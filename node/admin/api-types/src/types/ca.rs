//! The cluster CA and its rotation.

use serde::{Deserialize, Serialize};

/// The cluster CA and the progress of its rotation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CaStatus {
    /// Fingerprint of the newest CA.
    pub fingerprint: String,
    /// When the newest CA was created, Unix milliseconds.
    pub created_ms: u64,
    /// Fingerprint of the old CA, during a rotation.
    pub previous: Option<String>,
    /// The certificates of the trusted CAs as PEM, oldest first.
    pub pem: String,
    /// Number of nodes in the cluster.
    pub nodes: u64,
    /// Nodes that have not installed the last CA change.
    pub pending_nodes: Vec<String>,
    /// The pending nodes that are down.
    pub offline_nodes: Vec<String>,
    /// Everything that stops working when the old CA is retired.
    pub impact: Vec<CaImpact>,
}

/// A group of objects that depend on the old CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CaImpact {
    /// `node`, `join-token`, `service-token`, `vpn-client`, `domain-login` or `client`.
    pub kind: String,
    /// Names of the affected objects. Empty if the cluster cannot list them.
    pub names: Vec<String>,
    /// How retiring the old CA affects these objects.
    pub message: String,
    /// How to avoid or repair the impact.
    pub hint: String,
}

/// A request to retire the old CA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RetireCa {
    /// Fail unless the old CA has this fingerprint.
    pub fingerprint: Option<String>,
    /// Retire the old CA even if some nodes have no certificate from the new one. Those nodes are disconnected.
    pub force: bool,
}
