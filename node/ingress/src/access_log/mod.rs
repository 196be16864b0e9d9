//! The access log files of one node.
//!
//! The proxy process writes them, so logging needs no work in the daemon and continues without it. The daemon searches
//! them and applies each tenant's retention. They have a disk budget of their own, and are not copied to other nodes.

mod files;
mod search;
#[cfg(test)]
mod tests;
mod writer;

pub use files::{AccessLogFiles, DIRECTORY, TenantRetentionV1};
pub use search::{AccessLinesV1, AccessQueryV1, NewestAccessLines};
pub(crate) use writer::Writer;
