//! Membership: the SWIM protocol (foca) over transport datagrams. The only authority on which nodes are alive.
//!
//! foca probes members, suspects them and gossips updates. The submodules extend it:
//!
//! - `identity` authenticates senders and enforces limits.
//! - `health` detects that this node is starved of CPU or network.
//! - `quiet` lists the nodes behind NAT that are probed at a lower rate.
//! - `core` notifies suspects directly, postpones timeouts after starvation, recovers from partitions, and rejoins
//!   under a new incarnation.
//!
//! Membership does not decide which node owns a machine; the ledger does. A node failure only triggers a check of the
//! ledger.
//!
//! `core` does no IO. This file contains the task that drives it and publishes snapshots of the member list.

mod boot;
mod core;
mod health;
mod identity;
pub(crate) mod link;
mod probe_backoff;
mod quiet;
mod round_trips;
mod timing;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

pub use self::boot::{BOOT_FILE, boot_stamp};
pub(crate) use self::core::Outgoing;
pub use self::core::{MembershipCore, MembershipInput, MembershipTime};
pub use self::quiet::{PeerContact, QuietNode, QuietNodes};
pub use self::timing::PROBE_PERIOD;
use crate::events::{Events, NewEvent};
use crate::ids::NodeId;
use crate::seams::{Clock, Seams, random_bytes};
use link::DatagramSender;

/// Capacity of the driver's queue. Excess `add_peer` commands are dropped, since callers repeat them.
const COMMANDS_MAX: usize = 1_024;
/// A restart is reported only if the member's previous restart was at least this long ago.
const RESTART_EVENT_INTERVAL: Duration = Duration::from_secs(10);
/// Suspicions of one member are reported at most this often.
const SUSPECT_EVENT_INTERVAL: Duration = Duration::from_secs(60);
/// Datagrams handled before timers are checked.
const BATCH_SIZE: usize = 64;

/// State of a node in the view of membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    Alive,
    /// The node missed a probe and has not yet refuted the suspicion. It still counts as a member.
    Suspect,
    /// Confirmed dead, or has left.
    Down,
}

/// Another node of the fabric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    pub address: SocketAddr,
    /// Increases with every restart or rejoin of the node. Starts at the node's [`boot_stamp`].
    pub incarnation: u64,
    pub state: MemberState,
    /// Time of the last state change, in Unix milliseconds by the local clock.
    pub since_ms: u64,
}

impl Member {
    /// Whether the node is alive or suspected, so that requests may be sent to it.
    pub fn is_active(&self) -> bool {
        self.state != MemberState::Down
    }
}

/// Members by id, excluding this node. Members that are down remain listed for an hour.
pub type Members = BTreeMap<NodeId, Member>;

/// A member was added, removed or updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change {
    pub node: NodeId,
    /// `None` if the member was unknown.
    pub from: Option<MemberState>,
    /// `None` if the member was forgotten.
    pub to: Option<MemberState>,
    pub incarnation: u64,
}

/// Counters since membership started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MembershipCounters {
    pub datagrams_in: u64,
    /// Datagrams handed to the transport.
    pub datagrams_out: u64,
    pub bytes_in: u64,
    /// Bytes handed to the transport.
    pub bytes_out: u64,
    /// Rejected datagrams or member updates: malformed, forged, over a limit, or about removed nodes.
    pub refused: u64,
    pub probes: u64,
    pub probes_failed: u64,
    /// How often this node was declared dead and came back.
    pub rejoins: u64,
    /// Local health multiplier: 0 (healthy) to `MULTIPLIER_MAX`.
    pub health: u8,
}

/// Configuration of this node's membership.
#[derive(Debug, Clone)]
pub struct MembershipConfig {
    pub node: NodeId,
    /// The address advertised to peers.
    pub address: SocketAddr,
    /// The initial incarnation, from [`boot_stamp`].
    pub incarnation: u64,
    /// Known peers, from the ledger or the address book.
    pub peers: Vec<(NodeId, SocketAddr)>,
}

enum Command {
    MembershipInput(MembershipInput),
    Leave(oneshot::Sender<()>),
}

/// Handle to the membership task, which stops when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Membership {
    commands: mpsc::Sender<Command>,
    members: watch::Receiver<Arc<Members>>,
    rejoins: watch::Receiver<u64>,
    counters: Arc<Mutex<MembershipCounters>>,
}

impl Membership {
    /// Starts the driver on the current tokio runtime. `incoming` carries datagrams with their authenticated senders.
    /// Member state changes are recorded in `events`.
    pub fn start(
        config: MembershipConfig,
        seams: &Seams,
        link: Arc<dyn DatagramSender>,
        incoming: mpsc::Receiver<(NodeId, Bytes)>,
        events: Events,
    ) -> Self {
        let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
        let (publish, members) = watch::channel(Arc::default());
        let (rejoins_tx, rejoins) = watch::channel(0);
        let counters = Arc::<Mutex<MembershipCounters>>::default();
        let start = Instant::now();
        let now = MembershipTime { elapsed: Duration::ZERO, wall_ms: seams.clock.wall().as_millis() as u64 };
        let MembershipConfig { node, address, incarnation, peers } = config;
        let core = MembershipCore::new(node, address, incarnation, peers, random_bytes(&*seams.entropy), now);
        let clock = seams.clock.clone();
        let (last_restarts, suspect_events, shared_counters) = (BTreeMap::new(), BTreeMap::new(), counters.clone());
        let driver = Driver {
            core,
            started_at: start,
            clock,
            link,
            members_tx: publish,
            rejoins_tx,
            events,
            last_restarts,
            suspect_events,
            counters: shared_counters,
        };
        tokio::spawn(driver.run(inbox, incoming));
        Membership { commands, members, rejoins, counters }
    }

    /// Subscribes to snapshots of the member list.
    pub fn members(&self) -> watch::Receiver<Arc<Members>> {
        self.members.clone()
    }

    /// Alive and suspect members as of now.
    pub fn active(&self) -> BTreeMap<NodeId, SocketAddr> {
        let members = self.members.borrow();
        members.iter().filter(|(_, member)| member.is_active()).map(|(node, member)| (*node, member.address)).collect()
    }

    /// Counts how often this node rejoined after being declared dead.
    pub fn rejoins(&self) -> watch::Receiver<u64> {
        self.rejoins.clone()
    }

    pub fn counters(&self) -> MembershipCounters {
        *self.counters.lock()
    }

    /// Adds a peer to contact during discovery. Never blocks and may drop the request, so call it periodically.
    pub fn add_peer(&self, node: NodeId, address: SocketAddr) {
        let _ = self.commands.try_send(Command::MembershipInput(MembershipInput::AddPeer(node, address)));
    }

    /// Changes this node's address and rejoins under a new incarnation.
    pub async fn set_address(&self, address: SocketAddr) {
        let _ = self.commands.send(Command::MembershipInput(MembershipInput::SetAddress(address))).await;
    }

    /// Rejoins with an incarnation above `observed`, the incarnation that peers have recorded for this node, perhaps
    /// from an earlier run. Does nothing unless `observed` exceeds the current incarnation.
    pub async fn supersede(&self, observed: u64) {
        let _ = self.commands.send(Command::MembershipInput(MembershipInput::Supersede(observed))).await;
    }

    /// Sets the nodes that are probed at a lower rate.
    pub async fn set_quiet_nodes(&self, nodes: QuietNodes) {
        let _ = self.commands.send(Command::MembershipInput(MembershipInput::SetQuiet(nodes))).await;
    }

    /// Forgets a removed node and ignores further updates about it. Its tombstone must already be verified.
    pub async fn remove(&self, node: NodeId) {
        let _ = self.commands.send(Command::MembershipInput(MembershipInput::Remove(node))).await;
    }

    /// Announces that this node is leaving and stops sending. Returns once the messages are handed to the transport.
    pub async fn leave(&self) {
        let (done, left) = oneshot::channel();
        if self.commands.send(Command::Leave(done)).await.is_ok() {
            let _ = left.await;
        }
    }
}

struct Driver {
    core: MembershipCore,
    started_at: Instant,
    clock: Arc<dyn Clock>,
    link: Arc<dyn DatagramSender>,
    members_tx: watch::Sender<Arc<Members>>,
    rejoins_tx: watch::Sender<u64>,
    events: Events,
    /// When each member last restarted without first being declared down.
    last_restarts: BTreeMap<NodeId, Instant>,
    /// Per member: the time of the last suspicion event, and whether the latest suspicion produced an event.
    suspect_events: BTreeMap<NodeId, (Instant, bool)>,
    counters: Arc<Mutex<MembershipCounters>>,
}

impl Driver {
    async fn run(mut self, mut commands: mpsc::Receiver<Command>, mut incoming: mpsc::Receiver<(NodeId, Bytes)>) {
        loop {
            let due = self.core.next_timer().unwrap_or(Duration::from_secs(3600));
            let mut leave_ack = None;
            tokio::select! {
                biased;
                command = commands.recv() => match command {
                    None => return,
                    Some(Command::MembershipInput(input)) => self.core.handle(self.now(), input),
                    Some(Command::Leave(done)) => {
                        self.core.handle(self.now(), MembershipInput::Leave);
                        leave_ack = Some(done);
                    }
                },
                datagram = incoming.recv() => match datagram {
                    // The transport is closed.
                    None => return,
                    Some((from, bytes)) => self.receive(from, bytes),
                },
                () = tokio::time::sleep_until(self.started_at + due) => {}
            }
            // Drain datagrams before firing timers, which might otherwise declare a node dead while its reply is
            // queued.
            for _ in 0..BATCH_SIZE {
                let Ok((from, bytes)) = incoming.try_recv() else { break };
                self.receive(from, bytes);
            }
            self.core.fire_timers(self.now());
            self.flush();
            if let Some(done) = leave_ack {
                let _ = done.send(());
            }
        }
    }

    fn receive(&mut self, from: NodeId, bytes: Bytes) {
        self.core.handle(self.now(), MembershipInput::Datagram(from, bytes));
        if let Some(rtt) = self.link.round_trip(from) {
            self.core.set_round_trip(from, rtt);
        }
    }

    fn now(&self) -> MembershipTime {
        MembershipTime { elapsed: self.started_at.elapsed(), wall_ms: self.clock.wall().as_millis() as u64 }
    }

    fn flush(&mut self) {
        for Outgoing { to, address, bytes } in self.core.take_outgoing() {
            self.link.send(to, address, bytes);
        }
        let changes = self.core.take_changes();
        let counters = self.core.counters();
        *self.counters.lock() = counters;
        if *self.rejoins_tx.borrow() != counters.rejoins {
            self.rejoins_tx.send_replace(counters.rejoins);
        }
        if changes.is_empty() {
            return;
        }
        let previous = self.members_tx.send_replace(Arc::new(self.core.members().clone()));
        for change in changes {
            let has_restarted = previous.get(&change.node).is_some_and(|old| old.incarnation != change.incarnation);
            if has_restarted || change.to == Some(MemberState::Down) {
                self.link.check_connection(change.node);
            }
            self.record_event(change);
        }
    }

    /// Rate-limits suspicion events: on slow hosts, members are suspected several times a second.
    fn should_report_suspect(&mut self, node: NodeId) -> bool {
        let now = Instant::now();
        let last = self.suspect_events.get(&node).map(|(at, _)| *at);
        let is_new = last.is_none_or(|at| now.duration_since(at) >= SUSPECT_EVENT_INTERVAL);
        self.suspect_events.insert(node, (last.filter(|_| !is_new).unwrap_or(now), is_new));
        is_new
    }

    fn record_event(&mut self, change: Change) {
        let (kind, status) = match (change.from, change.to) {
            (Some(MemberState::Alive | MemberState::Suspect), Some(MemberState::Down)) => ("node-down", "is down"),
            (_, Some(MemberState::Suspect)) => {
                if !self.should_report_suspect(change.node) {
                    return;
                }
                ("node-suspect", "missed a ping")
            }
            (Some(MemberState::Suspect), Some(MemberState::Alive)) => {
                if self.suspect_events.get(&change.node).is_some_and(|(_, reported)| !reported) {
                    return;
                }
                ("node-answers", "is responding again")
            }
            (Some(MemberState::Alive), Some(MemberState::Alive)) => {
                // Rate-limit restart events, since two daemons with the same key replace each other many times a
                // second.
                let last = self.last_restarts.insert(change.node, Instant::now());
                if last.is_some_and(|last| last.elapsed() < RESTART_EVENT_INTERVAL) {
                    return;
                }
                ("node-restarted", "restarted or changed its address")
            }
            (_, Some(MemberState::Alive)) => ("node-up", "is up"),
            // No event for a node that was never seen alive, or for one that is forgotten.
            (_, Some(MemberState::Down)) => return,
            (_, None) => {
                self.last_restarts.remove(&change.node);
                self.suspect_events.remove(&change.node);
                return;
            }
        };
        tracing::info!(node = %change.node.short(), "node {status}");
        self.events.record(NewEvent {
            kind,
            subject: change.node.to_string(),
            message: format!("node {} {status}", change.node.short()),
            data: vec![("incarnation".into(), change.incarnation.to_string())],
        });
    }
}
