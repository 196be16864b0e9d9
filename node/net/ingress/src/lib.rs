//! Ingress: nodes that accept HTTP and HTTPS for machines on all nodes, and route requests by domain and path.
//!
//! The ledger stores the routes and certificates. Start with `routes`, which builds a routing table from them and is
//! pure. `driver` maintains the table and the ports, leaving closed any port that a machine publishes. `rates` reports
//! request rates, and `acme` renews certificates. The HTTP proxy itself is in the package `node/net/http-proxy`.
//!
//! `server` and `routes` run in the proxy process, which outlives the daemon. `proxy_calls` serves their requests.
//!
//! Only services behind the ingress can scale to zero: the ingress counts requests and holds one until a machine has
//! started (`scale_from_zero`). Connections to published ports or within a network would be refused.

pub mod access_log;
mod acme;
mod acme_dns;
mod api;
mod auth;
mod certificate_status;
mod cold_start;
mod coverage;
mod driver;
mod handle;
mod proxy_calls;
mod proxy_messages;
mod rates;
mod route_counts;
mod routes;
mod scale_from_zero;
mod server;
mod sessions;
mod site_routes;
mod wiring;

pub use acme::acme_config_warning;
pub use api::routes;
pub use coverage::is_certificate_routed;
pub use driver::RunningIngress;
pub use handle::Ingress;
pub use proxy_calls::ProxyCalls;
pub use rates::{RateReports, Rates};
pub use route_counts::RouteSampleV1;
pub use server::IngressServer;
pub use site_routes::{REMOTE_NODE, SiteRoute};
pub use smartnode_http_proxy::access_log::{LATENCY_BUCKETS, latency_bound_us};
pub use smartnode_http_proxy::certificates::{normalize_chain, normalize_key};
pub use smartnode_http_proxy::metrics::IngressMetrics;
pub use wiring::register;

#[doc(hidden)]
pub mod messages {
    pub use crate::access_log::{AccessLinesV1, AccessQueryV1};
    pub use crate::auth::{AuthCheckRequestV1, AuthCheckResponseV1};
    pub use crate::rates::RatesV1;
    pub use crate::scale_from_zero::WakeRequestV1;
}
