//! The [`Agent`] handle and its state. Most of its methods are defined in the other modules of this crate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};

use fabric::model::Capacity;
use fabric::{Code, Digest, MachineId, Refusal};
use parking_lot::Mutex;
use smartnode_cluster::{Cluster, DiskSpaceState, Host, IncomingBytes, Requests, offered_capacity};
use smartnode_images::ImageService;
use smartnode_runtime::Runtime;
use smartnode_runtime::traits::MachineStates;
use smartnode_scheduler::Scheduler;
use smartnode_tenancy::Tenancy;
use smartnode_volume_store::traits::VolumeInventory;
use smartnode_volume_store::transfer::Layers;
use tokio::sync::{RwLock, watch};

use crate::engine::Engine;
use crate::hooks::{AgentHooks, MigrationHooks, NetworkHooks, StartGate, TelemetryHooks, VolumeHooks};
use crate::interruptions::Interruptions;
use crate::lease::Lease;
use crate::locks::MachineLocks;
use crate::move_markers::MoveMarkers;
use crate::reconcile::backoff::Retries;
use crate::responses::Responses;
use crate::scaling_metrics::Readings;
use crate::tunnel_state::drain::Drain;
use crate::tunnel_state::reachability::Reachability;

/// The arguments of [`Agent::new`].
pub struct AgentParts {
    pub requests: Requests,
    pub scheduler: Arc<Scheduler>,
    pub tenancy: Arc<Tenancy>,
    pub images: Arc<ImageService>,
    pub host: Arc<dyn Host>,
    pub runtime: Arc<dyn Runtime>,
    pub layers: Arc<dyn Layers>,
    pub volume_store: Arc<dyn VolumeInventory>,
}

/// Runs the machines that the ledger assigns to this node.
pub struct Agent {
    this: Weak<Agent>,
    hooks: OnceLock<AgentHooks>,
    pub(crate) start_gate: OnceLock<StartGate>,
    /// Disk space reserved for layers and volumes that are being received.
    incoming_bytes: IncomingBytes,
    pub(crate) cluster: Cluster,
    pub(crate) requests: Requests,
    pub(crate) scheduler: Arc<Scheduler>,
    pub(crate) tenancy: Arc<Tenancy>,
    pub(crate) images: Arc<ImageService>,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) layers: Arc<dyn Layers>,
    pub(crate) volume_store: Arc<dyn VolumeInventory>,
    /// The resources that the host offers to machines.
    pub(crate) offered_capacity: Capacity,
    /// The node's lease, which it must hold to run exclusive machines.
    pub(crate) lease: Lease,
    /// Locks on machines with an action or move in progress.
    pub(crate) locks: MachineLocks,
    pub(crate) markers: MoveMarkers,
    /// Exclusive while this node sends its quarantined disks, and shared while it imports one.
    pub(crate) disk_handover_lock: RwLock<()>,
    /// Provides this node's own binary to the machines that run it.
    pub(crate) engine: Engine,
    /// Whether the host's disk is full, and which machines are stopped because of that or blocked by a disk limit.
    pub(crate) disk_space: watch::Sender<DiskSpaceState>,
    /// The machines that are blocked because their tenant's budget is exhausted.
    pub(crate) over_budget: Mutex<BTreeSet<MachineId>>,
    /// Restart backoff of machines that lost their supervisor.
    pub(crate) restart_backoffs: watch::Sender<Retries>,
    interruptions: Interruptions,
    /// The CPU time that each tenant may use for proxied connections between nodes.
    tunnel_budgets: Arc<netvirt::budget::Budgets>,
    pub(crate) tunnel_drain: Drain,
    /// Unset if TCP tunnels are disabled, as in the simulator.
    pub(crate) tcp_tunnels: OnceLock<smartnode_tcp_tunnel::Server>,
    pub(crate) reachability: Arc<Reachability>,
    /// Cached autoscaling metrics.
    pub(crate) scaling_metrics: Readings,
    /// Caches the `VOLUME` directories of images, which may have to be fetched from another node.
    pub(crate) declared_volumes: Mutex<BTreeMap<Digest, Vec<String>>>,
    pub(crate) responses: Responses,
}

impl Agent {
    /// Creates the agent and takes an initial reading of the host's disk space.
    pub fn new(parts: AgentParts) -> Arc<Self> {
        let AgentParts { requests, scheduler, tenancy, images, host, runtime, layers, volume_store } = parts;
        let cluster = requests.cluster().clone();
        let disk_space = watch::Sender::new(DiskSpaceState::at_start(host.disk(), host.has_reserve()));
        images.bind_disk_space(disk_space.subscribe());
        let tunnel_budgets = netvirt::budget::Budgets::for_tunnel();
        tunnel_budgets.watch_machines(runtime.load_source());
        Arc::new_cyclic(|this| Agent {
            tunnel_budgets,
            tunnel_drain: Drain::default(),
            tcp_tunnels: OnceLock::new(),
            reachability: Arc::default(),
            this: this.clone(),
            hooks: OnceLock::new(),
            start_gate: OnceLock::new(),
            incoming_bytes: IncomingBytes::default(),
            offered_capacity: offered_capacity(host.total()),
            lease: Lease::new(cluster.clone(), runtime.clone()),
            locks: MachineLocks::default(),
            markers: MoveMarkers::new(&cluster.seams().disk),
            disk_handover_lock: RwLock::new(()),
            engine: Engine::default(),
            over_budget: Mutex::default(),
            restart_backoffs: watch::Sender::default(),
            interruptions: Interruptions::default(),
            scaling_metrics: Readings::default(),
            declared_volumes: Mutex::default(),
            responses: Responses::default(),
            disk_space,
            cluster,
            requests,
            scheduler,
            tenancy,
            images,
            host,
            runtime,
            layers,
            volume_store,
        })
    }

    /// Connects the agent to the other subsystems. Call it once, before [`Agent::resume`] and [`Agent::tasks`].
    pub fn bind_hooks(&self, hooks: AgentHooks) {
        let _ = self.hooks.set(hooks);
    }

    /// Sets a check that precedes each start. Call it before [`Agent::tasks`].
    pub fn bind_start_gate(&self, gate: StartGate) {
        let _ = self.start_gate.set(gate);
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub fn requests(&self) -> &Requests {
        &self.requests
    }

    pub fn images(&self) -> &Arc<ImageService> {
        &self.images
    }

    pub fn host(&self) -> &Arc<dyn Host> {
        &self.host
    }

    /// For the daemon. Other packages take only the traits that they call.
    pub fn runtime(&self) -> &Arc<dyn Runtime> {
        &self.runtime
    }

    pub fn machine_states(&self) -> &dyn MachineStates {
        &*self.runtime
    }

    pub fn tunnel_budgets(&self) -> &Arc<netvirt::budget::Budgets> {
        &self.tunnel_budgets
    }

    pub fn layers(&self) -> &Arc<dyn Layers> {
        &self.layers
    }

    pub fn volume_store(&self) -> &Arc<dyn VolumeInventory> {
        &self.volume_store
    }

    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    pub fn locks(&self) -> &MachineLocks {
        &self.locks
    }

    pub fn interruptions(&self) -> &Interruptions {
        &self.interruptions
    }

    pub fn markers(&self) -> &MoveMarkers {
        &self.markers
    }

    pub fn incoming_bytes(&self) -> &IncomingBytes {
        &self.incoming_bytes
    }

    pub fn offered_capacity(&self) -> Capacity {
        self.offered_capacity
    }

    pub fn disk_space(&self) -> DiskSpaceState {
        self.disk_space.borrow().clone()
    }

    pub fn watch_disk_space(&self) -> watch::Receiver<DiskSpaceState> {
        self.disk_space.subscribe()
    }

    /// An owned handle, for work that outlives a request.
    pub(crate) fn shared(&self) -> Arc<Self> {
        self.this.upgrade().expect("only constructed inside an Arc")
    }

    fn upgrade_hook<T: ?Sized>(&self, select: fn(&AgentHooks) -> &Weak<T>) -> Result<Arc<T>, Refusal> {
        let hook = self.hooks.get().and_then(|hooks| select(hooks).upgrade());
        hook.ok_or_else(|| Refusal::new(Code::AgentStopping, "the node is stopping"))
    }

    pub(crate) fn volumes(&self) -> Result<Arc<dyn VolumeHooks>, Refusal> {
        self.upgrade_hook(|hooks| &hooks.volumes)
    }

    pub(crate) fn migration(&self) -> Result<Arc<dyn MigrationHooks>, Refusal> {
        self.upgrade_hook(|hooks| &hooks.migration)
    }

    pub fn network(&self) -> Result<Arc<dyn NetworkHooks>, Refusal> {
        self.upgrade_hook(|hooks| &hooks.network)
    }

    pub(crate) fn telemetry(&self) -> Result<Arc<dyn TelemetryHooks>, Refusal> {
        self.upgrade_hook(|hooks| &hooks.telemetry)
    }

    pub(crate) fn port_errors(&self) -> BTreeMap<MachineId, String> {
        self.network().map(|network| network.port_errors()).unwrap_or_default()
    }

    pub(crate) fn cpu_millis(&self, machine: MachineId) -> Option<u64> {
        self.telemetry().ok()?.cpu_millis(machine)
    }
}
