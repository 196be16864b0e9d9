//! Logs that outlive their machines.

use serde::{Deserialize, Serialize};

/// How much of a tenant's logs is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LogRetention {
    /// On each of two nodes; 0 keeps nothing.
    pub size_bytes: u64,
    /// For how long.
    pub for_ms: u64,
}

/// A line that was found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = FoundLine))]
pub struct LogMatch {
    /// When it was printed.
    pub at_ms: u64,
    /// The name that its machine had.
    pub machine: String,
    /// From standard error.
    pub stderr: bool,
    /// The line.
    pub text: String,
}

/// The newest lines that fit a search.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = FoundLines))]
pub struct LogMatches {
    /// Oldest first.
    pub lines: Vec<LogMatch>,
    /// There may be further ones before this time: ask again with it as `until`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub more_before_ms: Option<u64>,
    /// Two nodes or more have not answered, so lines may be missing.
    pub partial: bool,
}
