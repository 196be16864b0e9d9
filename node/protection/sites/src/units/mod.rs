//! Projects, apps, services and machines that exist at two sites as a whole.
//!
//! A unit's workloads with volumes are in [groups](crate::groups), here called its *parts*. Its other services exist at
//! the standby's site too, where the ledger keeps them stopped. The primary sends those, the project's versions, the
//! key-value stores and the declaration. In a promotion, the parts move first, and the unit's own record last.

pub(crate) mod cold_start;
mod definition;
mod force;
pub(crate) mod notes;
mod obstacles;
mod outage;
mod plan;
mod promote;
mod reconcile;
mod record;
mod rollback;
mod serve;
mod stores;
mod sync;
mod transfer;
mod view;
