//! Protocol fuzzer. Every node sends its peers invalid messages over accepted connections: random bytes, random bytes
//! in frames with a valid checksum, well-formed requests for nonexistent objects (also with a flipped bit under a valid
//! checksum), random datagrams, and truncated streams. In the fault-free phase it sends valid requests, which must
//! succeed.
//!
//! `invariants/garbage.rs` checks the responses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::{CallError, Code, ConnectionClass, Digest, GOSSIP, MachineId, NodeId, Rpc, RpcKind, Transport, wire};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt, SeedableRng};
use smartnode_cluster::{
    CONNECT_STREAM, ConnectRequestV1, DATAGRAMS_STREAM, EXEC_STREAM, ExecRequestV1, FIND_NODE_RPC, FindNodeRequestV1,
    IMAGE_REFS_RPC, ImageRefsRequestV1, STATUS_RPC, StatusRequestV1,
};
use smartnode_daemon::Node;
use tokio::time::sleep;

use crate::actor::{Boot, HostId};
use crate::invariants::garbage::GarbageChecker;
use crate::software::roster::Roster;

const FUZZ_INTERVAL: Duration = Duration::from_millis(900);
const FUZZ_TIMEOUT: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const NOISE_BYTES_MAX: usize = 2_000;
/// Length of a frame's header up to its checksum.
const CHECKSUM_OFFSET: usize = wire::HEADER_BYTES - 32;
/// All message types, plus an unknown one.
const MESSAGE_TYPES: std::ops::Range<u16> = 0..400;

/// The fuzzing workload. Clones share state.
#[derive(Debug, Clone)]
pub struct Fuzzer {
    roster: Roster,
    garbage: Arc<Mutex<GarbageChecker>>,
}

impl Fuzzer {
    pub fn new(roster: Roster) -> Self {
        Fuzzer { roster, garbage: Arc::default() }
    }

    /// Runs on one node until its daemon exits.
    pub async fn run(&self, boot: &Boot, node: &Node) {
        let transport = node.cluster().transport();
        let mut rng = StdRng::seed_from_u64(boot.seed ^ 3);
        loop {
            sleep(FUZZ_INTERVAL).await;
            let others = self.roster.others(boot.host);
            let Some((_, peer)) = others.choose(&mut rng).copied() else { continue };
            if boot.recorder.world_us() < boot.calm_us {
                send_garbage(transport, peer, &mut rng).await;
                self.garbage.lock().record_sent();
                continue;
            }
            let mut responders = BTreeSet::new();
            for (host, peer) in others {
                if is_responsive(transport, peer).await {
                    responders.insert(host);
                }
            }
            boot.recorder.event(format_args!("received responses from {responders:?}"));
            self.garbage.lock().record_responders(boot.host, responders);
        }
    }

    /// Returns all violations by the hosts in `up` at the end of the run.
    pub fn final_violations(&self, up: &[HostId]) -> Vec<String> {
        self.garbage.lock().check(up)
    }

    pub fn sent_count(&self) -> u64 {
        self.garbage.lock().count()
    }
}

/// Whether a peer serves a valid request and rejects an invalid stream with a proper error.
async fn is_responsive(transport: &Transport, peer: NodeId) -> bool {
    let request = wire::encode(&StatusRequestV1 { machines: Vec::new() });
    let response = transport.call(peer, STATUS_RPC, request, PROBE_TIMEOUT).await;
    let stream = transport.open_stream(peer, ConnectionClass::Session, EXEC_STREAM, vec![0], PROBE_TIMEOUT).await;
    response.is_ok() && matches!(&stream, Err(CallError::Refused(refusal)) if refusal.code != Code::Busy)
}

fn random_payload(rng: &mut StdRng) -> Vec<u8> {
    let mut bytes = vec![0; rng.random_range(0..NOISE_BYTES_MAX)];
    rng.fill_bytes(&mut bytes);
    bytes
}

/// Wraps any body in a frame with a valid checksum. The message type determines how much of the body the receiver
/// decodes.
fn build_frame(message: u16, body: &[u8]) -> Vec<u8> {
    let mut head = wire::MAGIC.to_vec();
    for word in [wire::PROTOCOL, message, 1, 0] {
        head.extend_from_slice(&word.to_le_bytes());
    }
    head.extend_from_slice(&(body.len() as u32).to_le_bytes());
    with_checksum(&head, body)
}

fn with_checksum(head: &[u8], body: &[u8]) -> Vec<u8> {
    let sum = *blake3::Hasher::new().update(head).update(body).finalize().as_bytes();
    [head, &sum, body].concat()
}

/// A well-formed request for nonexistent objects. Half of the time a bit is flipped under a valid checksum.
fn bogus_request(rng: &mut StdRng) -> (RpcKind, Vec<u8>) {
    let machine = MachineId(rng.random());
    let (kind, frame) = match rng.random_range(0..6) {
        0 => (STATUS_RPC, wire::encode(&StatusRequestV1 { machines: vec![machine; rng.random_range(0..3_000)] })),
        1 => (FIND_NODE_RPC, wire::encode(&FindNodeRequestV1 { machine })),
        2 => (
            IMAGE_REFS_RPC,
            wire::encode(&ImageRefsRequestV1 { images: vec![Digest(rng.random()); rng.random_range(0..500)] }),
        ),
        3 => (
            EXEC_STREAM,
            wire::encode(&ExecRequestV1 { machine, argv: vec![String::new(); rng.random_range(0..9)], stdin: true }),
        ),
        4 => (DATAGRAMS_STREAM, wire::encode(&ConnectRequestV1 { machine, port: rng.random() })),
        _ => (CONNECT_STREAM, wire::encode(&ConnectRequestV1 { machine, port: rng.random() })),
    };
    let (head, mut body) = (&frame[..CHECKSUM_OFFSET], frame[wire::HEADER_BYTES..].to_vec());
    if rng.random_bool(0.5) && !body.is_empty() {
        let at = rng.random_range(0..body.len());
        body[at] ^= 1 << rng.random_range(0..8);
    }
    (kind, with_checksum(head, &body))
}

/// Sends one random invalid message, which the peer must survive.
async fn send_garbage(transport: &Transport, peer: NodeId, rng: &mut StdRng) {
    let kind = match rng.random_range(0..4) {
        0 => GOSSIP,
        1 => rng.random_range(300..310),
        2 => rng.random_range(340..360),
        _ => rng.random_range(98..116),
    };
    let (kind, body) = match rng.random_range(0..3) {
        0 => (kind, random_payload(rng)),
        1 => (kind, build_frame(rng.random_range(MESSAGE_TYPES), &random_payload(rng))),
        _ => bogus_request(rng),
    };
    match rng.random_range(0..4) {
        0 => drop(transport.call(peer, kind, body, FUZZ_TIMEOUT).await),
        1 => drop(transport.send_uni(peer, kind, &body, FUZZ_TIMEOUT).await),
        2 => transport.send_datagram(peer, body.into()),
        _ => drop(transport.open_stream(peer, ConnectionClass::Session, kind, body, FUZZ_TIMEOUT).await),
    }
}
