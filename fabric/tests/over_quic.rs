//! Membership and gossip of real nodes over QUIC on loopback, in real time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fabric::limits::CERTIFICATE_TTL;
use fabric::model::{Capacity, NodeState, RaftRole, Role};
use fabric::{
    CaKey, Clock, ClusterId, Credentials, Digest, EventId, Events, Gossip, GossipConfig, KernelClock, KernelEntropy,
    Member, MemberState, Membership, MembershipConfig, NodeId, NodeKey, Seams, Transport, TransportConfig,
    TransportHandlers, Trust, boot_stamp,
};
use parking_lot::RwLock;

struct Node {
    key: NodeKey,
    directory: tempfile::TempDir,
    address: SocketAddr,
    daemon: Option<Daemon>,
}

/// A running daemon. It has its own runtime, so that dropping it kills the daemon.
struct Daemon {
    membership: Membership,
    gossip: Gossip,
    events: Events,
    runtime: tokio::runtime::Runtime,
}

/// Waits for the port, since the runtime of a killed node closes its socket in the background.
#[expect(clippy::disallowed_methods, reason = "asks the real host for the port")]
fn wait_for_port(address: SocketAddr) {
    let started = std::time::Instant::now();
    while address.port() != 0 && std::net::UdpSocket::bind(address).is_err() {
        assert!(started.elapsed() < fabric::testing::deadline(), "{address} stays in use");
        std::thread::yield_now();
    }
}

fn start(ca: &CaKey, node: &mut Node, peers: &[(NodeId, SocketAddr)]) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let seams: Seams = fabric::host_seams(node.directory.path()).unwrap();
    let boot = boot_stamp(&*seams.disk, &*seams.clock).unwrap();
    let certificate = ca.issue(&node.key.public_key(), Role::Voter, KernelClock.wall(), CERTIFICATE_TTL);
    let credentials = Credentials::new(node.key.clone(), certificate, ca.cert_der().to_vec()).unwrap();
    let trust = Arc::new(RwLock::new(Trust::new([ca.cert_der().to_vec()]).unwrap()));
    let _inside = runtime.enter();
    let mut handlers = TransportHandlers::default();
    let incoming = fabric::register_gossip_handler(&mut handlers.streams);
    wait_for_port(node.address);
    let config = TransportConfig { listen: node.address };
    let transport = Transport::start(&config, &seams, &credentials, trust, handlers).unwrap();
    node.address = transport.local_addr().unwrap();
    let events = Events::new(seams.clock.clone(), boot);
    let config =
        MembershipConfig { node: node.key.id(), address: node.address, incarnation: boot, peers: peers.to_vec() };
    let datagrams = transport.take_datagram_receiver().unwrap();
    let link = Arc::new(transport);
    let membership = Membership::start(config, &seams, link.clone(), datagrams, events.clone());
    let config = GossipConfig { cluster: ClusterId([1; 16]), key: node.key.clone(), boot };
    let gossip = Gossip::start(config, &seams, link, incoming, membership.members());
    gossip.publish(state(node));
    node.daemon = Some(Daemon { membership, gossip, events, runtime });
}

fn state(node: &Node) -> NodeState {
    NodeState {
        node: node.key.id(),
        sequence: 0,
        address: node.address,
        host_addresses: vec![],
        version: "0.1.0".into(),
        capacity: Capacity::default(),
        free: Capacity::default(),
        memory_available_bytes: 0,
        load_millis: 0,
        machine_counts: [0; 4],
        images: vec![],
        raft_role: RaftRole::Spare,
        leader: None,
        applied: (0, 0),
        tombstones_digest: Digest::default(),
    }
}

fn kill(node: &mut Node) {
    if let Some(daemon) = node.daemon.take() {
        daemon.runtime.shutdown_background();
    }
}

async fn wait_until(what: &str, done: impl Fn() -> bool) -> Duration {
    let timeout = fabric::testing::deadline();
    let start = tokio::time::Instant::now();
    while !done() {
        assert!(start.elapsed() < timeout, "not within {timeout:?}: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    start.elapsed()
}

fn member_view(node: &Node, other: NodeId) -> Option<Member> {
    node.daemon.as_ref()?.membership.members().borrow().get(&other).copied()
}

#[tokio::test]
async fn nodes_join_gossip_fail_and_rejoin() {
    let ca = CaKey::generate(&KernelEntropy, KernelClock.wall());
    let mut nodes: Vec<Node> = Vec::new();
    for _ in 0..5 {
        let mut node = Node {
            key: NodeKey::generate(&KernelEntropy),
            directory: tempfile::tempdir().unwrap(),
            address: ([127, 0, 0, 1], 0).into(),
            daemon: None,
        };
        // Each node knows only the first one.
        let first: Vec<(NodeId, SocketAddr)> =
            nodes.first().map(|node| (node.key.id(), node.address)).into_iter().collect();
        start(&ca, &mut node, &first);
        nodes.push(node);
    }
    let ids: Vec<NodeId> = nodes.iter().map(|node| node.key.id()).collect();
    let alive = |nodes: &[Node], from: usize, to: usize| {
        member_view(&nodes[from], ids[to]).is_some_and(|m| m.state == MemberState::Alive)
    };
    let all_alive = |nodes: &[Node]| (0..5).all(|a| (0..5).all(|b| a == b || alive(nodes, a, b)));
    let join_time = wait_until("all meet", || all_alive(&nodes)).await;
    let gossip_time = wait_until("all know all states", || {
        nodes.iter().all(|node| node.daemon.as_ref().unwrap().gossip.states().len() == 5)
    })
    .await;

    // A daemon that restarts immediately is never marked down.
    let old_incarnation = member_view(&nodes[0], ids[4]).unwrap().incarnation;
    kill(&mut nodes[4]);
    let peers: Vec<(NodeId, SocketAddr)> = nodes[..4].iter().map(|node| (node.key.id(), node.address)).collect();
    start(&ca, &mut nodes[4], &peers);
    let rejoin_time = wait_until("the new incarnation is seen", || {
        nodes[..4].iter().all(|node| {
            member_view(node, ids[4]).is_some_and(|m| m.incarnation > old_incarnation && m.state == MemberState::Alive)
        })
    })
    .await;
    for node in &nodes[..4] {
        let events = &node.daemon.as_ref().unwrap().events;
        let from = EventId { sequence: 0, ..events.latest() };
        let kinds: Vec<&str> = events.since(from, 1_000).unwrap().iter().map(|event| event.kind).collect();
        assert!(!kinds.contains(&"node-down"), "{kinds:?}");
    }

    // A killed daemon is marked down on every node, but its gossiped state is retained.
    kill(&mut nodes[4]);
    let down = wait_until("the death is known", || {
        nodes[..4].iter().all(|node| member_view(node, ids[4]).is_some_and(|m| m.state == MemberState::Down))
    })
    .await;
    eprintln!(
        "joined after {join_time:?}, converged after {gossip_time:?}, rejoined after {rejoin_time:?}, down after \
         {down:?}"
    );
    assert!(nodes[0].daemon.as_ref().unwrap().gossip.states().contains_key(&ids[4]));
    assert!((1..4).all(|n| alive(&nodes, 0, n)), "the other nodes are alive");
    start(&ca, &mut nodes[4], &peers);
    wait_until("it returns", || all_alive(&nodes)).await;
    nodes.iter_mut().for_each(kill);
}
