//! Tenant policy: additional limits, grants and owned domains.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::NodeList;

/// One of a tenant's additional limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TenantLimit {
    /// The limit for the tenant's tokens. Absent if unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub most: Option<u64>,
    /// Current usage, including subtenants. Absent for limits that each node enforces locally.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<u64>,
}

/// A tenant's grants and limits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
#[cfg_attr(feature = "openapi", schema(as = Walls))]
pub struct TenantPolicy {
    /// Whether the tenant is restricted: its limits also apply to operators, and its machines can reach only the
    /// private addresses in `reach`.
    pub guarded: bool,
    /// Additional limits by name.
    pub limits: BTreeMap<String, TenantLimit>,
    /// Ports that the tenant's tokens may publish, including those of parent tenants.
    pub ports: Vec<String>,
    /// Private subnets that the tenant may reach.
    pub reach: Vec<String>,
    /// The nodes dedicated to the tenant.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub nodes: NodeList,
    /// Whether the tenant's machines stay pending while it has no dedicated node.
    pub require_dedicated: bool,
    /// Whether the tenant may build images in the cluster, by its own grant or that of a parent tenant.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_builds: bool,
}

/// How domain ownership was established.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum DomainProof {
    /// Granted by an operator, including all subdomains.
    Granted,
    /// A TXT record, which also covers subdomains.
    Dns,
    /// A page on the domain's web server, which covers only this name.
    Http,
}

/// A domain that a tenant owns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OwnedDomain {
    /// Domain name.
    pub name: String,
    /// The display form of an international name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unicode: Option<String>,
    /// How ownership was established.
    pub proof: DomainProof,
    /// When the domain was claimed.
    pub created_ms: u64,
    /// When ownership could no longer be verified. Absent while the proof is valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lapsed_ms: Option<u64>,
}

/// A request to dedicate a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct DedicateNode {
    /// The only tenant whose machines the node runs. If absent, the node is shared by all tenants without dedicated
    /// nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The result of changing a node's dedication.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct Dedication {
    /// The node's tenant. Absent for a shared node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Side effects, such as a tenant losing the node or machines ending up outside their tenant's node pool.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
