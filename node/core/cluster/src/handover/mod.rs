//! Applies the last-copy rule to a node that is drained, demoted or removed.
//!
//! A planned departure has two passes. The first copies the data while the node still accepts writes. The node is then
//! *sealed*, so that it acknowledges no write alone, and the second pass copies the rest. That pass counts only if none
//! of its successors is sealed when it ends. A successor that departs later therefore starts its own last pass with the
//! data, so any number of nodes can depart at once.

mod losses;
mod notice;
mod passes;
mod release;
mod remote;

pub(crate) use self::passes::hand_over_locally;
pub(crate) use self::remote::register;
pub use self::remote::{HandoverRequestV1, HandoverResponseV1};
