//! This node as a gateway of VPN clients: one UDP socket for all of them, and a port in its network for each client whose packets
//! the node carries. The ledger says which gateway that is. A gateway takes a client over when the client comes to it, or when the
//! former gateway is down.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fabric::ids::{MachineId, NodeId};
use fabric::model::{Mac, Vni};
use netvirt::tap::Tap;
use netvirt::vpn::card::{self, Came};
use netvirt::vpn::{Key, Out, PACKET_BYTES_MAX, Tunnels};
use raft_store::command::{Command, PolicyAsk, PolicyKey, PolicyKind};
use raft_store::state::State;
use smartnode_machines::secrets::keys::derived;
use smartnode_member::cluster::{Cluster, pause, until};
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::overlay::driver::Overlay;

/// The port of VPN clients is so far behind that of the fabric: 7422.
const PORT_AFTER: u16 = 2;
/// Interval of the protocol's timers, and of looks at the ledger.
const TICK: Duration = Duration::from_millis(250);
/// Pause before a socket or a port is tried again.
const AGAIN: Duration = Duration::from_secs(2);
/// Packets for clients that wait to be encrypted. Further ones wait at their ports.
const WAITING_MAX: usize = 256;
/// Bytes of datagrams that the kernel keeps for the socket, in each direction.
const SOCKET_BYTES: usize = 4 << 20;

/// The address at which a node with this address of the fabric serves clients.
pub fn address_beside(fabric: SocketAddr) -> SocketAddr {
    SocketAddr::new(fabric.ip(), fabric.port().saturating_add(PORT_AFTER))
}

/// The private key of a gateway, or with `None` the one that all share. A node without the CA's key has none.
pub fn private_key(state: &State, gateway: Option<NodeId>) -> Option<Key> {
    derived(state, "smartnode vpn key v1", gateway.as_ref().map_or(&[], |node| &node.0)).pop()
}

/// A client that has this node among its gateways.
#[derive(Debug, Clone)]
struct Known {
    record: PolicyKey,
    revision: u64,
    id: MachineId,
    vni: Vni,
    carrier: NodeId,
}

fn known(state: &State, me: NodeId) -> BTreeMap<Key, Known> {
    let all = state.policies_of(PolicyKind::Client).filter_map(|record| {
        let client = record.client().filter(|client| client.gateways.contains(&me))?;
        let vni = state.network_by_name(record.key.tenant.as_ref()?, &client.network)?.vni;
        let (carrier, revision) = (*client.gateways.first()?, record.revision);
        Some((client.key, Known { record: record.key.clone(), revision, id: client.id(), vni, carrier }))
    });
    all.collect()
}

/// A client whose packets this node carries.
struct Carried {
    vni: Vni,
    mac: Mac,
    port: watch::Receiver<Option<Arc<Tap>>>,
    _reading: AbortOnDropHandle<()>,
}

/// Keeps a client's port, and reads what its network sends to it.
async fn read(
    overlay: Overlay,
    (key, client): (Key, Known),
    made: watch::Sender<Option<Arc<Tap>>>,
    to: mpsc::Sender<(Key, Vec<u8>)>,
) {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    loop {
        let (port, tap) = match overlay.admit(client.vni, client.id).await {
            Ok((port, tap)) => (port, Arc::new(tap)),
            Err(why) => {
                why.iter().for_each(|why| tracing::warn!(client = client.record.name, why, "a VPN client has no port"));
                sleep(if why.is_some() { AGAIN } else { TICK / 5 }).await;
                continue;
            }
        };
        made.send_replace(Some(tap.clone()));
        while let Ok(length) = tap.read(&mut buffer).await {
            match card::came(port.mac, &port.addresses, &buffer[..length]) {
                Some(Came::Packet(packet)) => _ = to.send((key, packet.to_vec())).await,
                Some(Came::Answer(frame)) => _ = tap.write(&[IoSlice::new(&frame)]),
                None => tokio::task::coop::consume_budget().await,
            }
        }
        made.send_replace(None);
        sleep(TICK).await;
    }
}

/// Where the tunnels' output goes. What cannot be sent at once is dropped, as in any network.
struct Ends {
    socket: UdpSocket,
    overlay: Overlay,
    carried: BTreeMap<Key, Carried>,
}

impl Ends {
    fn pass(&self, out: Out<'_>) {
        match out {
            Out::Send(to, datagram) => _ = self.socket.try_send_to(datagram, to),
            Out::Packet(key, packet) => {
                let Some(client) = self.carried.get(&key) else { return };
                let head =
                    self.overlay.plane().directory(client.vni, |network| card::head(network, client.mac, packet));
                if let (Some(Some(head)), Some(tap)) = (head, &*client.port.borrow()) {
                    let _ = tap.write(&[IoSlice::new(&head), IoSlice::new(packet)]);
                }
            }
        }
    }

    /// Carries those clients that the ledger gives this node, and no others.
    fn follow(&mut self, me: NodeId, clients: &BTreeMap<Key, Known>, to: &mpsc::Sender<(Key, Vec<u8>)>) {
        self.carried
            .retain(|key, it| clients.get(key).is_some_and(|client| (client.carrier, client.vni) == (me, it.vni)));
        for (key, client) in clients.iter().filter(|(_, client)| client.carrier == me) {
            self.carried.entry(*key).or_insert_with(|| {
                let (made, port) = watch::channel(None);
                let reading = tokio::spawn(read(self.overlay.clone(), (*key, client.clone()), made, to.clone()));
                let (vni, mac) = (client.vni, Mac::of(client.id, client.vni));
                Carried { vni, mac, port, _reading: AbortOnDropHandle::new(reading) }
            });
        }
    }
}

/// Asks the ledger for a client, and returns its key. Whether that worked, the ledger shows.
async fn take_over(cluster: Cluster, key: Key, client: Known) -> Key {
    let ask = PolicyAsk::Carry { client: client.record, revision: client.revision };
    let _ = cluster.submit(Command::Policy(Box::new(ask))).await;
    sleep(TICK).await;
    key
}

/// Serves clients until this node has none, or until the retirement of a CA changes `gateway_key`.
async fn serve(cluster: &Cluster, mut ends: Ends, mut tunnels: Tunnels, gateway_key: Option<Key>) {
    let ((to, mut waiting), mut buffer) = (mpsc::channel(WAITING_MAX), vec![0; PACKET_BYTES_MAX + 1]);
    let (mut news, mut ticks, begun) = (cluster.ledger.changed(), interval(TICK), Instant::now());
    let (mut clients, mut asking, mut asked) = (BTreeMap::new(), JoinSet::new(), BTreeSet::new());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    news.mark_changed();
    // Both directions take turns.
    for turn in [true, false].into_iter().cycle() {
        if turn && let Ok((key, packet)) = waiting.try_recv() {
            let (key, packet): (Key, Vec<u8>) = (key, packet);
            tunnels.send(&key, &packet, &mut |out| ends.pass(out));
        }
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            Ok((length, from)) = ends.socket.recv_from(&mut buffer) => {
                tunnels.receive(begun.elapsed(), from, &buffer[..length], &mut |out| ends.pass(out));
                continue;
            }
            Some((key, packet)) = waiting.recv() => {
                tunnels.send(&key, &packet, &mut |out| ends.pass(out));
                continue;
            }
        }
        if news.has_changed().unwrap_or(false) {
            news.mark_unchanged();
            if cluster.ledger.read(|state| private_key(state, None)) != gateway_key {
                return;
            }
            clients = cluster.ledger.read(|state| known(state, cluster.me));
            tunnels.set(&clients.iter().map(|(key, client)| (*key, client.carrier == cluster.me)).collect());
            ends.follow(cluster.me, &clients, &to);
        }
        if clients.is_empty() {
            return;
        }
        let (now, alive) = (begun.elapsed(), cluster.membership.active());
        tunnels.tick(now, &mut |out| ends.pass(out));
        while let Some(Ok(key)) = asking.try_join_next() {
            asked.remove(&key);
        }
        for (key, client) in clients.iter().filter(|(_, client)| client.carrier != cluster.me) {
            let is_left = cluster.has_settled() && !alive.contains_key(&client.carrier) && tunnels.reaches(key, now);
            if (is_left || tunnels.has_come(key, now)) && asked.insert(*key) {
                asking.spawn(take_over(cluster.clone(), *key, client.clone()));
            }
        }
    }
}

fn open(cluster: &Cluster) -> Result<(UdpSocket, Tunnels), String> {
    let keys = cluster.ledger.read(|state| Some((private_key(state, None)?, private_key(state, Some(cluster.me))?)));
    let (main, own) = keys.ok_or("it has no replica of the ledger, and so no keys")?;
    let at = address_beside(cluster.transport.local_addr().map_err(|error| error.to_string())?);
    let socket = netvirt::vpn::bind(at, SOCKET_BYTES).map_err(|error| format!("cannot listen on {at}: {error}"))?;
    Ok((socket, Tunnels::new(main, own)))
}

/// Serves VPN clients whenever this node has some, until it stops.
pub async fn run(cluster: Cluster, overlay: Overlay) {
    let is_gateway = |state: &State| {
        state.policies_of(PolicyKind::Client).any(|it| it.client().is_some_and(|it| it.gateways.contains(&cluster.me)))
    };
    let serving = async {
        loop {
            until(&cluster, is_gateway).await;
            let key = cluster.ledger.read(|state| private_key(state, None));
            match open(&cluster) {
                Ok((socket, tunnels)) => {
                    let ends = Ends { socket, overlay: overlay.clone(), carried: BTreeMap::new() };
                    serve(&cluster, ends, tunnels, key).await;
                }
                Err(why) => {
                    tracing::warn!(why, "this node serves no VPN clients; it is tried again");
                    pause(&cluster, AGAIN).await;
                }
            }
        }
    };
    cluster.shutdown.run_until_cancelled(serving).await;
}
