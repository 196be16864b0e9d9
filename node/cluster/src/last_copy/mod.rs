//! The last-copy rule: no node departs with the only copy of any data, unless it is forced to and the loss is named.
//!
//! Each store implements [`DataStore`]. A planned departure has two passes. The first copies the data while the node
//! still accepts writes. The node is then *sealed*, which sends new writes elsewhere, and the second pass copies the
//! rest. A pass counts only if none of its successors is sealed when it ends. A successor that departs later therefore
//! starts its own last pass with the data, so any number of nodes can depart at once.

mod store;

pub use self::store::{DataStore, DataStores, Departure, Handover, LastCopy};
