//! Opens the data of earlier releases, so that no other component runs below [`MIN_LEVEL`].
//!
//! A node cannot convert its ledger alone, because only Raft can tell whether the last entries were committed. The nodes
//! of a stopped old cluster therefore start in the migration mode:
//!
//! 1. Transport, gossip, certificate renewal and Raft start. The node exits if it sees a live node that is too old.
//! 2. The leader raises the feature level once all Raft members run this version, as in any upgrade. The state machine
//!    converts the ledger's records inside that entry. Until then, every node waits in [`wait_for_floor`].
//! 3. [`DataFormat::upgrade`] runs the numbered steps that the data directory lacks.
//!
//! The other components start afterwards. `telemetry` then takes the bills and sink positions of 0.4 out of the ledger.
//!
//! [`MIN_LEVEL`]: raft_store::limits::MIN_LEVEL

mod decision;
mod format;
mod level_changes;
mod mode;
mod presence;
mod snapshot;

pub use format::{DataFormat, FORMAT_FILE};
pub use level_changes::watch_level;
pub use mode::{needs_migration_mode, wait_for_floor};
