//! Chooses nodes for machines, and reschedules the machines of dead nodes.
//!
//! Start with [`rank_nodes`] in `placement`, which ranks the nodes for a machine. `failover` decides which machines
//! need a new node. Both are pure; `failover/driver.rs` proposes their results to the ledger.
//! [`FailoverForecast`] predicts those results for nodes that have not failed.

mod cluster_view;
mod failover;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
mod placement;
mod scheduler;

pub use cluster_view::ClusterView;
pub use failover::driver::reschedulers;
pub use failover::forecast::{FailoverForecast, Obstacle, Outage};
pub use failover::rescheduler_of;
pub use placement::balance::{
    BalanceGoal, ImbalanceTimer, LOAD_PERCENT, MachineLoad, PendingMachine, PlannedMove, combine_loads, node_loads,
    pending_machine, plan_balance,
};
pub use placement::constraints::{NodeComparison, compare_nodes};
pub use placement::inventory::{image_fit, inventory};
pub use placement::preflight::{PreflightCheck, preflight_checks, preflight_failure};
pub use placement::{
    Candidate, ImageFit, Inventory, ScheduleError, Unschedulable, count_zone_siblings, rank_nodes, rejection_reason,
};
pub use scheduler::{Scheduler, VolumeLocality};
