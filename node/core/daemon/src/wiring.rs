//! Connects a node's components: routes peer requests to their handlers, and supplies the ledger with membership data.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use fabric::model::RaftRole;
use fabric::{Gossip, Members, Membership, NodeId, RpcRouter, StreamRouter, Transport, TransportHandlers};
use netvirt::plane::{Paths, Plane};
use raft_store::ledger::{GossipHints, Ledger, Registration};
use raft_store::limits::feature_level_of;
use raft_store::state::Topic;
use smartnode_agent::Agent;
use smartnode_cluster::{Cluster, Identity, Requests, Starting, admit, renew};
use smartnode_deploy::Deployer;
use smartnode_images::ImageService;
use smartnode_ingress::Ingress;
use smartnode_kv_service::KvService;
use smartnode_migration::Migrator;
use smartnode_network::Network;
use smartnode_secrets::Secrets;
use smartnode_services::ServiceController;
use smartnode_telemetry::Telemetry;
use smartnode_volumes::VolumeManager;
use tokio::sync::{mpsc, watch};

use crate::components::Components;

/// The components that handle requests from peers. Each is unset until the node has started.
#[derive(Clone, Default)]
pub(crate) struct ServerParts {
    pub cluster: Starting<Cluster>,
    /// Set before the others in the migration mode, in which nodes renew their certificates.
    pub member: Starting<Cluster>,
    identity: Starting<Identity>,
    requests: Starting<Requests>,
    secrets: Starting<Secrets>,
    images: Starting<ImageService>,
    agent: Starting<Agent>,
    volumes: Starting<VolumeManager>,
    migrator: Starting<Migrator>,
    network: Starting<Network>,
    kv: Starting<KvService>,
    ingress: Starting<Ingress>,
    services: Starting<ServiceController>,
    deployer: Starting<Deployer>,
    sites: Starting<smartnode_sites::Sites>,
    telemetry: Starting<Telemetry>,
}

impl ServerParts {
    /// Sets all parts, so that peers are served from now on.
    pub(crate) fn set(&self, components: &Components, identity: &Arc<Identity>) {
        let _ = self.identity.set(identity.clone());
        let _ = self.secrets.set(components.secrets.clone());
        let _ = self.images.set(components.images.clone());
        let _ = self.agent.set(components.agent.clone());
        let _ = self.volumes.set(components.volumes.clone());
        let _ = self.migrator.set(components.migrator.clone());
        let _ = self.network.set(components.network.clone());
        let _ = self.kv.set(components.kv.clone());
        let _ = self.ingress.set(components.ingress.clone());
        let _ = self.services.set(components.services.clone());
        let _ = self.deployer.set(components.deployer.clone());
        let _ = self.sites.set(components.sites.clone());
        let _ = self.telemetry.set(components.telemetry.clone());
        let _ = self.requests.set(components.requests.clone());
        let _ = self.member.set(Arc::new(components.requests.cluster().clone()));
        let _ = self.cluster.set(Arc::new(components.requests.cluster().clone()));
    }
}

/// The ledger's view of other nodes, from membership and gossip.
pub(crate) struct LiveNodes {
    me: NodeId,
    membership: Membership,
    gossip: Gossip,
}

impl LiveNodes {
    pub(crate) fn new(me: NodeId, membership: Membership, gossip: Gossip) -> Self {
        LiveNodes { me, membership, gossip }
    }
}

impl GossipHints for LiveNodes {
    fn members(&self) -> Option<watch::Receiver<Arc<Members>>> {
        Some(self.membership.members())
    }

    fn feature_level(&self, node: NodeId) -> Option<u32> {
        feature_level_of(&self.gossip.states().get(&node)?.version)
    }

    fn alive(&self) -> BTreeSet<NodeId> {
        let mut alive: BTreeSet<_> = self.membership.active().into_keys().collect();
        alive.insert(self.me);
        alive
    }

    fn ledger_nodes(&self) -> Vec<NodeId> {
        let active = self.membership.active();
        let states = self.gossip.states();
        let rank = |role| match role {
            RaftRole::Leader => 0,
            RaftRole::Voter => 1,
            RaftRole::Standby => 2,
            RaftRole::Spare => 3,
        };
        let mut nodes: Vec<_> = states
            .values()
            .filter(|state| active.contains_key(&state.node) && state.raft_role != RaftRole::Spare)
            .map(|state| (rank(state.raft_role), state.node))
            .collect();
        nodes.sort();
        let mut nodes: Vec<NodeId> = nodes.into_iter().map(|(_, node)| node).collect();
        // A node that has just joined has received no gossip yet, so fall back to all active members.
        if nodes.is_empty() {
            nodes.extend(active.into_keys());
        }
        nodes
    }

    fn possible_replicas(&self) -> BTreeSet<NodeId> {
        let states = self.gossip.states();
        let replicas = states.values().filter(|state| state.raft_role != RaftRole::Spare).map(|state| state.node);
        replicas.chain(self.membership.active().into_keys()).collect()
    }
}

/// Wraps the transport in an `Arc` that membership and gossip hold while the node runs, and gives the overlay network a
/// weak reference to it.
pub(crate) fn share_transport(transport: &Transport, plane: &Plane) -> Arc<Transport> {
    let link = Arc::new(transport.clone());
    let paths: Arc<dyn Paths> = link.clone();
    plane.set_paths(Arc::downgrade(&paths));
    link
}

/// Increments a counter on every change that a client could be waiting for.
pub(crate) async fn notify_changes(agent: Arc<Agent>, changes: watch::Sender<u64>) {
    let (mut ledger, mut members) = (
        agent.cluster().ledger().watch(&[
            Topic::Placements,
            Topic::Services,
            Topic::Volumes,
            Topic::Deployments,
            Topic::Nodes,
        ]),
        agent.cluster().membership().members(),
    );
    let (mut operations, mut runtime) = (agent.requests().operations().watch(), agent.machine_states().watch());
    loop {
        let changed = tokio::select! {
            biased;
            () = agent.cluster().shutdown().cancelled() => return,
            changed = ledger.changed() => changed,
            changed = members.changed() => changed,
            changed = operations.changed() => changed,
            changed = runtime.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
        changes.send_modify(|version| *version += 1);
    }
}

/// Registers all RPC and stream handlers.
pub(crate) fn build_handlers(
    servers: &ServerParts,
    plane: &Plane,
) -> (TransportHandlers, Registration, mpsc::Receiver<(NodeId, Bytes)>) {
    let mut router = RpcRouter::default();
    let registration = Ledger::register(&mut router);
    let mut streams = StreamRouter::default();
    smartnode_cluster::register(
        &mut router,
        &mut streams,
        &servers.cluster,
        &servers.member,
        &servers.identity,
        &servers.requests,
    );
    smartnode_secrets::register(&mut router, &mut streams, &servers.secrets);
    smartnode_images::register(&mut router, &mut streams, &servers.images);
    smartnode_agent::register(&mut router, &mut streams, &servers.agent);
    smartnode_volumes::register(&mut router, &mut streams, &servers.volumes);
    smartnode_migration::register(&mut router, &mut streams, &servers.migrator);
    smartnode_network::register(&mut router, &mut streams, &servers.network);
    smartnode_kv_service::register(&mut router, &mut streams, &servers.kv);
    smartnode_ingress::register(&mut router, &mut streams, &servers.ingress);
    smartnode_services::register(&mut router, &mut streams, &servers.services);
    smartnode_deploy::register(&mut router, &mut streams, &servers.deployer);
    smartnode_sites::register(&mut router, &mut streams, &servers.sites);
    smartnode_telemetry::register(&mut router, &mut streams, &servers.telemetry);
    let gossip_rx = fabric::register_gossip_handler(&mut streams);
    let (admitting, renewing, sites) = (servers.cluster.clone(), servers.member.clone(), servers.sites.clone());
    let handlers = TransportHandlers {
        router,
        streams,
        join: Some(Arc::new(move |request, from| Box::pin(admit(admitting.clone(), request, from)))),
        renew: Some(Arc::new(move |peer, request| Box::pin(renew(renewing.clone(), peer, request)))),
        site: Some(Arc::new(move |connection| Box::pin(smartnode_sites::accept_connection(sites.clone(), connection)))),
        data: Some(Arc::new(plane.clone())),
    };
    (handlers, registration, gossip_rx)
}
