//! [`Ingress`], the entry point of this package.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use fabric::MachineId;
use parking_lot::Mutex;

use smartnode_agent::Agent;
use smartnode_cluster::{Cluster, Requests};
use smartnode_http_proxy::metrics::IngressMetrics;
use smartnode_port_proxy::ProxyHandle;
use smartnode_scheduler::Scheduler;
use smartnode_tenancy::Oidc;
use smartnode_tenancy::Tenancy;
use tokio::sync::mpsc;

use crate::rates::RateReports;
use crate::route_counts::RouteSampleV1;
use crate::site_routes::{SiteRoute, site_routes};

const QUEUED_REPORTS_MAX: usize = 16;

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
    /// The routes to other sites in the proxy's table.
    pub(crate) site_routes: Mutex<BTreeMap<MachineId, SiteRoute>>,
    pub(crate) closed_ports: Mutex<Vec<u16>>,
    pub(crate) has_invalid_acme_config: Mutex<bool>,
    pub(crate) samples_tx: mpsc::Sender<Vec<RouteSampleV1>>,
    samples_rx: tokio::sync::Mutex<mpsc::Receiver<Vec<RouteSampleV1>>>,
}

impl Ingress {
    pub fn new(requests: Requests, tenancy: Arc<Tenancy>, agent: Arc<Agent>, scheduler: Arc<Scheduler>) -> Arc<Self> {
        let (samples_tx, samples_rx) = mpsc::channel(QUEUED_REPORTS_MAX);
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
            site_routes: Mutex::default(),
            closed_ports: Mutex::default(),
            has_invalid_acme_config: Mutex::default(),
            samples_tx,
            samples_rx: samples_rx.into(),
        })
    }

    /// The route that a machine on [`crate::REMOTE_NODE`] stands for.
    pub fn site_route(&self, id: MachineId) -> Option<SiteRoute> {
        self.site_routes.lock().get(&id).cloned()
    }

    pub(crate) fn set_site_routes(&self, view: &raft_store::feed::IngressView) {
        let routes = site_routes(view).into_iter().map(|(route, ..)| (route.id(), route)).collect();
        *self.site_routes.lock() = routes;
    }

    /// Starts a machine for each service on this route that has scaled to zero.
    pub async fn wake(&self, host: &str, path: &str) {
        crate::scale_from_zero::wake(self, host, path).await;
    }

    /// Whether the last attempt to load the file of `--acme-config` failed.
    pub fn has_invalid_acme_config(&self) -> bool {
        *self.has_invalid_acme_config.lock()
    }

    /// The ingress ports on which this node fails to listen.
    pub fn closed_ports(&self) -> Vec<u16> {
        self.closed_ports.lock().clone()
    }

    /// Request rates of all ingress nodes.
    pub fn rates(&self) -> &RateReports {
        &self.rates
    }

    /// Waits for the next request counts from the proxy process.
    pub async fn next_route_samples(&self) -> Option<Vec<RouteSampleV1>> {
        self.samples_rx.lock().await.recv().await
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
