//! [`Protect`], the entry point of this package.

use std::sync::{Arc, OnceLock, Weak};

use fabric::{BoxFuture, Code};
use raft_store::state::State;
use smartnode_agent::Agent;
use smartnode_api_types::backend::{LocalApi, Result};
use smartnode_api_types::failure::Failure;
use smartnode_cluster::{Cluster, Requests};
use smartnode_deploy::Deployer;
use smartnode_images::ImageService;
use smartnode_kv_service::KvService;
use smartnode_scheduler::Scheduler;
use smartnode_secrets::Secrets;
use smartnode_sites::Sites;
use smartnode_volumes::VolumeManager;

pub struct ProtectParts {
    pub requests: Requests,
    pub scheduler: Arc<Scheduler>,
    pub secrets: Arc<Secrets>,
    pub images: Arc<ImageService>,
    pub agent: Arc<Agent>,
    pub volumes: Arc<VolumeManager>,
    pub kv: Arc<KvService>,
    pub deployer: Arc<Deployer>,
    pub sites: Arc<Sites>,
}

/// This node's part in the protection of units.
pub struct Protect {
    pub(crate) cluster: Cluster,
    pub(crate) parts: ProtectParts,
    api: OnceLock<Weak<dyn LocalApi>>,
    this: Weak<Protect>,
}

impl Protect {
    pub fn new(parts: ProtectParts) -> Arc<Self> {
        let cluster = parts.requests.cluster().clone();
        Arc::new_cyclic(|this| Protect { cluster, parts, api: OnceLock::new(), this: this.clone() })
    }

    /// Sets the admin API through which units are changed. It holds this handle, so the reference is weak.
    pub fn bind_api(&self, api: Weak<dyn LocalApi>) {
        self.api.get_or_init(|| api);
    }

    /// The background tasks, which end when the node stops.
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        let protect = self.clone();
        vec![Box::pin(async move { _ = protect.cluster.shutdown().run_until_cancelled(protect.supervise()).await })]
    }

    pub(crate) fn api(&self) -> Result<Arc<dyn LocalApi>> {
        self.api
            .get()
            .and_then(Weak::upgrade)
            .ok_or_else(|| Failure::new(Code::NotReady, "the admin API is not running"))
    }

    pub(crate) fn to_arc(&self) -> Arc<Self> {
        self.this.upgrade().expect("only created inside an Arc")
    }

    pub(crate) fn read<T>(&self, view: impl FnOnce(&State) -> T) -> T {
        self.cluster.ledger().read(view)
    }
}
