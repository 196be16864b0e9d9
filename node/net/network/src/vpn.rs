//! The VPN gateway: one UDP socket for all clients, and an overlay port for each client that this node serves. The
//! ledger records each client's active gateway. A gateway takes over a client when the client contacts it or the
//! previous gateway is down.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Mac, Vni};
use fabric::{MachineId, NodeId};
use netvirt::tap::Tap;
use netvirt::vpn::nic::{self, NicAction};
use netvirt::vpn::{Key, PACKET_BYTES_MAX, TunnelAction, Tunnels};
use raft_store::command::PolicyKey;
use raft_store::policies::connectivity::set_gateway;
use raft_store::state::{State, Topic};
use smartnode_cluster::{Cluster, sleep_or_shutdown, wait_for_topics};
use smartnode_secrets::derive_keys;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::overlay::driver::Overlay;

/// Offset of the VPN port from the fabric port. The default VPN port is 7422.
const PORT_OFFSET: u16 = 2;
/// Interval for protocol timers and ledger polling.
const TICK: Duration = Duration::from_millis(250);
/// Retry delay for opening the socket or a port.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum packets queued for encryption. While the queue is full, no packets are read from the clients' overlay ports.
const QUEUE_MAX: usize = 256;
/// Kernel socket buffer size in each direction.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// The VPN address of a node with the given fabric address.
pub(crate) fn gateway_address(fabric: SocketAddr) -> SocketAddr {
    SocketAddr::new(fabric.ip(), fabric.port().saturating_add(PORT_OFFSET))
}

/// A gateway's private key, or the key shared by all gateways if `gateway` is `None`. Returns `None` on a node without
/// the CA key.
pub(crate) fn private_key(state: &State, gateway: Option<NodeId>) -> Option<Key> {
    derive_keys(state, "smartnode vpn key v1", gateway.as_ref().map_or(&[], |node| &node.0)).pop()
}

/// A client that has this node among its gateways.
#[derive(Debug, Clone)]
struct VpnClient {
    record: PolicyKey,
    revision: u64,
    id: MachineId,
    vni: Vni,
    gateway: NodeId,
}

fn clients_of(state: &State, me: NodeId) -> BTreeMap<Key, VpnClient> {
    let all = state.vpn_clients().filter_map(|record| {
        let client = Some(record.value).filter(|client| client.gateways.contains(&me))?;
        let vni = state.network_by_name(record.key.tenant.as_ref()?, &client.network)?.vni;
        let (gateway, revision) = (*client.gateways.first()?, record.revision);
        Some((client.key, VpnClient { record: record.key.clone(), revision, id: client.id(), vni, gateway }))
    });
    all.collect()
}

/// A client whose active gateway is this node.
struct ActiveClient {
    vni: Vni,
    mac: Mac,
    port: watch::Receiver<Option<Arc<Tap>>>,
    _reader: AbortOnDropHandle<()>,
}

/// Keeps a client's overlay port open, and queues the packets addressed to the client for encryption.
async fn read_port(
    overlay: Overlay,
    (key, client): (Key, VpnClient),
    tap_tx: watch::Sender<Option<Arc<Tap>>>,
    queue: mpsc::Sender<(Key, Vec<u8>)>,
) {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    loop {
        let (port, tap) = match overlay.add_vpn_port(client.vni, client.id).await {
            Ok((port, tap)) => (port, Arc::new(tap)),
            Err(reason) => {
                reason.iter().for_each(|reason| {
                    tracing::warn!(
                        client = client.record.name,
                        reason = reason.to_string(),
                        "failed to attach a VPN client to its network"
                    )
                });
                sleep(if reason.is_some() { RETRY_DELAY } else { TICK / 5 }).await;
                continue;
            }
        };
        tap_tx.send_replace(Some(tap.clone()));
        while let Ok(length) = tap.read(&mut buffer).await {
            match nic::receive(port.mac, &port.addresses, &buffer[..length]) {
                Some(NicAction::Packet(packet)) => _ = queue.send((key, packet.to_vec())).await,
                Some(NicAction::Reply(frame)) => _ = tap.write(&[IoSlice::new(&frame)]),
                None => tokio::task::coop::consume_budget().await,
            }
        }
        tap_tx.send_replace(None);
        sleep(TICK).await;
    }
}

/// Delivers the tunnels' output. Packets that cannot be sent immediately are dropped.
struct TunnelOutput {
    socket: UdpSocket,
    overlay: Overlay,
    active: BTreeMap<Key, ActiveClient>,
}

impl TunnelOutput {
    fn deliver(&self, out: TunnelAction<'_>) {
        match out {
            TunnelAction::Send(peer, datagram) => _ = self.socket.try_send_to(datagram, peer),
            TunnelAction::Packet(key, packet) => {
                let Some(client) = self.active.get(&key) else { return };
                let header = self
                    .overlay
                    .plane()
                    .with_network(client.vni, |network| nic::frame_header(network, client.mac, packet));
                if let (Some(Some(header)), Some(tap)) = (header, &*client.port.borrow()) {
                    let _ = tap.write(&[IoSlice::new(&header), IoSlice::new(packet)]);
                }
            }
        }
    }

    /// Serves exactly the clients that the ledger assigns to this node.
    fn reconcile(&mut self, me: NodeId, clients: &BTreeMap<Key, VpnClient>, queue: &mpsc::Sender<(Key, Vec<u8>)>) {
        self.active
            .retain(|key, it| clients.get(key).is_some_and(|client| (client.gateway, client.vni) == (me, it.vni)));
        for (key, client) in clients.iter().filter(|(_, client)| client.gateway == me) {
            self.active.entry(*key).or_insert_with(|| {
                let (tap_tx, port) = watch::channel(None);
                let reader =
                    tokio::spawn(read_port(self.overlay.clone(), (*key, client.clone()), tap_tx, queue.clone()));
                let (vni, mac) = (client.vni, Mac::for_interface(client.id, client.vni));
                ActiveClient { vni, mac, port, _reader: AbortOnDropHandle::new(reader) }
            });
        }
    }
}

/// Proposes this node as a client's active gateway. Returns the client's key whether or not that succeeded; the caller
/// reads the outcome from the ledger.
async fn take_over(cluster: Cluster, key: Key, client: VpnClient) -> Key {
    let _ = cluster.submit(set_gateway(client.record, client.revision)).await;
    sleep(TICK).await;
    key
}

/// Serves clients until this node has none, or until the retirement of a CA changes `gateway_key`.
async fn serve(cluster: &Cluster, mut output: TunnelOutput, mut tunnels: Tunnels, gateway_key: Option<Key>) {
    let ((queue, mut outgoing), mut buffer) = (mpsc::channel(QUEUE_MAX), vec![0; PACKET_BYTES_MAX + 1]);
    let (mut revision, mut ticks, start) = (None, interval(TICK), Instant::now());
    let (mut clients, mut takeovers, mut pending) = (BTreeMap::new(), JoinSet::new(), BTreeSet::new());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Alternate between giving priority to sending and to receiving, so that neither direction starves.
    for send_first in [true, false].into_iter().cycle() {
        if send_first && let Ok((key, packet)) = outgoing.try_recv() {
            let (key, packet): (Key, Vec<u8>) = (key, packet);
            tunnels.send(&key, &packet, &mut |out| output.deliver(out));
        }
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            Ok((length, from)) = output.socket.recv_from(&mut buffer) => {
                tunnels.receive(start.elapsed(), from, &buffer[..length], &mut |out| output.deliver(out));
                continue;
            }
            Some((key, packet)) = outgoing.recv() => {
                tunnels.send(&key, &packet, &mut |out| output.deliver(out));
                continue;
            }
        }
        let latest = cluster.ledger().revision(&[Topic::Policies, Topic::Cas, Topic::Secrets, Topic::Settings]);
        if revision.replace(latest) != Some(latest) {
            if cluster.ledger().read(|state| private_key(state, None)) != gateway_key {
                return;
            }
            clients = cluster.ledger().read(|state| clients_of(state, cluster.me()));
            tunnels.set_clients(&clients.iter().map(|(key, client)| (*key, client.gateway == cluster.me())).collect());
            output.reconcile(cluster.me(), &clients, &queue);
        }
        if clients.is_empty() {
            return;
        }
        let (now, alive) = (start.elapsed(), cluster.membership().active());
        tunnels.tick(now, &mut |out| output.deliver(out));
        while let Some(Ok(key)) = takeovers.try_join_next() {
            pending.remove(&key);
        }
        for (key, client) in clients.iter().filter(|(_, client)| client.gateway != cluster.me()) {
            let is_orphaned =
                cluster.has_settled() && !alive.contains_key(&client.gateway) && tunnels.can_reach(key, now);
            if (is_orphaned || tunnels.has_recent_traffic(key, now)) && pending.insert(*key) {
                takeovers.spawn(take_over(cluster.clone(), *key, client.clone()));
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum GatewayError {
    #[error("VPN keys are unavailable: this node has no ledger replica")]
    NoKeys,
    #[error(transparent)]
    LocalAddress(io::Error),
    #[error("failed to listen on {address}: {error}")]
    Listen { address: SocketAddr, error: io::Error },
}

fn open_gateway(cluster: &Cluster) -> Result<(UdpSocket, Tunnels), GatewayError> {
    let keys =
        cluster.ledger().read(|state| Some((private_key(state, None)?, private_key(state, Some(cluster.me()))?)));
    let (main, own) = keys.ok_or(GatewayError::NoKeys)?;
    let address = gateway_address(cluster.transport().local_addr().map_err(GatewayError::LocalAddress)?);
    let socket =
        netvirt::vpn::bind(address, SOCKET_BUFFER_BYTES).map_err(|error| GatewayError::Listen { address, error })?;
    Ok((socket, Tunnels::new(main, own)))
}

/// Runs the VPN gateway whenever a client lists this node as a gateway. Returns when the node stops.
pub(crate) async fn run(cluster: Cluster, overlay: Overlay) {
    let is_gateway = |state: &State| state.vpn_clients().any(|it| it.value.gateways.contains(&cluster.me()));
    let serving = async {
        loop {
            wait_for_topics(&cluster, &[Topic::Policies], is_gateway).await;
            let key = cluster.ledger().read(|state| private_key(state, None));
            match open_gateway(&cluster) {
                Ok((socket, tunnels)) => {
                    let output = TunnelOutput { socket, overlay: overlay.clone(), active: BTreeMap::new() };
                    serve(&cluster, output, tunnels, key).await;
                }
                Err(reason) => {
                    tracing::warn!(reason = reason.to_string(), "failed to start the VPN gateway; retrying");
                    if !sleep_or_shutdown(&cluster, RETRY_DELAY).await {
                        return;
                    }
                }
            }
        }
    };
    cluster.shutdown().run_until_cancelled(serving).await;
}
