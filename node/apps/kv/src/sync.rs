//! Anti-entropy: each replica periodically compares itself with its peers, and both sides exchange missing entries.
//! This recovers writes missed during a partition or a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::Role;
use fabric::wire::{self, Readable, Record};
use fabric::{BoxFuture, Code, NodeId, Peer, Refusal, RpcKind, RpcRouter};
use tokio::time::{Instant, sleep};

use crate::age::SyncPass;
use crate::entry::EntryV1;
use crate::limits::{
    CHECKPOINT_INTERVAL, EXCHANGE_KEYS_MAX, SUCCESSORS_MAX, SYNC_COOLDOWN, SYNC_INTERVAL, TRANSFER_TIMEOUT,
};
use crate::messages::{
    COMPARE, CompareRequestV1, CompareResponseV1, EXCHANGE, ExchangeRequestV1, ExchangeResponseV1, HISTORY_START,
    IMPORT_COPY, PUSH, PushV1, StoreSumV1, decode_message,
};
use crate::replica::{Replica, SyncState};
use crate::storage::{Storage, Write, is_staging};

/// Sends a message to another site, and returns its response.
pub type SiteCall<'a> = &'a (dyn Fn(RpcKind, Vec<u8>) -> BoxFuture<Result<Vec<u8>, Refusal>> + Sync);

/// The other end of a sync.
#[derive(Clone, Copy)]
pub(crate) enum Counterpart<'a> {
    Node(NodeId),
    Site(SiteCall<'a>),
}

/// One sync of some stores.
struct Session<'a> {
    other: Counterpart<'a>,
    /// Why a large value was not transferred. The session then skips the other large values, but still syncs small ones.
    failure: Option<Refusal>,
}

/// Only voters have replicas, so a worker's requests are refused.
pub fn require_voter(peer: Peer) -> Result<(), Refusal> {
    match peer.role {
        Role::Voter => Ok(()),
        Role::Worker | Role::Witness => Err(Refusal::new(Code::Denied, "only voters can replicate key-value stores")),
    }
}

/// Registers the replication RPCs. `replica` returns the local replica, or an error during startup.
pub fn register(
    router: &mut RpcRouter,
    replica: impl Fn() -> Result<Replica, Refusal> + Clone + Send + Sync + 'static,
) {
    for kind in [PUSH, COMPARE, EXCHANGE, HISTORY_START, IMPORT_COPY] {
        let replica = replica.clone();
        router.on(kind, move |peer, body| {
            let replica = require_voter(peer).and_then(|()| replica());
            async move { replica?.serve(kind, &body).await }
        });
    }
}

/// Names of the stores that are not the same on both sides.
fn differing_stores(ours: Vec<StoreSumV1>, theirs: Vec<StoreSumV1>) -> Vec<String> {
    let by_name =
        |sums: Vec<StoreSumV1>| -> BTreeMap<String, u64> { sums.into_iter().map(|one| (one.store, one.sum)).collect() };
    let (ours, theirs) = (by_name(ours), by_name(theirs));
    let names: BTreeSet<&String> = ours.keys().chain(theirs.keys()).collect();
    names.into_iter().filter(|name| ours.get(*name) != theirs.get(*name)).cloned().collect()
}

pub(crate) fn unexpected_response() -> Refusal {
    Refusal::new(Code::Garbled, "unexpected response type")
        .hint("check that all nodes run the same version: smartnode node list")
}

impl Replica {
    /// Runs the sync loop.
    pub async fn run(&self) {
        while !self.is_created() {
            self.wait_for_sync_request().await;
        }
        loop {
            if let Err(refusal) = self.sync_once().await {
                tracing::debug!(%refusal, "failed to sync the key-value stores");
            }
            sleep(SYNC_COOLDOWN).await;
            tokio::select! {
                biased;
                () = self.wait_for_sync_request() => {}
                () = sleep(SYNC_INTERVAL) => {}
            }
        }
    }

    /// Syncs with every reachable peer.
    ///
    /// This replica becomes complete (it has all entries) once it has synced with a complete peer. If no peer is
    /// complete, as in a new cluster, syncing with a majority of replicas is enough. If no peer is reachable, a replica
    /// that was synced before keeps serving the entries that it has.
    pub(crate) async fn sync_once(&self) -> Result<(), Refusal> {
        self.sync_pass().await.map(drop)
    }

    /// Like [`Replica::sync_once`], and returns the peers with which this replica has synced.
    pub(crate) async fn sync_pass(&self) -> Result<Vec<NodeId>, Refusal> {
        let (me, now_ms, started_at) = (self.env().node(), self.env().now_ms(), Instant::now());
        self.settle_imports().await?;
        self.with_storage(|storage| storage.purge_expired(self.env().confirmed_ms()))?;
        let holders = self.env().replica_nodes();
        let (mut sources, mut is_complete) = (Vec::new(), false);
        for other in self.live_peers() {
            match self.sync_with(other).await {
                Ok(peer_complete) => {
                    sources.push(other);
                    is_complete |= peer_complete;
                }
                Err(refusal) => {
                    tracing::debug!(node = %other.short(), %refusal, "failed to sync with a key-value replica")
                }
            }
        }
        let is_partial = holders.iter().any(|node| *node != me && !sources.contains(node));
        self.last_pass().send_replace(Some(SyncPass { started_at, is_partial }));
        let last_ms = self.sync_state().last_synced_ms;
        let synced = 1 + sources.iter().filter(|source| holders.contains(source)).count();
        if is_complete || (holders.contains(&me) && synced > holders.len() / 2) {
            if last_ms == 0 {
                self.inherit_history(&sources, now_ms).await?;
            }
            self.mark_complete(now_ms)?;
        } else if synced == 1 && last_ms != 0 {
            self.set_sync_state(SyncState { is_ready: true, last_synced_ms: last_ms });
        }
        Ok(sources)
    }

    /// Sends all entries to the replicas among `successors`, or else to the first few, which pass them on.
    ///
    /// # Errors
    /// Fails unless one of them has all entries afterwards.
    pub async fn hand_over(&self, successors: &[NodeId]) -> Result<(), Refusal> {
        self.settle_imports().await?;
        if !self.is_created() || self.store_checksums()?.is_empty() {
            return Ok(());
        }
        let mut peers = self.live_peers();
        peers.retain(|peer| successors.contains(peer));
        if peers.is_empty() {
            peers.extend(successors.iter().take(SUCCESSORS_MAX));
        }
        let mut result = Err(Refusal::new(Code::NotReady, "no other voter is available"));
        for peer in peers {
            result = result.or(self.sync_with(peer).await.map(drop));
        }
        result
    }

    /// Syncs with each reachable peer, and returns whether one succeeded.
    pub(crate) async fn sync_with_peers(&self) -> bool {
        let mut is_synced = false;
        for peer in self.live_peers() {
            is_synced |= self.sync_with(peer).await.is_ok();
        }
        is_synced
    }

    /// The stores of a node's replica, and whether it has all their entries. `None` if the node does not respond.
    pub async fn list_stores(&self, node: NodeId) -> Option<(Vec<String>, bool)> {
        let request = CompareRequestV1::Stores { sums: Vec::new(), is_complete: false };
        let response = match node == self.env().node() {
            true => self.compare(request),
            false if self.env().is_alive(node) => self.call(node, COMPARE, &request).await,
            false => return None,
        };
        let Ok(CompareResponseV1::Stores { differing, is_complete }) = response else { return None };
        Some((differing, is_complete))
    }

    fn mark_complete(&self, now_ms: u64) -> Result<(), Refusal> {
        let saved_ms = self.with_storage(Storage::last_synced_ms)?;
        if saved_ms == 0 || now_ms.abs_diff(saved_ms) >= CHECKPOINT_INTERVAL.as_millis() as u64 {
            self.with_storage(|storage| storage.set_last_synced_ms(now_ms))?;
        }
        self.set_sync_state(SyncState { is_ready: true, last_synced_ms: now_ms });
        Ok(())
    }

    pub(crate) async fn call<A: Record>(&self, node: NodeId, kind: RpcKind, request: &impl Record) -> Result<A, Refusal>
    where
        A::Archived: Readable<A>,
    {
        decode_message(&self.rpc().call(node, kind, wire::encode(request), CALL_TIMEOUT).await?)
    }

    fn store_checksums(&self) -> Result<Vec<StoreSumV1>, Refusal> {
        let mut sums = self.with_storage(Storage::store_checksums)?;
        sums.retain(|one| self.env().store_exists(&one.store));
        Ok(sums)
    }

    /// Whether stores of deleted tenants remain: see [`ReplicaEnv::store_exists`](crate::ReplicaEnv::store_exists).
    pub fn has_orphans(&self) -> bool {
        let sums = if self.is_created() { self.with_storage(Storage::store_checksums) } else { Ok(Vec::new()) };
        sums.is_ok_and(|sums| sums.iter().any(|one| !self.env().store_exists(&one.store)))
    }

    /// Removes the stores of deleted tenants.
    pub fn remove_orphans(&self) {
        // A failure does no harm: the caller tries again later.
        let is_orphan = |store: &str| !is_staging(store) && !self.env().store_exists(store);
        let _ = self.with_storage(|storage| storage.drop_where(|store, _| is_orphan(store)));
    }

    /// Syncs with one peer in both directions. Returns whether the peer's replica had all entries.
    async fn sync_with(&self, other: NodeId) -> Result<bool, Refusal> {
        loop {
            let request = CompareRequestV1::Stores { sums: self.store_checksums()?, is_complete: self.is_complete() };
            let CompareResponseV1::Stores { differing, is_complete } = self.call(other, COMPARE, &request).await?
            else {
                return Err(unexpected_response());
            };
            if is_complete && self.is_outdated() {
                self.reset(other).await?;
                continue;
            }
            self.sync_stores(Counterpart::Node(other), differing).await?;
            return Ok(is_complete);
        }
    }

    async fn send(
        &self,
        other: Counterpart<'_>,
        kind: RpcKind,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, Refusal> {
        match other {
            Counterpart::Node(node) => Ok(self.rpc().call(node, kind, body, timeout).await?),
            Counterpart::Site(call) => call(kind, body).await,
        }
    }

    pub(crate) async fn call_counterpart<A: Record>(
        &self,
        other: Counterpart<'_>,
        kind: RpcKind,
        request: &impl Record,
    ) -> Result<A, Refusal>
    where
        A::Archived: Readable<A>,
    {
        let timeout = if kind == EXCHANGE { TRANSFER_TIMEOUT } else { CALL_TIMEOUT };
        decode_message(&self.send(other, kind, wire::encode(request), timeout).await?)
    }

    pub(crate) async fn sync_stores(&self, other: Counterpart<'_>, stores: Vec<String>) -> Result<(), Refusal> {
        let mut session = Session { other, failure: None };
        for store in stores {
            self.sync_store(&mut session, &store).await?;
        }
        session.failure.map_or(Ok(()), Err)
    }

    pub(crate) async fn merge_from(
        &self,
        other: Counterpart<'_>,
        store: &str,
        entries: Vec<EntryV1>,
    ) -> Result<(), Refusal> {
        match other {
            _ if entries.is_empty() => Ok(()),
            Counterpart::Node(_) => {
                self.commit(Write::Replicated(PushV1 { store: store.to_owned(), entries })).await.map(drop)
            }
            Counterpart::Site(_) => self.merge_foreign(store, entries).await,
        }
    }

    async fn sync_store(&self, session: &mut Session<'_>, store: &str) -> Result<(), Refusal> {
        let other = session.other;
        let ranges = self.with_storage(|storage| storage.range_checksums(store))?;
        let request = CompareRequestV1::Ranges { store: store.to_owned(), ranges: ranges.clone() };
        let CompareResponseV1::Ranges(differing) = self.call_counterpart(other, COMPARE, &request).await? else {
            return Err(unexpected_response());
        };
        for index in differing.into_iter().map(|index| index as usize) {
            let Some(range) = ranges.get(index) else { return Err(unexpected_response()) };
            let before = index.checked_sub(1).and_then(|before| ranges[before].until.clone());
            self.sync_range(session, store, before, range.until.clone()).await?;
        }
        Ok(())
    }

    /// Compares the keys in `(after, until]` one by one.
    async fn sync_range(
        &self,
        session: &mut Session<'_>,
        store: &str,
        mut after: Option<String>,
        until: Option<String>,
    ) -> Result<(), Refusal> {
        let other = session.other;
        loop {
            let key_versions =
                self.with_storage(|storage| storage.key_versions(store, after.as_deref(), until.as_deref()))?;
            let last = key_versions
                .last()
                .filter(|_| key_versions.len() >= EXCHANGE_KEYS_MAX)
                .map(|version| version.key.clone());
            let batch_end = last.or_else(|| until.clone());
            let request = ExchangeRequestV1 {
                store: store.to_owned(),
                after: after.clone(),
                until: batch_end.clone(),
                versions: key_versions,
            };
            let ExchangeResponseV1 { entries, wanted, cursor: reached } =
                self.call_counterpart(other, EXCHANGE, &request).await?;
            let (large, small): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.head.is_large());
            self.merge_from(other, store, small).await?;
            for listed in large {
                if session.failure.is_none() {
                    session.failure = Box::pin(self.pull_large(other, store, listed)).await.err();
                }
            }
            self.push_missing(session, store, &wanted).await?;
            let reached = reached.or(batch_end);
            // Stop at the end of the range, or if the cursor did not advance. `None` means no upper bound in `until`,
            // and no lower bound in `after`.
            if reached == until || reached <= after {
                return Ok(());
            }
            after = reached;
        }
    }

    /// Sends all entries of a store to a peer.
    pub(crate) async fn push_all(&self, peer: NodeId, store: &str) -> Result<(), Refusal> {
        let (mut session, mut after) = (Session { other: Counterpart::Node(peer), failure: None }, None::<String>);
        loop {
            let versions = self.with_storage(|storage| storage.key_versions(store, after.as_deref(), None))?;
            let mut keys: Vec<String> = versions.into_iter().map(|version| version.key).collect();
            self.push_missing(&mut session, store, &keys).await?;
            after = keys.pop();
            if after.is_none() || session.failure.is_some() {
                return session.failure.map_or(Ok(()), Err);
            }
        }
    }

    async fn push_missing(&self, session: &mut Session<'_>, store: &str, mut wanted: &[String]) -> Result<(), Refusal> {
        while !wanted.is_empty() {
            let entries = self.with_storage(|storage| storage.read_entries(store, wanted))?;
            // No entries means that all remaining keys were removed in the meantime.
            let Some(last) = entries.last().map(|entry| entry.key.clone()) else { return Ok(()) };
            let (large, entries): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.head.is_large());
            if !entries.is_empty() {
                let push = PushV1 { store: store.to_owned(), entries };
                self.send(session.other, PUSH, wire::encode(&push), TRANSFER_TIMEOUT).await?;
            }
            for listed in large {
                if session.failure.is_none() {
                    session.failure = Box::pin(self.push_large(session.other, store, listed)).await.err();
                }
            }
            let sent = wanted.iter().position(|key| *key == last).map_or(wanted.len(), |at| at + 1);
            wanted = &wanted[sent..];
        }
        Ok(())
    }

    pub(crate) async fn serve(&self, kind: RpcKind, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        match kind {
            PUSH => {
                self.commit(Write::Replicated(decode_message(body)?)).await?;
                self.env().check_unsealed()?;
                Ok(Vec::new())
            }
            COMPARE => Ok(wire::encode(&self.compare(decode_message(body)?)?)),
            IMPORT_COPY => self.serve_import_copy(decode_message(body)?).await.map(|()| Vec::new()),
            HISTORY_START => Ok(wire::encode(&self.history_start()?)),
            _ => {
                let request: ExchangeRequestV1 = decode_message(body)?;
                Ok(wire::encode(&self.with_storage(|storage| storage.exchange(&request))?))
            }
        }
    }

    fn compare(&self, request: CompareRequestV1) -> Result<CompareResponseV1, Refusal> {
        match request {
            CompareRequestV1::Stores { sums, is_complete } => {
                if is_complete && self.is_outdated() {
                    // Syncing from this replica would resurrect deleted keys everywhere.
                    self.request_sync();
                    return Err(Refusal::new(
                        Code::NotReady,
                        "the key-value data on this node is outdated after a long disconnection and must be resynced \
                         first",
                    ));
                }
                let differing = differing_stores(self.store_checksums()?, sums);
                Ok(CompareResponseV1::Stores { differing, is_complete: self.is_complete() })
            }
            CompareRequestV1::Ranges { store, ranges } => {
                Ok(CompareResponseV1::Ranges(self.with_storage(|storage| storage.differing_ranges(&store, &ranges))?))
            }
        }
    }
}
