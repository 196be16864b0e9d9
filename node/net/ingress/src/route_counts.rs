//! The request counts of routes, as the proxy process reports them to the daemon and the daemon to the voters.

use fabric::model::Name;
use fabric::records;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_http_proxy::access_log::{RouteCounts, RouteKey};

/// The requests to one route since the previous report.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct RouteSampleV1 {
    pub tenant: Name,
    /// The host and the path prefix.
    pub route: String,
    pub client_errors: u64,
    pub server_errors: u64,
    /// All requests, in the buckets of [`crate::latency_bound_us`].
    pub latency: [u64; 20],
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProxySamplesV1(pub Vec<RouteSampleV1>);

records!(ProxySamplesV1 = (982, 1));

impl RouteSampleV1 {
    pub(crate) fn from_counts((key, counts): (RouteKey, RouteCounts)) -> Option<Self> {
        let RouteCounts { client_errors, server_errors, latency } = counts;
        Some(RouteSampleV1 {
            tenant: key.tenant.parse().ok()?,
            route: key.route,
            client_errors,
            server_errors,
            latency,
        })
    }
}
