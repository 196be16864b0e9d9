//! Tests of timeouts and network faults, using a paused clock and in-memory UDP.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, IoSliceMut};
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll, Waker};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use super::*;

#[derive(Debug, Default)]
struct Net {
    /// Packets from the first address to the second one are dropped.
    cuts: Mutex<Vec<(SocketAddr, SocketAddr)>>,
    sockets: Mutex<BTreeMap<SocketAddr, Arc<MemorySocket>>>,
    /// While set, all packets are dropped.
    partitioned: AtomicBool,
    /// Packets to these addresses are dropped, which simulates spoofed source addresses.
    blackholed: Mutex<BTreeSet<std::net::IpAddr>>,
    packet_count: AtomicUsize,
}

#[derive(Debug, Default)]
struct Inbox {
    packets: VecDeque<(SocketAddr, Vec<u8>)>,
    waker: Option<Waker>,
}

#[derive(Debug)]
struct MemorySocket {
    address: SocketAddr,
    net: Arc<Net>,
    inbox: Mutex<Inbox>,
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for MemorySocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.net.packet_count.fetch_add(1, Ordering::Relaxed);
        let to = self.net.sockets.lock().get(&transmit.destination).cloned();
        let blackholed = self.net.blackholed.lock().contains(&transmit.destination.ip())
            || self.net.cuts.lock().contains(&(self.address, transmit.destination));
        let Some(to) = to.filter(|_| !blackholed && !self.net.partitioned.load(Ordering::Relaxed)) else {
            return Ok(());
        };
        let mut inbox = to.inbox.lock();
        inbox.packets.push_back((self.address, transmit.contents.to_vec()));
        if let Some(waker) = inbox.waker.take() {
            waker.wake();
        }
        Ok(())
    }
    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbox = self.inbox.lock();
        let Some((from, packet)) = inbox.packets.pop_front() else {
            inbox.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        buffers[0][..packet.len()].copy_from_slice(&packet);
        metas[0] = RecvMeta { addr: from, len: packet.len(), stride: packet.len(), ..RecvMeta::default() };
        Poll::Ready(Ok(1))
    }
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
    fn may_fragment(&self) -> bool {
        false
    }
}

#[derive(Debug)]
struct MemoryUdp(Arc<Net>);

impl Udp for MemoryUdp {
    fn bind(&self, listen: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let mut sockets = self.0.sockets.lock();
        let port = if listen.port() == 0 { 1_000 + sockets.len() as u16 } else { listen.port() };
        let address = SocketAddr::new(listen.ip(), port);
        let socket = Arc::new(MemorySocket { address, net: self.0.clone(), inbox: Mutex::default() });
        sockets.insert(address, socket.clone());
        Ok(socket)
    }
}

fn pair_on(net: &Arc<Net>) -> (Node, Node) {
    cluster_pair_on(&Cluster::new(), net)
}

fn cluster_pair_on(cluster: &Cluster, net: &Arc<Net>) -> (Node, Node) {
    let udp: Arc<dyn Udp> = Arc::new(MemoryUdp(net.clone()));
    let node = || cluster.start_on(NodeKey::generate(&KernelEntropy), loopback(), Duration::ZERO, udp.clone());
    let (a, b) = (node(), node());
    a.add_peer(&b);
    b.add_peer(&a);
    (a, b)
}

#[tokio::test(start_paused = true)]
async fn idle_connection_closes_and_reopens_on_demand() {
    let net = Arc::new(Net::default());
    let (a, b) = pair_on(&net);
    a.echo(&b, b"x").await.unwrap();
    tokio::time::sleep(IDLE_TIMEOUT).await;
    let settled = net.packet_count.load(Ordering::Relaxed);
    tokio::time::sleep(CONTROL_IDLE_TIMEOUT - 2 * IDLE_TIMEOUT).await;
    assert_eq!((a.links_to(&b), net.packet_count.load(Ordering::Relaxed)), (1, settled), "open without keep-alives");
    tokio::time::sleep(2 * IDLE_TIMEOUT).await;
    assert_eq!((a.links_to(&b), b.links_to(&a)), (0, 0));
    let quiet = net.packet_count.load(Ordering::Relaxed);
    tokio::time::sleep(600 * SECOND).await;
    assert_eq!(net.packet_count.load(Ordering::Relaxed), quiet, "an idle fabric sends nothing");
    assert_eq!(a.echo(&b, b"x").await.unwrap(), b"x");
}

#[tokio::test(start_paused = true)]
async fn answered_requests_are_not_followed_by_a_keepalive() {
    let net = Arc::new(Net::default());
    let (a, b) = pair_on(&net);
    for _ in 0..2 {
        a.echo(&b, b"x").await.unwrap();
        tokio::time::sleep(SECOND / 4).await;
    }
    let answered = net.packet_count.load(Ordering::Relaxed);
    tokio::time::sleep(IDLE_TIMEOUT).await;
    assert_eq!(net.packet_count.load(Ordering::Relaxed), answered);
}

/// Joins through a peer that responds after `delay` and is optionally partitioned meanwhile. Returns the result and the
/// elapsed time.
async fn join_slow_peer(delay: Duration, partitioned: bool) -> (Result<JoinResponse, JoinError>, Duration) {
    let (cluster, net) = (Cluster::new(), Arc::<Net>::default());
    let udp: Arc<dyn Udp> = Arc::new(MemoryUdp(net.clone()));
    let (admit, network) = (cluster.join_handler(), net.clone());
    let join: JoinHandler = Arc::new(move |request, from| {
        let (admit, network) = (admit.clone(), network.clone());
        Box::pin(async move {
            network.partitioned.store(partitioned, Ordering::Relaxed);
            tokio::time::sleep(delay).await;
            admit(request, from).await
        })
    });
    let identity = (NodeKey::generate(&KernelEntropy), Duration::ZERO);
    let node = cluster.start_with_join_handler(identity, loopback(), udp, join);
    let (key, started) = (NodeKey::generate(&KernelEntropy), Instant::now());
    let response = join::request_join(&node.seams, node.addr(), &cluster.token(), &key, joiner()).await;
    (response, started.elapsed())
}

#[tokio::test(start_paused = true)]
async fn join_waits_for_slow_peer_but_not_dead_one() {
    let (response, took) = join_slow_peer(2 * IDLE_TIMEOUT, false).await;
    assert!(response.is_ok() && took >= 2 * IDLE_TIMEOUT, "{took:?}");
    let (response, took) = join_slow_peer(SECOND, true).await;
    assert!(matches!(response, Err(JoinError::NoResponse { .. })), "{:?}", response.err());
    assert!(took >= ACK_TIMEOUT && took < 2 * ACK_TIMEOUT, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn open_stream_or_call_keeps_the_connection_alive() {
    let (a, b) = pair_on(&Arc::default());
    let mut stream = a.transport.open_stream(b.id(), ConnectionClass::Bulk, PIPE, vec![], SECOND).await.unwrap();
    tokio::time::sleep(6 * IDLE_TIMEOUT).await;
    stream.write_all(b"still there").await.unwrap();
    let mut back = [0; 11];
    stream.read_exact(&mut back).await.unwrap();
    assert_eq!(&back, b"still there");
    let long = a.transport.call(b.id(), SLOW, vec![], 60 * SECOND).await.unwrap_err();
    assert!(matches!(long, CallError::Timeout { after, .. } if after == 60 * SECOND), "{long:?}");
    assert!(a.links_to(&b) >= 1, "the call itself was waited for");
    drop(stream);
    tokio::time::sleep(2 * IDLE_TIMEOUT).await;
    assert_eq!(a.transport.peers().iter().map(|open| open.class).collect::<Vec<_>>(), [ConnectionClass::Control]);
}

#[tokio::test(start_paused = true)]
async fn stream_opens_while_the_peer_drops_the_idle_connection() {
    for class in [ConnectionClass::Bulk, ConnectionClass::Session, ConnectionClass::Published] {
        let (a, b) = pair_on(&Arc::default());
        for offset_ms in (0..200).step_by(5) {
            let opened = a.transport.open_stream(b.id(), class, PIPE, vec![], SECOND).await;
            drop(opened.unwrap_or_else(|error| panic!("{class:?}, step {offset_ms}: {error}")));
            // `b` delays its acknowledgement of this last packet, so its idle timeout ends before that of `a`.
            tokio::time::sleep(IDLE_TIMEOUT / 2).await;
            a.transport.shared.pool().live_link(b.id(), class).unwrap().send_keepalive();
            tokio::time::sleep(IDLE_TIMEOUT - SECOND / 10 + Duration::from_millis(offset_ms)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_control_connection_through_nat_closes_early() {
    let (a, b) = pair_on(&Arc::default());
    a.echo(&b, b"x").await.unwrap();
    let nat = crate::model::NatInfo { address: b.addr(), anchors: vec![], relayed: vec![] };
    a.transport.set_nat_nodes([(b.id(), nat)].into(), &[]);
    tokio::time::sleep(2 * IDLE_TIMEOUT).await;
    assert_eq!((a.links_to(&b), b.links_to(&a)), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn checked_control_connection_closes_only_if_the_peer_is_silent() {
    let net = Arc::new(Net::default());
    let (a, b) = pair_on(&net);
    a.echo(&b, b"x").await.unwrap();
    for (is_partitioned, links) in [(false, 1), (true, 0)] {
        net.partitioned.store(is_partitioned, Ordering::Relaxed);
        a.transport.check_control_link(b.id());
        tokio::time::sleep(ACK_TIMEOUT + SECOND).await;
        assert_eq!(a.links_to(&b), links);
    }
}

#[tokio::test(start_paused = true)]
async fn short_partition_closes_control_but_keeps_streams() {
    let net = Arc::new(Net::default());
    let (a, b) = pair_on(&net);
    let mut stream = a.transport.open_stream(b.id(), ConnectionClass::Bulk, PIPE, vec![], SECOND).await.unwrap();
    a.echo(&b, b"x").await.unwrap();
    net.partitioned.store(true, Ordering::Relaxed);
    let started = Instant::now();
    let long = a.transport.call(b.id(), SLOW, vec![], 60 * SECOND).await.unwrap_err();
    let took = started.elapsed();
    assert!(matches!(long, CallError::ConnectionLost { .. }), "{long:?}");
    assert!(took >= ACK_TIMEOUT && took < 2 * ACK_TIMEOUT, "{took:?}");
    net.partitioned.store(false, Ordering::Relaxed);
    assert_eq!(a.echo(&b, b"x").await.unwrap(), b"x", "over a new one");
    stream.write_all(b"still there").await.unwrap();
    let mut back = [0; 11];
    stream.read_exact(&mut back).await.unwrap();
    assert_eq!(&back, b"still there");
}

#[tokio::test(start_paused = true)]
async fn datagram_traffic_detects_a_dead_connection() {
    let net = Arc::new(Net::default());
    let (a, b) = pair_on(&net);
    a.echo(&b, b"x").await.unwrap();
    let started = Instant::now();
    while a.links_to(&b) > 0 {
        // Packets are acknowledged at first, so the connection stays open.
        net.partitioned.store(started.elapsed() >= 2 * IDLE_TIMEOUT, Ordering::Relaxed);
        a.transport.send_datagram(b.id(), Bytes::from_static(b"ping"));
        tokio::time::sleep(SECOND / 3).await;
    }
    let silent = started.elapsed() - 2 * IDLE_TIMEOUT;
    assert!(silent >= ACK_TIMEOUT && silent < 2 * ACK_TIMEOUT, "{silent:?}");
}

#[tokio::test(start_paused = true)]
async fn restarted_peer_resets_stale_connections_of_all_classes() {
    let (cluster, net) = (Cluster::new(), Arc::new(Net::default()));
    let (a, b) = cluster_pair_on(&cluster, &net);
    a.echo(&b, b"x").await.unwrap();
    for class in [ConnectionClass::Bulk, ConnectionClass::Session] {
        drop(a.transport.open_stream(b.id(), class, PIPE, vec![], SECOND).await.unwrap());
    }
    assert_eq!(a.links_to(&b), 3);
    // From here on, `b` receives nothing because the restarted instance has its address.
    let udp: Arc<dyn Udp> = Arc::new(MemoryUdp(net.clone()));
    let restarted = cluster.start_on(b.key.clone(), b.addr(), Duration::ZERO, udp);
    restarted.add_peer(&a);
    restarted.echo(&a, b"x").await.unwrap();
    tokio::time::sleep(Duration::from_millis(5)).await;
    assert_eq!(a.links_to(&restarted), 1, "only the new one is left");
    for class in [ConnectionClass::Bulk, ConnectionClass::Session] {
        drop(a.transport.open_stream(restarted.id(), class, PIPE, vec![], SECOND).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn partition_times_out_then_is_unreachable_then_heals() {
    let net = Arc::new(Net::default());
    let (a, b) = pair_on(&net);
    a.echo(&b, b"x").await.unwrap();
    net.partitioned.store(true, Ordering::Relaxed);
    // The request may have arrived, so its outcome is unknown.
    assert!(matches!(a.echo(&b, b"x").await, Err(CallError::Timeout { .. } | CallError::ConnectionLost { .. })));
    tokio::time::sleep(2 * IDLE_TIMEOUT).await;
    let started = Instant::now();
    assert!(unreachable_cause(a.echo(&b, b"x").await.unwrap_err()).contains("timed out"));
    assert!(started.elapsed() <= 5 * SECOND);
    net.partitioned.store(false, Ordering::Relaxed);
    tokio::time::sleep(HANDSHAKE_TIMEOUT).await;
    assert_eq!(a.echo(&b, b"x").await.unwrap(), b"x");
}

#[tokio::test(start_paused = true)]
async fn duplicate_connection_closes_when_idle() {
    for _ in 0..4 {
        let (a, b) = pair_on(&Arc::default());
        let (a_to_b, b_to_a) = tokio::join!(a.echo(&b, b"x"), b.echo(&a, b"x"));
        a_to_b.unwrap();
        b_to_a.unwrap();
        for _ in 0..20 {
            a.echo(&b, b"x").await.unwrap();
            b.echo(&a, b"x").await.unwrap();
            tokio::time::sleep(SECOND).await;
        }
        let smaller = if a.id() < b.id() { &a } else { &b };
        assert_eq!((a.links_to(&b), b.links_to(&a)), (1, 1), "both use the same one");
        assert!(smaller.transport.peers()[0].dialled, "the one that the smaller node dialled");
    }
}

#[tokio::test(start_paused = true)]
async fn datagram_queue_drops_oldest_while_connecting() {
    let net = Arc::new(Net::default());
    let (a, b) = pair_on(&net);
    let mut datagrams = b.transport.take_datagram_receiver().unwrap();
    for n in 0..100u8 {
        a.transport.send_datagram(b.id(), Bytes::from(vec![n]));
    }
    let first = datagrams.recv().await.unwrap().1[0];
    assert_eq!(usize::from(first), 100 - DATAGRAMS_WAITING_MAX, "the oldest gave way");
}

#[tokio::test(start_paused = true)]
async fn half_open_handshakes_do_not_block_service() {
    let net = Arc::new(Net::default());
    let (a, b) = pair_on(&net);
    let seams = Seams { udp: Arc::new(MemoryUdp(net.clone())), ..a.seams.clone() };
    let mut half_open = vec![];
    // Simulate spoofed senders, which never receive a response. Start enough handshakes to exceed both the total and
    // the per-address limit.
    for n in 0..8u8 {
        let address = SocketAddr::from(([127, 0, 1, n], 0));
        net.blackholed.lock().insert(address.ip());
        let endpoint = endpoint::bind(&seams, address, &a.key, None).unwrap();
        for _ in 0..HANDSHAKES_PER_ADDRESS_MAX + 16 {
            let verifier = Arc::new(tls::JoinVerifier::new(Digest::default()));
            let config = endpoint::client_config(&seams, tls::join_client_config(seams.clock.clone(), verifier));
            half_open.push(endpoint.connect_with(config, b.addr(), "join.smartnode").unwrap());
        }
    }
    tokio::time::sleep(SECOND / 10).await;
    assert!(b.transport.shared.handshakes.is_busy(), "the flood has arrived");
    assert_eq!(a.echo(&b, b"x").await.unwrap(), b"x");
    drop(half_open);
    tokio::time::sleep(4 * HANDSHAKE_TIMEOUT).await;
    assert!(!b.transport.shared.handshakes.is_busy(), "half-open handshakes end");
}

/// Three nodes without data connections, and a stream for a published port from the first to the second.
async fn published_stream_on(net: &Arc<Net>) -> ([Node; 3], Stream) {
    let cluster = Cluster::new();
    let ((a, b), (c, _)) = (cluster_pair_on(&cluster, net), cluster_pair_on(&cluster, net));
    for node in [&a, &b] {
        node.add_peer(&c);
        node.echo(&c, b"x").await.unwrap();
    }
    let stream = open_published(&a, &b).await;
    ([a, b, c], stream)
}

async fn open_published(from: &Node, to: &Node) -> Stream {
    from.transport.open_stream(to.id(), ConnectionClass::Published, PIPE, vec![], HANDSHAKE_TIMEOUT).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn relay_takes_over_within_seconds_of_a_cut_in_either_direction() {
    for cuts in [&[(0, 1)][..], &[(1, 0)], &[(0, 1), (1, 0)]] {
        let net = Arc::new(Net::default());
        let (nodes, mut stream) = published_stream_on(&net).await;
        let address = |at: usize| nodes[at].transport.local_addr().unwrap();
        net.cuts.lock().extend(cuts.iter().map(|(from, to)| (address(*from), address(*to))));
        let start = Instant::now();
        stream.read_u8().await.unwrap_err();
        open_published(&nodes[0], &nodes[1]).await;
        assert!(start.elapsed() < 5 * SECOND, "{cuts:?}: {:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn published_stream_survives_an_outage_of_all_paths() {
    for outage_ms in (500..5_000).step_by(500) {
        let net = Arc::new(Net::default());
        let (_nodes, mut stream) = published_stream_on(&net).await;
        net.partitioned.store(true, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(outage_ms)).await;
        net.partitioned.store(false, Ordering::Relaxed);
        tokio::time::sleep(IDLE_TIMEOUT).await;
        stream.write_u8(7).await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 7, "after {outage_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn published_dial_completes_as_soon_as_the_peer_reconnects() {
    let net = Arc::new(Net::default());
    let (a, b) = pair_on(&net);
    net.partitioned.store(true, Ordering::Relaxed);
    let reconnect = async {
        // Between the retransmissions after 1 s and 3 s.
        tokio::time::sleep(3 * SECOND / 2).await;
        net.partitioned.store(false, Ordering::Relaxed);
        b.echo(&a, b"x").await.unwrap();
        Instant::now()
    };
    let (_stream, reconnected) = tokio::join!(open_published(&a, &b), reconnect);
    assert!(reconnected.elapsed() < SECOND / 2, "{:?}", reconnected.elapsed());
}
