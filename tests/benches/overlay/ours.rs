//! smartnode's overlay: two nodes' data planes run in this process, each in its own network namespace. Also provides a
//! bare QUIC stream as a baseline for other benchmarks.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use fabric::limits::CERTIFICATE_TTL;
use fabric::model::{MTU, Mac, Role, Vni};
use fabric::{
    CaKey, Clock, ConnectionClass, Credentials, KernelClock, KernelEntropy, MachineId, NodeKey, RpcKind, StreamRequest,
    StreamRouter, Transport, TransportConfig, TransportHandlers, Trust, host_seams,
};
use netvirt::directory::{Endpoint, Network, Tenant};
use netvirt::netns::Netns;
use netvirt::plane::{Paths, Plane};
use netvirt::switch::{Port, Switch};
use parking_lot::RwLock;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Runtime;

use super::{ADDRESSES, DataPlane, Tunnel, Underlay};

/// Port of the nodes.
const PORT: u16 = 7420;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A kind of stream that is read to its end and discarded.
const DISCARD_STREAM: RpcKind = 999;
/// Bytes that are written and read at once.
const CHUNK_BYTES: usize = 1 << 20;

/// Two nodes with a machine each. They are removed when this is dropped.
pub(crate) struct Nodes {
    namespaces: Vec<String>,
    /// Each node has its own runtime, as if it were a separate process.
    running: Vec<(Node, Runtime)>,
}

struct Node {
    transport: Transport,
    plane: Plane,
    _paths: Arc<dyn Paths>,
    _directory: TempDir,
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for (node, runtime) in self.running.drain(..) {
            drop(node);
            runtime.shutdown_background();
        }
        for name in &self.namespaces {
            let _ = Netns::remove(name);
        }
    }
}

/// Builds a runtime with as many worker threads as the daemon uses.
fn build_runtime() -> Result<Runtime> {
    let workers = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2));
    Ok(tokio::runtime::Builder::new_multi_thread().worker_threads(workers).enable_all().build()?)
}

async fn discard_stream(request: StreamRequest) {
    let Ok(mut stream) = request.accept().await else { return };
    let mut chunk = vec![0; CHUNK_BYTES];
    while let Ok(1..) = stream.reader.read(&mut chunk).await {}
    let _ = stream.writer.finish().await;
}

fn start_node(ca: &CaKey, host: &Netns, listen: SocketAddr) -> Result<Node> {
    let directory = tempfile::tempdir()?;
    let seams = host_seams(directory.path())?;
    let key = NodeKey::generate(&KernelEntropy);
    let certificate = ca.issue(&key.public_key(), Role::Worker, KernelClock.wall(), CERTIFICATE_TTL);
    let credentials = Credentials::new(key, certificate, ca.cert_der().to_vec())?;
    let trust = Arc::new(RwLock::new(Trust::new([ca.cert_der().to_vec()])?));
    let plane = Plane::new(credentials.id(), seams.clock.clone());
    let mut streams = StreamRouter::default();
    streams.on(DISCARD_STREAM, discard_stream);
    let handlers = TransportHandlers { data: Some(Arc::new(plane.clone())), streams, ..TransportHandlers::default() };
    let config = TransportConfig { listen };
    let begin = || {
        Transport::start(&config, &seams, &credentials, trust, handlers)
            .map_err(|error| std::io::Error::other(error.to_string()))
    };
    let transport = host.within(begin)?;
    let paths: Arc<dyn Paths> = Arc::new(transport.clone());
    plane.set_paths(Arc::downgrade(&paths));
    Ok(Node { transport, plane, _paths: paths, _directory: directory })
}

fn endpoint(n: u8, at: &Node, vni: Vni) -> Endpoint {
    let machine = MachineId([n; 16]);
    let addresses = vec![IpAddr::from([10, 41, 0, 10 + n])];
    Endpoint {
        machine,
        mac: Mac::for_interface(machine, vni),
        addresses,
        node: at.transport.id(),
        epoch: 1,
        previous: None,
    }
}

impl Nodes {
    /// Creates both nodes, which know each other's addresses.
    fn new(underlay: &Underlay) -> Result<Self> {
        let ca = CaKey::generate(&KernelEntropy, KernelClock.wall());
        let mut nodes = Nodes { namespaces: Vec::new(), running: Vec::new() };
        for (host, address) in underlay.names.iter().zip(ADDRESSES) {
            let runtime = build_runtime()?;
            let inside = runtime.enter();
            let node = start_node(&ca, &Netns::open_or_create(host)?, format!("{address}:{PORT}").parse()?)?;
            drop(inside);
            nodes.running.push((node, runtime));
        }
        let [(a, _), (b, _)] = &nodes.running[..] else { unreachable!("the underlay has two hosts") };
        a.transport.set_peer_address(b.transport.id(), format!("{}:{PORT}", ADDRESSES[1]).parse()?);
        b.transport.set_peer_address(a.transport.id(), format!("{}:{PORT}", ADDRESSES[0]).parse()?);
        Ok(nodes)
    }

    /// Creates a tenant's network with a machine on each node, and returns the connection between them. All tenants use
    /// the same addresses.
    fn create_network(&mut self, underlay: &Underlay, tenant: &str, number: u32) -> Result<Tunnel> {
        let vni = Vni::new(number).context("invalid VNI")?;
        let network = Network::new(vni, Tenant::from_name(tenant), vec!["10.41.0.0/24".parse()?], MTU);
        let [(a, _), (b, _)] = &self.running[..] else { unreachable!("the underlay has two hosts") };
        let all = [endpoint(1, a, vni), endpoint(2, b, vni)];
        let mut machines = Vec::new();
        for (((node, runtime), own), host) in self.running.iter().zip(&all).zip(&underlay.names) {
            let [switch_name, machine] = ["n", "m"].map(|kind| format!("{host}-{kind}{number}"));
            self.namespaces.extend([switch_name.clone(), machine.clone()]);
            let port = Port { machine: own.machine, mac: own.mac, addresses: own.addresses.clone(), is_router: false };
            runtime.block_on(async {
                let switch = Arc::new(Switch::open(&switch_name, &network, std::slice::from_ref(&port)).await?);
                switch.attach(&port, &Netns::open_or_create(&machine)?, "eth0", true).await?;
                node.plane.set_network(&network, switch.clone(), 1, all.to_vec())?;
                let (plane, tap) = (node.plane.clone(), switch.tap());
                tokio::spawn(async move { drop(plane.forward_from_tap(vni, &tap).await) });
                anyhow::Ok(())
            })?;
            machines.push(machine);
        }
        let [client, server] = [0, 1].map(|at| machines[at].clone());
        Ok(Tunnel { name: "smartnode", client, server, target: "10.41.0.12".to_owned(), data_plane: DataPlane::Kernel })
    }
}

/// Throughput in MiB/s of one QUIC stream between two hosts, from memory to a discarding receiver.
pub(crate) fn measure_bare_stream(mebibytes: usize) -> Result<f64> {
    let underlay = Underlay::new()?;
    let nodes = Nodes::new(&underlay)?;
    let [(from, runtime), (to, _)] = &nodes.running[..] else { unreachable!("the underlay has two hosts") };
    runtime.block_on(async {
        let mut stream = from
            .transport
            .open_stream(to.transport.id(), ConnectionClass::Bulk, DISCARD_STREAM, Vec::new(), CONNECT_TIMEOUT)
            .await?;
        let (chunk, start) = (vec![7; CHUNK_BYTES], Instant::now());
        for _ in 0..mebibytes {
            stream.writer.write_all(&chunk).await?;
        }
        stream.writer.finish().await?;
        Ok(mebibytes as f64 / start.elapsed().as_secs_f64())
    })
}

/// Creates tunnels for two tenants between the same nodes. The first tunnel owns the nodes, so it must outlive the
/// second.
pub(crate) fn set_up_tunnels(underlay: &Underlay) -> Result<(Tunnel, Tunnel)> {
    let mut nodes = Nodes::new(underlay)?;
    let (tunnel, other) =
        (nodes.create_network(underlay, "default", 41)?, nodes.create_network(underlay, "other", 42)?);
    Ok((Tunnel { data_plane: DataPlane::InProcess { _nodes: Box::new(nodes) }, ..tunnel }, other))
}

/// Number of nodes that are all connected with each other, to measure the cost of an idle connection.
const IDLE_NODES: usize = 24;

/// Resident memory of this process, in KiB.
fn resident_kib() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/self/statm")?;
    let pages: f64 = text.split_whitespace().nth(1).context("missing resident size in /proc/self/statm")?.parse()?;
    Ok(pages * 4.0)
}

/// Memory in KiB used by one end of an idle data connection.
pub(crate) fn idle_memory_kib() -> Result<f64> {
    build_runtime()?.block_on(async {
        let (ca, host) = (CaKey::generate(&KernelEntropy, KernelClock.wall()), Netns::of_process(std::process::id())?);
        let nodes = (0..IDLE_NODES).map(|_| start_node(&ca, &host, ([127, 0, 0, 1], 0).into()));
        let nodes = nodes.collect::<Result<Vec<Node>>>()?;
        for (one, other) in nodes.iter().flat_map(|one| nodes.iter().map(move |other| (one, other))) {
            one.transport.set_peer_address(other.transport.id(), other.transport.local_addr()?);
        }
        let (before, mut ends) = (resident_kib()?, 0);
        for (at, one) in nodes.iter().enumerate() {
            for other in &nodes[at + 1..] {
                one.transport.data_path(other.transport.id(), CONNECT_TIMEOUT).await?;
                ends += 2;
            }
        }
        Ok((resident_kib()? - before) / f64::from(ends))
    })
}
