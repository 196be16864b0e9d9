//! Assembles a node from its components, starts it and stops it.
//!
//! [`Node::start`] takes [`Seams`] and returns a running node. [`daemon`] supplies the real ones, and the simulator its
//! own. The components' tasks communicate through the ledger, membership, gossip and the runtime.

pub mod announce;
pub mod daemon;
#[cfg(test)]
mod messages;
mod purge;
pub mod restore;
pub mod state_gossip;
mod wiring;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, RwLock};

use fabric::events::Events;
use fabric::gossip::{Gossip, GossipConfig};
use fabric::identity::{self, Credentials, NodeKey, Trust};
use fabric::membership::{Membership, MembershipConfig, boot_stamp};
use fabric::rpc::BoxFuture;
use fabric::seams::Seams;
use fabric::transport::{Transport, TransportConfig};
use raft_store::command::Envelope;
use raft_store::ledger::{Ledger, LedgerConfig, Registration};
use raft_store::limits::{FEATURE_LEVEL, feature_level_of};
use smartnode_backend::sinks::sending;
use smartnode_backend::{NodeBackend, backup, chunks, executor, service_api, usage};
use smartnode_machines::context::Context;
use smartnode_machines::hosting::Hosting;
use smartnode_machines::lease::Lease;
use smartnode_machines::migration::marker::MoveMarkers;
use smartnode_machines::operations::Operations;
use smartnode_machines::reconcile::locks::MachineLocks;
use smartnode_machines::{
    bounds, cleanup, crashes, disk_space, fencing, image_replication, logs, migration, pool, reconcile, volumes,
};
use smartnode_member::address::{self, AdvertisedAddress};
use smartnode_member::cluster::Cluster;
use smartnode_member::host::Host;
use smartnode_member::identity::Identity;
use smartnode_member::start::{NodeConfig, StartError, known_peers, load_trust};
use smartnode_member::{anchors, clones, peers, renewal, rotation, trust};
use smartnode_outward::SinkTransport;
use smartnode_runtime::Runtime;
use smartnode_settings::dir::{self, ClusterFile, DirError};
use smartnode_storage::images::service::Images;
use smartnode_storage::logs::LogStore;
use smartnode_storage::transfer::Layers;
use smartnode_storage::volumes::Volumes;
use smartnode_tend::alerts::{local, notifier};
use smartnode_tend::{rescheduler, services};
use smartnode_traffic::overlay::driver::Overlay;
use smartnode_traffic::publish::{self, Ports};
use smartnode_traffic::{context as traffic, kv, vpn};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::wiring::ServerParts;

/// Creates the image store once the transport is available.
pub type ImageStoreFactory = Box<dyn FnOnce(&Transport) -> Arc<dyn Images> + Send>;

/// Interfaces to the host that a node needs besides [`Seams`].
pub struct HostServices {
    /// Reports the host's capacity and usage.
    pub host: Arc<dyn Host>,
    /// Runs machines.
    pub runtime: Arc<dyn Runtime>,
    /// Transfers machines' writable layers between nodes.
    pub layers: Arc<dyn Layers>,
    /// Stores volumes.
    pub volumes: Arc<dyn Volumes>,
    /// Opens published ports.
    pub ports: Arc<dyn Ports>,
    /// Joins machines of several nodes into networks.
    pub overlay: Overlay,
    pub images: ImageStoreFactory,
    /// Delivers messages to sinks.
    pub sink_transport: Arc<dyn SinkTransport>,
}

/// A running node. Dropping it stops its tasks; [`Node::stop`] also notifies peers.
pub struct Node {
    context: Arc<Context>,
    traffic: Arc<traffic::Context>,
    backend: NodeBackend,
    identity: Arc<Identity>,
    tasks: JoinSet<()>,
    /// The lease guard for exclusive machines. It stops last, since leases may expire while the other tasks stop.
    guard: JoinSet<()>,
}

/// Everything read from the data directory.
struct StoredState {
    file: ClusterFile,
    credentials: Credentials,
    trust: Trust,
    boot: u64,
}

/// Startup values for individual tasks.
struct TaskInputs {
    file: ClusterFile,
    declared: announce::DeclaredSettings,
    credentials: Credentials,
    sink_transport: Arc<dyn SinkTransport>,
    ports: Arc<dyn Ports>,
    reserved_ports: BTreeSet<u16>,
    /// The address on which the node listens, if its advertised address follows the host's.
    dynamic_listen: Option<SocketAddr>,
}

fn load(seams: &Seams) -> Result<StoredState, StartError> {
    let disk = &*seams.disk;
    let file = ClusterFile::load(disk)?.ok_or(StartError::NotMember)?;
    let key = NodeKey::load(disk)?.ok_or(StartError::Missing { file: identity::KEY_FILE })?;
    let credentials = Credentials::load(disk, key)?;
    check_move_markers(seams)?;
    let credentials = credentials.ok_or(StartError::Missing { file: identity::CERTIFICATE_FILE })?;
    let trust = load_trust(disk, &credentials)?;
    let boot = boot_stamp(disk, &*seams.clock).map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidData => StartError::Boot(error),
        _ => StartError::Disk(error),
    })?;
    Ok(StoredState { file, credentials, trust, boot })
}

/// Bootstraps the cluster if this node has that pending, then records that its ledger exists.
async fn bootstrap_if_pending(seams: &Seams, ledger: &Ledger, file: &mut ClusterFile) -> Result<(), StartError> {
    if let Some(frame) = file.bootstrap.take() {
        let first =
            fabric::wire::decode::<Envelope>(&frame).map_err(|source| DirError::Damaged { file: dir::FILE, source })?;
        ledger.init(first.actor, first.command).await?;
    } else if file.has_ledger {
        return Ok(());
    }
    file.has_ledger = true;
    Ok(file.save(&*seams.disk)?)
}

/// Reads the previous daemon's move markers, so that corruption fails the start. If found later, it would block the
/// affected machines on an otherwise healthy node.
fn check_move_markers(seams: &Seams) -> Result<(), StartError> {
    let markers = MoveMarkers::new(&seams.disk);
    for marker in [&markers.outgoing, &markers.incoming, &markers.given_up] {
        marker.load().map_err(|source| match source.kind() {
            std::io::ErrorKind::InvalidData => StartError::Moves { file: marker.file(), source },
            _ => StartError::Disk(source),
        })?;
    }
    Ok(())
}

/// Opens this node's ledger and bootstraps the cluster if needed.
async fn open_ledger(
    seams: &Seams,
    registration: Registration,
    (address, version): (SocketAddr, &str),
    file: &mut ClusterFile,
    (transport, live_nodes): (&Transport, wiring::LiveNodes),
) -> Result<Ledger, StartError> {
    let config = LedgerConfig {
        node: transport.id(),
        address: address.to_string(),
        role: file.role,
        must_exist: file.has_ledger,
        max_feature_level: feature_level_of(version).unwrap_or(FEATURE_LEVEL),
    };
    let rpc = Arc::new(transport.clone());
    let ledger = registration.start(config, seams.clone(), rpc, Arc::new(live_nodes)).await?;
    bootstrap_if_pending(seams, &ledger, file).await?;
    Ok(ledger)
}

/// Builds the node's traffic components.
fn traffic_of(cluster: &Cluster, hosting: &Hosting, (overlay, seams): (&Overlay, &Seams)) -> Arc<traffic::Context> {
    Arc::new(traffic::Context {
        kv: kv::replica(cluster, hosting, &seams.disk),
        overlay: overlay.clone(),
        ingress: Default::default(),
        oidc: Default::default(),
        entropy: seams.entropy.clone(),
        cluster: cluster.clone(),
        hosting: hosting.clone(),
    })
}

/// Resumes the moves and releases that an earlier daemon started, before anything else acts on those machines.
fn resume(context: &Arc<Context>) -> std::io::Result<()> {
    migration::driver::resume(context)?;
    reconcile::driver::resume(context)
}

/// The node's background tasks. They are boxed, so that tokio's task code is compiled once for all of them.
#[derive(Default)]
struct Tasks(JoinSet<()>);

impl Tasks {
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn::<BoxFuture<()>>(Box::pin(task));
    }
}

/// Starts the tasks for usage metering, log retention and sink delivery.
fn spawn_reporting(tasks: &mut Tasks, context: &Arc<Context>, backend: &NodeBackend) {
    let (sender, readings) = watch::channel(Default::default());
    tasks.spawn(smartnode_backend::history::sample(backend.clone(), sender));
    tasks.spawn(usage::counting::run(backend.clone(), readings));
    tasks.spawn(usage::watch_budgets(backend.clone()));
    tasks.spawn(sending::run(backend.clone()));
    tasks.spawn(sending::watch_leader(backend.clone()));
    if let Some(data) = context.seams.disk.path() {
        let _ = context.hosting.logs.store.set(Arc::new(LogStore::new(data)));
        tasks.spawn(smartnode_backend::denials::persist(backend.clone()));
        tasks.spawn(logs::ship::run(context.clone()));
        tasks.spawn(logs::retention::prune(context.clone()));
    }
}

impl Node {
    /// Starts the node that the data directory describes. On error, nothing is left running.
    pub fn start(seams: Seams, parts: HostServices, config: NodeConfig) -> BoxFuture<Result<Node, StartError>> {
        // Boxed here so that dependent crates do not compile the future again.
        Box::pin(Node::compose(seams, parts, config))
    }

    async fn compose(seams: Seams, parts: HostServices, config: NodeConfig) -> Result<Node, StartError> {
        let StoredState { mut file, credentials, trust, boot } = load(&seams)?;
        let me = credentials.id();
        let (peers, resolved) = (known_peers(&file), address::at_start(&seams, &config, &file, &*parts.host)?);
        let declared = announce::DeclaredSettings { zone: config.zone, labels: config.labels };
        declared.save_to(&mut file);
        let (trust, servers) = (Arc::new(RwLock::new(trust)), ServerParts::default());
        let (handlers, registration, gossip_in) = wiring::handlers(&servers, parts.overlay.plane());
        let bind = TransportConfig { listen: config.listen };
        let transport = Transport::start(&bind, &seams, &credentials, trust.clone(), handlers)?;
        peers.iter().for_each(|(node, address)| transport.set_peer_address(*node, *address));
        let advertise = AdvertisedAddress::new(resolved.address);
        let incarnations = clones::CloneDetector::new(&credentials.key, boot, &*seams.clock, advertise.clone());
        incarnations.register(&transport, &servers.member);
        incarnations.check_and_activate(&transport, &resolved, &peers, &*seams.disk).await?;
        let events = Events::new(seams.clock.clone(), boot);
        let membership_config = MembershipConfig { node: me, address: resolved.address, incarnation: boot, peers };
        let datagrams = transport.datagrams().expect("handed out once, here");
        let link = wiring::link(&transport, parts.overlay.plane());
        let membership = Membership::start(membership_config, &seams, link.clone(), datagrams, events.clone());
        let gossip_config = GossipConfig { cluster: file.cluster, key: credentials.key.clone(), boot };
        let gossip = Gossip::start(gossip_config, &seams, link, gossip_in, membership.members());

        let live_nodes = wiring::LiveNodes::new(me, membership.clone(), gossip.clone());
        let registration = registration.snapshot_every(config.snapshot_every);
        let own = (resolved.address, config.version);
        let ledger = open_ledger(&seams, registration, own, &mut file, (&transport, live_nodes)).await?;

        let cluster = Cluster {
            me,
            name: file.name.clone(),
            version: config.version,
            role: file.role,
            id: file.cluster,
            advertise,
            clone_detector: incarnations,
            ledger,
            transport,
            membership,
            gossip,
            trust,
            events,
            clock: seams.clock.clone(),
            started: Instant::now(),
            started_ms: seams.clock.wall().as_millis() as u64,
            booting: Default::default(),
            placement_lock: Arc::default(),
            shutdown: CancellationToken::new(),
        };
        let images = (parts.images)(&cluster.transport);
        let hosting = Hosting::new(parts.host, parts.runtime, images, (parts.layers, parts.volumes));
        let traffic = traffic_of(&cluster, &hosting, (&parts.overlay, &seams));
        let context = Arc::new(Context {
            lease: Lease::new(cluster.clone(), hosting.runtime.clone()),
            cluster,
            hosting,
            locks: MachineLocks::default(),
            markers: MoveMarkers::new(&seams.disk),
            networks: Arc::new(parts.overlay),
            operations: Operations::new(me, seams.clock.clone(), seams.entropy.clone()),
            seams,
            purge_on_exit: OnceLock::new(),
        });
        context.operations.track_tenants(context.cluster.ledger.clone());
        resume(&context)?;
        let (ports, reserved_ports, follows) = (parts.ports, config.reserved_ports, resolved.track_on);
        let inputs = TaskInputs {
            file,
            declared,
            credentials,
            sink_transport: parts.sink_transport,
            ports,
            reserved_ports,
            dynamic_listen: follows,
        };
        Ok(Self::run((context, traffic), &servers, inputs))
    }

    /// Starts every task of the node, each with the parts that it uses.
    fn run(
        (context, traffic): (Arc<Context>, Arc<traffic::Context>),
        servers: &ServerParts,
        inputs: TaskInputs,
    ) -> Node {
        let Context { cluster, hosting, lease, seams, .. } = &*context;
        let (changes, mut tasks) = (watch::Sender::new(0), Tasks::default());
        let backend = NodeBackend::new(context.clone(), traffic.clone(), changes.subscribe(), inputs.sink_transport);
        let identity = Identity::new(cluster.clone(), seams.disk.clone(), inputs.credentials);
        let _ = servers.identity.set(identity.clone());
        servers.set(&context, &traffic, &backend);
        tasks.spawn(reconcile::driver::run(context.clone()));
        tasks.spawn(wiring::overlay(&traffic));
        let published = (inputs.ports, inputs.reserved_ports);
        tasks.spawn(publish::driver::run(cluster.clone(), hosting.clone(), published, cluster.events.clone()));
        tasks.spawn(smartnode_member::cold_start::run(cluster.clone()));
        tasks.spawn(rescheduler::driver::run(cluster.clone(), hosting.clone()));
        tasks.spawn(services::driver::run(traffic.clone()));
        tasks.spawn(migration::balancing::run(context.clone()));
        tasks.spawn(lease.clone().run());
        tasks.spawn(disk_space::run(cluster.clone(), hosting.clone(), cluster.events.clone()));
        tasks.spawn(crashes::watch(cluster.clone(), hosting.runtime.clone(), cluster.events.clone()));
        tasks.spawn(state_gossip::run(cluster.clone(), hosting.clone()));
        tasks.spawn(local::watch_host(cluster.clone(), hosting.clone(), seams.disk.clone()));
        tasks.spawn(notifier::run(context.clone()));
        tasks.spawn(pool::run(cluster.clone(), hosting.clone()));
        tasks.spawn(bounds::run(cluster.clone(), hosting.clone()));
        tasks.spawn(trust::sync_tombstones(identity.clone()));
        tasks.spawn(image_replication::run(cluster.clone(), hosting.clone()));
        tasks.spawn(migration::driver::clear_reservations(context.clone()));
        tasks.spawn(cleanup::driver::run(context.clone()));
        tasks.spawn(volumes::run(context.clone()));
        tasks.spawn(backup::schedule::run(context.clone(), traffic.kv.clone()));
        tasks.spawn(kv::run(traffic.clone()));
        tasks.spawn(service_api::run(backend.clone()));
        tasks.spawn(executor::supervise(backend.clone()));
        spawn_reporting(&mut tasks, &context, &backend);
        tasks.spawn(chunks::sweep(backend.clone()));
        tasks.spawn(smartnode_backend::audit::run_archiver(backend.clone()));
        tasks.spawn(smartnode_backend::domains::watch(backend.clone()));
        tasks.spawn(renewal::renew_certificate(identity.clone()));
        tasks.spawn(rotation::run(cluster.clone()));
        tasks.spawn(announce::announce(cluster.clone(), lease.clone(), hosting.offered, inputs.declared));
        tasks.spawn(peers::persist_peers(cluster.clone(), seams.disk.clone(), inputs.file));
        tasks.spawn(fencing::freeze_on_revival(cluster.clone(), lease.clone()));
        tasks.spawn(anchors::run(cluster.clone(), hosting.host.clone()));
        // Simulated hosts are never copies, keep their addresses, and have no sockets for VPN clients.
        if seams.disk.instance_id().is_some() {
            tasks.spawn(clones::watch(cluster.clone()));
            tasks.spawn(address::track_peers(cluster.clone()));
            tasks.spawn(vpn::run(cluster.clone(), traffic.overlay.clone()));
        }
        if let Some(listen) = inputs.dynamic_listen {
            tasks.spawn(address::track_host(cluster.clone(), seams.udp.clone(), listen));
        }
        tasks.spawn(wiring::fan_in(context.clone(), changes));
        let mut guard = JoinSet::new();
        guard.spawn(fencing::run(hosting.runtime.clone(), seams.clock.clone()));
        Node { context, traffic, backend, identity, tasks: tasks.0, guard }
    }

    pub fn backend(&self) -> NodeBackend {
        self.backend.clone()
    }

    pub fn context(&self) -> &Arc<Context> {
        &self.context
    }

    pub fn traffic(&self) -> &Arc<traffic::Context> {
        &self.traffic
    }

    /// Stops the node. Its machines keep running.
    pub fn stop(mut self) -> BoxFuture<()> {
        Box::pin(async move {
            self.context.cluster.shutdown.cancel();
            // Tasks exit at their next shutdown check, which takes well under a second.
            let joined = async { while self.tasks.join_next().await.is_some() {} };
            let _ = tokio::time::timeout(std::time::Duration::from_secs(1), joined).await;
            self.tasks.abort_all();
            self.context.cluster.ledger.close().await;
            self.context.cluster.transport.close().await;
            self.guard.shutdown().await;
        })
    }
}
