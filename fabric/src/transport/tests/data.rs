//! Tests of overlay network datagrams.

use super::super::data::{DataError, DataService, DatagramHandler};
use super::*;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum HandlerCall {
    Datagram(NodeId, Bytes),
    Idle,
}

pub(super) struct RecordingService(pub(super) mpsc::UnboundedSender<HandlerCall>);

/// A payload that makes the handler request three more `on_idle` calls.
const REQUEST_WAKEUPS: &[u8] = b"impatient";

struct RecordingHandler(NodeId, mpsc::UnboundedSender<HandlerCall>, u32);

impl DataService for RecordingService {
    fn new_handler(&self, peer: NodeId) -> Box<dyn DatagramHandler> {
        Box::new(RecordingHandler(peer, self.0.clone(), 0))
    }
}

impl DatagramHandler for RecordingHandler {
    fn handle(&mut self, datagram: Bytes) {
        self.2 = if datagram == REQUEST_WAKEUPS { 3 } else { self.2 };
        let _ = self.1.send(HandlerCall::Datagram(self.0, datagram));
    }
    fn on_idle(&mut self) -> Option<Duration> {
        let _ = self.1.send(HandlerCall::Idle);
        self.2 = self.2.checked_sub(1)?;
        Some(Duration::from_millis(1))
    }
}

impl Node {
    /// The next datagram of a peer.
    async fn next_datagram(&mut self) -> (NodeId, Bytes) {
        loop {
            match timeout(deadline(), self.handler_calls.recv()).await.expect("nothing has come").unwrap() {
                HandlerCall::Datagram(from, datagram) => return (from, datagram),
                HandlerCall::Idle => {}
            }
        }
    }
}

fn numbered_datagram(number: u32) -> Bytes {
    Bytes::copy_from_slice(&[&[7], &number.to_be_bytes()[..]].concat())
}

#[tokio::test]
async fn one_lost_datagram_reveals_a_smaller_path_mtu() {
    let cluster = Cluster::new();
    let (a, b) = (cluster.node(), cluster.node());
    #[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a router between the nodes")]
    let router = tokio::net::UdpSocket::bind(loopback()).await.unwrap();
    a.transport.set_peer_address(b.id(), router.local_addr().unwrap());
    let payload_max = AtomicUsize::new(1_472);
    let forward = async {
        let mut packet = [0; 2_048];
        while let Ok((length, from)) = router.recv_from(&mut packet).await {
            if length <= payload_max.load(Ordering::Relaxed) {
                router.send_to(&packet[..length], if from == a.addr() { b.addr() } else { a.addr() }).await.unwrap();
            }
        }
    };
    let shrink = async {
        let path = a.transport.data_path(b.id(), deadline()).await.unwrap();
        eventually("discovery ends", || path.datagram_bytes() >= 1_400).await;
        payload_max.store(1_252, Ordering::Relaxed);
        path.send(vec![7; 1_400].into()).await.unwrap();
        timeout(scaled(10 * SECOND), eventually("the MTU falls", || path.datagram_bytes() < 1_252)).await.unwrap();
    };
    tokio::select! {
        biased;
        () = forward => panic!("the router failed"),
        () = shrink => {}
    }
}

#[tokio::test]
async fn datagrams_arrive_in_order_on_a_dedicated_connection() {
    let cluster = Cluster::new();
    let (a, mut b) = cluster.pair();
    let path = a.transport.data_path(b.id(), deadline()).await.unwrap();
    assert_eq!((path.peer(), path.is_live()), (b.id(), true));
    for number in 0..100 {
        path.send(numbered_datagram(number)).await.unwrap();
    }
    for number in 0..100 {
        assert_eq!(b.next_datagram().await, (a.id(), numbered_datagram(number)));
    }
    a.transport.call(b.id(), ECHO, vec![1], deadline()).await.unwrap();
    let classes = |node: &Node| node.transport.peers().into_iter().map(|open| open.class).collect::<Vec<_>>();
    assert_eq!(classes(&a), [ConnectionClass::Control, ConnectionClass::Data]);
    assert!(path.state().sent_packets > 0 && path.state().datagram_bytes > 1_000);
}

#[tokio::test]
async fn data_connection_is_bidirectional_and_signals_idle() {
    let cluster = Cluster::new();
    let (mut a, mut b) = cluster.pair();
    a.transport.data_path(b.id(), deadline()).await.unwrap().send(numbered_datagram(1)).await.unwrap();
    assert_eq!(b.next_datagram().await, (a.id(), numbered_datagram(1)));
    assert_eq!(timeout(deadline(), b.handler_calls.recv()).await.unwrap(), Some(HandlerCall::Idle));
    b.transport
        .existing_data_path(a.id())
        .expect("the one that was accepted")
        .send(numbered_datagram(2))
        .await
        .unwrap();
    assert_eq!(a.next_datagram().await, (b.id(), numbered_datagram(2)));
    assert_eq!(a.transport.peers().len(), 1);
    let frames = |node: &Node| node.transport.shared.pool().links()[0].connection.stats().frame_rx;
    eventually("both ends acknowledge lazily", || frames(&a).ack_frequency > 0 && frames(&b).ack_frequency > 0).await;
}

#[tokio::test]
async fn keepalives_are_hidden_and_oversized_datagrams_fail() {
    let cluster = Cluster::new();
    let (a, mut b) = cluster.pair();
    let path = a.transport.data_path(b.id(), deadline()).await.unwrap();
    a.transport.shared.pool().live_link(b.id(), ConnectionClass::Data).unwrap().send_keepalive();
    assert_eq!(path.send(Bytes::from(vec![1; 65_000])).await, Err(DataError::TooBig));
    path.send(numbered_datagram(1)).await.unwrap();
    assert_eq!(b.next_datagram().await, (a.id(), numbered_datagram(1)), "and not the poke");
    a.transport.block_peer(b.id());
    assert!(matches!(path.send(numbered_datagram(2)).await, Err(DataError::Closed(_))) && !path.is_live());
}

#[tokio::test]
async fn full_send_buffer_blocks_instead_of_dropping() {
    let cluster = Cluster::new();
    let (a, mut b) = cluster.pair();
    let path = a.transport.data_path(b.id(), deadline()).await.unwrap();
    // Send four times the size of quinn's buffer. Without backpressure, quinn would drop three quarters of it.
    for number in 0..1_000 {
        path.send([&numbered_datagram(number)[..], &[0; 1_000]].concat().into()).await.unwrap();
    }
    let last = async { while b.next_datagram().await.1[..5] != numbered_datagram(999) {} };
    timeout(deadline(), last).await.expect("the last one has got lost");
    let sent = a
        .transport
        .shared
        .pool()
        .live_link(b.id(), ConnectionClass::Data)
        .unwrap()
        .connection
        .stats()
        .frame_tx
        .datagram;
    assert!(sent >= 1_000, "{sent}");
}

#[tokio::test]
async fn idle_handler_is_woken_after_its_requested_delay() {
    let cluster = Cluster::new();
    let (a, mut b) = cluster.pair();
    a.transport.data_path(b.id(), deadline()).await.unwrap().send(Bytes::from_static(REQUEST_WAKEUPS)).await.unwrap();
    assert_eq!(b.next_datagram().await.1, REQUEST_WAKEUPS);
    for _ in 0..4 {
        assert_eq!(timeout(deadline(), b.handler_calls.recv()).await.unwrap(), Some(HandlerCall::Idle));
    }
}

#[tokio::test]
async fn unreachable_peer_is_relayed_until_direct_path_works() {
    let cluster = Cluster::new();
    let ((a, mut b), c) = (cluster.pair(), cluster.node());
    for (one, other) in [(&a, &c), (&b, &c), (&c, &a), (&c, &b)] {
        one.add_peer(other);
        one.transport.call(other.id(), ECHO, vec![1], deadline()).await.unwrap();
    }
    // A socket that never responds.
    let blackhole = HostUdp.bind(loopback()).unwrap();
    a.transport.set_peer_address(b.id(), blackhole.local_addr().unwrap());
    let path = a.transport.data_path(b.id(), 5 * SECOND).await.unwrap();
    assert_eq!((path.peer(), path.state().relay), (b.id(), Some(c.id())));
    path.send(numbered_datagram(1)).await.unwrap();
    assert_eq!(b.next_datagram().await, (a.id(), numbered_datagram(1)), "relaying preserves the sender");
    let back = b.transport.existing_data_path(a.id()).expect("the way back is the same");
    assert_eq!(back.state().relay, Some(c.id()));

    // On a channel, packets bypass the relay's own connections.
    let tunneled = || c.transport.shared.pool().links().iter().map(|link| link.received_count()).sum::<u64>();
    let until_channel = async {
        loop {
            let before = tunneled();
            path.send(numbered_datagram(2)).await.unwrap();
            if timeout(SECOND, b.next_datagram()).await.is_ok() && tunneled() == before {
                return;
            }
        }
    };
    timeout(deadline(), until_channel).await.expect("a channel is opened");

    a.add_peer(&b);
    let until_direct = async {
        while a.transport.data_path(b.id(), SECOND).await.unwrap().state().relay.is_some() {
            tokio::task::yield_now().await;
        }
    };
    timeout(DIRECT_RETRY_INTERVAL + deadline(), until_direct).await.expect("it is reached directly again");
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(SECOND / 20).await;
    }
}

#[tokio::test]
async fn published_streams_are_relayed_until_direct_path_works() {
    let cluster = Cluster::new();
    let ((a, b), c) = (cluster.pair(), cluster.node());
    for (one, other) in [(&a, &c), (&b, &c), (&c, &a), (&c, &b)] {
        one.add_peer(other);
        one.transport.call(other.id(), ECHO, vec![1], deadline()).await.unwrap();
        one.transport.data_path(other.id(), deadline()).await.unwrap();
    }
    let (blackhole, class) = (HostUdp.bind(loopback()).unwrap(), ConnectionClass::Published);
    a.transport.set_peer_address(b.id(), blackhole.local_addr().unwrap());
    let mut stream = a.transport.open_stream(b.id(), class, PIPE, vec![], deadline()).await.unwrap();
    let is_relayed = || a.transport.shared.pool().live_link(b.id(), class).unwrap().is_relayed();
    assert!(is_relayed());

    a.transport.relocate(b.id(), b.transport.local_addr().unwrap());
    let until_direct = until(|| !is_relayed());
    timeout(DIRECT_RETRY_INTERVAL + deadline(), until_direct).await.expect("the direct path is used again");
    stream.write_u8(7).await.unwrap();
    stream.shutdown().await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 7, "the relayed stream continues");
}
