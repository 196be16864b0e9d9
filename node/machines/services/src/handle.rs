//! The package's handle and its dependencies.

use std::sync::{Arc, OnceLock, Weak};

use smartnode_agent::Agent;
use smartnode_api_types::backend::LocalApi;
use smartnode_cluster::{Cluster, Requests};
use smartnode_ingress::{Ingress, Rates};
use smartnode_network::Network;
use smartnode_tenancy::Tenancy;

/// The autoscaler's source of HTTP request rates.
pub trait RequestRates: Send + Sync {
    /// The rate of each machine, summed over all ingress nodes.
    fn total(&self) -> Rates;
}

impl RequestRates for Ingress {
    fn total(&self) -> Rates {
        self.rates().total().unwrap_or_default()
    }
}

/// The arguments of [`ServiceController::new`].
pub struct ServiceControllerParts {
    pub cluster: Cluster,
    pub requests: Requests,
    pub agent: Arc<Agent>,
    pub tenancy: Arc<Tenancy>,
    pub network: Arc<Network>,
    pub rates: Arc<dyn RequestRates>,
}

/// Reconciles the services assigned to this node, and serves API requests for all services.
pub struct ServiceController {
    pub(crate) cluster: Cluster,
    pub(crate) requests: Requests,
    pub(crate) agent: Arc<Agent>,
    pub(crate) tenancy: Arc<Tenancy>,
    pub(crate) network: Arc<Network>,
    pub(crate) rates: Arc<dyn RequestRates>,
    pub(crate) api: OnceLock<Weak<dyn LocalApi>>,
}

impl ServiceController {
    pub fn new(parts: ServiceControllerParts) -> Arc<Self> {
        let ServiceControllerParts { cluster, requests, agent, tenancy, network, rates } = parts;
        Arc::new(ServiceController { cluster, requests, agent, tenancy, network, rates, api: OnceLock::new() })
    }

    /// Sets the API that serves requests from inside machines. Call it before starting the tasks.
    pub fn bind_api(&self, api: Weak<dyn LocalApi>) {
        let _ = self.api.set(api);
    }
}
