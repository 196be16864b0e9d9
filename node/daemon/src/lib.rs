//! One node: its parts, how it starts, and how it stops.
//!
//! [`Node::start`] takes seams and gives a running node; [`daemon`] builds the real seams, the simulator its own. This package puts
//! the parts together and starts their tasks: they talk through the ledger, membership, gossip and the runtime.

pub mod announce;
pub mod daemon;
#[cfg(test)]
mod messages;
mod purge;
pub mod restore;
pub mod tell;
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
use smartnode_backend::{NodeBackend, backup, chunks, guests, orders, usage};
use smartnode_machines::context::Context;
use smartnode_machines::hosting::Hosting;
use smartnode_machines::lease::Lease;
use smartnode_machines::moving::marker::Notes;
use smartnode_machines::operations::Operations;
use smartnode_machines::reconcile::held::Held;
use smartnode_machines::{bounds, cleanup, copies, crashes, guard, logs, moving, pool, reconcile, room, volumes};
use smartnode_member::address::{self, Advertised};
use smartnode_member::cluster::Cluster;
use smartnode_member::host::Host;
use smartnode_member::identity::Identity;
use smartnode_member::start::{NodeConfig, StartError, known_peers, trusted};
use smartnode_member::{anchors, clones, peers, renewal, rotation, trust};
use smartnode_outward::Post;
use smartnode_runtime::Runtime;
use smartnode_settings::dir::{self, ClusterFile, DirError};
use smartnode_storage::images::service::Images;
use smartnode_storage::logs::LogStore;
use smartnode_storage::transfer::Layers;
use smartnode_storage::volumes::Volumes;
use smartnode_tend::troubles::{news, own};
use smartnode_tend::{caretaker, services};
use smartnode_traffic::overlay::driver::Overlay;
use smartnode_traffic::publish::{self, Ports};
use smartnode_traffic::{context as traffic, kv, vpn};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::wiring::ServerParts;

/// Makes the image store once there is a transport to fetch through.
pub type MakeImages = Box<dyn FnOnce(&Transport) -> Arc<dyn Images> + Send>;

/// Interfaces to the host that a node needs besides [`Seams`].
pub struct Parts {
    /// The host's facts.
    pub host: Arc<dyn Host>,
    /// Runs machines.
    pub runtime: Arc<dyn Runtime>,
    /// Takes the layers of machines from node to node.
    pub layers: Arc<dyn Layers>,
    /// Keeps the volumes of machines.
    pub volumes: Arc<dyn Volumes>,
    /// Opens published ports.
    pub ports: Arc<dyn Ports>,
    /// Joins machines of several nodes into networks.
    pub overlay: Overlay,
    /// Makes the image store, which fetches through the transport.
    pub images: MakeImages,
    /// Carries messages to sinks.
    pub post: Arc<dyn Post>,
}

/// A running node. Dropping it stops its tasks; [`Node::stop`] also tells peers.
pub struct Node {
    context: Arc<Context>,
    traffic: Arc<traffic::Context>,
    backend: NodeBackend,
    identity: Arc<Identity>,
    tasks: JoinSet<()>,
    /// The guard of exclusive machines. It ends last, since leases may end while the other tasks stop.
    guard: JoinSet<()>,
}

/// Everything read from the data directory.
struct Loaded {
    file: ClusterFile,
    credentials: Credentials,
    trust: Trust,
    boot: u64,
}

/// Values that single tasks of a node need at their start.
struct TaskInputs {
    file: ClusterFile,
    declared: announce::Declared,
    credentials: Credentials,
    post: Arc<dyn Post>,
    ports: Arc<dyn Ports>,
    ports_kept: BTreeSet<u16>,
    /// The address on which the node listens, if its advertised address follows the host's.
    follows: Option<SocketAddr>,
}

fn load(seams: &Seams) -> Result<Loaded, StartError> {
    let disk = &*seams.disk;
    let file = ClusterFile::load(disk)?.ok_or(StartError::NotMember)?;
    let key = NodeKey::load(disk)?.ok_or(StartError::Missing { file: identity::KEY_FILE })?;
    let credentials = Credentials::load(disk, key)?;
    check_notes(seams)?;
    let credentials = credentials.ok_or(StartError::Missing { file: identity::CERTIFICATE_FILE })?;
    let trust = trusted(disk, &credentials)?;
    let boot = boot_stamp(disk, &*seams.clock).map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidData => StartError::Boot(error),
        _ => StartError::Disk(error),
    })?;
    Ok(Loaded { file, credentials, trust, boot })
}

/// Founds the cluster if that is this node's task and not done yet. Then notes that the node's ledger exists.
async fn found(seams: &Seams, ledger: &Ledger, file: &mut ClusterFile) -> Result<(), StartError> {
    if let Some(frame) = file.founding.take() {
        let first =
            fabric::wire::decode::<Envelope>(&frame).map_err(|source| DirError::Damaged { file: dir::FILE, source })?;
        ledger.init(first.actor, first.command).await?;
    } else if file.begun {
        return Ok(());
    }
    file.begun = true;
    Ok(file.save(&*seams.disk)?)
}

/// Reads the notes of an earlier daemon about moves, so that damage ends the start. Found later, it would keep the
/// affected machines from starting, on a node that is otherwise well.
fn check_notes(seams: &Seams) -> Result<(), StartError> {
    let notes = Notes::new(&seams.disk);
    for note in [&notes.out, &notes.coming, &notes.given] {
        note.load().map_err(|source| match source.kind() {
            std::io::ErrorKind::InvalidData => StartError::Moves { file: note.file(), source },
            _ => StartError::Disk(source),
        })?;
    }
    Ok(())
}

/// Opens this node's ledger, and founds the cluster if that is this node's task.
async fn open_ledger(
    seams: &Seams,
    registration: Registration,
    (address, version): (SocketAddr, &str),
    file: &mut ClusterFile,
    (transport, surroundings): (&Transport, wiring::LiveNodes),
) -> Result<Ledger, StartError> {
    let own = LedgerConfig {
        node: transport.id(),
        address: address.to_string(),
        role: file.role,
        begun: file.begun,
        follows: feature_level_of(version).unwrap_or(FEATURE_LEVEL),
    };
    let rpc = Arc::new(transport.clone());
    let ledger = registration.start(own, seams.clone(), rpc, Arc::new(surroundings)).await?;
    found(seams, &ledger, file).await?;
    Ok(ledger)
}

/// The parts of a node that lead traffic.
fn traffic_of(cluster: &Cluster, hosting: &Hosting, (overlay, seams): (&Overlay, &Seams)) -> Arc<traffic::Context> {
    Arc::new(traffic::Context {
        kv: kv::replica(cluster, hosting, &seams.disk),
        overlay: overlay.clone(),
        door: Default::default(),
        oidc: Default::default(),
        entropy: seams.entropy.clone(),
        cluster: cluster.clone(),
        hosting: hosting.clone(),
    })
}

/// Takes up the moves and releases of machines that an earlier daemon had begun, before anything else is decided about them.
fn resume(context: &Arc<Context>) -> std::io::Result<()> {
    moving::driver::resume(context)?;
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

/// Starts the tasks that count what machines use, keep their logs, and tell sinks.
fn report(tasks: &mut Tasks, context: &Arc<Context>, backend: &NodeBackend) {
    let (read, readings) = watch::channel(Default::default());
    tasks.spawn(smartnode_backend::history::sample(backend.clone(), read));
    tasks.spawn(usage::counting::run(backend.clone(), readings));
    tasks.spawn(usage::judge_budgets(backend.clone()));
    tasks.spawn(sending::run(backend.clone()));
    tasks.spawn(sending::watch_leader(backend.clone()));
    if let Some(data) = context.seams.disk.path() {
        let _ = context.hosting.logs.store.set(Arc::new(LogStore::new(data)));
        tasks.spawn(smartnode_backend::denials::persist(backend.clone()));
        tasks.spawn(logs::ship::run(context.clone()));
        tasks.spawn(logs::keep::prune(context.clone()));
    }
}

impl Node {
    /// Starts the member that the data directory describes.
    ///
    /// # Errors
    /// See [`StartError`]; nothing keeps running then.
    pub fn start(seams: Seams, parts: Parts, config: NodeConfig) -> BoxFuture<Result<Node, StartError>> {
        // Boxed here, so that programs which start nodes need not compile it again.
        Box::pin(Node::compose(seams, parts, config))
    }

    async fn compose(seams: Seams, parts: Parts, config: NodeConfig) -> Result<Node, StartError> {
        let Loaded { mut file, credentials, trust, boot } = load(&seams)?;
        let me = credentials.id();
        let (peers, standing) = (known_peers(&file), address::at_start(&seams, &config, &file, &*parts.host)?);
        let declared = announce::Declared { zone: config.zone, labels: config.labels };
        declared.note(&mut file);
        let (trust, starts) = (Arc::new(RwLock::new(trust)), ServerParts::default());
        let (handlers, registration, gossip_in) = wiring::handlers(&starts, parts.overlay.plane());
        let at = TransportConfig { listen: config.listen };
        let transport = Transport::start(&at, &seams, &credentials, trust.clone(), handlers)?;
        peers.iter().for_each(|(node, address)| transport.learn(*node, *address));
        let advertise = Advertised::new(standing.address);
        let lives = clones::Lives::new(&credentials.key, boot, &*seams.clock, advertise.clone());
        lives.answer(&transport, &starts.member);
        lives.begin(&transport, &standing, &peers, &*seams.disk).await?;
        let events = Events::new(seams.clock.clone(), boot);
        let membership_config = MembershipConfig { node: me, address: standing.address, incarnation: boot, peers };
        let datagrams = transport.datagrams().expect("handed out once, here");
        let link = wiring::link(&transport, parts.overlay.plane());
        let membership = Membership::start(membership_config, &seams, link.clone(), datagrams, events.clone());
        let gossip_config = GossipConfig { cluster: file.cluster, key: credentials.key.clone(), boot };
        let gossip = Gossip::start(gossip_config, &seams, link, gossip_in, membership.members());

        let surroundings = wiring::LiveNodes::new(me, membership.clone(), gossip.clone());
        let registration = registration.snapshot_every(config.snapshot_every);
        let own = (standing.address, config.version);
        let ledger = open_ledger(&seams, registration, own, &mut file, (&transport, surroundings)).await?;

        let cluster = Cluster {
            me,
            name: file.name.clone(),
            version: config.version,
            role: file.role,
            id: file.cluster,
            advertise,
            lives,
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
            placing: Arc::default(),
            shutdown: CancellationToken::new(),
        };
        let images = (parts.images)(&cluster.transport);
        let hosting = Hosting::new(parts.host, parts.runtime, images, (parts.layers, parts.volumes));
        let traffic = traffic_of(&cluster, &hosting, (&parts.overlay, &seams));
        let context = Arc::new(Context {
            lease: Lease::new(cluster.clone(), hosting.runtime.clone()),
            cluster,
            hosting,
            held: Held::default(),
            notes: Notes::new(&seams.disk),
            networks: Arc::new(parts.overlay),
            operations: Operations::new(me, seams.clock.clone(), seams.entropy.clone()),
            seams,
            left: OnceLock::new(),
        });
        context.operations.track_tenants(context.cluster.ledger.clone());
        resume(&context)?;
        let (ports, ports_kept, follows) = (parts.ports, config.ports_kept, standing.follows);
        let begun = TaskInputs { file, declared, credentials, post: parts.post, ports, ports_kept, follows };
        Ok(Self::run((context, traffic), &starts, begun))
    }

    /// Starts every task of the node, each with the parts that it uses.
    fn run((context, traffic): (Arc<Context>, Arc<traffic::Context>), starts: &ServerParts, begun: TaskInputs) -> Node {
        let Context { cluster, hosting, lease, seams, .. } = &*context;
        let (changes, mut tasks) = (watch::Sender::new(0), Tasks::default());
        let backend = NodeBackend::new(context.clone(), traffic.clone(), changes.subscribe(), begun.post);
        let identity = Identity::new(cluster.clone(), seams.disk.clone(), begun.credentials);
        let _ = starts.identity.set(identity.clone());
        starts.set(&context, &traffic, &backend);
        tasks.spawn(reconcile::driver::run(context.clone()));
        tasks.spawn(wiring::overlay(&traffic));
        let published = (begun.ports, begun.ports_kept);
        tasks.spawn(publish::driver::run(cluster.clone(), hosting.clone(), published, cluster.events.clone()));
        tasks.spawn(smartnode_member::cold_start::run(cluster.clone()));
        tasks.spawn(caretaker::driver::run(cluster.clone(), hosting.clone()));
        tasks.spawn(services::driver::run(traffic.clone()));
        tasks.spawn(moving::balancing::run(context.clone()));
        tasks.spawn(lease.clone().run());
        tasks.spawn(room::run(cluster.clone(), hosting.clone(), cluster.events.clone()));
        tasks.spawn(crashes::watch(cluster.clone(), hosting.runtime.clone(), cluster.events.clone()));
        tasks.spawn(tell::tell(cluster.clone(), hosting.clone()));
        tasks.spawn(own::watch_host(cluster.clone(), hosting.clone(), seams.disk.clone()));
        tasks.spawn(news::run(context.clone()));
        tasks.spawn(pool::run(cluster.clone(), hosting.clone()));
        tasks.spawn(bounds::run(cluster.clone(), hosting.clone()));
        tasks.spawn(trust::follow_trust(identity.clone()));
        tasks.spawn(copies::keep(cluster.clone(), hosting.clone()));
        tasks.spawn(moving::driver::clear_reservations(context.clone()));
        tasks.spawn(cleanup::driver::run(context.clone()));
        tasks.spawn(volumes::run(context.clone()));
        tasks.spawn(backup::schedule::run(context.clone(), traffic.kv.clone()));
        tasks.spawn(kv::run(traffic.clone()));
        tasks.spawn(guests::run(backend.clone()));
        tasks.spawn(orders::tend(backend.clone()));
        report(&mut tasks, &context, &backend);
        tasks.spawn(chunks::sweep(backend.clone()));
        tasks.spawn(smartnode_backend::audit::keep(backend.clone()));
        tasks.spawn(smartnode_backend::domains::watch(backend.clone()));
        tasks.spawn(renewal::renew_certificate(identity.clone()));
        tasks.spawn(rotation::run(cluster.clone()));
        tasks.spawn(announce::announce(cluster.clone(), lease.clone(), hosting.offered, begun.declared));
        tasks.spawn(peers::remember_peers(cluster.clone(), seams.disk.clone(), begun.file));
        tasks.spawn(guard::rest_when_doubted(cluster.clone(), lease.clone()));
        tasks.spawn(anchors::keep(cluster.clone(), hosting.host.clone()));
        // Simulated hosts are never copies, keep their addresses, and have no sockets for VPN clients.
        if seams.disk.place().is_some() {
            tasks.spawn(clones::watch(cluster.clone()));
            tasks.spawn(address::follow_peers(cluster.clone()));
            tasks.spawn(vpn::run(cluster.clone(), traffic.overlay.clone()));
        }
        if let Some(listen) = begun.follows {
            tasks.spawn(address::follow(cluster.clone(), seams.udp.clone(), listen));
        }
        tasks.spawn(wiring::fan_in(context.clone(), changes));
        let mut guard = JoinSet::new();
        guard.spawn(guard::run(hosting.runtime.clone(), seams.clock.clone()));
        Node { context, traffic, backend, identity, tasks: tasks.0, guard }
    }

    /// The node as its admin port uses it.
    pub fn backend(&self) -> NodeBackend {
        self.backend.clone()
    }

    /// The node's handles.
    pub fn context(&self) -> &Arc<Context> {
        &self.context
    }

    /// The parts that lead traffic.
    pub fn traffic(&self) -> &Arc<traffic::Context> {
        &self.traffic
    }

    /// Stops the node; its machines go on.
    pub fn stop(mut self) -> BoxFuture<()> {
        Box::pin(async move {
            self.context.cluster.shutdown.cancel();
            // Each task ends when it next checks for the shutdown; a second is more than any of them needs.
            let ended = async { while self.tasks.join_next().await.is_some() {} };
            let _ = tokio::time::timeout(std::time::Duration::from_secs(1), ended).await;
            self.tasks.abort_all();
            self.context.cluster.ledger.close().await;
            self.context.cluster.transport.close().await;
            self.guard.shutdown().await;
        })
    }
}
