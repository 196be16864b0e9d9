//! [`Deployer`], the entry point of this package.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};

use fabric::Code;
use fabric::model::Name;
use smartnode_agent::Agent;
use smartnode_api::Authenticator;
use smartnode_api_types::backend::{LocalApi, Result};
use smartnode_api_types::failure::Failure;
use smartnode_cluster::{Cluster, Requests};
use smartnode_images::ImageService;
use smartnode_services::ServiceController;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Plans and runs deployments on this node, and stores their uploads.
pub struct Deployer {
    pub(crate) cluster: Cluster,
    pub(crate) requests: Requests,
    pub(crate) auth: Arc<dyn Authenticator>,
    pub(crate) images: Arc<ImageService>,
    pub(crate) agent: Arc<Agent>,
    pub(crate) services: Arc<ServiceController>,
    /// Uploaded bytes per tenant, with the time of measurement.
    pub(crate) upload_usage: Mutex<BTreeMap<Name, (u64, Instant)>>,
    /// The images that the versions of a project name, by the project's revision, which is unique.
    pub(crate) project_images: parking_lot::Mutex<BTreeMap<u64, Option<BTreeSet<String>>>>,
    api: OnceLock<Weak<dyn LocalApi>>,
    this: Weak<Deployer>,
}

impl Deployer {
    pub fn new(
        cluster: Cluster,
        requests: Requests,
        auth: Arc<dyn Authenticator>,
        images: Arc<ImageService>,
        agent: Arc<Agent>,
        services: Arc<ServiceController>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Deployer {
            cluster,
            requests,
            auth,
            images,
            agent,
            services,
            upload_usage: Mutex::default(),
            project_images: Default::default(),
            api: OnceLock::new(),
            this: this.clone(),
        })
    }

    /// Sets the admin API that deployments call. The API holds this deployer, so the reference is weak and is set after
    /// construction.
    pub fn bind_api(&self, api: Weak<dyn LocalApi>) {
        self.api.get_or_init(|| api);
    }

    pub(crate) fn api(&self) -> Result<Arc<dyn LocalApi>> {
        self.api
            .get()
            .and_then(Weak::upgrade)
            .ok_or_else(|| Failure::new(Code::NotReady, "the admin API is not running"))
    }

    /// An owned handle, for work that outlives a request.
    pub(crate) fn to_arc(&self) -> Arc<Self> {
        self.this.upgrade().expect("a deployer exists only inside an Arc")
    }
}
