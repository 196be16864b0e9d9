//! The data plane: carries frames between local machines and other nodes.
//!
//! [`Plane`] sits between two traits: a [`Bridge`] per network delivers frames to local machines, and [`Paths`]
//! provides datagram connections to other nodes. [`crate::forward`] makes the forwarding decisions.
//!
//! Each peer has a lane: a short send queue that tenants share equally, and a task that splits frames into datagrams.
//! When a lane fills up, reading from the TAP device pauses briefly to apply backpressure. If the lane stays full,
//! or its path is long, frames for that peer are dropped so that other peers are not delayed.
//!
//! Frames travel over the fabric's quinn connections. Running quinn-proto on dedicated threads was no faster: most of
//! the work for a small packet is in the kernel's bridge, firewall and sockets (`make bench-overlay`).

mod fair_queue;
mod lane;
mod loss;
mod mss;
mod receive;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use fabric::model::{Mac, Vni};
use fabric::{
    BoxFuture, CallError, Clock, DataPath, DataService, DatagramHandler, LeakyBucket, NodeId, PathState, Transport,
};
use parking_lot::{Mutex, MutexGuard, RwLock};

use self::lane::{Lane, Outgoing};
use crate::directory::{Endpoint, EndpointError, Entries, Network, ROUTER_MAC, RoutedEndpoint};
use crate::drops::{Drops, Reason};
use crate::forward::{self, FrameOrigin, InboundAction, OutboundAction};
use crate::limits::{
    ADDRESS_ANNOUNCEMENTS_MAX, BROADCAST_BURST, BROADCASTS_PER_SECOND, FRAME_BYTES_MAX, LANE_CONNECT_TIMEOUT,
    OUTBOX_BURST,
};
use crate::replies;
use crate::tap::Tap;
use crate::vnet::{VNET_BYTES, Vnet};

/// Delivers frames to the machines of one network on this node.
pub trait Bridge: Send + Sync {
    /// Delivers a frame given as chunks, the first of which starts with its [`Vnet`]. Must not block: frames that
    /// cannot be delivered immediately are dropped.
    fn deliver(&self, chunks: &[&[u8]]);
}

/// Connections with other nodes.
pub trait Paths: Send + Sync {
    /// Returns the data connection to a node, dialing if needed.
    fn path(&self, to: NodeId) -> BoxFuture<Result<DataPath, CallError>>;

    /// The open data connection to a node, if there is one.
    fn existing_path(&self, to: NodeId) -> Option<DataPath>;
}

impl Paths for Transport {
    fn path(&self, to: NodeId) -> BoxFuture<Result<DataPath, CallError>> {
        let transport = self.clone();
        Box::pin(async move { transport.data_path(to, LANE_CONNECT_TIMEOUT).await })
    }

    fn existing_path(&self, to: NodeId) -> Option<DataPath> {
        self.existing_data_path(to)
    }
}

/// The data plane's attachment to one network that has local machines. An update copies it only if queued frames
/// still refer to it.
#[derive(Clone)]
struct Port {
    network: Network,
    bridge: Arc<dyn Bridge>,
    /// Counters that are carried over when a newer ledger view replaces this `Port`.
    counts: Arc<Counts>,
}

struct Counts {
    drops: Mutex<Drops>,
    broadcasts: Mutex<LeakyBucket<Duration>>,
}

impl Port {
    fn count_drop(&self, reason: Reason) {
        self.counts.drops.lock().count(reason);
    }

    /// Charges a frame to the broadcast rate limit.
    fn allow_broadcast(&self, now: Duration) -> bool {
        let (cost, now) =
            (Duration::from_secs(1) / BROADCASTS_PER_SECOND, Duration::from_millis(now.as_millis() as u64));
        let mut bucket = self.counts.broadcasts.lock();
        bucket.try_charge(cost, now, cost * (BROADCAST_BURST - 1)).is_some()
    }

    /// Announces changed addresses to local machines, which would otherwise keep sending to the previous owner's MAC
    /// for up to a minute.
    fn announce_changes(&self, changed: &[(IpAddr, Mac)], me: NodeId) {
        for machine in self.network.macs_on(me) {
            for (address, mac) in changed.iter().filter(|(_, mac)| *mac != machine) {
                self.inject(&replies::address_announcement(machine, *address, *mac));
            }
        }
    }

    /// Delivers a frame that this node generated, such as an ARP reply, to a local machine.
    fn inject(&self, frame: &[u8]) {
        self.bridge.deliver(&[&Vnet::default().to_bytes(), frame]);
    }
}

struct Inner {
    me: NodeId,
    clock: Arc<dyn Clock>,
    ports: RwLock<BTreeMap<Vni, Arc<Port>>>,
    lanes: Mutex<BTreeMap<NodeId, Lane>>,
    /// Weak to avoid a reference cycle: the transport that implements `Paths` also owns this plane.
    paths: OnceLock<Weak<dyn Paths>>,
    /// Drops that cannot be attributed to a network with local machines.
    unattributed_drops: Mutex<Drops>,
}

/// The overlay networks of a node. Clones share it.
#[derive(Clone, derive_more::Debug)]
#[debug("Plane({})", self.0.me.short())]
pub struct Plane(Arc<Inner>);

impl Plane {
    /// Creates the data plane of node `me`, without networks. It receives frames from other nodes as a [`DataService`],
    /// and can send to them after [`Plane::set_paths`].
    pub fn new(me: NodeId, clock: Arc<dyn Clock>) -> Self {
        let (ports, lanes, paths, unattributed_drops) = Default::default();
        Plane(Arc::new(Inner { me, clock, ports, lanes, paths, unattributed_drops }))
    }

    /// Sets how other nodes are reached. Only the first call counts.
    pub fn set_paths(&self, paths: Weak<dyn Paths>) {
        let _first = self.0.paths.set(paths);
    }

    /// Adds or updates a network with local machines, using the endpoints from a ledger view. Returns `false` if the
    /// view is outdated. Nothing changes in that case or on error. See [`Network::replace_endpoints`].
    pub fn set_network(
        &self,
        network: &Network,
        bridge: Arc<dyn Bridge>,
        revision: u64,
        endpoints: Vec<Endpoint>,
    ) -> Result<bool, EndpointError> {
        let mut ports = self.0.ports.write();
        let existing = ports.get(&network.vni);
        let mut next = existing.map_or_else(|| network.clone(), |port| port.network.clone());
        (next.tenant, next.subnets, next.mtu) = (network.tenant, network.subnets.clone(), network.mtu);
        next.service_ips.clone_from(&network.service_ips);
        next.routes.clone_from(&network.routes);
        if !next.replace_endpoints(revision, endpoints)? {
            return Ok(false);
        }
        let changed: Vec<_> = existing
            .iter()
            .flat_map(|port| next.changed_addresses(&port.network))
            .take(ADDRESS_ANNOUNCEMENTS_MAX)
            .collect();
        let counts = existing.map_or_else(Counts::new, |port| port.counts.clone());
        let port = Arc::new(Port { network: next, bridge, counts });
        ports.insert(network.vni, port.clone());
        drop(ports);
        port.announce_changes(&changed, self.0.me);
        Ok(true)
    }

    /// Like [`Plane::set_network`], but replaces only the entries `old` by `new`. Unless it returns `Ok(true)`, the
    /// whole network must be set again.
    pub fn update_network(&self, vni: Vni, revision: u64, old: &Entries, new: &Entries) -> Result<bool, EndpointError> {
        let mut ports = self.0.ports.write();
        let Some(port) = ports.get_mut(&vni) else { return Ok(false) };
        if old == new {
            return Ok(true);
        }
        let Some(mut changed) = Arc::make_mut(port).network.update(revision, old, new)? else { return Ok(false) };
        let port = port.clone();
        drop(ports);
        changed.truncate(ADDRESS_ANNOUNCEMENTS_MAX);
        port.announce_changes(&changed, self.0.me);
        Ok(true)
    }

    /// Removes a network that has no machine here any more.
    pub fn remove_network(&self, vni: Vni) {
        self.0.ports.write().remove(&vni);
    }

    /// Returns the drop counters of a network. With `None`, returns the drops that belong to no local network.
    pub fn drops(&self, vni: Option<Vni>) -> Drops {
        let snapshot = |drops: &Mutex<Drops>| drops.lock().clone();
        match vni {
            None => snapshot(&self.0.unattributed_drops),
            Some(vni) => self.port(vni).map(|port| snapshot(&port.counts.drops)).unwrap_or_default(),
        }
    }

    /// The other nodes of a network, each with the state of its connection; none where no connection is open.
    pub fn path_states(&self, vni: Vni) -> Vec<(NodeId, Option<PathState>)> {
        let Some(port) = self.port(vni) else { return Vec::new() };
        let paths = self.0.paths.get().and_then(Weak::upgrade);
        let path_state =
            |to: NodeId| (to, paths.as_ref().and_then(|paths| paths.existing_path(to)).map(|path| path.state()));
        port.network.nodes().iter().copied().filter(|node| *node != self.0.me).map(path_state).collect()
    }

    fn count_unattributed(&self, reason: Reason) {
        self.0.unattributed_drops.lock().count(reason);
    }

    fn port(&self, vni: Vni) -> Option<Arc<Port>> {
        self.0.ports.read().get(&vni).cloned()
    }

    fn lanes(&self) -> MutexGuard<'_, BTreeMap<NodeId, Lane>> {
        self.0.lanes.lock()
    }

    /// Forwards frames from a network's TAP device until reading from it fails.
    pub async fn forward_from_tap(&self, vni: Vni, tap: &Tap) -> io::Result<Infallible> {
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        loop {
            for _ in 0..OUTBOX_BURST {
                let length = tap.read(&mut buffer).await?;
                self.send(vni, Bytes::copy_from_slice(&buffer[..length])).await;
            }
            // A network that floods must not keep other tasks waiting.
            tokio::task::yield_now().await;
        }
    }

    /// Calls `read` with the network `vni`. Returns `None` if it has no machines on this node.
    pub fn with_network<T>(&self, vni: Vni, read: impl FnOnce(&Network) -> T) -> Option<T> {
        self.port(vni).map(|port| read(&port.network))
    }

    /// Routes a frame to an endpoint in another network, which may be local or remote.
    async fn route(&self, port: Arc<Port>, target: RoutedEndpoint, epoch: u64, bytes: Bytes) {
        let (me, mut bytes) = (self.0.me, Vec::from(bytes));
        bytes[VNET_BYTES..][..12].copy_from_slice(&[target.mac.0, ROUTER_MAC.0].concat());
        if target.node != me {
            let frame = Outgoing { port: port.clone(), vni: target.vni, epoch, forwarded: false, bytes: bytes.into() };
            if !lane::push(self, target.node, frame).await {
                port.count_drop(Reason::Congested);
            }
            return;
        }
        let Some(other) = self.port(target.vni) else { return port.count_drop(Reason::Unreachable) };
        let (origin, frame) = (FrameOrigin { peer: me, epoch, forwarded: false }, &bytes[VNET_BYTES..]);
        match forward::decide_inbound(&other.network, me, origin, frame, frame.len()) {
            InboundAction::Drop(reason) => other.count_drop(reason),
            _ => other.bridge.deliver(&[&bytes]),
        }
    }

    /// Handles a frame sent by a local machine. `bytes` starts with a [`Vnet`] header. Waits briefly if the queue to
    /// the target node is full.
    pub async fn send(&self, vni: Vni, bytes: Bytes) {
        let Some(port) = self.port(vni) else { return };
        let bytes = mss::clamp(&bytes).map_or(bytes, Bytes::from);
        let Some((_, frame)) = Vnet::parse(&bytes) else { return port.count_drop(Reason::Malformed) };
        match forward::decide_outbound(&port.network, self.0.me, frame) {
            OutboundAction::Local => {}
            OutboundAction::Drop(reason) => port.count_drop(reason),
            OutboundAction::Reply(reply) => port.inject(&reply),
            OutboundAction::Unicast(node) => {
                let Some(frame) = Outgoing::from_local(&port, bytes) else { return };
                if !lane::push(self, node, frame).await {
                    port.count_drop(Reason::Congested);
                }
            }
            OutboundAction::Routed(target, epoch) => self.route(port, target, epoch, bytes).await,
            OutboundAction::Broadcast(nodes) => {
                if !port.allow_broadcast(self.0.clock.boottime()) {
                    return port.count_drop(Reason::Flood);
                }
                for node in nodes {
                    let Some(frame) = Outgoing::from_local(&port, bytes.clone()) else { return };
                    if !lane::try_push(self, node, frame) {
                        port.count_drop(Reason::Congested);
                    }
                }
            }
        }
    }
}

impl Counts {
    fn new() -> Arc<Self> {
        Arc::new(Counts { drops: Mutex::default(), broadcasts: Mutex::default() })
    }
}

impl DataService for Plane {
    fn new_handler(&self, peer: NodeId) -> Box<dyn DatagramHandler> {
        Box::new(receive::PeerReceiver::new(self.clone(), peer))
    }
}

#[cfg(test)]
mod tests;
