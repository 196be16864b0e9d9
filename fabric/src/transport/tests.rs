//! Two or three nodes on loopback, over real UDP.

mod data;
mod idle;
mod stalled;
mod unpooled;

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::admission::{JoinHandler, RenewHandler};
use super::join::{JoinError, JoinRequest, JoinResponse, Joiner, RenewResponse};
use super::*;
use crate::codes::Code;
use crate::identity::{CaKey, IdentityError, NodeKey, Trust};
use crate::ids::{ClusterId, Digest, TokenId};
use crate::model::{Capacity, Labels, Role};
use crate::rpc::Refusal;
use crate::seams::real::{HostUdp, KernelClock, KernelEntropy};
use crate::seams::{Clock, Udp};
use crate::testing::{deadline, scaled};
use crate::token::JoinToken;
use crate::wire;

const ECHO: RpcKind = 50;
const SLOW: RpcKind = 51;
const PIPE: RpcKind = 52;
const MESSAGE: RpcKind = 53;
const SILENT: RpcKind = 54;
const SECOND: Duration = Duration::from_secs(1);

fn loopback() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// The kernel's clock, with wall time offset by the given number of seconds.
#[derive(Debug)]
struct SkewedClock(i64);

impl Clock for SkewedClock {
    fn boottime(&self) -> Duration {
        KernelClock.boottime()
    }
    fn wall(&self) -> Duration {
        let wall = KernelClock.wall();
        let by = Duration::from_secs(self.0.unsigned_abs());
        if self.0 < 0 { wall - by } else { wall + by }
    }
}

struct Cluster {
    ca: CaKey,
}

struct Node {
    transport: Transport,
    trust: SharedTrust,
    messages: mpsc::Receiver<(Peer, Vec<u8>)>,
    handler_calls: mpsc::UnboundedReceiver<data::HandlerCall>,
    echo_count: Arc<AtomicUsize>,
    seams: Seams,
    key: NodeKey,
    _directory: tempfile::TempDir,
}

impl Cluster {
    fn new() -> Self {
        Cluster { ca: CaKey::generate(&KernelEntropy, KernelClock.wall()) }
    }

    fn credentials(&self, key: &NodeKey, age: Duration) -> Credentials {
        let issued = KernelClock.wall() - age;
        let certificate = self.ca.issue(&key.public_key(), Role::Voter, issued, CERTIFICATE_TTL);
        Credentials::new(key.clone(), certificate, self.ca.cert_der().to_vec()).unwrap()
    }

    fn node(&self) -> Node {
        let key = NodeKey::generate(&KernelEntropy);
        self.start(key, loopback(), Duration::ZERO)
    }

    fn start(&self, key: NodeKey, listen: SocketAddr, age: Duration) -> Node {
        self.start_on(key, listen, age, Arc::new(HostUdp))
    }

    fn start_on(&self, key: NodeKey, listen: SocketAddr, age: Duration, udp: Arc<dyn Udp>) -> Node {
        self.start_with_join_handler((key, age), listen, udp, self.join_handler())
    }

    fn start_with_join_handler(
        &self,
        (key, age): (NodeKey, Duration),
        listen: SocketAddr,
        udp: Arc<dyn Udp>,
        join: JoinHandler,
    ) -> Node {
        let directory = tempfile::tempdir().unwrap();
        let seams = Seams { udp, ..crate::seams::real::host_seams(directory.path()).unwrap() };
        let trust = Arc::new(RwLock::new(Trust::new([self.ca.cert_der().to_vec()]).unwrap()));
        let (message, messages) = mpsc::channel(16);
        let (frame, frames) = mpsc::unbounded_channel();
        let served = Arc::new(AtomicUsize::new(0));
        let mut handlers = TransportHandlers::default();
        serve_test_requests(&mut handlers.router, served.clone());
        handlers.streams.on(PIPE, serve_echo_stream);
        handlers.streams.on(SILENT, serve_silent_stream);
        handlers.streams.on_message(MESSAGE, move |peer, body| {
            let message = message.clone();
            async move { message.send((peer, body)).await.unwrap() }
        });
        handlers.join = Some(join);
        handlers.renew = Some(self.renew_handler());
        handlers.data = Some(Arc::new(data::RecordingService(frame)));
        let config = TransportConfig { listen };
        let credentials = self.credentials(&key, age);
        let transport = Transport::start(&config, &seams, &credentials, trust.clone(), handlers).unwrap();
        Node {
            transport,
            trust,
            messages,
            handler_calls: frames,
            echo_count: served,
            seams,
            key,
            _directory: directory,
        }
    }

    /// Two nodes that know each other's address.
    fn pair(&self) -> (Node, Node) {
        let (a, b) = (self.node(), self.node());
        a.add_peer(&b);
        b.add_peer(&a);
        (a, b)
    }

    fn token(&self) -> JoinToken {
        JoinToken { id: TokenId([1; 8]), secret: [2; 16], ca: self.ca.fingerprint() }
    }

    fn clone_ca(&self) -> CaKey {
        CaKey::from_parts(self.ca.cert_der().to_vec(), &self.ca.key_pkcs8()).unwrap()
    }

    fn join_handler(&self) -> JoinHandler {
        let ca = Arc::new(self.clone_ca());
        Arc::new(move |request: JoinRequest, _| {
            let ca = ca.clone();
            Box::pin(async move {
                if request.secret != [2; 16] {
                    return Err(Refusal::new(Code::from("token-unknown"), "this token does not exist"));
                }
                let now = KernelClock.wall();
                Ok(JoinResponse {
                    cluster: ClusterId([9; 16]),
                    certificate: ca.issue(&request.public_key, Role::Worker, now, CERTIFICATE_TTL),
                    ca: ca.cert_der().to_vec(),
                    cas: vec![ca.cert_der().to_vec()],
                    node: NodeId::from_public_key(&request.public_key),
                    name: request.name,
                    peers: vec![],
                    wall_ms: now.as_millis() as u64,
                })
            })
        })
    }

    fn renew_handler(&self) -> RenewHandler {
        let ca = Arc::new(self.clone_ca());
        Arc::new(move |peer, request| {
            let ca = ca.clone();
            Box::pin(async move {
                let certificate = ca.issue(&request.public_key, peer.role, KernelClock.wall(), CERTIFICATE_TTL);
                Ok(RenewResponse { certificate, ca: ca.cert_der().to_vec(), cas: vec![ca.cert_der().to_vec()] })
            })
        })
    }
}

fn serve_test_requests(router: &mut RpcRouter, served: Arc<AtomicUsize>) {
    router.on(ECHO, move |peer, body: Vec<u8>| {
        served.fetch_add(1, Ordering::Relaxed);
        async move {
            if body == b"refuse me" {
                return Err(
                    Refusal::new(Code::from("refused"), format!("{} may not", peer.id)).hint("try another node")
                );
            }
            if body == b"refuse me with a reason" {
                return Err(Refusal::new(Code::Pinned, crate::reason!(MachinePinned, "web", "n1")));
            }
            Ok(body)
        }
    });
    router.on(SLOW, |_, _| std::future::pending());
}

/// Echoes the stream, then appends the number of bytes received.
async fn serve_echo_stream(request: StreamRequest) {
    if request.header == b"refuse me" {
        return request.refuse(Refusal::new(Code::from("no-such-pipe"), "there is no such pipe")).await;
    }
    let Ok(mut stream) = request.accept().await else { return };
    let Ok(count) = tokio::io::copy(&mut stream.reader, &mut stream.writer).await else { return };
    stream.writer.write_all(&count.to_le_bytes()).await.unwrap();
    stream.writer.finish().await.unwrap();
}

/// Accepts the stream and sends nothing until the peer closes it.
async fn serve_silent_stream(request: StreamRequest) {
    let Ok(stream) = request.accept().await else { return };
    stream.writer.abandoned().await;
}

impl Node {
    fn id(&self) -> NodeId {
        self.transport.id()
    }

    fn addr(&self) -> SocketAddr {
        self.transport.local_addr().unwrap()
    }

    fn add_peer(&self, other: &Node) {
        self.transport.set_peer_address(other.id(), other.addr());
    }

    async fn echo(&self, to: &Node, body: &[u8]) -> Result<Vec<u8>, CallError> {
        self.transport.call(to.id(), ECHO, body.to_vec(), 5 * SECOND).await
    }

    fn apply_tombstone(&self, tombstone: crate::model::Tombstone) {
        self.trust.write().merge_tombstones([tombstone]).unwrap();
        self.transport.enforce_trust();
    }

    fn links_to(&self, other: &Node) -> usize {
        self.transport.peers().iter().filter(|open| open.peer.id == other.id()).count()
    }
}

/// Polls `condition` until it holds, and panics at the test deadline.
async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while started.elapsed() < deadline() {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("never: {what}");
}

fn unreachable_cause(error: CallError) -> String {
    match error {
        CallError::Unreachable { cause, .. } => cause,
        other => panic!("expected unreachable, found {other:?}"),
    }
}

#[tokio::test]
async fn calls_in_both_directions_share_one_connection() {
    let (a, b) = Cluster::new().pair();
    assert_eq!(a.echo(&b, b"hello").await.unwrap(), b"hello");
    assert_eq!(b.echo(&a, b"there").await.unwrap(), b"there");
    assert_eq!(a.echo(&b, &vec![7; FRAME_BYTES_MAX]).await.unwrap().len(), FRAME_BYTES_MAX);
    assert_eq!((a.links_to(&b), b.links_to(&a)), (1, 1));
    assert!(a.transport.peers()[0].dialled);
    assert_eq!(a.echo(&a, b"myself").await.unwrap(), b"myself");
}

#[tokio::test]
async fn peer_address_is_learned_from_inbound_connection() {
    let cluster = Cluster::new();
    let (a, b) = (cluster.node(), cluster.node());
    a.add_peer(&b);
    assert!(unreachable_cause(b.echo(&a, b"x").await.unwrap_err()).contains("address unknown"));
    a.echo(&b, b"x").await.unwrap();
    assert_eq!(b.transport.address_of(a.id()), Some(a.addr()));
    assert_eq!(b.echo(&a, b"x").await.unwrap(), b"x");
}

#[tokio::test]
async fn refused_timeout_and_unreachable_errors_are_distinct() {
    let (a, b) = Cluster::new().pair();
    let refused = a.echo(&b, b"refuse me").await.unwrap_err();
    assert!(matches!(refused, CallError::Refused(ref refusal) if refusal.hint.is_some()), "{refused:?}");
    let unknown = a.transport.call(b.id(), 999, vec![], deadline()).await.unwrap_err();
    assert!(matches!(unknown, CallError::Refused(ref refusal) if refusal.code == Code::UnknownRequest), "{unknown:?}");
    let slow = a.transport.call(b.id(), SLOW, vec![], Duration::from_millis(200)).await.unwrap_err();
    assert!(matches!(slow, CallError::Timeout { .. }), "{slow:?}");

    let absent = NodeKey::generate(&KernelEntropy).id();
    a.transport.set_peer_address(absent, ([127, 0, 0, 1], 9).into());
    let gone = a.transport.call(absent, ECHO, vec![], Duration::from_millis(300)).await.unwrap_err();
    assert!(matches!(gone, CallError::Unreachable { .. }), "{gone:?}");
}

#[tokio::test]
async fn refusal_reaches_the_peer_with_its_reason() {
    let (a, b) = Cluster::new().pair();
    let refusal = Refusal::from(a.echo(&b, b"refuse me with a reason").await.unwrap_err());
    assert_eq!(refusal.reason(), crate::reason!(MachinePinned, "web", "n1"));
}

#[tokio::test]
async fn peer_shutdown_fails_an_in_flight_call() {
    let (a, b) = Cluster::new().pair();
    let (transport, to) = (a.transport.clone(), b.id());
    let call = tokio::spawn(async move { transport.call(to, SLOW, vec![], 20 * SECOND).await });
    eventually("the call is under way", || b.links_to(&a) == 1).await;
    b.transport.close().await;
    let error = call.await.unwrap().unwrap_err();
    assert!(matches!(error, CallError::ConnectionLost { .. } | CallError::Unreachable { .. }), "{error:?}");
}

#[tokio::test]
async fn an_oversized_body_is_refused_on_both_sides() {
    let (a, b) = Cluster::new().pair();
    let huge = vec![0; FRAME_BYTES_MAX + 1];
    assert!(unreachable_cause(a.echo(&b, &huge).await.unwrap_err()).contains("exceeds the limit"));

    // If a peer sends too much anyway, the receiver rejects it and the connection stays usable.
    a.echo(&b, b"x").await.unwrap();
    let link = a.transport.shared.pool().live_link(b.id(), ConnectionClass::Control).unwrap();
    let result = request::call(&link.connection, ECHO, &huge, Instant::now() + 5 * SECOND).await;
    assert!(
        matches!(result, Err(RequestError::Refused(ref refusal)) if refusal.code == Code::RequestTooLarge),
        "{result:?}"
    );
    assert_eq!(a.echo(&b, b"x").await.unwrap(), b"x");
}

#[tokio::test]
async fn concurrent_dials_prefer_the_lower_node_id() {
    for _ in 0..8 {
        let (a, b) = Cluster::new().pair();
        let call_many = |from: &Node, to: &Node| {
            let (transport, to) = (from.transport.clone(), to.id());
            let calls = (0..20).map(move |_| {
                let transport = transport.clone();
                async move { transport.call(to, ECHO, vec![1], deadline()).await.map(|_| ()) }
            });
            futures_util::future::try_join_all(calls)
        };
        let (a_to_b, b_to_a) = tokio::join!(call_many(&a, &b), call_many(&b, &a));
        a_to_b.unwrap();
        b_to_a.unwrap();
        let smaller = if a.id() < b.id() { &a } else { &b };
        let both = a.links_to(&b) == 2 && b.links_to(&a) == 2;
        if both {
            for (from, to) in [(&a, &b), (&b, &a)] {
                let used = from.transport.shared.pool().live_link(to.id(), ConnectionClass::Control).unwrap();
                assert_eq!(used.dialled, from.id() == smaller.id(), "both ends prefer the same connection");
            }
        }
        assert!(a.links_to(&b) <= 2, "one dial of each side at most");
    }
}

#[tokio::test]
async fn node_from_another_cluster_is_rejected_with_reason() {
    let (ours, theirs) = (Cluster::new(), Cluster::new());
    let (a, outsider) = (ours.node(), theirs.node());
    a.add_peer(&outsider);
    outsider.add_peer(&a);
    assert!(unreachable_cause(a.echo(&outsider, b"x").await.unwrap_err()).contains("another cluster"));
    assert!(unreachable_cause(outsider.echo(&a, b"x").await.unwrap_err()).contains("another cluster"));
    // The outsider now trusts this cluster's CA, but is still rejected because it is not a member.
    outsider.trust.write().add_ca(ours.ca.cert_der().to_vec()).unwrap();
    let refused = unreachable_cause(outsider.echo(&a, b"x").await.unwrap_err());
    assert!(refused.contains("rejected this node") && refused.contains("another cluster"), "{refused}");
    assert_eq!(a.echo_count.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn another_node_at_the_address_is_refused() {
    let cluster = Cluster::new();
    let (a, b) = (cluster.node(), cluster.node());
    let wanted = NodeKey::generate(&KernelEntropy).id();
    a.transport.set_peer_address(wanted, b.addr());
    let error = unreachable_cause(a.transport.call(wanted, ECHO, vec![], 5 * SECOND).await.unwrap_err());
    assert!(error.contains(&b.id().short()), "{error}");
}

#[tokio::test]
async fn removed_peer_is_disconnected_and_blocked() {
    let cluster = Cluster::new();
    let (a, b) = cluster.pair();
    a.echo(&b, b"x").await.unwrap();
    a.transport.open_stream(b.id(), ConnectionClass::Bulk, PIPE, vec![], deadline()).await.unwrap();
    a.apply_tombstone(cluster.ca.sign_tombstone(b.id(), 1));
    eventually("b notices", || b.links_to(&a) == 0).await;
    assert_eq!(a.links_to(&b), 0);
    let error = unreachable_cause(b.echo(&a, b"x").await.unwrap_err());
    assert!(error.contains("removed from the cluster"), "{error}");
    assert!(unreachable_cause(a.echo(&b, b"x").await.unwrap_err()).contains("removed"));
}

#[tokio::test]
async fn only_member_connections_survive_ca_retirement() {
    let cluster = Cluster::new();
    let ((a, member), outsider) = (cluster.pair(), cluster.node());
    outsider.add_peer(&a);
    member.add_peer(&a);
    member.echo(&a, b"x").await.unwrap();
    outsider.echo(&a, b"x").await.unwrap();
    a.trust.write().set_cas(vec![Cluster::new().ca.cert_der().to_vec()]).unwrap();
    a.transport.close_untrusted(&[Peer { id: member.id(), role: Role::Voter }]);
    eventually("the stranger is disconnected", || outsider.links_to(&a) == 0).await;
    outsider.echo(&a, b"x").await.unwrap_err();
    member.echo(&a, b"x").await.unwrap();
}

#[tokio::test]
async fn expired_certificate_allows_only_renewal() {
    let cluster = Cluster::new();
    let a = cluster.node();
    let old = cluster.start(NodeKey::generate(&KernelEntropy), loopback(), CERTIFICATE_TTL + 3600 * SECOND);
    old.add_peer(&a);
    a.add_peer(&old);
    let refused = unreachable_cause(old.echo(&a, b"x").await.unwrap_err());
    assert!(refused.contains("expired"), "{refused}");
    assert!(unreachable_cause(a.echo(&old, b"x").await.unwrap_err()).contains("expired"));

    let renewed = old.transport.renew(a.id(), deadline()).await.unwrap();
    let credentials = Credentials::new(old.key.clone(), renewed.certificate, renewed.ca).unwrap();
    old.transport.set_credentials(&credentials);
    assert_eq!(old.echo(&a, b"x").await.unwrap(), b"x");
}

#[tokio::test]
async fn a_restarted_peer_is_noticed_at_once() {
    let cluster = Cluster::new();
    let a = cluster.node();
    // Simulate a crash by shutting down the runtime without closing connections.
    let peer_runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let b = {
        let _inside = peer_runtime.enter();
        cluster.node()
    };
    a.add_peer(&b);
    a.echo(&b, b"x").await.unwrap();
    let (key, addr) = (b.key.clone(), b.addr());
    drop(b);
    peer_runtime.shutdown_background();
    eventually("the port is free", || HostUdp.bind(addr).is_ok()).await;
    let restarted = cluster.start(key, addr, Duration::ZERO);
    let started = Instant::now();
    while a.echo(&restarted, b"x").await.is_err() {
        assert!(started.elapsed() < scaled(2 * SECOND), "the old connection is still believed in");
    }
}

#[tokio::test]
async fn streams_carry_ten_megabytes() {
    let (a, b) = Cluster::new().pair();
    for class in [ConnectionClass::Session, ConnectionClass::Bulk] {
        let stream = a.transport.open_stream(b.id(), class, PIPE, b"header".to_vec(), deadline()).await.unwrap();
        let Stream { mut reader, mut writer } = stream;
        let content: Vec<u8> = (0..10_000_000u32).map(|n| (n % 251) as u8).collect();
        let sent = content.clone();
        let send = tokio::spawn(async move {
            writer.write_all(&sent).await.unwrap();
            writer.finish().await.unwrap();
        });
        let mut back = vec![];
        reader.read_to_end(&mut back).await.unwrap();
        send.await.unwrap();
        let (body, count) = back.split_at(back.len() - 8);
        assert!(body == content, "{class:?}");
        assert_eq!(count, 10_000_000u64.to_le_bytes());
    }
    assert_eq!(a.links_to(&b), 2, "bulk and sessions have a connection each");
}

#[tokio::test]
async fn refused_and_broken_streams_return_errors() {
    let (a, b) = Cluster::new().pair();
    let refused = a
        .transport
        .open_stream(b.id(), ConnectionClass::Session, PIPE, b"refuse me".to_vec(), deadline())
        .await
        .unwrap_err();
    assert!(
        matches!(refused, CallError::Refused(ref refusal) if refusal.code == Code::from("no-such-pipe")),
        "{refused:?}"
    );
    let unknown = a.transport.open_stream(b.id(), ConnectionClass::Session, 999, vec![], deadline()).await.unwrap_err();
    assert!(matches!(unknown, CallError::Refused(_)), "{unknown:?}");
    // Dropping an unfinished writer resets the stream. The echo handler gets an error instead of EOF, and resets its
    // side too.
    let Stream { mut reader, writer } =
        a.transport.open_stream(b.id(), ConnectionClass::Session, PIPE, vec![], deadline()).await.unwrap();
    drop(writer);
    assert!(reader.read_to_end(&mut vec![]).await.is_err());
}

#[tokio::test]
async fn open_streams_do_not_starve_requests() {
    let (a, b) = Cluster::new().pair();
    let open = |class| a.transport.open_stream(b.id(), class, SILENT, vec![], 5 * SECOND);
    let mixed = open(ConnectionClass::Control).await.unwrap_err();
    assert!(matches!(mixed, CallError::Refused(ref refusal) if refusal.code == Code::WrongConnection), "{mixed:?}");
    let mut held = vec![];
    for _ in 0..STREAMS_OPEN_MAX {
        held.push(open(ConnectionClass::Session).await.unwrap());
    }
    let full = open(ConnectionClass::Session).await.unwrap_err();
    assert!(matches!(full, CallError::Refused(ref refusal) if refusal.code == Code::Busy), "{full:?}");
    assert_eq!(a.echo(&b, b"x").await.unwrap(), b"x");
    assert_eq!(b.echo(&a, b"x").await.unwrap(), b"x");
    // The handler must notice that the streams were dropped, even though it never writes.
    held.clear();
    let link = b.transport.shared.pool().live_link(a.id(), ConnectionClass::Session).unwrap();
    eventually("its places are free", || link.stream_permits.available_permits() == STREAMS_OPEN_MAX).await;
    open(ConnectionClass::Session).await.unwrap();
}

#[tokio::test]
async fn datagrams_and_messages_arrive_with_their_sender() {
    let (a, mut b) = Cluster::new().pair();
    let mut datagrams = b.transport.take_datagram_receiver().unwrap();
    assert!(b.transport.take_datagram_receiver().is_none(), "they are handed out once");
    a.transport.send_datagram(b.id(), Bytes::from(vec![5; DATAGRAM_BYTES_MAX]));
    let (from, datagram) = timeout(deadline(), datagrams.recv()).await.unwrap().unwrap();
    assert_eq!((from, datagram.len()), (a.id(), DATAGRAM_BYTES_MAX));
    a.transport.send_uni(b.id(), MESSAGE, &vec![6; 300_000], deadline()).await.unwrap();
    let (peer, message) = timeout(deadline(), b.messages.recv()).await.unwrap().unwrap();
    assert_eq!((peer.id, message.len()), (a.id(), 300_000));
}

/// Pins the encoding of released records. Any change requires a new record version.
#[test]
fn golden_digests_of_the_records() {
    let key = [7; 32];
    let request = JoinRequest {
        token: TokenId([1; 8]),
        secret: [2; 16],
        public_key: key,
        name: "n2".parse().unwrap(),
        address: ([10, 0, 0, 1], 7420).into(),
        capacity: Capacity { cpu_millis: 1, memory_bytes: 2, disk_bytes: 3 },
        zone: "rack-1".into(),
        labels: Labels::from([("a".into(), "b".into())]),
        wall_ms: 5,
        proof: vec![6; 64],
    };
    let response = JoinResponse {
        cluster: ClusterId([9; 16]),
        certificate: vec![1],
        ca: vec![2],
        cas: vec![vec![2]],
        node: NodeId([3; 32]),
        name: "n2".parse().unwrap(),
        peers: vec![(NodeId([4; 32]), ([10, 0, 0, 2], 7420).into())],
        wall_ms: 5,
    };
    let renewal = join::RenewRequest { public_key: key, proof: vec![6; 64] };
    let renewed = RenewResponse { certificate: vec![1], ca: vec![2], cas: vec![vec![2]] };
    let frames = [wire::encode(&request), wire::encode(&response), wire::encode(&renewal), wire::encode(&renewed)];
    assert_eq!(wire::decode::<JoinRequest>(&frames[0]), Ok(request));
    assert_eq!(
        frames.map(|frame| Digest::of(&frame).short()),
        ["d8363f2b14", "28e635c898", "33b7c60e9b", "9de838f5c4"]
    );
}

fn joiner() -> Joiner {
    Joiner {
        name: "n2".parse().unwrap(),
        address: ([127, 0, 0, 1], 7420).into(),
        capacity: Capacity::default(),
        zone: "rack-1".into(),
        labels: Labels::new(),
    }
}

#[tokio::test]
async fn join_returns_a_valid_certificate() {
    let cluster = Cluster::new();
    let (a, key) = (cluster.node(), NodeKey::generate(&KernelEntropy));
    let response = join::request_join(&a.seams, a.addr(), &cluster.token(), &key, joiner()).await.unwrap();
    assert_eq!((response.node, response.name.as_str()), (key.id(), "n2"));
    let credentials = Credentials::new(key, response.certificate, response.ca).unwrap();
    assert_eq!(credentials.role(), Role::Worker);
}

#[tokio::test]
async fn foreign_token_fails_before_sending_the_secret() {
    let (ours, theirs) = (Cluster::new(), Cluster::new());
    let (a, key) = (ours.node(), NodeKey::generate(&KernelEntropy));
    let error = join::request_join(&a.seams, a.addr(), &theirs.token(), &key, joiner()).await.unwrap_err();
    let JoinError::Untrusted { source, .. } = error else { panic!("{error:?}") };
    assert!(matches!(source, IdentityError::ForeignToken { .. }));
    assert!(source.to_string().contains("belongs to another cluster"));
}

#[tokio::test]
async fn join_distinguishes_refusal_clock_skew_and_unreachable() {
    let cluster = Cluster::new();
    let (a, key) = (cluster.node(), NodeKey::generate(&KernelEntropy));
    let bad = JoinToken { secret: [3; 16], ..cluster.token() };
    let refused = join::request_join(&a.seams, a.addr(), &bad, &key, joiner()).await.unwrap_err();
    assert!(
        matches!(refused, JoinError::Refused(ref refusal) if refusal.code == Code::from("token-unknown")),
        "{refused:?}"
    );

    for (by, ahead) in [(3_600, true), (-240 - 3_600, false)] {
        let seams = Seams { clock: Arc::new(SkewedClock(by)), ..a.seams.clone() };
        let clock = join::request_join(&seams, a.addr(), &cluster.token(), &key, joiner()).await.unwrap_err();
        assert!(matches!(clock, JoinError::ClockSkew { ahead: found, .. } if found == ahead), "{by}: {clock}");
    }
    let silent = join::request_join(&a.seams, ([127, 0, 0, 1], 9).into(), &cluster.token(), &key, joiner()).await;
    assert!(matches!(silent, Err(JoinError::Unreachable { .. })));
}

#[tokio::test]
async fn join_protocol_does_not_serve_regular_requests() {
    let cluster = Cluster::new();
    let a = cluster.node();
    let verifier = Arc::new(tls::JoinVerifier::new(cluster.ca.fingerprint()));
    let endpoint = endpoint::bind(&a.seams, loopback(), &a.key, None).unwrap();
    let config = endpoint::client_config(&a.seams, tls::join_client_config(a.seams.clock.clone(), verifier));
    let connection = endpoint.connect_with(config, a.addr(), "join.smartnode").unwrap().await.unwrap();
    let result = request::call(&connection, ECHO, b"x", Instant::now() + 5 * SECOND).await;
    assert!(
        matches!(result, Err(RequestError::Refused(ref refusal)) if refusal.code == Code::UnknownRequest),
        "{result:?}"
    );
    assert_eq!(a.echo_count.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn garbage_does_not_block_service() {
    let (a, b) = Cluster::new().pair();
    let noise = noise_socket();
    // Start with a plausible QUIC v1 long header, so that the endpoint keeps parsing. The rest is garbage.
    let mut packet = vec![0xc3, 0, 0, 0, 1, 8, 1, 2, 3, 4, 5, 6, 7, 8, 8, 1, 2, 3, 4, 5, 6, 7, 8, 0];
    packet.resize(1200, 0xaa);
    for n in 0..2_000u32 {
        packet[6..10].copy_from_slice(&n.to_le_bytes());
        let _ = noise.send_to(&packet, b.addr());
        let _ = noise.send_to(&packet[..(n % 60) as usize], b.addr());
    }
    assert_eq!(a.echo(&b, b"x").await.unwrap(), b"x");
}

fn noise_socket() -> std::net::UdpSocket {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, socket};
    use std::os::fd::AsRawFd;
    let fd = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_NONBLOCK, None).unwrap();
    bind(fd.as_raw_fd(), &SockaddrIn::new(127, 0, 0, 1, 0)).unwrap();
    fd.into()
}
