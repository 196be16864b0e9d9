//! The [`ImageService`] handle.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};

use fabric::limits::SHARED_LAYERS_MAX;
use fabric::model::{EgressFilter, MachineRecord, Name};
use fabric::{Code, Digest, Refusal};
use raft_store::command::ImageContent;
use raft_store::state::State;
use smartnode_cluster::{Cluster, DiskSpaceState, Host, Requests};
use smartnode_image_store::images::service::{ImageDetails, Images, ReadyImage, RegistryPolicy};
use tokio::sync::watch;

use crate::registry_state::Registry;

/// Reads the versions of projects and apps, which are opaque to the ledger.
pub trait DeployedImages: Send + Sync {
    /// The images that a tenant's running deployments and stored versions need. `None` if that is unknown.
    fn deployed_images(&self, state: &State, tenant: &Name) -> Option<BTreeSet<Name>>;
}

/// Connects this node's image store to the cluster.
pub struct ImageService {
    this: Weak<ImageService>,
    host: Arc<dyn Host>,
    architecture: Option<String>,
    disk_space: OnceLock<watch::Receiver<DiskSpaceState>>,
    deployments: OnceLock<Weak<dyn DeployedImages>>,
    pub(crate) registry: Registry,
    pub(crate) cluster: Cluster,
    pub(crate) requests: Requests,
    pub(crate) store: Arc<dyn Images>,
}

impl ImageService {
    pub fn new(requests: Requests, host: Arc<dyn Host>, store: Arc<dyn Images>) -> Arc<Self> {
        Arc::new_cyclic(|this| ImageService {
            this: this.clone(),
            architecture: host.architecture(),
            host,
            disk_space: OnceLock::new(),
            deployments: OnceLock::new(),
            registry: Registry::new(),
            cluster: requests.cluster().clone(),
            requests,
            store,
        })
    }

    /// Subscribes to the agent's disk monitor, so that no image is replicated or prefetched to a full disk.
    pub fn bind_disk_space(&self, disk_space: watch::Receiver<DiskSpaceState>) {
        let _ = self.disk_space.set(disk_space);
    }

    /// No image is pruned until this is called.
    pub fn bind_deployments(&self, deployments: Weak<dyn DeployedImages>) {
        let _ = self.deployments.set(deployments);
    }

    pub(crate) fn deployed_images(&self, state: &State, tenant: &Name) -> Option<BTreeSet<Name>> {
        self.deployments.get()?.upgrade()?.deployed_images(state, tenant)
    }

    /// Measures the layers of a local image.
    pub(crate) async fn content_of(&self, details: &ImageDetails) -> Result<ImageContent, Refusal> {
        let mut content = ImageContent { digest: details.digest, ..ImageContent::default() };
        let Some(origin) = &details.origin else {
            let manifest = self.store.manifest(details.digest, Vec::new()).await?;
            return Ok(ImageContent { layers: manifest.map(|it| it.engine_layers()).unwrap_or_default(), ..content });
        };
        // An import stores no file listings of layers, a push no reference, and a build no manifest.
        content.is_pulled = !origin.reference.is_empty()
            && !origin.manifest.is_empty()
            && origin.layers.iter().any(|layer| layer.cached.is_some());
        for (layer, bytes) in origin.layers.iter().zip(self.store.layer_sizes(details.digest).await?) {
            match content.layers.get_mut(SHARED_LAYERS_MAX - 1) {
                Some(last) => *last = (details.digest, last.1 + bytes),
                None => content.layers.push((Digest::of(layer.digest.as_bytes()), bytes)),
            }
        }
        Ok(content)
    }

    /// This node's CPU architecture.
    pub fn architecture(&self) -> Option<&str> {
        self.architecture.as_deref()
    }

    /// The variant of a machine's image that this node runs.
    pub fn local_variant(&self, machine: &MachineRecord) -> Digest {
        machine.image_for(self.architecture())
    }

    /// The local image store.
    pub fn store(&self) -> &Arc<dyn Images> {
        &self.store
    }

    /// Fetches an image if it is missing locally, preferring nodes that announce it.
    ///
    /// # Errors
    /// If no node provides the image, or the disk fails or is full.
    pub async fn ensure_image(&self, digest: Digest) -> Result<ReadyImage, Refusal> {
        let cluster = &self.cluster;
        self.store.ensure(digest, cluster.image_sources(digest)).await.map_err(|refusal| match refusal.code {
            Code::DiskFull => {
                let message = format!("disk on {} is full: {}", cluster.name(), refusal.message);
                Refusal { message, ..refusal }
            }
            _ => cluster.with_node_names(refusal),
        })
    }

    /// The addresses that this node may contact on a tenant's behalf.
    pub fn tenant_egress(&self, tenant: &Name) -> RegistryPolicy {
        let allowed = self.cluster.ledger().read(|state| state.bounds_of(tenant)).map(|bounds| bounds.allowed_ranges);
        let mut filter = EgressFilter::new(netvirt::switch::host_subnets(), allowed.unwrap_or_default());
        let nodes = self.cluster.node_addresses(&*self.host);
        let addresses = nodes.trusted.into_iter().chain(nodes.gossiped.into_values().flatten());
        filter.always_blocked.extend(addresses.map(|address| address.to_canonical()));
        RegistryPolicy::Restricted(Arc::new(filter))
    }

    /// An owned handle, for work that outlives a request.
    pub(crate) fn to_arc(&self) -> Arc<Self> {
        self.this.upgrade().expect("only constructed inside an Arc")
    }

    pub(crate) fn disk_space(&self) -> DiskSpaceState {
        self.disk_space.get().map(|state| state.borrow().clone()).unwrap_or_default()
    }
}
