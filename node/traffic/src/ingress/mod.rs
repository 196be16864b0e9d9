//! Front doors: nodes that accept HTTP and HTTPS for machines of all nodes, and forward requests by domain and path.
//!
//! The ledger says which machines a domain leads to, and keeps the certificates. [`routes`] makes a table of that, and
//! is pure. [`driver`] keeps the table and the ports, which stay closed where a machine publishes them. [`rates`]
//! reports how many requests come, and [`orders`] renews certificates. [`waking`] starts machines of services that have
//! none. The package `node/door` speaks HTTP.

pub mod auth;
pub mod driver;
pub mod orders;
pub mod rates;
pub mod routes;
pub mod sessions;
pub mod upstreams;
pub mod waking;

use fabric::rpc::Router;
use smartnode_door::metrics::IngressMetrics;

use crate::context::Starting;

/// Figures of front doors that every node has, whether it is one or not.
#[derive(Debug, Default)]
pub struct IngressStats {
    /// Rates of requests at all front doors.
    pub rates: rates::RateReports,
    /// Metrics of this node's front door.
    pub metrics: IngressMetrics,
}

/// Serves requests from front doors of other nodes.
pub fn register(router: &mut Router, starting: &Starting) {
    auth::register(router, starting);
    rates::register(router, starting);
    waking::register(router, starting);
}
