//! Data plane tests with two or three nodes over real QUIC on loopback. The bridges only record frames.

use fabric::limits::CERTIFICATE_TTL;
use fabric::model::{Mac, Role};
use fabric::{
    CaKey, Credentials, KernelClock, KernelEntropy, NodeKey, TransportConfig, TransportHandlers, Trust, host_seams,
    testing,
};
use parking_lot::RwLock as StdRwLock;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::*;

use crate::directory::Tenant;
use crate::fixtures::{self, arp, data_frame, endpoint, network, nic_addresses};
use crate::superframe::ChunkHeader;

/// A bridge that sends each frame to the test.
struct RecordingBridge(mpsc::UnboundedSender<Vec<u8>>);

impl Bridge for RecordingBridge {
    fn deliver(&self, chunks: &[&[u8]]) {
        let _ = self.0.send(chunks.concat());
    }
}

struct Node {
    plane: Plane,
    transport: Transport,
    bridge: Arc<dyn Bridge>,
    inbox: mpsc::UnboundedReceiver<Vec<u8>>,
    _paths: Arc<dyn Paths>,
    _directory: tempfile::TempDir,
}

impl Node {
    fn start(ca: &CaKey) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let seams = host_seams(directory.path()).unwrap();
        let key = NodeKey::generate(&KernelEntropy);
        let certificate = ca.issue(&key.public_key(), Role::Worker, KernelClock.wall(), CERTIFICATE_TTL);
        let credentials = Credentials::new(key, certificate, ca.cert_der().to_vec()).unwrap();
        let trust = Arc::new(StdRwLock::new(Trust::new([ca.cert_der().to_vec()]).unwrap()));
        let plane = Plane::new(credentials.id(), Arc::new(testing::FixedClock(1_000)));
        let handlers = TransportHandlers { data: Some(Arc::new(plane.clone())), ..TransportHandlers::default() };
        let config = TransportConfig { listen: ([127, 0, 0, 1], 0).into() };
        let transport = Transport::start(&config, &seams, &credentials, trust, handlers).unwrap();
        let paths: Arc<dyn Paths> = Arc::new(transport.clone());
        plane.set_paths(Arc::downgrade(&paths));
        let (sender, inbox) = mpsc::unbounded_channel();
        Node {
            plane,
            transport,
            bridge: Arc::new(RecordingBridge(sender)),
            inbox,
            _paths: paths,
            _directory: directory,
        }
    }

    fn id(&self) -> NodeId {
        self.transport.id()
    }

    fn add_peer(&self, other: &Node) {
        self.transport.set_peer_address(other.id(), other.transport.local_addr().unwrap());
    }

    fn set_endpoints(&self, revision: u64, endpoints: &[Endpoint]) {
        assert!(self.plane.set_network(&network(), self.bridge.clone(), revision, endpoints.to_vec()).unwrap());
    }

    async fn send(&self, frame: &[u8]) {
        let bytes = [&Vnet::default().to_bytes()[..], frame].concat();
        self.plane.send(network().vni, bytes.into()).await;
    }

    async fn receive(&mut self) -> Vec<u8> {
        timeout(testing::deadline(), self.inbox.recv()).await.expect("nothing has come").unwrap()
    }

    /// Waits until `count` frames have been dropped for `reason`.
    async fn wait_for_drops(&self, reason: Reason, count: u64) {
        let poll = async {
            while self.plane.drops(Some(network().vni)).get(reason) < count {
                tokio::task::yield_now().await;
            }
        };
        timeout(testing::deadline(), poll)
            .await
            .unwrap_or_else(|_| panic!("{:?}", self.plane.drops(Some(network().vni))));
    }
}

fn cluster<const N: usize>() -> [Node; N] {
    let ca = CaKey::generate(&KernelEntropy, KernelClock.wall());
    let nodes: [Node; N] = std::array::from_fn(|_| Node::start(&ca));
    for one in &nodes {
        nodes.iter().for_each(|other| one.add_peer(other));
    }
    nodes
}

/// Machine `n` on a node.
fn endpoint_on(n: u8, node: &Node, epoch: u64) -> Endpoint {
    Endpoint { node: node.id(), ..endpoint(n, 0, epoch) }
}

fn with_vnet(frame: &[u8]) -> Vec<u8> {
    [&Vnet::default().to_bytes()[..], frame].concat()
}

#[tokio::test]
async fn frames_cross_both_directions_and_gso_stays_intact() {
    let [mut a, mut b] = cluster();
    let machines = [endpoint_on(1, &a, 1), endpoint_on(2, &b, 1)];
    [&a, &b].into_iter().for_each(|node| node.set_endpoints(1, &machines));
    let (a_to_b, b_to_a) = (data_frame(&machines[0], &machines[1]), data_frame(&machines[1], &machines[0]));
    a.send(&a_to_b).await;
    assert_eq!(b.receive().await, with_vnet(&a_to_b));
    b.send(&b_to_a).await;
    assert_eq!(a.receive().await, with_vnet(&b_to_a));

    let payload: Vec<u8> = (0..40_000_u32).map(|n| n as u8).collect();
    for v6 in [false, true] {
        let gso = fixtures::gso_frame(v6, &payload, 1_300);
        a.plane.send(network().vni, gso.clone().into()).await;
        assert_eq!(b.receive().await, gso);
    }
    assert_eq!(a.plane.drops(Some(network().vni)), Drops::default());
}

#[tokio::test]
async fn arp_is_handled_locally_and_spoofed_frames_dropped() {
    let [mut a, b] = cluster();
    let machines = [endpoint_on(1, &a, 1), endpoint_on(2, &b, 1)];
    [&a, &b].into_iter().for_each(|node| node.set_endpoints(1, &machines));
    let ((mac, ip), _) = nic_addresses(&machines[0]);
    let ((_, other), _) = nic_addresses(&machines[1]);
    a.send(&arp(true, (mac, ip), other)).await;
    assert_eq!(a.receive().await, with_vnet(&crate::replies::arp((mac, ip), other, machines[1].mac)));
    a.send(&arp(true, (mac, other), ip)).await;
    a.send(&data_frame(&machines[1], &machines[0])).await;
    a.plane.send(network().vni, Bytes::from_static(&[0; 4])).await;
    let drops = a.plane.drops(Some(network().vni));
    let counts = [Reason::SpoofedAddress, Reason::NotOwner, Reason::Malformed].map(|reason| drops.get(reason));
    assert_eq!(counts, [1, 1, 1]);
    assert!(a.plane.lanes().is_empty(), "nothing is sent to other nodes");
    drop(b);
}

#[tokio::test]
async fn frames_from_a_non_owner_node_are_dropped() {
    let [a, mut b] = cluster();
    let (source, target) = (endpoint_on(1, &a, 1), endpoint_on(2, &b, 1));
    a.set_endpoints(1, &[source.clone(), target.clone()]);
    // First, node b sees the source machine at a newer epoch. Then it sees the machine on a different node.
    b.set_endpoints(1, &[endpoint_on(1, &a, 2), target.clone()]);
    a.send(&data_frame(&source, &target)).await;
    b.wait_for_drops(Reason::StaleEpoch, 1).await;
    b.set_endpoints(2, &[endpoint_on(1, &b, 1), target.clone()]);
    a.send(&data_frame(&source, &target)).await;
    b.wait_for_drops(Reason::NotOwner, 1).await;
    b.plane.remove_network(network().vni);
    a.send(&data_frame(&source, &target)).await;
    let stray = async {
        while b.plane.drops(None).get(Reason::UnknownNetwork) == 0 {
            tokio::task::yield_now().await;
        }
    };
    timeout(testing::deadline(), stray).await.unwrap();
    assert!(b.inbox.try_recv().is_err());
}

#[tokio::test]
async fn flooding_network_loses_only_its_own_frames() {
    let [a, mut b] = cluster();
    let (from, to) = (endpoint_on(1, &a, 1), endpoint_on(2, &b, 1));
    b.set_endpoints(1, &[from.clone(), to.clone()]);
    let other =
        Network::new(fabric::model::Vni::new(77).unwrap(), Tenant::from_name("b"), network().subnets, network().mtu);
    b.plane.set_network(&other, b.bridge.clone(), 1, vec![from.clone(), to.clone()]).unwrap();
    let mut handler = b.plane.new_handler(a.id());
    let frame = data_frame(&from, &to);
    let mut feed = |vni, number| {
        let mut datagram = bytes::BytesMut::new();
        ChunkHeader { forwarded: false, vni, epoch: 1, frame_number: number, index: 0, chunk_count: 1 }
            .write(&mut datagram);
        datagram.extend_from_slice(&with_vnet(&frame));
        handler.handle(datagram.freeze());
    };
    (0..10_000).for_each(|number| feed(network().vni, number));
    feed(other.vni, 10_000);
    while handler.on_idle() == Some(Duration::ZERO) {}
    let congested = |vni| b.plane.drops(Some(vni)).get(Reason::Congested);
    let (dropped, other_dropped) = (congested(network().vni), congested(other.vni));
    assert!(dropped > 0 && other_dropped == 0, "{dropped} {other_dropped}");
    let delivered = std::iter::from_fn(|| b.inbox.try_recv().ok()).count() as u64;
    assert_eq!(delivered, 10_001 - dropped);
}

#[tokio::test]
async fn in_flight_frames_follow_a_moved_machine() {
    let [a, b, mut c] = cluster();
    let (one, target) = (endpoint_on(1, &a, 1), endpoint_on(2, &b, 1));
    let moved = Endpoint { previous: Some(b.id()), ..endpoint_on(2, &c, 2) };
    a.set_endpoints(1, &[one.clone(), target.clone()]);
    [&b, &c].into_iter().for_each(|node| node.set_endpoints(2, &[one.clone(), moved.clone()]));
    let frame = data_frame(&one, &target);
    a.send(&frame).await;
    assert_eq!(c.receive().await, with_vnet(&frame));
}

#[tokio::test]
async fn broadcast_floods_and_unreachable_frames_are_counted() {
    let [a, mut b] = cluster();
    let machines = [endpoint_on(1, &a, 1), endpoint_on(2, &b, 1)];
    [&a, &b].into_iter().for_each(|node| node.set_endpoints(1, &machines));
    let ((mac, ip), _) = nic_addresses(&machines[0]);
    let broadcast = fixtures::udp((Mac::BROADCAST, "10.0.0.255".parse().unwrap()), (mac, ip.into()), (9, 9), b"hello");
    for _ in 0..300 {
        a.send(&broadcast).await;
    }
    assert_eq!(b.receive().await, with_vnet(&broadcast));
    assert_eq!(a.plane.drops(Some(network().vni)).get(Reason::Flood), 300 - u64::from(BROADCAST_BURST));
    b.transport.close().await;
    a.transport.block_peer(b.id());
    a.send(&data_frame(&machines[0], &machines[1])).await;
    a.wait_for_drops(Reason::Unreachable, 1).await;
}

#[tokio::test]
async fn oversized_packet_returns_too_big_to_the_sender() {
    let [mut a, b] = cluster();
    let machines = [endpoint_on(1, &a, 1), endpoint_on(2, &b, 1)];
    [&a, &b].into_iter().for_each(|node| node.set_endpoints(1, &machines));
    let (_, (mac, ip)) = nic_addresses(&machines[0]);
    let (_, (to, target)) = nic_addresses(&machines[1]);
    a.send(&fixtures::udp((to, target.into()), (mac, ip.into()), (9, 9), &[0; 8_000])).await;
    let reply = a.receive().await;
    let icmp = &reply[VNET_BYTES + crate::frame::HEADER_BYTES + crate::frame::IPV6_BYTES..];
    assert_eq!(icmp[0], 2, "packet too big");
    let mtu = u32::from_be_bytes(icmp[4..8].try_into().unwrap());
    assert_eq!(mtu, u32::from(network().mtu));
    assert_eq!(a.plane.drops(Some(network().vni)).get(Reason::TooBig), 1);
}
