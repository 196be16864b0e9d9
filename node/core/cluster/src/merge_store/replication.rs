//! Replicates the merge store.
//!
//! A replica numbers its changes. To *pull*, a peer requests the keys that changed since its last pull, and fetches the
//! values that it lacks. A writer notifies its peers, which then pull. An idle replica pulls from one peer every ten
//! seconds, so its traffic depends on neither the amount of data nor the size of the cluster.

use std::sync::atomic::Ordering;
use std::time::Duration;

use fabric::{BoxFuture, Code, NodeId, Refusal, RpcKind, records, wire};
use futures_util::future::join_all;
use rkyv::{Archive, Deserialize, Serialize};
use tokio::time::{sleep, sleep_until, timeout};

use self::StoreMessageV1 as Message;
use super::entry::{RankV1, StoreEntry, StoreEntryV1, is_floor};
use super::log::PAGE_KEYS_MAX;
use super::replica::{Cursor, MergeStore, check_sizes};
use crate::rpc::decode_message;

/// Carries a [`StoreMessageV1`] between nodes with the voter role.
pub(crate) const MERGE_STORE_RPC: RpcKind = 740;

const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// Allows for the largest value on a slow link.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval for noticing new and returned peers.
const TICK: Duration = Duration::from_secs(2);
const TICKS_PER_IDLE_PULL: usize = 5;
/// A starting node checks this many times, at a tenth of the interval, whether it has become a replica.
const STARTUP_TICKS: usize = 25;
const HAND_OVER_ATTEMPTS: usize = 10;
/// How many nodes outside Raft receive the data when the only replica leaves.
const SUCCESSORS_MAX: usize = 3;

/// A request or its response.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum StoreMessageV1 {
    /// Requests `Changes`. If the receiver has another incarnation, it starts at its first key.
    ListChanges {
        incarnation: u64,
        after: u64,
    },
    Changes {
        incarnation: u64,
        keys: Vec<(String, RankV1)>,
        next: u64,
    },
    /// Requests a `Page` with the first of these keys.
    Fetch(Vec<String>),
    /// Requests the `Page` that follows a key.
    Scan {
        prefix: String,
        after: String,
    },
    Page {
        entries: Vec<StoreEntryV1>,
        keys_read: u32,
    },
    /// Makes the receiver pull from the sender.
    Notify,
    /// Makes the receiver pull from all live replicas.
    Sync,
    Put(StoreEntryV1),
    /// The response to the last three. False if `Sync` did not reach a majority.
    Done(bool),
}

records!(StoreMessageV1 = (791, 1));

#[derive(Clone, Copy)]
enum Direction {
    Pull,
    Push,
}

fn unexpected_message() -> Refusal {
    Refusal::new(Code::Invalid, "unexpected merge store message")
}

/// Reads the entries under a prefix from one replica, page by page.
pub struct StoreReader {
    /// Whether the replica had just synchronized with a majority of voters.
    pub is_current: bool,
    store: MergeStore,
    replica: NodeId,
    prefix: String,
    after: String,
}

impl StoreReader {
    /// The next entries in key order, including floors. Returns `None` at the end.
    pub async fn next_page(&mut self) -> Result<Option<Vec<StoreEntry>>, Refusal> {
        let request = Message::Scan { prefix: self.prefix.clone(), after: self.after.clone() };
        let Message::Page { entries, .. } = self.store.call(self.replica, request).await? else {
            return Err(unexpected_message());
        };
        let Some(last) = entries.last() else { return Ok(None) };
        self.after.clone_from(&last.key);
        Ok(Some(entries))
    }
}

impl MergeStore {
    fn call(&self, node: NodeId, request: Message) -> BoxFuture<Result<Message, Refusal>> {
        if node == self.0.env.me() {
            return self.clone().handle(node, request);
        }
        let limit = match request {
            Message::Fetch(_) => TRANSFER_TIMEOUT,
            Message::Sync | Message::Scan { .. } => 2 * PEER_TIMEOUT,
            _ => PEER_TIMEOUT,
        };
        let (store, body) = (self.clone(), wire::encode(&request));
        Box::pin(async move { decode_message(&store.0.env.rpc().call(node, MERGE_STORE_RPC, body, limit).await?) })
    }

    /// Serves [`MERGE_STORE_RPC`]. The caller has checked the peer's role.
    pub(crate) async fn serve(self, peer: NodeId, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
        let request = decode_message(&body)?;
        Ok(wire::encode(&self.handle(peer, request).await?))
    }

    fn handle(self, peer: NodeId, request: Message) -> BoxFuture<Result<Message, Refusal>> {
        Box::pin(async move {
            let keys: Vec<String> = match request {
                Message::Scan { .. } | Message::Sync | Message::Put(_) if !self.is_replica() => {
                    return Err(Refusal::new(Code::NotReady, "this node is not a voter or standby"));
                }
                Message::ListChanges { incarnation, after } => {
                    let after = if incarnation == self.0.incarnation { after } else { 0 };
                    let (keys, next) = self.with_log(|log| Ok(log.changes(after, PAGE_KEYS_MAX)))?;
                    return Ok(Message::Changes { incarnation: self.0.incarnation, keys, next });
                }
                Message::Notify => return self.pull(peer).await.map(|()| Message::Done(true)),
                Message::Sync => return Ok(Message::Done(self.sync().await)),
                Message::Put(entry) => {
                    self.put(&[entry])?;
                    return self.0.env.check_unsealed().map(|()| Message::Done(true));
                }
                Message::Fetch(keys) if keys.len() <= PAGE_KEYS_MAX => keys,
                Message::Scan { prefix, after } => self.with_log(|log| {
                    Ok(log.index.range(&prefix, &after).take(PAGE_KEYS_MAX).map(|(key, _)| key.clone()).collect())
                })?,
                _ => return Err(unexpected_message()),
            };
            let (entries, keys_read) = self.with_log(|log| log.read_page(&keys))?;
            Ok(Message::Page { entries, keys_read: keys_read as u32 })
        })
    }

    async fn pull(&self, peer: NodeId) -> Result<(), Refusal> {
        loop {
            let cursor = self.cursors().iter().find(|cursor| cursor.peer == peer).copied().unwrap_or_default();
            let request = Message::ListChanges { incarnation: cursor.incarnation, after: cursor.sequence };
            let Message::Changes { incarnation, keys, next } = self.call(peer, request).await? else {
                return Err(unexpected_message());
            };
            let (is_last_page, now_ms) = (keys.len() < PAGE_KEYS_MAX, self.0.env.confirmed_ms());
            let mut missing: Vec<String> = self.with_log(|log| {
                let is_missing = |(key, rank): &(String, RankV1)| {
                    // An expired entry still has to replace its predecessor.
                    log.index.accepts(key, *rank) && (rank.expires_ms > now_ms || log.index.slots.contains_key(key))
                };
                Ok(keys.into_iter().filter(is_missing).map(|(key, _)| key).collect())
            })?;
            while !missing.is_empty() {
                let response = self.call(peer, Message::Fetch(missing.clone())).await?;
                let Message::Page { entries, keys_read: read @ 1.. } = response else {
                    return Err(unexpected_message());
                };
                self.merge(&entries)?;
                missing.drain(..missing.len().min(read as usize));
            }
            self.advance_cursor(cursor, Cursor { peer, incarnation, sequence: next });
            if is_last_page {
                return Ok(());
            }
        }
    }

    fn advance_cursor(&self, from: Cursor, to: Cursor) {
        let mut cursors = self.cursors();
        match cursors.iter_mut().find(|cursor| cursor.peer == to.peer) {
            Some(cursor) => *cursor = to,
            None if from.sequence == 0 => cursors.push(to),
            // The cursors were reset during the pull.
            None => {}
        }
    }

    /// Returns whether `work` succeeded. Stops once the peer is down, because waiting for a fetch to time out would
    /// delay readiness and the exchanges with all other peers.
    async fn finish_while_alive(&self, peer: NodeId, mut work: BoxFuture<Result<Message, Refusal>>) -> bool {
        while self.0.env.is_alive(peer) {
            if let Ok(result) = timeout(TICK, &mut work).await {
                return result.is_ok();
            }
        }
        false
    }

    /// Transfers changes from or to all `peers` concurrently, and returns those that finished within `limit`. An
    /// unfinished transfer keeps its progress.
    fn transfer(&self, direction: Direction, peers: Vec<NodeId>, limit: Duration) -> BoxFuture<Vec<NodeId>> {
        let start = |peer: NodeId| -> BoxFuture<Option<NodeId>> {
            let work = match direction {
                Direction::Pull => self.clone().handle(peer, Message::Notify),
                Direction::Push => self.call(peer, Message::Notify),
            };
            let store = self.clone();
            Box::pin(async move {
                let is_done = matches!(timeout(limit, store.finish_while_alive(peer, work)).await, Ok(true));
                store.in_sync().retain(|node| is_done || *node != peer);
                is_done.then_some(peer)
            })
        };
        let transfers: Vec<_> = peers.into_iter().map(start).collect();
        Box::pin(async move { join_all(transfers).await.into_iter().flatten().collect() })
    }

    /// Whether this node and `peers` include a majority of voters. As in Raft, a live witness counts without data.
    fn is_majority(&self, peers: &[NodeId]) -> bool {
        let group = self.0.env.group();
        let count = group.voters.iter().filter(|node| **node == self.0.env.me() || peers.contains(node)).count();
        let witnesses = group.witnesses.iter().filter(|node| self.0.env.is_alive(**node)).count();
        count > 0 && 2 * (count + witnesses) > group.voters.len() + group.witnesses.len()
    }

    /// Makes all live replicas pull from this node. Returns whether a majority of voters now has all that it had.
    pub async fn flush(&self) -> bool {
        let Ok(sequence) = self.sequence() else { return false };
        self.0.announced.store(sequence, Ordering::Relaxed);
        let peers = self.live_peers();
        self.in_sync().retain(|peer| peers.contains(peer));
        if sequence == 0 {
            return true;
        }
        let reached = self.transfer(Direction::Push, peers, PEER_TIMEOUT).await;
        self.is_majority(&reached) && (!reached.is_empty() || self.0.env.check_unsealed().is_ok())
    }

    /// Pulls from all live replicas. Returns whether this node now has all that a majority of voters had.
    pub async fn sync(&self) -> bool {
        self.is_majority(&self.transfer(Direction::Pull, self.live_peers(), PEER_TIMEOUT).await)
    }

    /// Copies this node's data to the replicas among `successors`, or else to the first few. One must take it.
    pub(crate) async fn hand_over(&self, successors: &[NodeId]) -> Result<(), Refusal> {
        if self.sequence()? == 0 {
            return Ok(());
        }
        let mut peers = self.replicas();
        peers.retain(|node| successors.contains(node));
        if peers.is_empty() {
            peers.extend(successors.iter().take(SUCCESSORS_MAX));
        }
        let attempts = if peers.is_empty() { 0 } else { HAND_OVER_ATTEMPTS };
        for _ in 0..attempts {
            if !self.transfer(Direction::Push, peers.clone(), PEER_TIMEOUT).await.is_empty() {
                return Ok(());
            }
            sleep(TICK / 10).await;
        }
        Err(Refusal::new(Code::Unreachable, "no other voter is available"))
    }

    /// Sends a request to this node if it is a replica, and otherwise to the first replica that serves it.
    async fn call_any(&self, request: Message) -> Result<(NodeId, Message), Refusal> {
        let mut error =
            Refusal::new(Code::Unreachable, "no voter is available").hint("check the voters: smartnode status");
        for node in if self.is_replica() { vec![self.0.env.me()] } else { self.live_peers() } {
            match self.call(node, request.clone()).await {
                Ok(response) => return Ok((node, response)),
                Err(refusal) => error = refusal,
            }
        }
        Err(error)
    }

    /// Brings a replica up to date and starts reading from it. Also works on a node outside Raft.
    pub async fn reader(&self, prefix: &str) -> Result<StoreReader, Refusal> {
        let (replica, response) = self.call_any(Message::Sync).await?;
        let is_current = matches!(response, Message::Done(true));
        Ok(StoreReader { is_current, store: self.clone(), replica, prefix: prefix.to_owned(), after: String::new() })
    }

    /// Like [`MergeStore::scan`], but also works on a node outside Raft.
    pub async fn read(&self, prefix: &str) -> Result<Vec<StoreEntry>, Refusal> {
        let (mut all, mut after) = (Vec::new(), String::new());
        loop {
            let (_, response) = self.call_any(Message::Scan { prefix: prefix.to_owned(), after }).await?;
            let Message::Page { entries, .. } = response else { return Err(unexpected_message()) };
            let Some(last) = entries.last() else { return Ok(all) };
            after = last.key.clone();
            all.extend(entries.into_iter().filter(|entry| !is_floor(&entry.key)));
        }
    }

    /// Like [`MergeStore::put`], but also works on a node outside Raft.
    pub async fn write(&self, entries: Vec<StoreEntry>) -> Result<(), Refusal> {
        if self.is_replica() {
            return self.put(&entries);
        }
        check_sizes(&entries)?;
        for entry in entries {
            self.call_any(Message::Put(entry)).await?;
        }
        Ok(())
    }

    pub(crate) fn tasks(&self) -> [BoxFuture<()>; 2] {
        [Box::pin(self.clone().announce_writes()), Box::pin(self.clone().run_anti_entropy())]
    }

    async fn announce_writes(self) {
        loop {
            self.0.written.notified().await;
            if self.sequence() != Ok(self.0.announced.load(Ordering::Relaxed)) {
                self.flush().await;
            }
        }
    }

    /// Synchronizes with new, returned and lagging peers, and pulls from one other peer if that is due.
    async fn exchange(&self, tick: usize) {
        self.maintain();
        let mut lagging = self.live_peers();
        let is_due = !lagging.is_empty() && tick.is_multiple_of(TICKS_PER_IDLE_PULL);
        let due = is_due.then(|| lagging[tick / TICKS_PER_IDLE_PULL % lagging.len()]);
        let in_sync = std::mem::replace(&mut *self.in_sync(), lagging.clone());
        lagging.retain(|peer| !in_sync.contains(peer));
        // One peer at first, so that a new replica does not download everything from each of them.
        if lagging.len() > 1 && !self.is_ready() && self.sequence() == Ok(0) {
            self.transfer(Direction::Pull, vec![lagging[0]], TRANSFER_TIMEOUT).await;
        }
        let mut sources = lagging.clone();
        sources.extend(due.filter(|peer| !lagging.contains(peer)));
        let mut reached = self.transfer(Direction::Pull, sources, 10 * TRANSFER_TIMEOUT).await;
        self.0.is_ready.store(true, Ordering::Relaxed);
        reached.retain(|peer| lagging.contains(peer));
        self.transfer(Direction::Push, reached, PEER_TIMEOUT).await;
    }

    async fn run_anti_entropy(self) {
        let mut handed_over = 0;
        for tick in 0..=usize::MAX {
            let is_replica = self.is_replica();
            if is_replica {
                self.exchange(tick).await;
            } else {
                self.0.is_ready.store(false, Ordering::Relaxed);
                self.in_sync().clear();
                // No peer pulls from a former replica unless it is notified.
                let sequence = self.sequence().unwrap_or(handed_over);
                if sequence != handed_over && self.flush().await {
                    handed_over = sequence;
                }
            }
            sleep_until(self.0.env.next_poll(if is_replica || tick >= STARTUP_TICKS { TICK } else { TICK / 10 })).await;
        }
    }
}
