//! Logs that outlive their machines.

use serde::{Deserialize, Serialize};

use super::NodeList;

/// A tenant's log retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LogRetention {
    /// Size limit on each of the two nodes that store the tenant's logs. 0 disables retention.
    pub size_bytes: u64,
    /// Retention period.
    pub for_ms: u64,
}

/// A change of a tenant's log retention. An omitted field keeps the tenant's own value, or else the inherited one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateLogRetention {
    /// Size limit on each of the two nodes that store the tenant's logs. 0 disables retention.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Retention period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
}

/// A matching log line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = FoundLine))]
pub struct LogMatch {
    /// When it was printed.
    pub at_ms: u64,
    /// The machine's name at that time.
    pub machine: String,
    /// From standard error.
    pub stderr: bool,
    /// The line.
    pub text: String,
}

/// The newest lines that match a search.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = FoundLines))]
pub struct LogMatches {
    /// Oldest first.
    pub lines: Vec<LogMatch>,
    /// More matches may exist before this time. Repeat the search with it as `until`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub more_before_ms: Option<u64>,
    /// Pass this as `before` to get the next older page. Unlike `more_before_ms`, it can resume between lines with the
    /// same timestamp.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// Lines may be missing, because the nodes that store them did not respond or because of `gaps`.
    #[serde(serialize_with = "crate::freshness::serialize_partial")]
    pub partial: bool,
    /// The ingress nodes that did not respond to an access log search. Empty for tenants.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub unreachable: NodeList,
    /// The searched periods in which the tenant has lost lines, oldest first. At most 100.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<LogGap>,
}

/// Stored lines that were lost with all nodes that had them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LogGap {
    /// The start of the period.
    pub first_ms: u64,
    /// When the last line that is known to be lost was printed.
    pub last_ms: u64,
    /// The minimum number of lost lines, from all of the tenant's machines.
    pub lines: u64,
}
