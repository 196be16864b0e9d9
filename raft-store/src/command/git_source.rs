//! The stored formats of git sources. The API validates and interprets their settings and status.

use rkyv::{Archive, Deserialize, Serialize};

/// The feature level from which the ledger accepts git sources.
pub(super) const GIT_SOURCE_LEVEL: u32 = 6;

/// Identifies the machine spec and image that may act for a source.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerGrantV1 {
    /// Distinguishes the follower's service from later ones of the same name.
    pub service_created_ms: u64,
    /// The service's template when the source was set.
    pub template: u64,
}

/// A project's or app's link to a branch.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct GitSourceV1 {
    /// JSON, so that fields can be added.
    pub settings: String,
    /// JSON. Empty before the follower's first report.
    pub status: String,
    /// Counts the changes of the settings and the retries.
    pub generation: u64,
    /// Counts the changes of the settings and the requests to poll.
    pub polls: u64,
    pub grant: Option<FollowerGrantV1>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum GitSourceActionV1 {
    /// Creates the source, or replaces its settings.
    Set {
        settings: String,
        /// `None` keeps the status.
        status: Option<String>,
        /// The revision that the follower's service must have. Its template gets the grant. `None` grants nothing.
        service_revision: Option<u64>,
    },
    Poll {
        retry: bool,
    },
    Report {
        status: String,
    },
}

impl GitSourceActionV1 {
    /// The action's name in the audit log.
    pub(super) fn verb(&self) -> &'static str {
        match self {
            GitSourceActionV1::Set { .. } => "set-git-source",
            GitSourceActionV1::Poll { .. } => "poll-git-source",
            GitSourceActionV1::Report { .. } => "report-git-status",
        }
    }
}
