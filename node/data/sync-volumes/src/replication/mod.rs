//! The protocol between a volume's primary and its copies.
//!
//! [`Primary`] and [`Receiver`] are the two ends of a connection. The primary's daemon connects them, and proposes the
//! changes that [`next_proposal`] derives from the primaries' reports. Its own duty is one rule: **before it passes on a
//! set that drops a copy, it closes that node's connections for all volumes of the placement group.** The dropped
//! copies then hold one instant, as after a power cut.

mod link;
mod message;
mod primary;
mod proposal;
mod receiver;
mod report;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use self::message::{Reply, Request};
pub use self::primary::{FlushTicket, LinkId, Primary};
pub use self::proposal::{Proposal, next_proposal};
pub use self::receiver::Receiver;
pub use self::report::{CopyReport, Progress, Report};

/// A copy is stalled after this long without progress.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A copy acknowledges changes once they reach this size.
const ACK_BYTES: u64 = 512 << 10;
/// Writers wait while this much is unacknowledged.
const WINDOW_BYTES: u64 = 8 << 20;
/// Writers also wait while this much is unsent. Only that part of the window takes memory here.
const UNSENT_BYTES_MAX: u64 = 1 << 20;
