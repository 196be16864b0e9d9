//! The data plane: carries frames from the machines of this node to other nodes, and from other nodes to the machines here.
//!
//! [`Plane`] sits between two traits: a [`Bridge`] for each network delivers frames to the machines here, and [`Paths`]
//! provides connections for datagrams to other nodes. [`crate::forward`] decides where a frame goes. Every peer has a lane:
//! short queues, and a task that cuts their frames into datagrams. Tenants get equal shares of a lane. When a queue is
//! full, the reader of a network's frames waits once, and with it the kernel's queue of the device. While the queue stays
//! full, frames for that peer are dropped, and those for others are not held up.

mod fair;
mod lane;
mod loss;
mod rate;
mod receive;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use fabric::ids::NodeId;
use fabric::model::{Mac, Vni};
use fabric::rpc::BoxFuture;
use fabric::seams::Clock;
use fabric::transport::Transport;
use fabric::transport::data::{DataPath, DataService, DatagramHandler, PathState};

use self::lane::{Lane, Outgoing};
use self::rate::TokenBucket;
use crate::directory::{Endpoint, EndpointError, Network, ROUTER, RoutedEndpoint};
use crate::drops::{Drops, Reason};
use crate::forward::{self, FrameOrigin, InboundAction, OutboundAction};
use crate::limits::{
    BROADCAST_BURST, BROADCASTS_PER_SECOND, CHANGES_MAX, FRAME_BYTES_MAX, LANE_CONNECT_TIMEOUT, OUTBOX_BURST,
};
use crate::replies;
use crate::tap::Tap;
use crate::vnet::{VNET_BYTES, Vnet};

/// Delivers frames to the machines of one network on this node.
pub trait Bridge: Send + Sync {
    /// Delivers a frame in pieces, of which the first begins with its [`Vnet`]. Must not block: a frame that cannot be
    /// delivered at once is dropped.
    fn deliver(&self, chunks: &[&[u8]]);
}

/// Connections with other nodes.
pub trait Paths: Send + Sync {
    /// The data connection to a node; opens one if there is none. The error is text for people.
    fn path(&self, to: NodeId) -> BoxFuture<Result<DataPath, String>>;

    /// The open data connection to a node, if there is one.
    fn existing(&self, to: NodeId) -> Option<DataPath>;
}

impl Paths for Transport {
    fn path(&self, to: NodeId) -> BoxFuture<Result<DataPath, String>> {
        let transport = self.clone();
        Box::pin(async move { transport.data_path(to, LANE_CONNECT_TIMEOUT).await.map_err(|error| error.to_string()) })
    }

    fn existing(&self, to: NodeId) -> Option<DataPath> {
        self.existing_data_path(to)
    }
}

/// A network that has machines on this node, as of one view of the ledger.
struct Port {
    network: Network,
    bridge: Arc<dyn Bridge>,
    /// Kept when a new view replaces this one.
    counts: Arc<Counts>,
}

struct Counts {
    drops: Mutex<Drops>,
    broadcasts: Mutex<TokenBucket>,
}

impl Port {
    fn count_drop(&self, reason: Reason) {
        self.counts.drops.lock().unwrap_or_else(PoisonError::into_inner).count(reason);
    }

    /// Whether the machines here may send another frame to all machines now.
    fn allow_broadcast(&self, now: Duration) -> bool {
        self.counts.broadcasts.lock().unwrap_or_else(PoisonError::into_inner).take(now)
    }

    /// Announces changed addresses to the machines here. Without this, a machine that spoke with the address's former owner
    /// would go on sending to that one's card for up to a minute.
    fn announce_changes(&self, changed: &[(IpAddr, Mac)], me: NodeId) {
        for machine in self.network.endpoints().filter(|endpoint| endpoint.node == me) {
            for (address, mac) in changed.iter().filter(|(_, mac)| *mac != machine.mac) {
                self.inject(&replies::unsolicited(machine.mac, *address, *mac));
            }
        }
    }

    /// Delivers a frame from the network itself to a machine here.
    fn inject(&self, frame: &[u8]) {
        self.bridge.deliver(&[&Vnet::default().to_bytes(), frame]);
    }
}

struct Inner {
    me: NodeId,
    clock: Arc<dyn Clock>,
    ports: RwLock<BTreeMap<Vni, Arc<Port>>>,
    lanes: Mutex<BTreeMap<NodeId, Lane>>,
    /// Weak, since the transport behind it owns this plane as its data service.
    paths: OnceLock<Weak<dyn Paths>>,
    /// Dropped frames of networks that have no machine here.
    unattributed_drops: Mutex<Drops>,
}

/// The overlay networks of a node. Clones share it.
#[derive(Clone)]
pub struct Plane(Arc<Inner>);

impl fmt::Debug for Plane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Plane({})", self.0.me.short())
    }
}

impl Plane {
    /// The plane of node `me`, without networks. It receives frames from other nodes as a [`DataService`], and can send to
    /// them after [`Plane::connect`].
    pub fn new(me: NodeId, clock: Arc<dyn Clock>) -> Self {
        let (ports, lanes, paths, unattributed_drops) = Default::default();
        Plane(Arc::new(Inner { me, clock, ports, lanes, paths, unattributed_drops }))
    }

    /// Sets how other nodes are reached. Only the first call counts.
    pub fn connect(&self, paths: Weak<dyn Paths>) {
        let _first = self.0.paths.set(paths);
    }

    /// Adds or updates a network that has machines here, with all its endpoints in a view of the ledger. Returns `false`,
    /// and changes nothing, when a newer view is known. See [`Network::replace`].
    ///
    /// # Errors
    /// See [`Refused`]; nothing has changed then.
    pub fn set(
        &self,
        network: &Network,
        bridge: Arc<dyn Bridge>,
        revision: u64,
        endpoints: Vec<Endpoint>,
    ) -> Result<bool, EndpointError> {
        let mut ports = self.0.ports.write().unwrap_or_else(PoisonError::into_inner);
        let existing = ports.get(&network.vni);
        let mut next = existing.map_or_else(|| network.clone(), |port| port.network.clone());
        (next.tenant, next.subnets, next.mtu) = (network.tenant, network.subnets.clone(), network.mtu);
        next.services.clone_from(&network.services);
        next.routes.clone_from(&network.routes);
        if !next.replace(revision, endpoints)? {
            return Ok(false);
        }
        let changed: Vec<_> = existing.iter().flat_map(|port| next.changed(&port.network)).take(CHANGES_MAX).collect();
        let counts = existing.map_or_else(Counts::new, |port| port.counts.clone());
        let port = Arc::new(Port { network: next, bridge, counts });
        ports.insert(network.vni, port.clone());
        drop(ports);
        port.announce_changes(&changed, self.0.me);
        Ok(true)
    }

    /// Removes a network that has no machine here any more.
    pub fn remove(&self, vni: Vni) {
        self.0.ports.write().unwrap_or_else(PoisonError::into_inner).remove(&vni);
    }

    /// Dropped frames of a network; with `None`, those of networks that have no machine here.
    pub fn drops(&self, vni: Option<Vni>) -> Drops {
        let snapshot = |drops: &Mutex<Drops>| drops.lock().unwrap_or_else(PoisonError::into_inner).clone();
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
            |to: NodeId| (to, paths.as_ref().and_then(|paths| paths.existing(to)).map(|path| path.state()));
        port.network.nodes().iter().copied().filter(|node| *node != self.0.me).map(path_state).collect()
    }

    fn count_unattributed(&self, reason: Reason) {
        self.0.unattributed_drops.lock().unwrap_or_else(PoisonError::into_inner).count(reason);
    }

    fn port(&self, vni: Vni) -> Option<Arc<Port>> {
        self.0.ports.read().unwrap_or_else(PoisonError::into_inner).get(&vni).cloned()
    }

    fn lanes(&self) -> MutexGuard<'_, BTreeMap<NodeId, Lane>> {
        self.0.lanes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Carries the frames that machines here send into a network, until its device is gone.
    ///
    /// # Errors
    /// When the device cannot be read any more.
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

    /// Runs `look` on the directory of a network that is here.
    pub fn with_network<T>(&self, vni: Vni, read: impl FnOnce(&Network) -> T) -> Option<T> {
        self.port(vni).map(|port| read(&port.network))
    }

    /// Passes a frame to another network, on this node or another one.
    async fn route(&self, port: Arc<Port>, target: RoutedEndpoint, epoch: u64, bytes: Bytes) {
        let (me, mut bytes) = (self.0.me, Vec::from(bytes));
        bytes[VNET_BYTES..][..12].copy_from_slice(&[target.mac.0, ROUTER.0].concat());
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

    /// Handles a frame that a machine here has sent into its network; `bytes` are a [`Vnet`] and the frame. Waits briefly
    /// while the queue to the target's node is full.
    pub async fn send(&self, vni: Vni, bytes: Bytes) {
        let Some(port) = self.port(vni) else { return };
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
                    if !lane::push_now(self, node, frame) {
                        port.count_drop(Reason::Congested);
                    }
                }
            }
        }
    }
}

impl Counts {
    fn new() -> Arc<Self> {
        let broadcasts = Mutex::new(TokenBucket::new(BROADCASTS_PER_SECOND, BROADCAST_BURST));
        Arc::new(Counts { drops: Mutex::default(), broadcasts })
    }
}

impl DataService for Plane {
    fn new_handler(&self, peer: NodeId) -> Box<dyn DatagramHandler> {
        Box::new(receive::PeerReceiver::new(self.clone(), peer))
    }
}

#[cfg(test)]
mod tests;
