//! The ledger's interface to the rest of the node: writes from any node, state reads, and leader status.
//!
//! Every node runs an instance. A Raft member, either a voter or a standby (learner), follows the log and reads its own
//! replica. A node outside the Raft group is called a spare. It has no log: it writes through the leader and reads a
//! copy fetched from a member.
//!
//! No lock is held across an await. Data is persisted before any response that depends on it is sent.

mod compaction;
mod demotion;
mod error;
mod feed_sync;
mod freshness;
mod group;
mod handlers;
mod leases;
mod messages;
mod proposals;
mod reads;
mod recovery;
mod revisions;
mod status;
mod ticks;
mod timekeeping;
mod voter_changes;
mod writes;

use futures_util::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};

use fabric::model::Role;
use fabric::{Clock, Disk, Entropy, Members, NodeId, Rpc, RpcRouter, Seams, random_bytes};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;
use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, broadcast, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

pub use demotion::erase_replica;
pub use error::{LedgerError, StartError};

/// The ledger's files in the data directory: the database, the journal, a marker that identifies the database, a
/// spare's view and its deltas, and a demoted node's vote floor.
pub const FILES: [&str; 6] = [
    crate::store::FILE,
    crate::store::JOURNAL,
    crate::store::MARKER_FILE,
    crate::feed::FILE,
    crate::feed::DELTAS_FILE,
    crate::store::FLOOR_FILE,
];
/// The subset of [`FILES`] that holds secrets.
pub const SECRET_FILES: [&str; 4] =
    [crate::store::FILE, crate::store::JOURNAL, crate::feed::FILE, crate::feed::DELTAS_FILE];

pub use crate::store::{HaltKind, HaltReason, Versioned, Watcher};
pub use feed_sync::FeedStats;
pub use group::RaftGroup;
pub use leases::Renewal;
#[cfg(test)]
pub(crate) use messages::fuzz_decoders;
pub use proposals::Applied;
pub use recovery::{Recovery, newest_ca, restore};
pub use status::{LedgerRole, LedgerStatus};

use crate::adaptive_timeouts::clock::{PacedClock, PacedRuntime};
use crate::command::{Actor, Command};
use crate::feed::FeedView;
use crate::network::{Network, Server};
use crate::state::State;
use crate::store::{AppliedEntry, AppliedState, LogStore, Raft, Shared, StateMachine, Store};
use crate::tuning::{self, CLOSE_TIMEOUT, FORWARD_QUEUE_MAX, FORWARDS_IN_FLIGHT};
use crate::types::{Member, TC};
use crate::witness;

#[derive(Debug, Clone)]
pub struct LedgerConfig {
    pub node: NodeId,
    /// Listen address, recorded in the member list.
    pub address: String,
    /// This node's role. A worker never gets the whole state, only the records that concern it.
    pub role: Role,
    /// Set if this node had a ledger in an earlier run. A missing database is then an error.
    pub must_exist: bool,
    /// [`crate::limits::FEATURE_LEVEL`], or lower when the simulator runs an older version.
    pub max_feature_level: u32,
}

/// Information from gossip. Used only as hints, to route requests and to find voter candidates.
pub trait GossipHints: Send + Sync {
    /// Nodes that gossip reports as alive, including this one.
    fn alive(&self) -> BTreeSet<NodeId>;
    /// Nodes that advertise themselves as leader, voter or standby, with the likeliest leader first.
    fn ledger_nodes(&self) -> Vec<NodeId>;
    /// Nodes whose last gossip suggests that they have a replica. They may be unreachable now.
    fn possible_replicas(&self) -> BTreeSet<NodeId>;
    /// The highest feature level that a node advertises, if known.
    fn feature_level(&self, node: NodeId) -> Option<u32>;
    /// The other nodes' membership. Without it, requests to a failed node end only with their timeout.
    fn members(&self) -> Option<watch::Receiver<Arc<Members>>> {
        None
    }
}

/// The ledger's registered RPC handlers, which serve requests once the ledger has started.
#[derive(Default, Clone)]
pub struct Registration {
    slot: Arc<OnceLock<Weak<Inner>>>,
    snapshot_every: Option<u64>,
}

/// Handle to the ledger. The ledger stops when the last clone is dropped.
///
/// Async methods return boxed futures to save build time: an `async fn` is recompiled in every binary that calls it,
/// and openraft's futures take a minute to compile.
#[derive(Clone, derive_more::Debug)]
#[debug("Ledger({:?})", self.inner.me)]
pub struct Ledger {
    inner: Arc<Inner>,
}

/// State that all parts of the ledger share.
struct Inner {
    me: NodeId,
    raft: Raft,
    server: Server,
    /// Adapts this node's Raft timeouts to the latency of its peers.
    pace: Arc<PacedClock>,
    shared: Arc<Shared>,
    /// Number of database transactions synced to disk.
    sync_count: Arc<AtomicU64>,
    /// Whether the log can no longer be written because the disk is full.
    disk_full: Arc<AtomicBool>,
    /// Closes when the log writer exits.
    writer_closed: watch::Receiver<()>,
    rpc: Arc<dyn Rpc>,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    gossip: Arc<dyn GossipHints>,
    address: String,
    role: Role,
    clock_sync: Arc<timekeeping::ClockSync>,
    freshness: Mutex<freshness::Freshness>,
    heartbeat_gap: Arc<Notify>,
    contact: Mutex<LeaderContact>,
    /// Notified when the leader makes contact after a pause.
    heartbeat: Arc<tokio::sync::Notify>,
    proposals: proposals::Proposals,
    quorum_rounds: reads::QuorumRounds,
    forward_queue: mpsc::Sender<writes::PendingWrite>,
    forward_permits: Arc<Semaphore>,
    /// Round-robin counter for choosing a relay, or a node to try while no leader is known.
    next_target: AtomicUsize,
    tasks: Mutex<JoinSet<()>>,
    disk: Arc<dyn Disk>,
    /// On a spare, the records that concern this node.
    view: watch::Sender<Arc<FeedView>>,
    /// A spare's copy of the whole state, for reads.
    replica: Mutex<Option<Arc<Replica>>>,
    /// `view` converted to a partial [`State`], for reads.
    view_state: Mutex<Option<Arc<Replica>>>,
    fetch_permit: Semaphore,
    feed: feed_sync::Feed,
    recorded_feed: Mutex<revisions::RecordedFeed>,
    /// The newest log index that is visible to local readers.
    announced_index: watch::Sender<u64>,
    /// Nodes that are about to be removed. As leader, this node does not make them voters before the given time.
    leaving: std::sync::Mutex<BTreeMap<NodeId, Instant>>,
}

/// A spare's copy of the state, without CA keys.
struct Replica {
    position: (u64, u64),
    fetched_at: Instant,
    state: Arc<State>,
}

#[derive(Debug, Default, Clone, Copy)]
struct LeaderContact {
    /// When a leader last sent entries or a heartbeat.
    at: Option<Instant>,
    leader: Option<NodeId>,
    /// On a spare, when the last view was received from a Raft member.
    feed_at: Option<Instant>,
    hint: Option<NodeId>,
}

impl Registration {
    /// Snapshots every `entries` entries and retains half as many in the log; `None` uses the default.
    pub fn snapshot_every(mut self, entries: impl Into<Option<u64>>) -> Self {
        self.snapshot_every = entries.into();
        self
    }

    /// Opens the database and starts the ledger.
    ///
    /// # Errors
    /// When the database cannot be used. Nothing is running then.
    pub fn start(
        self,
        config: LedgerConfig,
        seams: Seams,
        rpc: Arc<dyn Rpc>,
        gossip: Arc<dyn GossipHints>,
    ) -> BoxFuture<'static, Result<Ledger, StartError>> {
        Box::pin(async move {
            let store = Store::open(&*seams.disk, &*seams.entropy, config.must_exist)?;
            let machine = StateMachine::load(store.clone(), seams.clock.clone(), config.max_feature_level)?;
            let (shared, floor) = (machine.shared.clone(), crate::store::VoteFloorV1::load(&*seams.disk)?);
            if config.role != Role::Voter {
                shared.mark_worker();
            }
            let log = LogStore::new(store.clone(), seams.disk.clone(), shared.halt.clone());
            let (writer, growth) = (log.closed(), store.growth());
            let snapshot_every = self.snapshot_every.unwrap_or_else(|| tuning::snapshot_every(config.node));
            let pace = PacedClock::new();
            let network = Network::new(config.node, rpc.clone(), pace.clone(), shared.clone());
            // Seed openraft's task-local RNG here, so that the simulator controls it. Only `Raft::new` needs this
            // scope: later calls draw no random numbers in the caller's task.
            let seed = u64::from_le_bytes(random_bytes::<8>(&*seams.entropy));
            let starting =
                Raft::new(Member(config.node), Arc::new(tuning::raft_config(snapshot_every)), network, log, machine);
            let started = PacedRuntime::scope(pace.clone(), seed, starting).await;
            let raft = started.map_err(|it| StartError::Halted(shared.halt.reason().unwrap_or_else(|| it.into())))?;
            let view = FeedView::load(&*seams.disk, config.node).unwrap_or_default();
            let index = view.at.1.max(if shared.is_worker() { 0 } else { shared.read().applied_index() });
            let (forward, queue) = mpsc::channel(FORWARD_QUEUE_MAX);
            let inner = Arc::new(Inner {
                me: config.node,
                server: Server::new(raft.clone(), shared.clone(), store.vote_deferred_flag(), floor),
                raft,
                pace,
                sync_count: store.syncs_counter(),
                disk_full: store.disk_full_flag(),
                writer_closed: writer,
                shared,
                rpc,
                clock: seams.clock.clone(),
                entropy: seams.entropy.clone(),
                gossip,
                address: config.address,
                role: config.role,
                clock_sync: Arc::default(),
                freshness: Mutex::default(),
                heartbeat_gap: Arc::default(),
                contact: Mutex::default(),
                heartbeat: Arc::default(),
                proposals: Default::default(),
                quorum_rounds: Default::default(),
                forward_queue: forward,
                forward_permits: Arc::new(Semaphore::new(FORWARDS_IN_FLIGHT)),
                next_target: AtomicUsize::new(0),
                tasks: Mutex::default(),
                disk: seams.disk.clone(),
                view: watch::Sender::new(Arc::new(view)),
                replica: Mutex::default(),
                view_state: Mutex::default(),
                fetch_permit: Semaphore::new(1),
                feed: feed_sync::Feed::new(store.clone()),
                recorded_feed: Mutex::default(),
                announced_index: watch::Sender::new(index),
                leaving: Default::default(),
            });
            let _ = self.slot.set(inner.start_tasks(queue, growth, snapshot_every));
            Ok(Ledger { inner })
        })
    }
}

impl Ledger {
    /// Registers the ledger's RPC handlers. They serve requests after [`Registration::start`].
    pub fn register(router: &mut RpcRouter) -> Registration {
        let registration = Registration::default();
        handlers::register(router, &registration.slot);
        registration
    }

    /// Runs `f` on the state. Keep it short: it blocks entries from being applied.
    ///
    /// On a spare, the state is the last fetched copy (see [`Ledger::refresh`]). A node that was never in Raft and has
    /// fetched no copy, such as a worker, sees only the records that concern it. Call [`Ledger::linearizable`] before
    /// discarding anything because it is missing from the state.
    pub fn read<T>(&self, f: impl FnOnce(&State) -> T) -> T {
        self.read_at(|_, state| f(state))
    }

    /// Like [`Ledger::read`], but also passes the state's log index. Lease decisions must use this index, not the one
    /// from [`Ledger::changed`], which can be ahead while a new Raft member catches up.
    pub fn read_at<T>(&self, f: impl FnOnce(u64, &State) -> T) -> T {
        let copies = self.inner.copies();
        let machine = self.inner.shared.read();
        match self.inner.newer_copy(copies, &machine) {
            Some(copy) => {
                drop(machine);
                f(copy.position.1, &copy.state)
            }
            None if self.inner.shared.is_worker() => f(0, &machine.state),
            None => f(machine.applied_index(), &machine.state),
        }
    }

    /// Number of times that this node's ledger has synced its disk since it started.
    pub fn disk_sync_count(&self) -> u64 {
        self.inner.sync_count.load(std::sync::atomic::Ordering::Relaxed)
    }

    pub fn node(&self) -> NodeId {
        self.inner.me
    }

    /// Watches the newest index visible through [`Ledger::read`] or [`Ledger::local_view`]. It changes with every
    /// write, so a background loop uses [`Ledger::watch`] instead.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.inner.announced_index.subscribe()
    }

    /// Streams commands as they are applied on this node. A slow subscriber misses commands and gets a `Lagged` error.
    pub fn subscribe(&self) -> broadcast::Receiver<AppliedEntry> {
        self.inner.shared.events.subscribe()
    }

    /// Whether Raft is initialized on this node, either by [`Ledger::init`] or by replication from a leader.
    pub async fn is_initialized(&self) -> bool {
        self.inner.raft.is_initialized().await.unwrap_or(false)
    }

    /// Bootstraps a single-voter ledger whose first entry is `command`. Safe to repeat after a crash.
    ///
    /// # Errors
    /// See [`LedgerError`]. Rejected if the ledger belongs to another cluster.
    pub fn init(&self, actor: Actor, command: Command) -> BoxFuture<'_, Result<Applied, LedgerError>> {
        Box::pin(async move {
            let members = BTreeMap::from([(Member(self.inner.me), self.inner.address.clone())]);
            match self.inner.raft.initialize(members).await {
                // An API error means that Raft is already initialized. The write below then checks that it is the same
                // cluster.
                Ok(()) | Err(RaftError::APIError(_)) => {}
                Err(RaftError::Fatal(error)) => {
                    self.inner.shared.halt.on_fatal(&error);
                    return Err(LedgerError::Halted { reason: error.to_string() });
                }
            }
            self.write(actor, None, command).await
        })
    }

    /// Stops the ledger. All acknowledged writes are on disk.
    pub fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.inner.tasks.lock().abort_all();
            self.inner.stop_raft().await;
            // Wait until the files are closed, so that they can be reopened.
            let mut writer = self.inner.writer_closed.clone();
            if timeout(CLOSE_TIMEOUT, async { while writer.changed().await.is_ok() {} }).await.is_err() {
                tracing::warn!("timed out waiting for ledger writes to finish");
            }
        })
    }
}

impl Inner {
    /// Starts the background tasks. They hold the returned weak reference, so they exit with the ledger.
    fn start_tasks(
        self: &Arc<Self>,
        queue: mpsc::Receiver<writes::PendingWrite>,
        growth: watch::Receiver<u64>,
        snapshot_every: u64,
    ) -> Weak<Self> {
        self.update_view_state(&self.view.borrow());
        self.record_feed();
        let weak = Arc::downgrade(self);
        self.spawn(writes::forward_loop(weak.clone(), queue));
        self.spawn(compaction::compaction_loop(weak.clone(), growth, snapshot_every));
        self.spawn_control_loops(&weak);
        weak
    }

    /// Spawns a task that is aborted when the ledger stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().spawn(task);
    }

    /// Stops openraft. The shutdown runs in a detached task, because cancelling it midway would make pending requests
    /// panic.
    async fn stop_raft(&self) {
        self.feed.close();
        let raft = self.raft.clone();
        let stopped = tokio::spawn(async move { raft.shutdown().await }).await;
        if let Err(error) = stopped.and_then(|stopped| stopped) {
            tracing::warn!(%error, "failed to stop the ledger cleanly");
        }
    }

    /// Starts the tasks that run as long as the ledger.
    fn spawn_control_loops(&self, weak: &Weak<Self>) {
        self.spawn(status::watch_halt(weak.clone()));
        self.spawn(voter_changes::membership_loop(weak.clone()));
        self.spawn(ticks::control_ticks(weak.clone()));
        self.spawn(timekeeping::clock_sync_loop(weak.clone(), self.clock_sync.clone()));
        self.spawn(freshness::confirm_leader_loop(weak.clone(), self.heartbeat_gap.clone()));
        self.spawn(leases::track_leadership(weak.clone()));
        if !self.shared.is_worker() {
            self.spawn(feed_sync::notify_watchers(weak.clone()));
        }
        self.spawn(feed_sync::follow_feed(weak.clone()));
    }

    fn record_feed_contact(&self) {
        self.contact.lock().feed_at = Some(Instant::now());
    }

    fn view_state(&self) -> Option<Arc<Replica>> {
        self.view_state.lock().clone()
    }

    /// A spare's whole and partial states.
    fn copies(&self) -> [Option<Arc<Replica>>; 2] {
        let whole = self.replica.lock().clone();
        [whole, self.view_state()]
    }

    /// The copy that readers get instead of `local`. A whole state is preferred even if the partial one is newer.
    fn newer_copy(&self, [whole, partial]: [Option<Arc<Replica>>; 2], local: &AppliedState) -> Option<Arc<Replica>> {
        let partial = partial.filter(|_| local.applied.is_none() || self.shared.is_worker());
        whole.or(partial).filter(|copy| copy.position > local.position())
    }

    /// Converts the newest view to a state for readers.
    fn update_view_state(&self, view: &FeedView) {
        if view.at == (0, 0) {
            return;
        }
        let previous = self.view_state().map(|copy| copy.state.clone()).unwrap_or_default();
        let state = view.to_state(&previous);
        let copy = Replica { position: view.at, fetched_at: Instant::now(), state: Arc::new(state) };
        *self.view_state.lock() = Some(Arc::new(copy));
    }

    /// Announces that this node can now read entries up to `index`.
    fn announce_index(&self, index: u64) {
        self.announced_index.send_if_modified(|announced| {
            let is_newer = index > *announced;
            *announced = index.max(*announced);
            is_newer
        });
        self.record_feed();
        self.shared.revisions.notify();
    }

    fn server_metrics(&self) -> RaftServerMetrics<TC> {
        self.raft.server_metrics().borrow_watched().clone()
    }

    fn halt_reason(&self) -> Option<String> {
        self.shared.halt.reason().map(|reason| reason.message)
    }

    /// Whether this node believes that it is the leader. Always false on a witness, which serves no requests even if
    /// elected.
    fn is_leader(&self) -> bool {
        self.halt_reason().is_none() && self.raft.is_leader() && !self.shared.is_worker()
    }

    /// Whether `node` is a witness. Witnesses take part in Raft but do not serve ledger requests.
    fn is_witness(&self, node: NodeId) -> bool {
        let metrics = self.raft.server_metrics();
        let is_marked = witness::is_marked(metrics.borrow_watched().membership_config.membership(), node);
        is_marked || self.view.borrow().witnesses.contains(&node)
    }
}
