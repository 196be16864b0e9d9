//! Moves a machine to another node. A container is down during the switch; a VM is only paused (`live`).
//!
//! | phase | action |
//! |---|---|
//! | `preflight` | the ledger announces the move and reserves capacity; the destination fetches the image |
//! | `sync` | the machine's data is synced repeatedly while it runs |
//! | `stop` | the machine is stopped and its last changes are sent; the destination has its disk prepared |
//! | `switch` | SWITCH is proposed |
//! | `start` | the destination owns the machine and starts it |
//!
//! The source drives the move, and only it proposes SWITCH. Any node may propose ABORT. Whichever commits first
//! decides. The source syncs a marker to disk before it stops the machine. After proposing SWITCH, it restarts the
//! machine only if the ledger decides against the move, never on a timeout or daemon restart. Bulk data goes directly
//! from source to destination. Start reading at `decisions`, then `driver`.
//!
//! Machines that share volumes move together: all are stopped for the last changes, one SWITCH covers them all, and
//! each has its own marker and staged disk.
//!
//! A power cut at any step must leave one owner with all acknowledged writes. So these must be durable:
//!
//! - Before SWITCH is proposed: the source's marker, or both nodes would run the machine; and the destination's staged
//!   layer and volumes, or it would start without the last changes.
//! - Before the machine writes: the destination's launch record and its volumes' in-use markers. Otherwise new data
//!   could be mistaken for an older copy, or for one that other nodes also have.
//! - Before the destination confirms: the adopted layer. After that, the source destroys its disk and staged layers are
//!   ignored.
//!
//! A crash between SWITCH and the confirmation may leave the layer either staged or adopted. The next start finds it in
//! both cases (`locate_disk`) with all its writes, so the machine need not wait for the adoption to become durable.

mod api;
mod balancing;
mod budget;
mod budget_driver;
mod decisions;
mod destination;
mod drain;
mod driver;
mod errors;
mod eviction;
mod graceful;
mod group;
mod hooks;
mod idempotency;
mod incoming;
mod live;
mod live_incoming;
mod lost_evictions;
mod migrator;
mod outage;
mod payload;
mod power_off;
mod sync_copies;
mod tasks;

pub use api::routes;
pub use migrator::Migrator;
pub use power_off::{SHUTDOWN_GRACE, UndrainTask};
pub use tasks::register;

/// Peer messages, for the test that decodes malformed input.
#[doc(hidden)]
pub mod messages {
    pub use crate::budget::{EvictionRequestV1, EvictionStatusV1};
    pub use crate::destination::{EstimateRequestV1, EstimateResponseV1};
    pub use crate::driver::{MoveProgressV1, MoveRequestV1};
    pub use crate::live::MemoryRequestV1;
}
