//! Tests misbehaving peers on the node-to-node port: unfinished handshakes, and a member that sends garbage.
#![expect(clippy::disallowed_methods, reason = "runs a peer of its own beside the daemons")]

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Capacity, Labels};
use fabric::{
    CallError, Credentials, JoinError, JoinToken, Joiner, NodeId, NodeKey, Rpc, Transport, TransportConfig,
    TransportHandlers, Trust, wire,
};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::RwLock;
use smartnode_tests::{Cluster, poll};

/// Total number of unfinished handshakes, started in batches of `BATCH_SIZE`.
const HALF_OPEN_HANDSHAKES: usize = 2_000;
const BATCH_SIZE: usize = 1_000;
/// Maximum memory growth caused by unauthenticated peers, with a margin for a debug build and its logs.
const GROWTH_KIB_MAX: u64 = 64 * 1024;

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Resident memory of a daemon in KiB.
fn memory_kib(cluster: &Cluster, at: usize) -> u64 {
    let pid = cluster.lab.daemon_pid(at).unwrap();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

#[test]
#[ignore = "needs root and namespaces"]
fn half_open_handshakes_do_not_starve_the_node() {
    let (_, max) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, max, max).unwrap();
    let mut cluster = Cluster::with_first_node(3, "half");
    let text = cluster.create_token(1);
    let token: JoinToken = text.parse().unwrap();
    let peer = (cluster.lab.host(0).address, 7420).into();
    // Drop the node's responses to the third host, so that its handshakes never finish.
    cluster.lab.drop_packets(0, 2).unwrap();
    let before = memory_kib(&cluster, 0);
    let keys = cluster.path("stranger");
    let flood = || {
        let seams = fabric::host_seams(&keys).unwrap();
        let key = NodeKey::load_or_generate(&*seams.disk, &*seams.entropy).unwrap();
        let joiner = Joiner {
            name: "stranger".parse().unwrap(),
            address: "10.77.0.99:7420".parse().unwrap(),
            capacity: Capacity::default(),
            zone: String::new(),
            labels: Labels::new(),
        };
        runtime().block_on(async {
            for _ in 0..HALF_OPEN_HANDSHAKES / BATCH_SIZE {
                let requests =
                    (0..BATCH_SIZE).map(|_| fabric::request_join(&seams, peer, &token, &key, joiner.clone()));
                for result in futures_util::future::join_all(requests).await {
                    assert!(matches!(result, Err(JoinError::Unreachable { .. })), "{result:?}");
                }
            }
        });
    };
    std::thread::scope(|scope| {
        let strangers = scope.spawn(|| cluster.in_network(Some(2), flood));
        poll::until_true("the handshake flood ends", || {
            // The node must keep serving API requests during the flood.
            cluster.cli(0, &["status"]).ok();
            strangers.is_finished()
        });
        strangers.join().unwrap();
    });
    let grown = memory_kib(&cluster, 0).saturating_sub(before);
    assert!(grown < GROWTH_KIB_MAX, "half-open handshakes used {grown} KiB");
    // A legitimate host can still join, since the failed attempts consumed no token use.
    cluster.join(1, &text);
    cluster.wait_ready(1);
    cluster.wait_members(2);
    assert!(!cluster.log(0).contains("panicked"));
}

/// Known request kinds, and some that do not exist.
const RPC_KINDS: [u16; 19] =
    [0, 1, 20, 100, 101, 102, 103, 104, 105, 106, 107, 108, 109, 300, 301, 302, 350, 999, u16::MAX];

fn invalid_bodies() -> Vec<Vec<u8>> {
    let frame = |change: fn(&mut Vec<u8>)| {
        let mut frame = vec![0; wire::HEADER_BYTES + 64];
        frame[..4].copy_from_slice(&wire::MAGIC);
        frame[4] = wire::PROTOCOL as u8;
        frame[12] = 64;
        change(&mut frame);
        frame
    };
    vec![
        Vec::new(),
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        vec![0xff; 1 << 20],
        frame(|_| ()),
        frame(|frame| frame[4] = 2),
        frame(|frame| frame[8] = 200),
        frame(|frame| frame[12..16].copy_from_slice(&u32::MAX.to_le_bytes())),
        frame(|frame| frame.truncate(20)),
    ]
}

/// Sends each invalid body as every kind of RPC and one-way message, and as a datagram. Returns the number of rejected
/// RPCs, and the results of the others.
async fn send_garbage(transport: &Transport, to: NodeId) -> (usize, Vec<String>) {
    let (mut refused, mut others) = (0, Vec::new());
    for body in invalid_bodies() {
        for kind in RPC_KINDS {
            match transport.call(to, kind, body.clone(), fabric::testing::deadline()).await {
                Err(CallError::Refused(refusal)) if !refusal.message.is_empty() => refused += 1,
                other => others.push(format!("{kind} with {} bytes: {other:?}", body.len())),
            }
            let _ = transport.send_uni(to, kind, &body, Duration::from_secs(5)).await;
        }
        transport.send_datagram(to, body.into());
    }
    (refused, others)
}

#[test]
#[ignore = "needs root and namespaces"]
fn garbage_from_a_member_is_rejected_harmlessly() {
    let mut cluster = Cluster::new(3, "babble");
    let leader = cluster.leader(0);
    let faulty = cluster.other_than(&[leader]);
    let third = cluster.other_than(&[leader, faulty]);
    cluster.stop(faulty);
    let id = cluster.cli(leader, &["status", "-o", "json"]).ok().json()["node_id"].as_str().unwrap().to_owned();
    let to: NodeId = id.parse().unwrap();
    let data = cluster.lab.host(faulty).data_dir.clone();
    let (from, address) = (cluster.lab.host(faulty).address, cluster.lab.host(leader).address);
    // Use the stopped member's valid certificate to send invalid messages.
    let (refused, others) = cluster.in_network(Some(faulty), || {
        let seams = fabric::host_seams(&data).unwrap();
        let key = NodeKey::load(&*seams.disk).unwrap().unwrap();
        let credentials = Credentials::load(&*seams.disk, key).unwrap().unwrap();
        let trust = Arc::new(RwLock::new(Trust::load(&*seams.disk).unwrap().unwrap()));
        runtime().block_on(async {
            let config = TransportConfig { listen: (from, 7420).into() };
            let transport =
                Transport::start(&config, &seams, &credentials, trust, TransportHandlers::default()).unwrap();
            transport.set_peer_address(to, (address, 7420).into());
            let results = send_garbage(&transport, to).await;
            transport.close().await;
            results
        })
    });
    eprintln!("{refused} refusals; otherwise: {others:?}");
    // Some requests ignore their body and succeed (tombstones, status). None may time out or close the connection.
    let failures = others.iter().filter(|result| !result.contains("Ok(")).collect::<Vec<_>>();
    assert!(failures.is_empty(), "{failures:?}");
    assert!(refused > RPC_KINDS.len() * invalid_bodies().len() / 2, "{refused} refusals");
    assert_eq!(cluster.leader(third), leader, "the leader is the same");
    cluster.cli(third, &["tenant", "create", "calm"]).ok();
    for at in [leader, third] {
        assert!(!cluster.log(at).contains("panicked"), "{}", cluster.log(at));
    }
    cluster.start_and_wait(faulty);
    cluster.wait_tolerance(faulty);
}
