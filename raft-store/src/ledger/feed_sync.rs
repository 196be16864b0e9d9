//! Client and server of the feed, which delivers ledger data to spares (nodes outside the Raft group). A spare
//! long-polls a Raft member for its view: the records that concern that spare. To serve reads, it can also fetch a copy
//! of the whole state, without CA keys.
//!
//! A client receives the whole data once, and then deltas from its log position. Each response is a blob, identified
//! by its digest and sent in pages.

mod fetch;
mod history;
mod ingress;
mod server;
mod source;
mod view;

use fabric::{Backoff, Code, NodeId, Refusal};
use futures_util::future::BoxFuture;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::limits::CHUNK_BYTES;
use fabric::model::Role;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::messages::SubjectV1;
use super::{Inner, Ledger, LedgerError, LedgerRole, Replica};
use crate::feed::{self, FeedView, PublishedPort, Update};
use crate::store::{Store, run_blocking};
use crate::tuning::{
    FEED_WAIT, NOTIFY_PAUSE, NOTIFY_PAUSE_MAX, NOTIFY_PAUSE_PER_ENTRY, READ_TIMEOUT, RETRY_MAX, RETRY_MIN,
};

use fetch::{Download, Query};
pub use history::FeedStats;

/// Requests to one member per refresh: a resumed download, a whole copy, and the delta after it.
const REFRESH_ROUNDS_MAX: usize = 3;
/// Five voters and two standbys. In such a group, spares leave the leader to its writes and leases.
const FULL_GROUP: usize = 7;

/// The state of the feed's server and client.
#[derive(Default)]
pub(super) struct Feed {
    history: Mutex<history::History>,
    /// The source of replayed entries, until the ledger closes.
    store: Mutex<Option<Store>>,
    /// Held while the whole state is encoded, so that concurrent clients share the result.
    encoding: tokio::sync::Mutex<()>,
    /// Queues the deltas of a crowded member, so that Raft never waits behind all of them.
    delta_queue: tokio::sync::Mutex<()>,
    /// Held while log entries are replayed to a client's position.
    replay: tokio::sync::Mutex<()>,
    /// The member that responded last.
    last_source: Mutex<Option<NodeId>>,
    view_log: Mutex<view::ViewLog>,
    /// Locked during a refresh.
    refresh: tokio::sync::Mutex<RefreshProgress>,
    ingress: tokio::sync::Mutex<ingress::IngressCache>,
}

/// The progress of an interrupted refresh. Downloading the whole state can take longer than any caller waits.
#[derive(Default)]
struct RefreshProgress {
    partial: Option<Download>,
    /// A copy that may be older than what readers have seen. They get it once a delta has made it current.
    staged: Option<Arc<Replica>>,
    /// The member that is sending the state.
    source: Option<NodeId>,
}

impl Feed {
    pub(super) fn new(store: Store) -> Self {
        Feed { store: Mutex::new(Some(store)), ..Feed::default() }
    }

    /// Releases the database, so that it can be reopened.
    pub(super) fn close(&self) {
        *self.store.lock() = None;
    }
}

impl Ledger {
    /// The records that concern this node: from its own replica or, on a spare, from its feed.
    pub fn local_view(&self) -> FeedView {
        let feed_view = self.inner.view.borrow().clone();
        let is_newer = self.inner.shared.read().position() >= feed_view.at && !self.inner.shared.is_worker();
        if is_newer { self.inner.checkpoint().view(self.inner.me) } else { (*feed_view).clone() }
    }

    pub fn feed_stats(&self) -> FeedStats {
        self.inner.history().stats
    }

    /// The machines that serve a host port.
    pub fn published_at(&self, host_port: u16) -> Vec<PublishedPort> {
        let feed_view = self.inner.view.borrow().clone();
        let machine = self.inner.shared.read();
        if machine.position() >= feed_view.at {
            feed::published_at(&machine.state, host_port)
        } else {
            feed_view.published_ports.iter().filter(|it| it.port.host_port == host_port).copied().collect()
        }
    }

    /// The ports that every node listens on, and their target machines.
    pub(super) fn published_ports(&self) -> Vec<PublishedPort> {
        let feed_view = self.inner.view.borrow().clone();
        let machine = self.inner.shared.read();
        if machine.position() >= feed_view.at {
            feed::published_ports(&machine.state)
        } else {
            feed_view.published_ports.clone()
        }
    }

    /// The tenants that publish ports.
    pub(super) fn port_owners(&self) -> Vec<feed::PortOwner> {
        let (feed_view, is_worker) = (self.inner.view.borrow().clone(), self.inner.shared.is_worker());
        let machine = self.inner.shared.read();
        if machine.position() >= feed_view.at && !is_worker {
            feed::port_owners(&machine.state)
        } else {
            feed_view.port_owners.clone()
        }
    }

    /// The bounds of a tenant that has machines on this node; `None` if it has no tenant policy.
    pub fn bounds_of(&self, tenant: &fabric::model::Name) -> Option<fabric::model::TenantBounds> {
        let feed_view = self.inner.view.borrow().clone();
        let machine = self.inner.shared.read();
        // A worker's own state never includes tenant policies, however recent it is.
        let is_complete = machine.position() >= feed_view.at && machine.state.tenants.contains_key(tenant);
        if is_complete { machine.state.bounds_of(tenant) } else { feed_view.bounds.get(tenant).cloned() }
    }

    /// On a spare, ensures that the copy behind [`Ledger::read`] is at most `age` old. A no-op on other nodes.
    ///
    /// # Errors
    /// No voter or standby sent a copy within 5 s. Always fails on a worker.
    pub fn refresh(&self, age: Duration) -> BoxFuture<'_, Result<(), LedgerError>> {
        Box::pin(async move { self.inner.refresh(age, 0).await })
    }
}

impl Inner {
    /// The other Raft members, except witnesses. Taken from the feed view or the local log, whichever is newer.
    pub(super) fn other_members(&self) -> Vec<NodeId> {
        let view = self.view.borrow().clone();
        let mut members: Vec<NodeId> = if view.at > self.shared.read().position() {
            view.members.iter().map(|member| member.node).collect()
        } else {
            self.server_metrics().membership_config.nodes().map(|(member, _)| member.0).collect()
        };
        members.retain(|node| *node != self.me && !self.is_witness(*node));
        members
    }

    /// The Raft members that a spare polls, in order. Members listed in the latest view come first. Each spare starts
    /// at a different one to spread the load.
    pub(super) fn feed_sources(&self) -> Vec<NodeId> {
        let mut sources: Vec<NodeId> = self.view.borrow().members.iter().map(|member| member.node).collect();
        let first = usize::from(self.me.0[0]) % sources.len().max(1);
        sources.rotate_left(first);
        let hints = self.gossip.ledger_nodes();
        let leader = hints.first().copied();
        let members = self.server_metrics().membership_config.nodes().map(|(member, _)| member.0).collect::<Vec<_>>();
        for node in hints.into_iter().chain(members) {
            if !sources.contains(&node) {
                sources.push(node);
            }
        }
        sources.retain(|node| *node != self.me && !self.is_witness(*node));
        if sources.len() >= FULL_GROUP && sources.first() == leader.as_ref() {
            sources.rotate_left(1 + usize::from(self.me.0[1]) % (FULL_GROUP - 1));
        }
        sources
    }

    pub(super) async fn refresh(&self, age: Duration, min_index: u64) -> Result<(), LedgerError> {
        let fresh = |ledger: &Inner| {
            let replica = ledger.replica.lock();
            replica.as_ref().is_some_and(|copy| copy.fetched_at.elapsed() <= age && copy.position.1 >= min_index)
        };
        if self.raft_role() != LedgerRole::Spare || fresh(self) {
            return Ok(());
        }
        if self.role == Role::Worker {
            return Err(LedgerError::Refused(Refusal::new(Code::Denied, "a worker does not have the full ledger")));
        }
        let fetching = async {
            // Only one fetch runs at a time. Tasks that waited for it find a fresh copy.
            let mut progress = self.feed.refresh.lock().await;
            if fresh(self) {
                return true;
            }
            let resumed = progress.source.filter(|_| progress.partial.is_some() || progress.staged.is_some());
            for target in self.read_sources(resumed) {
                if self.refresh_from(target, min_index, &mut progress).await.is_some() {
                    return true;
                }
            }
            false
        };
        match timeout(READ_TIMEOUT, fetching).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(LedgerError::NoLeader {
                after: READ_TIMEOUT,
                unreachable: self.node_names(&self.unreachable_voters()),
            }),
        }
    }

    async fn refresh_from(&self, target: NodeId, min_index: u64, progress: &mut RefreshProgress) -> Option<()> {
        progress.source = Some(target);
        let (started, mut accepts_delta) = (Instant::now(), true);
        for _ in 0..REFRESH_ROUNDS_MAX {
            let base = progress.staged.clone().or_else(|| self.replica.lock().clone());
            let has_base = accepts_delta && base.is_some();
            let known_at = base.as_ref().map_or((0, 0), |copy| copy.position);
            let query = Query {
                subject: SubjectV1::State,
                known_at,
                has_base,
                has_keys: false,
                min_index,
                wait: Duration::ZERO,
            };
            let Download { at, requested_at, bytes, .. } = self.fetch(target, query, &mut progress.partial).await?;
            let update = Update::parse(&bytes).ok()?;
            let decode = || feed::update_state(base.as_ref().map(|copy| &*copy.state), update).map(Arc::new);
            let state = if bytes.len() > CHUNK_BYTES { run_blocking(decode) } else { decode() };
            accepts_delta = state.is_some();
            let Some(state) = state else { continue };
            // A member reuses a whole copy for a while, so only the next delta makes it current.
            let may_be_old = matches!(update, Update::Whole(_));
            progress.staged = Some(Arc::new(Replica { position: at, fetched_at: requested_at, state }));
            if !may_be_old && at.1 >= min_index && requested_at >= started {
                *self.replica.lock() = progress.staged.take();
                self.announce_index(at.1);
                return Some(());
            }
        }
        None
    }

    /// Polls the feed once for a view of at least `min_index`. Returns whether it succeeded.
    async fn poll_feed(&self, target: NodeId, min_index: u64, wait: Duration) -> bool {
        let Some(at) = self.fetch_view(target, min_index, wait).await else { return false };
        self.expose_to_readers(at).await
    }

    /// On a worker, waits until the view reaches `index`. The background long poll does not return for entries that do
    /// not affect this worker, so this polls the members directly.
    pub(super) async fn wait_for_view(&self, index: u64, deadline: Instant) -> Result<(), LedgerError> {
        let reached = |ledger: &Inner| ledger.view.borrow().at.1 >= index;
        let polling = async {
            while !reached(self) {
                // One task polls on behalf of all waiters.
                let Ok(_permit) = self.fetch_permit.acquire().await else { return };
                for target in self.read_sources(None) {
                    if reached(self) || self.poll_feed(target, index, Duration::ZERO).await {
                        break;
                    }
                }
                if !reached(self) {
                    sleep(RETRY_MIN).await;
                }
            }
        };
        let mut view = self.view.subscribe();
        let view_ready = view.wait_for(|view| view.at.1 >= index);
        let waiting = async {
            tokio::select! { biased;
                _ = view_ready => {}
                () = polling => {}
            }
        };
        let timed_out =
            |_| LedgerError::NoLeader { after: READ_TIMEOUT, unreachable: self.node_names(&self.unreachable_voters()) };
        timeout_at(deadline, waiting).await.map_err(timed_out)
    }

    /// Brings the state behind [`Ledger::read`] up to `at`, then notifies watchers. Returns whether it succeeded. Only
    /// a node that serves reads from a full state copy needs to fetch; the others read the feed view directly.
    async fn expose_to_readers(&self, at: (u64, u64)) -> bool {
        let has_copy = self.replica.lock().is_some();
        let reads_view = self.shared.is_worker() || (!has_copy && self.shared.read().applied.is_none());
        let is_readable = reads_view || self.refresh(Duration::MAX, at.1).await.is_ok();
        // A node that has just joined Raft skips the refresh, and announces entries as it applies them.
        if is_readable && (reads_view || self.raft_role() == LedgerRole::Spare) {
            self.announce_index(at.1);
        }
        is_readable
    }
}

/// Follows the feed of any reachable member while this node is a spare.
pub(super) async fn follow_feed(inner: Weak<Inner>) {
    let mut choice = source::SourceChoice::default();
    let mut backoff = Backoff::new(RETRY_MAX, RETRY_MAX * 8);
    loop {
        let Some(ledger) = inner.upgrade() else { return };
        ledger.maintain_history();
        let sources = if ledger.raft_role() == LedgerRole::Spare { ledger.feed_sources() } else { Vec::new() };
        let target = choice.next(sources, &|node| ledger.is_down(node), Instant::now());
        let succeeded = match target {
            Some(target) => ledger.poll_feed(target, 0, FEED_WAIT).await,
            None => false,
        };
        drop(ledger);
        choice.record(succeeded);
        if succeeded {
            backoff.reset();
            // Coalesce bursts of changes.
            sleep(RETRY_MAX / 4).await;
        } else {
            sleep(backoff.advance()).await;
        }
    }
}

/// Notifies watchers of newly applied entries. Each notification makes all watchers read the state, so bursts are
/// coalesced with a pause that grows with the write rate. Idle time counts towards later pauses, so that the entries
/// that create and place one machine are announced immediately.
pub(super) async fn notify_watchers(inner: Weak<Inner>) {
    let Some(mut applied) = inner.upgrade().map(|ledger| ledger.shared.applied.subscribe()) else { return };
    let mut previous = *applied.borrow();
    let (mut idle_credit, mut idle_since) = (Duration::ZERO, Instant::now());
    while applied.changed().await.is_ok() {
        idle_credit = (idle_credit + idle_since.elapsed()).min(NOTIFY_PAUSE * 3);
        let index = *applied.borrow_and_update();
        let Some(ledger) = inner.upgrade() else { return };
        ledger.announce_index(index);
        ledger.maintain_history();
        drop(ledger);
        let entries = u32::try_from(index.saturating_sub(previous)).unwrap_or(u32::MAX);
        previous = index;
        let pause = (NOTIFY_PAUSE_PER_ENTRY * entries).clamp(NOTIFY_PAUSE, NOTIFY_PAUSE_MAX);
        match idle_credit.checked_sub(pause) {
            Some(rest) => idle_credit = rest,
            None => sleep(pause).await,
        }
        idle_since = Instant::now();
    }
}
