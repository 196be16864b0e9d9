//! Assembles a node from its components, starts it and stops it.
//!
//! [`Node::start`] takes [`Seams`], the interfaces to clock, disk and network, and returns a running node. [`daemon`]
//! supplies real implementations, and the simulator supplies fake ones. The components' tasks communicate through the
//! ledger, membership, gossip and the runtime.

mod announce;
mod components;
pub mod daemon;
mod data_directory;
pub mod dns_standby;
#[cfg(test)]
mod message_fuzzing;
pub mod proxy;
mod purge;
mod role;
#[cfg(test)]
mod route_tests;
mod state_gossip;
pub mod uninstall;
mod wiring;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use fabric::{
    BoxFuture, Credentials, Events, Gossip, GossipConfig, Membership, MembershipConfig, NodeKey, Seams, Transport,
    TransportConfig, Trust, boot_stamp,
};
use parking_lot::RwLock;
use raft_store::command::Envelope;
use raft_store::ledger::{Ledger, LedgerConfig, Registration};
use raft_store::limits::{FEATURE_LEVEL, feature_level_of};
use smartnode_agent::{Agent, MoveMarkers};
use smartnode_api::{ApiHooks, LocalServer};
use smartnode_cluster::{
    AdvertisedAddress, CloneDetector, Cluster, ClusterParts, Identity, NodeConfig, Requests, StartError,
    address_at_start, connection_tasks, known_peers, load_trust,
};
use smartnode_data_upgrade::{DataFormat, needs_migration_mode, wait_for_floor, watch_level};
use smartnode_migration::Migrator;
use smartnode_settings::cluster_file::{self, ClusterFile, DataDirError};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::components::Components;
pub use self::components::{HostServices, ImageStoreFactory};
use self::wiring::ServerParts;

/// A running node. Dropping it stops its tasks; [`Node::stop`] also notifies peers.
pub struct Node {
    components: Components,
    api: Arc<LocalServer>,
    identity: Arc<Identity>,
    tasks: JoinSet<()>,
    /// The task that freezes exclusive machines when the node's lease expires. It is stopped last, since the lease may
    /// expire during shutdown.
    fencing_task: JoinSet<()>,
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
    identity: Arc<Identity>,
    reserved_ports: BTreeSet<u16>,
    /// The address on which the node listens, if its advertised address follows the host's.
    dynamic_listen: Option<SocketAddr>,
}

fn load_stored_state(seams: &Seams) -> Result<StoredState, StartError> {
    let disk = &*seams.disk;
    let mut file = ClusterFile::load(disk)?.ok_or(StartError::NotMember)?;
    let key = NodeKey::load(disk)?.ok_or(StartError::Missing { file: fabric::KEY_FILE })?;
    let credentials = Credentials::load(disk, key)?;
    check_move_markers(seams)?;
    let credentials = credentials.ok_or(StartError::Missing { file: fabric::CERTIFICATE_FILE })?;
    role::adopt_role(disk, &mut file, credentials.role())?;
    let trust = load_trust(disk, &credentials)?;
    let boot = boot_stamp(disk, &*seams.clock).map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidData => StartError::Boot(error),
        _ => StartError::Disk(error),
    })?;
    Ok(StoredState { file, credentials, trust, boot })
}

/// Writes the cluster's first ledger entries if `init` left them pending, then records in the cluster file that the
/// ledger exists.
async fn bootstrap_if_pending(seams: &Seams, ledger: &Ledger, file: &mut ClusterFile) -> Result<(), StartError> {
    if let Some(frames) = file.bootstrap_command.take() {
        let decode = |frame: &[u8]| {
            let decoded = fabric::wire::decode::<Envelope>(frame);
            decoded.map_err(|source| DataDirError::Damaged { file: cluster_file::CLUSTER_FILE, source })
        };
        let length = frames.first_chunk().and_then(|head| fabric::wire::frame_bytes(head).ok());
        let (first, default) = length.and_then(|length| frames.split_at_checked(length)).unwrap_or((&frames, &[]));
        let first = decode(first)?;
        ledger.init(first.actor, first.command).await?;
        if !default.is_empty() {
            let default = decode(default)?;
            ledger.write(default.actor, None, default.command).await?;
        }
    } else if file.has_ledger {
        return Ok(());
    }
    file.has_ledger = true;
    Ok(file.save(&*seams.disk)?)
}

/// Checks that the files tracking migrations in progress are readable, so that corruption fails startup. If found
/// later, it would block the affected machines on an otherwise healthy node.
fn check_move_markers(seams: &Seams) -> Result<(), StartError> {
    let markers = MoveMarkers::new(&seams.disk);
    for marker in [&markers.outgoing, &markers.incoming, &markers.given_up] {
        marker.load().map_err(|source| match source.kind() {
            std::io::ErrorKind::InvalidData => StartError::Moves { file: marker.file_name(), source },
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

impl Node {
    /// Starts the node that the data directory describes. On error, nothing is left running.
    pub fn start(seams: Seams, parts: HostServices, config: NodeConfig) -> BoxFuture<Result<Node, StartError>> {
        // Boxed here so that dependent crates do not compile the future again.
        Box::pin(Node::assemble(seams, parts, config))
    }

    async fn assemble(seams: Seams, parts: HostServices, config: NodeConfig) -> Result<Node, StartError> {
        let StoredState { mut file, credentials, trust, boot } = load_stored_state(&seams)?;
        let format = DataFormat::open(&*seams.disk, !file.has_ledger)?;
        let me = credentials.id();
        let (peers, resolved) = (known_peers(&file), address_at_start(&seams, &config, &file, &*parts.host)?);
        let declared = announce::DeclaredSettings { zone: config.zone, labels: config.labels };
        declared.save_to(&mut file);
        let (trust, servers) = (Arc::new(RwLock::new(trust)), ServerParts::default());
        let (handlers, registration, gossip_in) = wiring::build_handlers(&servers, parts.overlay.plane());
        let bind = TransportConfig { listen: config.listen };
        let transport = Transport::start(&bind, &seams, &credentials, trust.clone(), handlers)?;
        transport.set_transfer_rate(config.transfer_rate);
        peers.iter().for_each(|(node, address)| transport.set_peer_address(*node, *address));
        let advertise = AdvertisedAddress::new(resolved.address);
        let clone_detector = CloneDetector::new(&credentials.key, boot, &*seams.clock, advertise.clone());
        clone_detector.register(&transport, &servers.cluster);
        clone_detector.check_and_activate(&transport, &resolved, &peers, &*seams.disk).await?;
        let events = Events::new(seams.clock.clone(), boot);
        let membership_config = MembershipConfig { node: me, address: resolved.address, incarnation: boot, peers };
        let datagrams = transport.take_datagram_receiver().expect("the datagram receiver is taken only once");
        let link = wiring::share_transport(&transport, parts.overlay.plane());
        let membership = Membership::start(membership_config, &seams, link.clone(), datagrams, events.clone());
        let gossip_config = GossipConfig { cluster: file.cluster, key: credentials.key.clone(), boot };
        let gossip = Gossip::start(gossip_config, &seams, link, gossip_in, membership.members());

        let live_nodes = wiring::LiveNodes::new(me, membership.clone(), gossip.clone());
        let registration = registration.snapshot_every(config.snapshot_every);
        let own = (resolved.address, config.version);
        let ledger = open_ledger(&seams, registration, own, &mut file, (&transport, live_nodes)).await?;

        let cluster = Cluster::new(ClusterParts {
            me,
            name: file.name.clone(),
            version: config.version,
            role: file.role,
            id: file.cluster,
            advertise,
            clone_detector,
            ledger,
            transport,
            membership,
            gossip,
            trust,
            events,
            seams,
        });
        let identity = Identity::new(cluster.clone(), cluster.seams().disk.clone(), credentials);
        if needs_migration_mode(cluster.ledger(), format) {
            let _ = servers.member.set(Arc::new(cluster.clone()));
            let host = parts.host.clone();
            let mut tasks = JoinSet::from_iter(connection_tasks(&identity, host.clone(), file.clone()));
            let outcome = wait_for_floor(&cluster, &*host, config.force_upgrade, &config.waiting).await;
            tasks.shutdown().await;
            if let Err(error) = outcome {
                cluster.ledger().close().await;
                cluster.transport().close().await;
                return Err(error);
            }
        }
        format.upgrade(&cluster).await;
        let (reserved_ports, dynamic_listen) = (config.reserved_ports, resolved.tracking_listen);
        let inputs = TaskInputs { file, declared, identity, reserved_ports, dynamic_listen };
        Ok(Self::run(Components::new(&cluster, parts, config.uses_dnat), &servers, inputs)?)
    }

    /// Starts serving peers, and spawns every task.
    fn run(components: Components, servers: &ServerParts, inputs: TaskInputs) -> std::io::Result<Node> {
        let (cluster, agent) = (components.requests.cluster(), &components.agent);
        let changes = watch::Sender::new(0);
        let api = LocalServer::new(components.api_hooks(changes.subscribe()));
        components.bind(&api);
        debug_assert_eq!(data_directory::entries_without_store(cluster.data_stores()), [""; 0]);
        // Resume the previous daemon's unfinished migrations and machine releases before any task can act on those
        // machines.
        components.migrator.resume_pending_moves()?;
        agent.resume()?;
        let identity = inputs.identity;
        servers.set(&components, &identity);

        let mut tasks = components.tasks(inputs.reserved_ports);
        tasks.push(Box::pin(state_gossip::run(agent.clone(), components.telemetry.clone())));
        tasks.push(Box::pin(announce::announce(
            cluster.clone(),
            agent.lease().clone(),
            agent.offered_capacity(),
            inputs.declared,
        )));
        tasks.extend(smartnode_cluster::tasks(&identity, agent.host().clone(), inputs.file, inputs.dynamic_listen));
        tasks.push(Box::pin(wiring::notify_changes(agent.clone(), changes)));
        tasks.push(Box::pin(watch_level(cluster.clone())));
        let (tasks, guard) = (JoinSet::from_iter(tasks), JoinSet::from_iter([agent.fencing_task()]));
        Ok(Node { components, api, identity, tasks, fencing_task: guard })
    }

    pub fn api_hooks(&self) -> Arc<ApiHooks> {
        self.api.hooks()
    }

    /// The admin API, without a transport.
    pub fn api(&self) -> &LocalServer {
        &self.api
    }

    pub fn cluster(&self) -> &Cluster {
        self.components.requests.cluster()
    }

    pub fn requests(&self) -> &Requests {
        &self.components.requests
    }

    pub fn agent(&self) -> &Arc<Agent> {
        &self.components.agent
    }

    pub fn telemetry(&self) -> &smartnode_telemetry::Telemetry {
        &self.components.telemetry
    }

    pub fn images(&self) -> &smartnode_images::ImageService {
        &self.components.images
    }

    pub fn tenancy(&self) -> &smartnode_tenancy::Tenancy {
        &self.components.tenancy
    }

    pub fn services(&self) -> &smartnode_services::ServiceController {
        &self.components.services
    }

    pub fn kv(&self) -> &smartnode_kv_service::KvService {
        &self.components.kv
    }

    pub fn deployer(&self) -> &smartnode_deploy::Deployer {
        &self.components.deployer
    }

    pub fn sites(&self) -> &smartnode_sites::Sites {
        &self.components.sites
    }

    pub fn network(&self) -> &Arc<smartnode_network::Network> {
        &self.components.network
    }

    pub fn kv_replica(&self) -> &smartnode_kv::Replica {
        self.components.kv.replica()
    }

    pub fn migrator(&self) -> &Arc<Migrator> {
        &self.components.migrator
    }

    /// Carries out this node's promotion or demotion. When the future completes, the caller must restart the node.
    pub fn change_role(&self) -> BoxFuture<()> {
        smartnode_cluster::change_role(self.identity.clone())
    }

    /// Stops the node. Its machines keep running.
    pub fn stop(mut self) -> BoxFuture<()> {
        Box::pin(async move {
            self.cluster().shutdown().cancel();
            // Tasks exit at their next shutdown check, which takes well under a second.
            let joined = async { while self.tasks.join_next().await.is_some() {} };
            let _ = tokio::time::timeout(std::time::Duration::from_secs(1), joined).await;
            self.tasks.abort_all();
            self.cluster().ledger().close().await;
            self.cluster().transport().close().await;
            self.fencing_task.shutdown().await;
        })
    }
}
