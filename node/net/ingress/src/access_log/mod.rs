//! The access log files of one node.
//!
//! The proxy process writes them, so logging needs no work in the daemon and continues without it. The daemon searches
//! them and applies each tenant's retention. They have a disk budget of their own, and move to another node only
//! when this one leaves (`transfer`).

mod files;
mod search;
#[cfg(test)]
mod tests;
mod transfer;
mod writer;

pub use files::{AccessLogFiles, DIRECTORY, TenantRetentionV1};
pub use search::{AccessLinesV1, AccessQueryV1, NewestAccessLines};
pub use transfer::{AccessLogPartV1, SegmentFile};
pub(crate) use writer::Writer;
