//! What keeps tenants apart: their further limits, what they were given, and their domains.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One of the further limits of a tenant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct TenantLimit {
    /// The limit for its tokens; absent when there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub most: Option<u64>,
    /// What it has, together with the tenants below it; absent for limits that each node keeps by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<u64>,
}

/// What a tenant was given, and may take.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default)]
#[cfg_attr(test, schema(as = Walls))]
pub struct TenantPolicy {
    /// Its limits hold for operators, too, and its machines reach no private address but those of `reach`.
    pub guarded: bool,
    /// Its further limits by name.
    pub limits: BTreeMap<String, TenantLimit>,
    /// The ports that its tokens may publish, with those of tenants above it.
    pub ports: Vec<String>,
    /// The private subnets that it reaches.
    pub reach: Vec<String>,
    /// The nodes that are dedicated to it.
    pub nodes: Vec<String>,
    /// Whether the tenant's machines stay pending while it has no dedicated node.
    pub require_dedicated: bool,
}

/// Why a domain is a tenant's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum DomainProof {
    /// An operator has given it, with all names below it.
    Granted,
    /// A TXT record, which also proves the names below it.
    Dns,
    /// A page of its web server, which proves this name alone.
    Http,
}

/// A domain that a tenant owns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct OwnedDomain {
    /// Its name.
    pub name: String,
    /// Why it is the tenant's.
    pub proof: DomainProof,
    /// Since when.
    pub created_ms: u64,
    /// Since when its proof is gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lapsed_ms: Option<u64>,
}

/// For whom a node is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct DedicateNode {
    /// The only tenant whose machines it gets; absent stands for all that have no nodes of their own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The result of changing a node's dedication.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default)]
pub struct Dedication {
    /// The node's tenant. Absent for a shared node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Side effects, such as a tenant losing the node or machines being misplaced.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
