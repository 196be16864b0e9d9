//! Protects *units*: projects, apps, and lone services and machines, each with everything that it needs. Builds on volume
//! copies, backup repositories and standbys.
//!
//! | subject | module |
//! |---|---|
//! | declarations, defaults, named backup targets, and the number of copies | `declarations` |
//! | the cost of each kind of failure, and the alert when a declaration does not hold | `survival` |
//! | backups and restores | `backups` |
//! | standbys, promotions and failback | `standbys` |
//! | trial starts from a backup or standby | `drills` |
//!
//! The ledger stores only declarations. Results are in the merge store (`outcomes`). Background work runs on the leader.

mod backups;
mod controller;
mod declarations;
mod drills;
mod handle;
mod outcomes;
mod standbys;
mod survival;

use std::sync::Weak;

pub use handle::{Protect, ProtectParts};
use smartnode_api::handler::Route;

/// The admin API routes of this package.
pub fn routes(protect: &Weak<Protect>) -> Vec<Route> {
    [declarations::routes, survival::routes, backups::routes, standbys::routes, drills::routes]
        .into_iter()
        .flat_map(|routes| routes(protect))
        .collect()
}
