//! The host-side services and shared state for machines: runtime, images, volumes and disk space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::ids::{Digest, MachineId};
use fabric::model::{Capacity, NodeCondition};
use fabric::rpc::Refusal;
use smartnode_member::cluster::Cluster;
use smartnode_member::disk_space::{DiskSpaceState, IncomingBytes};
use smartnode_member::host::{Host, offered};
use smartnode_runtime::Runtime;
use smartnode_storage::images::service::{DISK_FULL, Images, ReadyImage};
use smartnode_storage::transfer::Layers;
use smartnode_storage::volumes::Volumes;
use tokio::sync::watch;

use crate::engine::Engine;
use crate::history::History;
use crate::logs::state::Logs;
use crate::readings::Readings;
use crate::reconcile::backoff::Retries;
use crate::volumes::replication::ReplicationState;

/// Progress of this node in opening published ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortProgress {
    /// Ledger index of the last pass.
    pub index: u64,
    /// Machines with a port that this node keeps trying to open: another of its own sockets may still have the port.
    pub machines: BTreeSet<MachineId>,
}

/// A host of machines. Clones share it.
#[derive(Clone)]
pub struct Hosting {
    pub host: Arc<dyn Host>,
    /// The resources that the host offers to machines.
    pub offered: Capacity,
    pub runtime: Arc<dyn Runtime>,
    /// The local image store, which fetches missing images.
    pub images: Arc<dyn Images>,
    /// The node binary, for machines that run it.
    pub engine: Engine,
    /// Transfers the disk layers of machines between nodes.
    pub layers: Arc<dyn Layers>,
    pub volumes: Arc<dyn Volumes>,
    /// State of the copies of this node's volumes.
    pub replication: ReplicationState,
    /// Locked by the running backup: only one runs at a time, since each reads a whole volume.
    pub backup_lock: Arc<tokio::sync::Mutex<()>>,
    /// Whether the host's disk is full, and which machines are stopped for that.
    pub disk_space: watch::Sender<DiskSpaceState>,
    /// Disk space claimed by layers and volumes that are arriving.
    pub incoming_bytes: IncomingBytes,
    /// Machines of this node that lost their supervisor, for `reconcile` and for status requests.
    pub retries: watch::Sender<Retries>,
    /// Local machines whose published ports could not be opened, with the reason.
    pub port_errors: watch::Sender<BTreeMap<MachineId, String>>,
    pub port_progress: watch::Sender<PortProgress>,
    /// This node's health conditions.
    pub conditions: watch::Sender<NodeCondition>,
    /// Readings of the metrics by which services scale.
    pub readings: Readings,
    pub history: History,
    /// Logs being shipped to voters, and logs retained on this node.
    pub logs: Arc<Logs>,
}

fabric::declare_send_sync!(Hosting);

impl Hosting {
    /// Checks the host's disk space immediately.
    pub fn new(
        host: Arc<dyn Host>,
        runtime: Arc<dyn Runtime>,
        images: Arc<dyn Images>,
        (layers, volumes): (Arc<dyn Layers>, Arc<dyn Volumes>),
    ) -> Self {
        Hosting {
            offered: offered(host.total()),
            disk_space: watch::Sender::new(DiskSpaceState::at_start(host.disk(), host.has_reserve())),
            host,
            runtime,
            images,
            engine: Engine::default(),
            layers,
            volumes,
            replication: ReplicationState::default(),
            backup_lock: Arc::default(),
            incoming_bytes: IncomingBytes::default(),
            retries: watch::Sender::default(),
            port_errors: watch::Sender::default(),
            port_progress: watch::Sender::default(),
            conditions: watch::Sender::default(),
            readings: Readings::default(),
            history: History::default(),
            logs: Arc::default(),
        }
    }

    /// Fetches an image unless it is here, first from nodes that announce it.
    ///
    /// # Errors
    /// When no node delivers it, or the disk fails or has no space.
    pub async fn ensure_image(&self, digest: Digest, cluster: &Cluster) -> Result<ReadyImage, Refusal> {
        self.images.ensure(digest, cluster.image_sources(digest)).await.map_err(|refusal| match refusal.code.as_str() {
            DISK_FULL => {
                let message = format!("the disk of {} has {}", cluster.name, refusal.message);
                Refusal { message, ..refusal }
            }
            _ => cluster.with_node_names(refusal),
        })
    }
}
