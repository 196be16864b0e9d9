//! Gossip: distributes each node's state with chitchat, over the fabric's one-way messages.
//!
//! Each node publishes a signed [`NodeState`] of at most 4 KiB; receivers accept the newest one signed by that node
//! (`statement`). A second signed value holds additional fields (`supplement`). A peer cannot stall or crash a
//! receiver: messages are validated before they reach chitchat (`envelope`, `socket`), and values before any other code
//! uses them. If chitchat crashes anyway, it is restarted and the sender of the last message is temporarily banned
//! (`run`).
//!
//! A chitchat round lists every node, so rounds run only while nodes disagree. A node sends its own changes directly to
//! all members, and compares a checksum with random ones to detect anything that it has missed (`notice`, `pace`).
//!
//! Gossip is not authoritative. Membership decides which nodes are alive, the ledger holds the agreed state, and a
//! gossiped state may be seconds old. A member that falsifies chitchat metadata (heartbeats, versions) can delay another
//! node's updates but cannot forge them.

mod envelope;
mod exchange;
mod notice;
mod pace;
mod patch;
mod quiet_rounds;
mod socket;
mod statement;
mod supplement;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ListenerHandle, spawn_chitchat};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::identity::NodeKey;
use crate::ids::{ClusterId, NodeId};
use crate::membership::link::{GOSSIP, MessageSender};
use crate::membership::{Members, QuietNodes};
use crate::model::NodeState;
use crate::seams::{Entropy, Seams};
use crate::transport::StreamRouter;
use envelope::Slot;
use socket::{Shared, Transport};
use statement::{StateCache, StatementError};
pub use supplement::{Supplement, Supplements};

/// The unit of time in which gossip is paced.
const INTERVAL: Duration = Duration::from_secs(1);
/// The chitchat key of a node's state. The only other key in use is [`supplement::KEY`]; values under unknown keys are
/// forwarded unchanged.
const KEY: &str = "state";
/// Disables chitchat's own rounds and evictions. Its failure detector would take idle nodes for dead.
const NEVER: Duration = Duration::from_secs(365 * 24 * 3600);
/// Reading changes visits every node, so it pauses for this long per node and handles them in batches.
const READ_PAUSE_PER_NODE: Duration = Duration::from_millis(1);
/// Delay before restarting chitchat after a crash.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Capacity of the receive queue; further messages are dropped.
const INBOX_CAPACITY: usize = 256;
/// Sequence numbers start at the boot stamp times this value, so that they keep increasing across restarts.
const SEQUENCES_PER_BOOT: u64 = 1 << 20;

/// Counters since gossip started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GossipCounters {
    pub messages_in: u64,
    pub messages_out: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Messages refused: malformed, too large, too many, or not from a member.
    pub messages_refused: u64,
    /// Messages not sent because the receiver is not a member or too many were in flight.
    pub messages_dropped: u64,
    /// States refused: malformed, forged, or older than the known one.
    pub states_refused: u64,
    /// States in a newer format, forwarded without decoding.
    pub states_unsupported: u64,
    /// Number of chitchat restarts.
    pub restarts: u64,
}

/// Identity of this node.
#[derive(Debug, Clone)]
pub struct GossipConfig {
    /// Gossip of other clusters is refused.
    pub cluster: ClusterId,
    /// Signs the values that this node publishes.
    pub key: NodeKey,
    /// The boot stamp ([`crate::membership::boot_stamp`]).
    pub boot: u64,
}

/// The latest state of every node, including this one. Dead nodes remain until they are evicted, so check membership
/// for liveness.
pub type GossipStates = BTreeMap<NodeId, Arc<NodeState>>;

/// Handle to the gossip task, which stops when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Gossip {
    own_state_tx: Arc<watch::Sender<Option<NodeState>>>,
    states: watch::Receiver<Arc<GossipStates>>,
    own_supplement_tx: Arc<watch::Sender<Supplement>>,
    supplements: watch::Receiver<Arc<Supplements>>,
    shared: Arc<Shared>,
}

/// Registers the gossip message handler. Call it before the transport starts, and pass the receiver to
/// [`Gossip::start`].
pub fn register_gossip_handler(streams: &mut StreamRouter) -> mpsc::Receiver<(NodeId, Bytes)> {
    let (inbox, incoming) = mpsc::channel(INBOX_CAPACITY);
    streams.on_message(GOSSIP, move |peer, body| {
        // Drop the message if it is too large or the queue is full. chitchat resends its data anyway.
        if body.len() <= envelope::MESSAGE_BYTES_MAX {
            let _ = inbox.try_send((peer.id, Bytes::from(body)));
        }
        std::future::ready(())
    });
    incoming
}

impl Gossip {
    /// Starts gossip on the current tokio runtime. `incoming` yields each message with its authenticated sender.
    /// Messages from nodes that are not in `members` are dropped.
    pub fn start(
        config: GossipConfig,
        seams: &Seams,
        link: Arc<dyn MessageSender>,
        incoming: mpsc::Receiver<(NodeId, Bytes)>,
        members: watch::Receiver<Arc<Members>>,
    ) -> Self {
        let node = config.key.id();
        let shared = Arc::new(Shared::new((node, config.boot), seams.clock.clone(), link, members.clone(), incoming));
        let (publish, own_state) = watch::channel(None);
        let (states_tx, states) = watch::channel(Arc::default());
        let (publish_supplement, own_supplement) = watch::channel(Supplement::default());
        let (supplements_tx, supplements) = watch::channel(Arc::default());
        let task = Task {
            node,
            generation: config.boot,
            sequence: config.boot.saturating_mul(SEQUENCES_PER_BOOT),
            config,
            shared: shared.clone(),
            own_state,
            members,
            states_tx,
            state_cache: StateCache::default(),
            own_supplement,
            supplements: Supplements::default(),
            supplements_tx,
            last_versions: BTreeMap::new(),
            has_unsent_change: false,
            last_broadcast: None,
            entropy: seams.entropy.clone(),
        };
        tokio::spawn(task.run());
        let (publish, publish_supplement) = (Arc::new(publish), Arc::new(publish_supplement));
        Gossip { own_state_tx: publish, states, own_supplement_tx: publish_supplement, supplements, shared }
    }

    /// Publishes this node's state, overwriting its `node` and `sequence` fields. If the state is too large, its image
    /// list is truncated.
    pub fn publish(&self, state: NodeState) {
        self.own_state_tx.send_replace(Some(state));
    }

    /// The latest state of every node.
    pub fn states(&self) -> Arc<GossipStates> {
        self.states.borrow().clone()
    }

    /// Returns a receiver that is updated with [`Self::states`] whenever a node's state changes.
    pub fn changed(&self) -> watch::Receiver<Arc<GossipStates>> {
        self.states.clone()
    }

    /// Publishes this node's supplement to all nodes.
    pub fn publish_supplement(&self, supplement: Supplement) {
        self.own_supplement_tx.send_if_modified(|current| std::mem::replace(current, supplement) != *current);
    }

    /// The latest supplement of every node.
    pub fn supplements(&self) -> Arc<Supplements> {
        self.supplements.borrow().clone()
    }

    /// Sets the nodes that gossip only with their anchors.
    pub fn set_quiet_nodes(&self, nodes: QuietNodes) {
        self.shared.quiet().nodes = nodes;
    }

    pub fn quiet_nodes(&self) -> QuietNodes {
        self.shared.quiet().nodes.clone()
    }

    pub fn counters(&self) -> GossipCounters {
        self.shared.counters()
    }
}

/// Why a run of chitchat ended.
enum RunExit {
    /// The last handle was dropped, or the transport is closed.
    Stop,
    Crashed,
    /// chitchat must restart with this generation.
    Restart(u64),
    /// chitchat must continue with only these entries.
    Compact(Vec<chitchat::NodeState>),
}

struct Task {
    node: NodeId,
    config: GossipConfig,
    generation: u64,
    sequence: u64,
    shared: Arc<Shared>,
    own_state: watch::Receiver<Option<NodeState>>,
    members: watch::Receiver<Arc<Members>>,
    states_tx: watch::Sender<Arc<GossipStates>>,
    state_cache: StateCache,
    own_supplement: watch::Receiver<Supplement>,
    supplements: Supplements,
    supplements_tx: watch::Sender<Arc<Supplements>>,
    /// The last chitchat version read for each (slot, generation).
    last_versions: BTreeMap<(Slot, u64), u64>,
    has_unsent_change: bool,
    /// The update that the next one may be a patch of, and when it was sent.
    last_broadcast: Option<(Vec<u8>, Instant)>,
    entropy: Arc<dyn Entropy>,
}

impl Task {
    async fn run(mut self) {
        let mut entries = Vec::new();
        loop {
            match self.run_once(std::mem::take(&mut entries)).await {
                RunExit::Stop => return,
                RunExit::Compact(kept) => {
                    entries = kept;
                    continue;
                }
                RunExit::Restart(generation) => self.generation = generation,
                RunExit::Crashed => {
                    let banned = self.shared.ban_last_sender();
                    tracing::warn!(node = ?banned, "the gossip task crashed; restarting it and temporarily ignoring the node that sent the last \
                         message");
                    self.generation += 1;
                    tokio::time::sleep(RESTART_DELAY).await;
                }
            }
            self.shared.update_counters(|counters| counters.restarts += 1);
            // A new chitchat has none of this node's values yet, so they are published again.
            self.last_versions.clear();
            self.own_state.mark_changed();
            if *self.own_supplement.borrow() != Supplement::default() {
                self.own_supplement.mark_changed();
            }
        }
    }

    /// Runs one chitchat instance until it exits.
    async fn run_once(&mut self, entries: Vec<chitchat::NodeState>) -> RunExit {
        self.shared.set_own_generation(self.generation);
        let id = ChitchatId::new("", self.generation, Slot::of(self.node).address());
        let Ok(handle) = spawn_chitchat(self.chitchat_config(id), Vec::new(), &Transport(self.shared.clone())).await
        else {
            return RunExit::Crashed;
        };
        let chitchat = handle.chitchat();
        exchange::restore(&mut *chitchat.lock().await, entries);
        let (updates, _listener) = subscribe_to_updates(&handle).await;
        updates.notify_one();
        let mut read_at = Instant::now();
        let mut tick = tokio::time::interval(INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut exit = std::pin::pin!(handle.termination_watcher());
        loop {
            tokio::select! {
                biased;
                changed = self.own_state.changed() => {
                    if changed.is_err() {
                        return RunExit::Stop;
                    }
                    self.publish_state(&handle).await;
                }
                Ok(()) = self.own_supplement.changed() => self.publish_supplement(&handle).await,
                exit = &mut exit => {
                    // chitchat exits cleanly when the transport is closed.
                    let closed = self.shared.inbox.lock().await.is_closed();
                    return if closed || exit.is_ok() { RunExit::Stop } else { RunExit::Crashed };
                }
                () = notified_after(&updates, read_at) => {
                    if std::mem::take(&mut self.has_unsent_change) {
                        self.broadcast(&mut *chitchat.lock().await);
                    }
                    self.read_updates(&handle).await;
                    read_at = Instant::now() + READ_PAUSE_PER_NODE * self.last_versions.len() as u32;
                }
                // A node without gossip peers contacts new members immediately. Other nodes wait for the next tick.
                changed = self.members.changed() => {
                    if changed.is_err() {
                        return RunExit::Stop;
                    }
                    self.shared.pace().speed_up();
                    updates.notify_one();
                    if self.knows_no_peer() {
                        self.start_random_rounds(&handle);
                    }
                }
                _ = tick.tick() => {
                    if let Some(exit) = self.tick(&handle).await {
                        return exit;
                    }
                }
                () = self.shared.has_notices.notified() => self.handle_notices(&handle, &mut *chitchat.lock().await),
            }
        }
    }

    /// Runs once per interval. Returns the reason if chitchat must be replaced.
    async fn tick(&mut self, handle: &ChitchatHandle) -> Option<RunExit> {
        // A round can reveal a new generation without changing any value.
        if self.shared.pace().is_active() {
            self.read_updates(handle).await;
        }
        if let Some(newer) = self.shared.newest_generation(Slot::of(self.node)).filter(|it| *it > self.generation) {
            return Some(RunExit::Restart(newer.saturating_add(1)));
        }
        let chitchat = handle.chitchat();
        let chitchat = chitchat.lock().await;
        self.contact_peers(handle, &chitchat);
        self.compacted_entries(&chitchat).map(RunExit::Compact)
    }

    fn chitchat_config(&self, chitchat_id: ChitchatId) -> ChitchatConfig {
        ChitchatConfig {
            listen_addr: chitchat_id.gossip_advertise_addr,
            chitchat_id,
            cluster_id: self.config.cluster.to_string(),
            gossip_interval: NEVER,
            seed_nodes: Vec::new(),
            failure_detector_config: FailureDetectorConfig {
                sampling_window_size: 1,
                dead_node_grace_period: 100 * NEVER,
                ..FailureDetectorConfig::default()
            },
            marked_for_deletion_grace_period: NEVER,
            catchup_callback: None,
            extra_liveness_predicate: None,
        }
    }

    /// Signs and publishes this node's state.
    async fn publish_state(&mut self, handle: &ChitchatHandle) {
        let Some(mut state) = self.own_state.borrow_and_update().clone() else { return };
        self.sequence += 1;
        (state.node, state.sequence) = (self.node, self.sequence);
        match statement::sign_and_encode(&self.config.key, &state) {
            Ok(text) => handle.with_chitchat(|chitchat| chitchat.self_node_state().set(KEY, &text)).await,
            Err(error) => tracing::error!(%error, "failed to gossip this node's state"),
        }
        self.has_unsent_change = true;
    }

    /// Signs and publishes this node's supplement.
    async fn publish_supplement(&mut self, handle: &ChitchatHandle) {
        self.sequence += 1;
        let text =
            supplement::sign_and_encode(&self.config.key, self.sequence, &self.own_supplement.borrow_and_update());
        handle.with_chitchat(|chitchat| chitchat.self_node_state().set(supplement::KEY, &text)).await;
        self.has_unsent_change = true;
    }

    /// Reads every value that changed since the last time.
    async fn read_updates(&mut self, handle: &ChitchatHandle) {
        let last_versions = &self.last_versions;
        let (updates, versions, generations) = handle
            .with_chitchat(|chitchat| {
                let (mut updates, mut versions, mut generations) = (Vec::new(), BTreeMap::new(), BTreeSet::new());
                for (id, state) in chitchat.node_states() {
                    let Some(slot) = Slot::from_address(id.gossip_advertise_addr) else { continue };
                    let key = (slot, id.generation_id);
                    generations.insert(key);
                    let Some(value) = state.get_versioned(KEY) else { continue };
                    let supplement = state.get_versioned(supplement::KEY);
                    let version = value.version.max(supplement.map_or(0, |told| told.version));
                    versions.insert(key, version);
                    if last_versions.get(&key) != Some(&version) {
                        updates.push((key, value.value.clone(), supplement.map(|told| told.value.clone())));
                    }
                }
                (updates, versions, generations)
            })
            .await;
        self.shared.update_old_generations(generations);
        self.last_versions = versions;
        let (mut changed, mut supplements_changed) = (false, false);
        for (key, text, told) in updates {
            let Some(node) = self.shared.node_for_slot(key.0) else {
                // The node is not currently a member. Forget its version, so that its values are read again when the
                // members change.
                self.last_versions.remove(&key);
                continue;
            };
            let (old_state, old_supplement) =
                (self.state_cache.states().get(&node).cloned(), self.supplements.without_pressure(node));
            changed |= self.receive_state(node, key.1, &text);
            supplements_changed |= self.receive_supplement(node, key.1, told.as_deref());
            let states = old_state.zip(self.state_cache.states().get(&node));
            let is_urgent = states.is_none_or(|(old, new)| quiet_rounds::is_urgent(&old, new))
                || old_supplement != self.supplements.without_pressure(node);
            self.shared.quiet().record_change(node == self.node, is_urgent);
        }
        let members = self.members.borrow().clone();
        let keep = |node: &NodeId| *node == self.node || members.contains_key(node);
        changed |= self.state_cache.retain(keep);
        supplements_changed |= self.supplements.retain(keep);
        if changed {
            self.states_tx.send_replace(Arc::new(self.state_cache.states().clone()));
        }
        if supplements_changed {
            self.supplements_tx.send_replace(Arc::new(self.supplements.clone()));
        }
    }

    fn receive_state(&mut self, node: NodeId, generation: u64, text: &str) -> bool {
        match self.state_cache.update(node, text) {
            Ok(changed) => {
                // If peers hold a state of this node with a higher sequence number than the local counter, the data
                // directory was restored from a backup. Continue from the peers' number.
                let gossiped_sequence = self.state_cache.states().get(&self.node).map_or(0, |state| state.sequence);
                if gossiped_sequence > self.sequence {
                    self.sequence = gossiped_sequence;
                    self.own_state.mark_changed();
                    self.own_supplement.mark_changed();
                }
                changed
            }
            Err(StatementError::NewerVersion) => {
                self.shared.update_counters(|counters| counters.states_unsupported += 1);
                false
            }
            // A stale state from an old generation was merely delayed, so do not count it as refused.
            Err(StatementError::Stale { .. }) if self.shared.newest_generation(Slot::of(node)) != Some(generation) => {
                false
            }
            Err(error) => {
                self.shared.update_counters(|counters| counters.states_refused += 1);
                tracing::debug!(node = %node.short(), %error, "rejected a gossip state update");
                false
            }
        }
    }

    fn receive_supplement(&mut self, node: NodeId, generation: u64, text: Option<&str>) -> bool {
        // Supplements from old generations are obsolete.
        if self.shared.newest_generation(Slot::of(node)).is_some_and(|newest| newest > generation) {
            return false;
        }
        self.supplements.update(node, text).unwrap_or_else(|error| {
            self.shared.update_counters(|counters| counters.states_refused += 1);
            tracing::debug!(node = %node.short(), %error, "rejected a gossip supplement");
            false
        })
    }
}

async fn notified_after(updates: &Notify, not_before: Instant) {
    if Instant::now() < not_before {
        sleep_until(not_before).await;
    }
    updates.notified().await;
}

/// Notifies on every value that changes. The notification carries no data.
async fn subscribe_to_updates(handle: &ChitchatHandle) -> (Arc<Notify>, ListenerHandle) {
    let updates = Arc::new(Notify::new());
    let wake = updates.clone();
    let subscribe = |chitchat: &mut chitchat::Chitchat| {
        let wake = wake.clone();
        chitchat.subscribe_event(KEY, move |_| wake.notify_one())
    };
    let listener = handle.with_chitchat(subscribe).await;
    (updates, listener)
}
