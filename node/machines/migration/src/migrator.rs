//! [`Migrator`], the entry point of this package. Most of its methods are in other modules.

use std::sync::{Arc, OnceLock, Weak};

use smartnode_agent::Agent;
use smartnode_cluster::{Cluster, Requests};
use smartnode_images::ImageService;
use smartnode_runtime::traits::MoveRuntime;
use smartnode_volumes::VolumeManager;
use tokio::time::Instant;

/// Moves machines between nodes, and drains and balances nodes.
pub struct Migrator {
    pub(crate) cluster: Cluster,
    pub(crate) requests: Requests,
    pub(crate) agent: Arc<Agent>,
    pub(crate) runtime: Arc<dyn MoveRuntime>,
    pub(crate) volumes: Arc<VolumeManager>,
    pub(crate) images: Arc<ImageService>,
    pub(crate) purge_on_exit: OnceLock<bool>,
    pub(crate) started: Instant,
    this: Weak<Self>,
}

impl Migrator {
    pub fn new(
        requests: Requests,
        agent: Arc<Agent>,
        runtime: Arc<dyn MoveRuntime>,
        volumes: Arc<VolumeManager>,
        images: Arc<ImageService>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Migrator {
            cluster: requests.cluster().clone(),
            requests,
            agent,
            runtime,
            volumes,
            images,
            purge_on_exit: OnceLock::new(),
            started: Instant::now(),
            this: this.clone(),
        })
    }

    /// Whether the daemon deletes its data when it exits. `None` until this node has left its cluster.
    pub fn purge_on_exit(&self) -> Option<bool> {
        self.purge_on_exit.get().copied()
    }

    /// A strong reference, for work that outlives a request.
    pub(crate) fn to_arc(&self) -> Arc<Self> {
        self.this.upgrade().expect("only created inside an Arc")
    }
}
