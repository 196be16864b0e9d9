//! Ingress: nodes that accept HTTP and HTTPS for machines on all nodes, and route requests by domain and path.
//!
//! The ledger stores the routes and certificates. [`routes`] builds a routing table from them and is pure. [`driver`]
//! maintains the table and the ports, leaving closed any port that a machine publishes. [`rates`] reports request
//! rates, [`orders`] renews certificates, and [`waking`] starts services that have scaled to zero. The HTTP proxy
//! itself is in the package `node/door`.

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

/// Ingress statistics. Every node has them, whether or not it runs an ingress.
#[derive(Debug, Default)]
pub struct IngressStats {
    /// Request rates of all ingress nodes.
    pub rates: rates::RateReports,
    /// Metrics of the local ingress.
    pub metrics: IngressMetrics,
}

/// Registers the RPCs that other ingress nodes call.
pub fn register(router: &mut Router, starting: &Starting) {
    auth::register(router, starting);
    rates::register(router, starting);
    waking::register(router, starting);
}
