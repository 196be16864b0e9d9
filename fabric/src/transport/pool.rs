//! The connection pool. Its single mutex is held only briefly and never across an await.
//!
//! If both ends dial at once, two connections exist temporarily, and both ends prefer the one dialed by the smaller
//! `NodeId`. The other gets no new traffic and closes by idle timeout, so nothing in flight is interrupted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;

use super::close_reason::{CLOSE_REMOVED, CLOSE_SUPERSEDED};
use super::link::Link;
use super::protocols::ConnectionClass;
use crate::ids::NodeId;
use crate::limits::*;

/// Dial results for a peer, watched by tasks that wait for a connection.
#[derive(Debug, Clone, Default)]
pub(super) struct DialStatus {
    /// Number of the last dial attempt that failed.
    last_failed_attempt: u64,
    /// The error message of the last failed attempt.
    cause: String,
    /// Number of connections added so far. Incremented to wake the waiting tasks.
    install_count: u64,
}

#[derive(Debug, Default)]
struct Slot {
    dialled: Option<Arc<Link>>,
    accepted: Option<Arc<Link>>,
    /// A relayed connection that was replaced by a direct one. Its streams run to completion.
    draining: Option<Arc<Link>>,
    /// Number of the dial attempt in progress, if any.
    dial_attempt: Option<u64>,
    queued_datagrams: VecDeque<Bytes>,
    /// When a direct dial was last attempted while the peer was relayed.
    last_direct_try: Option<Instant>,
    status: watch::Sender<DialStatus>,
}

impl Slot {
    fn live(link: &Option<Arc<Link>>) -> Option<&Arc<Link>> {
        link.as_ref().filter(|link| link.is_live())
    }

    fn pick(&self, prefer_dialled: bool) -> Option<Arc<Link>> {
        let (dialled, accepted) = (Self::live(&self.dialled), Self::live(&self.accepted));
        let order = if prefer_dialled { [dialled, accepted] } else { [accepted, dialled] };
        order.into_iter().flatten().min_by_key(|link| link.is_relayed()).cloned()
    }

    fn links(&self) -> impl Iterator<Item = &Arc<Link>> {
        self.dialled.iter().chain(&self.accepted).chain(&self.draining)
    }
}

/// The result of [`Pool::checkout`].
pub(super) enum Checkout {
    Ready(Arc<Link>),
    /// Another task is dialing: wait for the result of this attempt or a later one.
    Wait(u64, watch::Receiver<DialStatus>),
    /// The caller must dial this address, report the result with [`Pool::dial_failed`] or [`Pool::install`], and then
    /// wait as for `Wait`.
    Dial(u64, SocketAddr, watch::Receiver<DialStatus>),
    /// The peer cannot be dialed. Holds the reason.
    Unavailable(String),
}

/// Why the pool refused a connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum InstallError {
    /// The peer was removed from the cluster, or the pool is closed.
    Removed,
    /// `CONNECTIONS_MAX` are open and all in use.
    Full,
}

/// Compares addresses in canonical form, since a dual-stack socket reports IPv4 addresses as IPv4-mapped IPv6.
fn is_same_address(one: SocketAddr, other: SocketAddr) -> bool {
    (one.ip().to_canonical(), one.port()) == (other.ip().to_canonical(), other.port())
}

/// All connections of a node.
#[derive(Debug)]
pub(super) struct Pool {
    me: NodeId,
    addresses: BTreeMap<NodeId, SocketAddr>,
    slots: BTreeMap<(NodeId, ConnectionClass), Slot>,
    removed: BTreeSet<NodeId>,
    attempts: u64,
    closed: bool,
}

impl Pool {
    pub(super) fn new(me: NodeId) -> Self {
        let (addresses, slots, removed) = Default::default();
        Pool { me, addresses, slots, removed, attempts: 0, closed: false }
    }

    pub(super) fn set_peer_address(&mut self, node: NodeId, addr: SocketAddr) {
        if node != self.me && (self.addresses.contains_key(&node) || self.addresses.len() < ADDRESSES_MAX) {
            self.addresses.insert(node, addr);
        }
    }

    /// Updates a peer's address. Closes connections dialed to the old address and abandons dials in progress, which
    /// would otherwise block new ones until they fail.
    pub(super) fn relocate(&mut self, node: NodeId, address: SocketAddr) {
        self.set_peer_address(node, address);
        for class in ConnectionClass::ALL {
            let Some(slot) = self.slots.get_mut(&(node, class)) else { continue };
            slot.dial_attempt = None;
            let dead =
                slot.dialled.iter().filter(|link| !link.is_relayed() && !is_same_address(link.address(), address));
            dead.for_each(|link| link.close(CLOSE_SUPERSEDED, "the peer's address changed"));
        }
    }

    /// Closes direct inbound connections after this node's address has changed. The peers that dialed them would not
    /// accept packets from the new address.
    pub(super) fn close_inbound(&self) {
        let accepted = self.slots.values().filter_map(|slot| slot.accepted.as_ref());
        let dead = accepted.filter(|link| !link.is_relayed());
        dead.for_each(|link| link.close(CLOSE_SUPERSEDED, "this node's address changed"));
    }

    pub(super) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.addresses.get(&node).copied()
    }

    /// The source address of the newest direct connection with a peer, if its IP differs from the known one.
    pub(super) fn observed_address(&self, node: NodeId) -> Option<SocketAddr> {
        let known_ip = self.address_of(node)?.ip().to_canonical();
        let links = self
            .slots
            .range((node, ConnectionClass::Control)..=(node, ConnectionClass::Data))
            .flat_map(|(_, slot)| slot.links());
        let direct = links.filter(|link| link.is_live() && !link.is_relayed());
        let address = direct.max_by_key(|link| (!link.dialled, link.opened_at))?.address();
        let ip = address.ip().to_canonical();
        (ip != known_ip).then(|| SocketAddr::new(ip, address.port()))
    }

    /// An open connection, if there is one.
    pub(super) fn live_link(&self, to: NodeId, class: ConnectionClass) -> Option<Arc<Link>> {
        self.slots.get(&(to, class)).and_then(|slot| slot.pick(self.me < to))
    }

    pub(super) fn checkout(&mut self, to: NodeId, class: ConnectionClass) -> Checkout {
        if self.closed {
            return Checkout::Unavailable("this node is shutting down".into());
        }
        if to == self.me {
            return Checkout::Unavailable("a node cannot connect to itself".into());
        }
        if self.removed.contains(&to) {
            return Checkout::Unavailable("the peer was removed from the cluster".into());
        }
        if let Some(link) = self.live_link(to, class) {
            return Checkout::Ready(link);
        }
        let address = self.addresses.get(&to).copied();
        let slot = self.slots.entry((to, class)).or_default();
        match (slot.dial_attempt, address) {
            (Some(attempt), _) => Checkout::Wait(attempt, slot.status.subscribe()),
            (None, Some(address)) => {
                self.attempts += 1;
                slot.dial_attempt = Some(self.attempts);
                Checkout::Dial(self.attempts, address, slot.status.subscribe())
            }
            (None, None) => {
                self.remove_if_empty(to, class);
                Checkout::Unavailable("address unknown".into())
            }
        }
    }

    /// Like [`Pool::start_direct_dial`], but at most once per `DIRECT_RETRY_INTERVAL`.
    pub(super) fn retry_direct_if_due(&mut self, to: NodeId, class: ConnectionClass) -> Option<(u64, SocketAddr)> {
        let now = Instant::now();
        let slot = self.slots.get_mut(&(to, class)).filter(|slot| slot.dial_attempt.is_none())?;
        // The first call only starts the interval, since a direct dial has just failed.
        let last_direct_try = slot.last_direct_try.get_or_insert(now);
        if now.duration_since(*last_direct_try) < DIRECT_RETRY_INTERVAL {
            return None;
        }
        *last_direct_try = now;
        self.start_direct_dial(to, class)
    }

    /// Registers a direct dial to a peer that is currently relayed, and returns the attempt number and the address for
    /// the caller to dial. Returns `None` if the peer is not relayed or a dial is in progress.
    pub(super) fn start_direct_dial(&mut self, to: NodeId, class: ConnectionClass) -> Option<(u64, SocketAddr)> {
        let address =
            self.address_of(to).filter(|_| self.live_link(to, class).is_some_and(|link| link.is_relayed()))?;
        let slot = self.slots.get_mut(&(to, class)).filter(|slot| slot.dial_attempt.is_none())?;
        self.attempts += 1;
        slot.dial_attempt = Some(self.attempts);
        Some((self.attempts, address))
    }

    /// The member whose id begins with this tag.
    pub(super) fn find_by_tag(&self, tag: &[u8; 16]) -> Option<NodeId> {
        let mut first = [0; 32];
        first[..16].copy_from_slice(tag);
        let (node, _) = self.addresses.range(NodeId(first)..).next()?;
        (node.0.starts_with(tag) && !self.removed.contains(node)).then_some(*node)
    }

    /// Returns the error if dial `attempt`, or a later one, has failed.
    pub(super) fn dial_error(attempt: u64, status: &watch::Receiver<DialStatus>) -> Option<String> {
        let status = status.borrow();
        (status.last_failed_attempt >= attempt).then(|| status.cause.clone())
    }

    /// Queues a datagram until a connection exists, dropping the oldest on overflow.
    pub(super) fn queue_datagram(&mut self, to: NodeId, datagram: Bytes) {
        let Some(slot) = self.slots.get_mut(&(to, ConnectionClass::Control)) else { return };
        if slot.queued_datagrams.len() == DATAGRAMS_WAITING_MAX {
            slot.queued_datagrams.pop_front();
        }
        slot.queued_datagrams.push_back(datagram);
    }

    /// Records a failed dial attempt.
    pub(super) fn dial_failed(&mut self, to: NodeId, class: ConnectionClass, attempt: u64, cause: String) {
        let Some(slot) = self.slots.get_mut(&(to, class)) else { return };
        if slot.dial_attempt == Some(attempt) {
            slot.dial_attempt = None;
            slot.queued_datagrams.clear();
        }
        slot.status.send_modify(|status| {
            status.last_failed_attempt = status.last_failed_attempt.max(attempt);
            status.cause = cause;
        });
        self.remove_if_empty(to, class);
    }

    /// Adds a new connection. Returns the datagrams that waited for it, which the caller must send on it.
    pub(super) fn install(&mut self, link: &Arc<Link>) -> Result<VecDeque<Bytes>, InstallError> {
        let (peer, class) = (link.peer.id, link.class);
        if self.removed.contains(&peer) || self.closed {
            return Err(InstallError::Removed);
        }
        if self.count() >= CONNECTIONS_MAX && !self.evict() {
            return Err(InstallError::Full);
        }
        if !self.addresses.contains_key(&peer) && !link.is_relayed() {
            self.set_peer_address(peer, link.address());
        }
        // A new connection may mean that the peer has restarted. Probe its other connections now, so that stale ones
        // are reset before a migration or image transfer uses them.
        for class in ConnectionClass::ALL {
            self.slots.get(&(peer, class)).into_iter().flat_map(Slot::links).for_each(|other| other.send_keepalive());
        }
        let slot = self.slots.entry((peer, class)).or_default();
        let entry = if link.dialled {
            slot.dial_attempt = None;
            &mut slot.dialled
        } else {
            &mut slot.accepted
        };
        let replaced = match entry.replace(link.clone()) {
            Some(old) if old.is_relayed() && !link.is_relayed() && class != ConnectionClass::Data => {
                slot.draining.replace(old)
            }
            old => old,
        };
        if let Some(old) = replaced {
            old.close(CLOSE_SUPERSEDED, "replaced by a newer connection");
        }
        let waiting = std::mem::take(&mut slot.queued_datagrams);
        slot.status.send_modify(|status| status.install_count += 1);
        Ok(waiting)
    }

    /// Closes the oldest unused connection. Returns whether there was one.
    fn evict(&mut self) -> bool {
        let unused = self.slots.values().flat_map(Slot::links).filter(|link| !link.is_used());
        let Some(oldest) = unused.min_by_key(|link| (link.opened_at, link.peer.id, link.class)).cloned() else {
            return false;
        };
        oldest.close(CLOSE_SUPERSEDED, "connection pool is full");
        self.remove(&oldest);
        true
    }

    /// Removes a connection that has ended.
    pub(super) fn remove(&mut self, link: &Arc<Link>) {
        let Some(slot) = self.slots.get_mut(&(link.peer.id, link.class)) else { return };
        for entry in [&mut slot.dialled, &mut slot.accepted, &mut slot.draining] {
            if entry.as_ref().is_some_and(|current| Arc::ptr_eq(current, link)) {
                *entry = None;
            }
        }
        self.remove_if_empty(link.peer.id, link.class);
    }

    fn remove_if_empty(&mut self, to: NodeId, class: ConnectionClass) {
        let empty = |slot: &Slot| slot.links().next().is_none() && slot.dial_attempt.is_none();
        if self.slots.get(&(to, class)).is_some_and(empty) {
            self.slots.remove(&(to, class));
        }
    }

    /// Closes all connections of a removed peer, and refuses new ones from now on.
    pub(super) fn block_peer(&mut self, node: NodeId) {
        if self.removed.len() < TOMBSTONES_MAX {
            self.removed.insert(node);
        }
        self.addresses.remove(&node);
        for class in ConnectionClass::ALL {
            let Some(slot) = self.slots.remove(&(node, class)) else { continue };
            for link in slot.links() {
                link.close(CLOSE_REMOVED, "removed from the cluster");
            }
            slot.status.send_modify(|status| {
                status.last_failed_attempt = u64::MAX;
                status.cause = "the peer was removed from the cluster".into();
            });
        }
    }

    /// Refuses new connections from now on.
    pub(super) fn close(&mut self) {
        self.closed = true;
    }

    pub(super) fn count(&self) -> usize {
        self.slots.values().map(|slot| slot.links().count()).sum()
    }

    /// The control connections, each with whether new requests use it.
    pub(super) fn control_links(&self) -> Vec<(Arc<Link>, bool)> {
        let mut links = Vec::new();
        for ((peer, _), slot) in self.slots.iter().filter(|((_, class), _)| *class == ConnectionClass::Control) {
            let preferred = slot.pick(self.me < *peer);
            for link in slot.links() {
                links.push((link.clone(), preferred.as_ref().is_some_and(|it| Arc::ptr_eq(it, link))));
            }
        }
        links
    }

    /// Every connection, in order of peer and class.
    pub(super) fn links(&self) -> Vec<Arc<Link>> {
        self.slots.values().flat_map(Slot::links).cloned().collect()
    }
}
