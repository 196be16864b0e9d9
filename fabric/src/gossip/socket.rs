//! Implements chitchat's transport and socket over the fabric's one-way messages.
//!
//! chitchat uses slots (node id prefixes) as addresses, which this module maps back to members. Messages are exchanged
//! only with members that are not down. Sending never blocks chitchat: each message gets its own task and timeout, and
//! the number in flight is limited.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use async_trait::async_trait;
use bytes::Bytes;
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;

use super::GossipCounters;
use super::envelope::{Generations, Slot, sanitize};
use super::notice::{self, Notice};
use super::pace::Pace;
use super::quiet_rounds::QuietRounds;
use crate::ids::NodeId;
use crate::membership::Members;
use crate::membership::link::{GOSSIP_SEND_TIMEOUT, MessageSender};
use crate::seams::Clock;

/// How long the values of a dead node are still exchanged.
const DEAD_GRACE: Duration = Duration::from_secs(5 * 60);
/// Maximum notices that wait for the gossip task.
const NOTICES_MAX: usize = 512;
/// Maximum concurrent sends of chitchat messages.
const SENDS_MAX: usize = 64;
/// Messages accepted from one peer in one [`RATE_PERIOD`]. A peer needs about four a second.
const RATE_MAX: u32 = 64;
/// Length of the rate limit window.
const RATE_PERIOD: Duration = Duration::from_secs(1);
/// How long to ignore a peer whose message crashed chitchat.
const BAN_DURATION: Duration = Duration::from_secs(300);
/// How far a generation may be ahead of this node's clock. A chitchat generation is derived from the node's start time
/// in Unix milliseconds.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(24 * 3600);

/// State that survives chitchat restarts.
#[derive(Debug)]
pub(super) struct Shared {
    pub node: NodeId,
    /// Boot stamp of this node.
    boot: u64,
    pub clock: Arc<dyn Clock>,
    pub link: Arc<dyn MessageSender>,
    pub members: watch::Receiver<Arc<Members>>,
    pub inbox: tokio::sync::Mutex<mpsc::Receiver<(NodeId, Bytes)>>,
    pub sends: Arc<Semaphore>,
    state: Mutex<State>,
    quiet: Mutex<QuietRounds>,
    pace: Mutex<Pace>,
    pub has_notices: Notify,
}

#[derive(Debug, Default)]
struct State {
    generations: Generations,
    /// Earlier generations that chitchat still holds although a later one is known.
    old_generations: BTreeSet<(Slot, u64)>,
    counters: GossipCounters,
    /// The sender of the message that chitchat is handling.
    last_sender: Option<NodeId>,
    banned: BTreeMap<NodeId, Instant>,
    rates: BTreeMap<NodeId, (Instant, u32)>,
    notices: Vec<(NodeId, Notice)>,
}

impl Shared {
    pub(crate) fn new(
        (node, boot): (NodeId, u64),
        clock: Arc<dyn Clock>,
        link: Arc<dyn MessageSender>,
        members: watch::Receiver<Arc<Members>>,
        inbox: mpsc::Receiver<(NodeId, Bytes)>,
    ) -> Self {
        let (inbox, sends) = (tokio::sync::Mutex::new(inbox), Arc::new(Semaphore::new(SENDS_MAX)));
        let (state, quiet, pace, has_notices) = Default::default();
        Shared { node, boot, clock, link, members, inbox, sends, state, quiet, pace, has_notices }
    }

    pub(super) fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock()
    }

    pub(super) fn take_notices(&self) -> Vec<(NodeId, Notice)> {
        std::mem::take(&mut self.state.lock().notices)
    }

    /// Sends a message in the background after `delay`, and then releases `permit`.
    pub(super) fn send(&self, to: NodeId, bytes: Bytes, delay: Duration, permit: Option<OwnedSemaphorePermit>) {
        self.update_counters(|counters| {
            counters.messages_out += 1;
            counters.bytes_out += bytes.len() as u64;
        });
        let link = self.link.clone();
        tokio::spawn(async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            // Failures are ignored: unreachable peers are handled by membership.
            let _ = tokio::time::timeout(GOSSIP_SEND_TIMEOUT, link.send(to, bytes)).await;
            drop(permit);
        });
    }

    pub(super) fn quiet(&self) -> MutexGuard<'_, QuietRounds> {
        self.quiet.lock()
    }

    /// The member (or this node) whose id begins with this slot.
    pub(crate) fn node_for_slot(&self, slot: Slot) -> Option<NodeId> {
        if slot == Slot::of(self.node) {
            return Some(self.node);
        }
        let mut first = NodeId::default();
        first.0[..16].copy_from_slice(&slot_ip(slot));
        let members = self.members.borrow();
        members
            .range(first..)
            .map(|(node, _)| *node)
            .take_while(|node| node.0[..16] == first.0[..16])
            .find(|node| Slot::of(*node) == slot)
    }

    fn incarnation(&self, node: &NodeId) -> u64 {
        self.members.borrow().get(node).map_or(0, |member| member.incarnation)
    }

    pub(super) fn is_long_dead(&self, node: &NodeId) -> bool {
        let died_ms = self.members.borrow().get(node).filter(|it| !it.is_active()).map(|it| it.since_ms);
        died_ms.is_some_and(|ms| self.clock.wall() > Duration::from_millis(ms) + DEAD_GRACE)
    }

    pub(super) fn is_active(&self, node: &NodeId) -> bool {
        self.members.borrow().get(node).is_some_and(|member| member.is_active())
    }

    pub(crate) fn counters(&self) -> GossipCounters {
        self.state.lock().counters
    }
    pub(crate) fn update_counters(&self, count: impl FnOnce(&mut GossipCounters)) {
        count(&mut self.state.lock().counters);
    }
    pub(crate) fn newest_generation(&self, slot: Slot) -> Option<u64> {
        self.state.lock().generations.newest(slot)
    }
    pub(crate) fn set_own_generation(&self, generation: u64) {
        self.state.lock().generations.record(Slot::of(self.node), generation);
    }
    /// Records which of the generations that chitchat has `stored` are superseded.
    pub(crate) fn update_old_generations(&self, stored: BTreeSet<(Slot, u64)>) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        state.old_generations = stored;
        state.old_generations.retain(|(slot, old)| state.generations.newest(*slot).is_some_and(|newest| newest > *old));
    }
    /// Temporarily bans the sender of the last message. Called after chitchat crashes.
    pub(crate) fn ban_last_sender(&self) -> Option<NodeId> {
        let mut state = self.state.lock();
        let last = state.last_sender.take()?;
        state.banned.insert(last, Instant::now() + BAN_DURATION);
        Some(last)
    }
    /// Removes former members, expired bans and expired rate windows.
    pub(crate) fn prune(&self) {
        let is_member = |slot| self.node_for_slot(slot).is_some();
        let mut state = self.state.lock();
        state.generations.retain(is_member);
        let now = Instant::now();
        state.banned.retain(|_, until| *until > now);
        state.rates.retain(|_, (since, _)| now.duration_since(*since) < RATE_PERIOD);
    }

    /// Checks a message and returns the part of it that chitchat may see. Queues a notice for the gossip task.
    fn receive(&self, from: NodeId, bytes: &[u8]) -> anyhow::Result<Option<ChitchatMessage>> {
        if !self.is_active(&from) {
            return Err(anyhow!("sender is not a cluster member"));
        }
        let generation_max = (self.clock.wall() + CLOCK_SKEW_MAX).as_millis() as u64;
        let mut guard = self.state.lock();
        let state = &mut *guard;
        state.counters.messages_in += 1;
        state.counters.bytes_in += bytes.len() as u64;
        let now = Instant::now();
        if state.banned.get(&from).is_some_and(|until| *until > now) {
            return Err(anyhow!(
                "the sender is temporarily ignored because the gossip task crashed after its last message"
            ));
        }
        let rate = state.rates.entry(from).or_insert((now, 0));
        if now.duration_since(rate.0) >= RATE_PERIOD {
            *rate = (now, 0);
        }
        rate.1 += 1;
        if rate.1 > RATE_MAX {
            return Err(anyhow!("too many messages"));
        }
        // A node that started with its clock far ahead has a generation in the future. Its membership incarnation is
        // just as far ahead, so also accept generations close to that.
        let admits = |slot, generation| {
            let Some(node) = self.node_for_slot(slot).filter(|node| !self.is_long_dead(node)) else { return false };
            let boot = if node == self.node { self.boot } else { self.incarnation(&node) };
            generation <= generation_max.max(boot.saturating_add(CLOCK_SKEW_MAX.as_millis() as u64))
        };
        if let Some(notice) = notice::decode(bytes)? {
            if let Notice::Update { generation, .. } = notice
                && !(admits(Slot::of(from), generation) && state.generations.record(Slot::of(from), generation))
            {
                return Err(anyhow!("the update's generation is superseded or in the future"));
            }
            if state.notices.len() >= NOTICES_MAX {
                return Err(anyhow!("too many messages"));
            }
            state.notices.push((from, notice));
            self.has_notices.notify_one();
            return Ok(None);
        }
        let sanitized = sanitize(bytes, &mut state.generations, &state.old_generations, admits)?;
        let message = ChitchatMessage::deserialize(&mut &sanitized[..])?;
        state.last_sender = Some(from);
        drop(guard);
        self.pace().speed_up();
        Ok(Some(message))
    }
}

fn slot_ip(slot: Slot) -> [u8; 16] {
    match slot.address().ip() {
        std::net::IpAddr::V6(ip) => ip.octets(),
        std::net::IpAddr::V4(_) => [0; 16],
    }
}

/// chitchat's socket factory. Each chitchat instance opens one socket.
#[derive(Debug)]
pub(super) struct Transport(pub Arc<Shared>);

#[async_trait]
impl chitchat::transport::Transport for Transport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn chitchat::transport::Socket>> {
        Ok(Box::new(Socket(self.0.clone())))
    }
}

struct Socket(Arc<Shared>);

#[async_trait]
impl chitchat::transport::Socket for Socket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let shared = &self.0;
        let node =
            Slot::from_address(to).and_then(|slot| shared.node_for_slot(slot)).filter(|node| shared.is_active(node));
        let permit = shared.sends.clone().try_acquire_owned();
        let (Some(node), Ok(permit)) = (node, permit) else {
            shared.update_counters(|counters| counters.messages_dropped += 1);
            return Ok(());
        };
        let is_new_round = matches!(message, ChitchatMessage::Syn { .. });
        let Some(node) = (if is_new_round { shared.quiet().redirect(node) } else { Some(node) }) else { return Ok(()) };
        let message = message.serialize_to_vec();
        let sanitized = sanitize(&message, &mut shared.state.lock().generations, &BTreeSet::new(), |_, _| true);
        let Ok(bytes) = sanitized else {
            shared.update_counters(|counters| counters.messages_dropped += 1);
            return Ok(());
        };
        shared.send(node, bytes.into(), Duration::ZERO, Some(permit));
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        // Cancel-safe: nothing is awaited between taking a message and returning it.
        let mut inbox = self.0.inbox.lock().await;
        loop {
            let (from, bytes) = inbox.recv().await.ok_or_else(|| anyhow!("the transport is closed"))?;
            match self.0.receive(from, &bytes) {
                Ok(Some(message)) => return Ok((Slot::of(from).address(), message)),
                Ok(None) => {}
                Err(error) => {
                    self.0.update_counters(|counters| counters.messages_refused += 1);
                    tracing::debug!(node = %from.short(), %error, "rejected a gossip message");
                }
            }
        }
    }
}
