//! [`Ingress`], the entry point of this package.

use std::sync::{Arc, OnceLock};

use smartnode_agent::Agent;
use smartnode_cluster::{Cluster, Requests};
use smartnode_http_proxy::metrics::IngressMetrics;
use smartnode_proxy::ProxyHandle;
use smartnode_scheduler::Scheduler;
use smartnode_tenancy::Oidc;
use smartnode_tenancy::Tenancy;

use crate::rates::RateReports;

/// Serves the admin API for domains and the RPCs sent by ingress nodes. Every node has an `Ingress`, even if it does
/// not run the HTTP proxy (see [`Ingress::start`]).
pub struct Ingress {
    pub(crate) cluster: Cluster,
    pub(crate) requests: Requests,
    pub(crate) tenancy: Arc<Tenancy>,
    pub(crate) agent: Arc<Agent>,
    pub(crate) scheduler: Arc<Scheduler>,
    pub(crate) rates: RateReports,
    pub(crate) metrics: IngressMetrics,
    /// Unset in the simulator.
    pub(crate) proxy: OnceLock<Arc<ProxyHandle>>,
    /// Identity provider client for domain logins.
    pub(crate) oidc: Oidc,
}

fabric::declare_send_sync!(Ingress);

impl Ingress {
    pub fn new(requests: Requests, tenancy: Arc<Tenancy>, agent: Arc<Agent>, scheduler: Arc<Scheduler>) -> Arc<Self> {
        Arc::new(Ingress {
            cluster: requests.cluster().clone(),
            requests,
            tenancy,
            agent,
            scheduler,
            rates: RateReports::default(),
            metrics: IngressMetrics::default(),
            proxy: OnceLock::new(),
            oidc: Oidc::default(),
        })
    }

    /// Request rates of all ingress nodes.
    pub fn rates(&self) -> &RateReports {
        &self.rates
    }

    /// The OpenMetrics lines of the proxy process, if it runs.
    pub async fn proxy_metrics(&self) -> Option<String> {
        self.proxy.get()?.metrics().await
    }

    /// Holds the billable requests that the proxy process has reported.
    pub fn metrics(&self) -> &IngressMetrics {
        &self.metrics
    }
}
