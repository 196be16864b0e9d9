//! Linked sites.

/// Starts the audit subject of every request from another site.
pub const SITE_SUBJECT_PREFIX: &str = "site ";
