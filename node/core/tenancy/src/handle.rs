//! The [`Tenancy`] handle.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use fabric::RateLimiter;
use fabric::model::Name;
use smartnode_api_types::limits::API_BURST_WINDOW;
use smartnode_cluster::{Cluster, Host, Requests};
use smartnode_images::ImageService;

use crate::catch_up::CatchUp;
use crate::local_token::CachedToken;
use crate::oidc::Oidc;

/// Authenticates API clients and manages tenants.
pub struct Tenancy {
    pub(crate) cluster: Cluster,
    pub(crate) requests: Requests,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) images: Arc<ImageService>,
    pub(crate) admin_token: CachedToken,
    /// Updates the ledger state before an unknown token is rejected.
    pub(crate) catch_up: CatchUp,
    /// Rate limiter for requests with service tokens, by tenant.
    pub(crate) service_requests: RateLimiter<Name>,
    /// OIDC client for admin logins. The ingress has its own, so that logins to tenant domains cannot starve admin
    /// logins.
    pub(crate) oidc: Oidc,
}

impl Tenancy {
    pub fn new(requests: Requests, host: Arc<dyn Host>, images: Arc<ImageService>) -> Arc<Self> {
        Arc::new(Tenancy {
            cluster: requests.cluster().clone(),
            requests,
            host,
            images,
            admin_token: CachedToken::default(),
            catch_up: CatchUp::default(),
            service_requests: RateLimiter::new(API_BURST_WINDOW, API_BURST_WINDOW),
            oidc: Oidc::default(),
        })
    }

    pub fn addresses_of_nodes(&self) -> BTreeSet<IpAddr> {
        let nodes = self.cluster.node_addresses(&*self.host);
        nodes.trusted.into_iter().chain(nodes.gossiped.into_values().flatten()).collect()
    }
}
