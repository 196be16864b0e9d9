//! Small adapters between the parts of a node: which part serves which request, and the ledger's view of membership.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use fabric::gossip::Gossip;
use fabric::ids::NodeId;
use fabric::membership::Membership;
use fabric::model::RaftRole;
use fabric::rpc::Router;
use fabric::transport::{Handlers, StreamRouter, Transport};
use netvirt::plane::{Paths, Plane};
use raft_store::ledger::{GossipHints, Ledger, Registration};
use raft_store::limits::feature_level_of;
use smartnode_backend::{NodeBackend, chunks, history, service_api, usage};
use smartnode_machines::context::Context;
use smartnode_machines::{cleanup, disks, images, logs, migration, operations, secrets, serving, sessions, volumes};
use smartnode_member::cluster::Cluster;
use smartnode_member::identity::Identity;
use smartnode_member::rpc::*;
use smartnode_member::starting::Starting;
use smartnode_member::{admission, clock};
use smartnode_traffic::{context as traffic, ingress, kv, overlay, publish};
use tokio::sync::{mpsc, watch};

/// The parts of a node that serve requests of peers. They are set when the node has started.
#[derive(Clone, Default)]
pub struct ServerParts {
    pub member: Starting<Cluster>,
    pub identity: Starting<Identity>,
    machines: Starting<Context>,
    traffic: Starting<traffic::Context>,
    backend: Starting<NodeBackend>,
}

impl ServerParts {
    /// Sets all parts, so that peers are served from now on.
    pub fn set(&self, machines: &Arc<Context>, traffic: &Arc<traffic::Context>, backend: &NodeBackend) {
        let _ = self.backend.set(Arc::new(backend.clone()));
        let _ = self.traffic.set(traffic.clone());
        let _ = self.machines.set(machines.clone());
        let _ = self.member.set(Arc::new(machines.cluster.clone()));
    }
}

/// The ledger's view of other nodes, from membership and gossip.
pub struct LiveNodes {
    me: NodeId,
    membership: Membership,
    gossip: Gossip,
}

impl LiveNodes {
    pub fn new(me: NodeId, membership: Membership, gossip: Gossip) -> Self {
        LiveNodes { me, membership, gossip }
    }
}

impl GossipHints for LiveNodes {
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
            .filter(|state| active.contains_key(&state.node) && state.raft != RaftRole::Spare)
            .map(|state| (rank(state.raft), state.node))
            .collect();
        nodes.sort_unstable();
        let mut nodes: Vec<NodeId> = nodes.into_iter().map(|(_, node)| node).collect();
        // A node that has just joined has received no gossip yet, so any member is a better source.
        if nodes.is_empty() {
            nodes.extend(active.into_keys());
        }
        nodes
    }

    fn possible_replicas(&self) -> BTreeSet<NodeId> {
        let states = self.gossip.states();
        let replicas = states.values().filter(|state| state.raft != RaftRole::Spare).map(|state| state.node);
        replicas.chain(self.membership.active().into_keys()).collect()
    }
}

/// The transport for membership and gossip, which hold it as long as the node runs. The overlay reaches other nodes by
/// a weak reference to it.
pub fn link(transport: &Transport, plane: &Plane) -> Arc<Transport> {
    let link = Arc::new(transport.clone());
    let paths: Arc<dyn Paths> = link.clone();
    plane.connect(Arc::downgrade(&paths));
    link
}

/// The task that reconciles this node's overlay networks with the ledger.
pub fn overlay(traffic: &Arc<traffic::Context>) -> impl Future<Output = ()> + Send + 'static {
    let (cluster, runtime) = (traffic.cluster.clone(), traffic.hosting.runtime.clone());
    let (member, host, gossip) = (cluster.clone(), traffic.hosting.host.clone(), cluster.gossip.clone());
    let mut cache = smartnode_member::host::AddressCache::default();
    let nodes = move || member.node_addresses_with(cache.get(member.clock.boottime(), || host.addresses()));
    let (me, members) = (cluster.me, cluster.membership.members());
    let is_unready = move |node: NodeId, machine| {
        let is_up = node == me || members.borrow().get(&node).is_some_and(|member| member.is_active());
        !is_up || gossip.supplements().is_unready(node, machine)
    };
    traffic.overlay.clone().run(cluster.ledger.clone(), runtime, nodes, is_unready, cluster.shutdown.clone())
}

/// Increments a counter on every change that a client could be waiting for.
pub async fn fan_in(context: Arc<Context>, changes: watch::Sender<u64>) {
    let (mut ledger, mut members) = (context.cluster.ledger.changed(), context.cluster.membership.members());
    let (mut operations, mut runtime) = (context.operations.watch(), context.hosting.runtime.watch());
    loop {
        let changed = tokio::select! {
            biased;
            () = context.cluster.shutdown.cancelled() => return,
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
pub fn handlers(servers: &ServerParts, plane: &Plane) -> (Handlers, Registration, mpsc::Receiver<(NodeId, Bytes)>) {
    let mut router = Router::default();
    let registration = Ledger::register(&mut router);
    let ServerParts { member, identity, machines, traffic, backend } = servers;
    smartnode_member::rotation::register(&mut router, identity);
    smartnode_member::cold_start::register(&mut router, member);
    disks::register(&mut router, machines);
    smartnode_machines::data_age::register(&mut router, machines);
    operations::remote::register(&mut router, machines);
    migration::destination::register(&mut router, machines);
    ingress::register(&mut router, traffic);
    publish::conflicts::register(&mut router, traffic);
    kv::register(&mut router, traffic);
    secrets::register(&mut router, machines);
    chunks::register(&mut router, backend);
    smartnode_backend::denials::register(&mut router, backend);
    history::register(&mut router, backend);
    usage::register(&mut router, backend);
    logs::retention::register(&mut router, machines);
    let handle = machines.clone();
    router.on(STATUS, move |peer, body| serving::status(handle.clone(), peer, body));
    let handle = machines.clone();
    router.on(IMAGE_REFS, move |_, body| cleanup::driver::serve_image_refs(handle.clone(), body));
    let handle = member.clone();
    router.on(TOMBSTONES, move |_, _| admission::tombstones(handle.clone()));
    for (kind, issuer) in [(ISSUE, admission::Issuer::Oldest), (admission::ISSUE_NEWEST, admission::Issuer::Newest)] {
        let handle = member.clone();
        router.on(kind, move |_, body| admission::serve_issue(handle.clone(), issuer, body));
    }
    let handle = member.clone();
    router.on(REVOKE, move |peer, body| admission::serve_revoke(handle.clone(), peer, body));
    let handle = member.clone();
    router.on(clock::CLOCK, move |_, _| clock::serve(handle.clone()));
    let handle = traffic.clone();
    router.on(NETWORK, move |peer, body| overlay::report::network(handle.clone(), peer, body));

    let mut streams = StreamRouter::default();
    images::register(&mut router, &mut streams, machines);
    serving::register(&mut streams, machines);
    sessions::register(&mut streams, machines);
    volumes::serve::register(&mut router, &mut streams, machines);
    let handle = machines.clone();
    streams.on(LAYER, move |request| migration::incoming::serve(handle.clone(), request));
    let handle = machines.clone();
    streams.on(MEMORY, move |request| migration::live_incoming::serve(handle.clone(), request));
    let handle = machines.clone();
    streams.on(MOVE, move |request| migration::driver::serve(handle.clone(), request));
    let handle = backend.clone();
    streams.on(service_api::GUEST, move |request| service_api::serve_forwarded(handle.clone(), request));
    let gossip_rx = fabric::gossip::messages(&mut streams);
    let (admitting, renewing) = (member.clone(), member.clone());
    let handlers = Handlers {
        router,
        streams,
        join: Some(Arc::new(move |request, from| Box::pin(admission::admit(admitting.clone(), request, from)))),
        renew: Some(Arc::new(move |peer, request| Box::pin(admission::renew(renewing.clone(), peer, request)))),
        data: Some(Arc::new(plane.clone())),
    };
    (handlers, registration, gossip_rx)
}
