//! One node's replica. It serves requests for all stores and pushes each write to the other replicas immediately.
//!
//! The first request creates the database file. Concurrent writes share a transaction.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use async_trait::async_trait;
use fabric::{Code, Disk, NodeId, Refusal, Rpc, RpcKind, Share, Shares};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::age::SyncPass;
use crate::budget::{Account, Budget, Purpose};
use crate::clock::HybridClock;
use crate::entry::EntryV1;
use crate::import::Holder;
use crate::limits::{
    IMPORTS_MAX, INITIAL_SYNC_TIMEOUT, PUSH_TIMEOUT, PUSHES_MAX, TOMBSTONE_RETENTION, VALUE_BYTES_MAX,
};
use crate::messages::PUSH;
use crate::request::{KvRequestV1, KvResponseV1, ValueV1, unreserved};
use crate::storage::{Change, DB_FILE, Storage, Write, WriteOrigin, WriteResult};

/// The node and cluster state that a replica depends on.
#[async_trait]
pub trait ReplicaEnv: Send + Sync {
    fn node(&self) -> NodeId;
    /// The cluster's time, Unix milliseconds.
    fn now_ms(&self) -> u64;
    /// The time used to purge expired entries. It may lag, but a wrong host clock cannot advance it.
    fn confirmed_ms(&self) -> u64 {
        self.now_ms()
    }
    /// The nodes that serve requests from a replica, possibly including this one.
    fn replica_nodes(&self) -> Vec<NodeId>;
    /// Further nodes that receive all writes. They do not count towards a majority.
    fn standby_nodes(&self) -> Vec<NodeId> {
        Vec::new()
    }
    /// Fails with `Code::NotReady` while this node is about to depart, so that its replica does not count as a copy.
    fn check_unsealed(&self) -> Result<(), Refusal> {
        Ok(())
    }
    fn is_alive(&self, node: NodeId) -> bool;
    /// Whether a store has opted out of a second replica's confirmation.
    fn allows_local_writes(&self, _store: &str) -> bool {
        false
    }
    /// Whether a quorum without any other replica confirms this node as its leader.
    async fn leads_without_peers(&self) -> bool {
        false
    }
    fn has_disk_space(&self) -> bool;
    /// Whether a store still exists. Deleted stores are not synced, and their data is eventually removed.
    fn store_exists(&self, store: &str) -> bool;
    /// The tenant whose share of this node's memory a tenant uses.
    fn root_tenant(&self, tenant: &str) -> String {
        tenant.to_owned()
    }
    /// Sends a message that may exceed a frame to [`Replica::serve_large`] on another node.
    async fn call_large(&self, node: NodeId, kind: RpcKind, message: &[u8]) -> Result<Vec<u8>, Refusal>;
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SyncState {
    /// The replica can serve reads: since startup it has synced with its peers, or found none reachable.
    pub is_ready: bool,
    /// When the replica was last fully synced, in Unix milliseconds; 0 for never.
    pub last_synced_ms: u64,
}

/// A write that waits for the next transaction.
struct QueuedWrite {
    write: Write,
    reply: oneshot::Sender<WriteResult>,
}

struct Shared {
    env: Arc<dyn ReplicaEnv>,
    rpc: Arc<dyn Rpc>,
    disk: Arc<dyn Disk>,
    storage: Mutex<Option<Arc<Storage>>>,
    queue: Mutex<Vec<QueuedWrite>>,
    /// Also serves as the write lock: the task that holds it commits the queued writes.
    clock: tokio::sync::Mutex<HybridClock>,
    push_permits: Arc<Semaphore>,
    sync_state: watch::Sender<SyncState>,
    last_pass: watch::Sender<Option<SyncPass>>,
    sync_signal: Notify,
    /// In the order of [`Purpose::ALL`].
    budgets: [Budget; Purpose::ALL.len()],
    import_slots: Arc<Shares<String>>,
    claimed_stagings: Mutex<BTreeMap<String, Holder>>,
}

/// A node's replica of all stores. Clones share it.
#[derive(Clone)]
pub struct Replica {
    shared: Arc<Shared>,
}

#[derive(Debug, thiserror::Error)]
enum StorageError {
    #[error(transparent)]
    Database(redb::Error),
    #[error("corrupt database page")]
    DamagedPage,
    #[error("a write was lost")]
    WriteLost,
}

/// Runs disk I/O without blocking other tasks on this thread. Converts redb's panics on damaged files into errors.
fn run_blocking<T>(work: impl FnOnce() -> Result<T, redb::Error>) -> Result<T, StorageError> {
    fabric::run_blocking(|| match catch_unwind(AssertUnwindSafe(work)) {
        Ok(done) => done.map_err(StorageError::Database),
        Err(_) => Err(StorageError::DamagedPage),
    })
}

fn storage_error(cause: &StorageError) -> Refusal {
    Refusal::new(Code::NotReady, format!("failed to access {DB_FILE} on this node: {cause}")).hint(
        "if the file is corrupt, stop the node, delete the file and start the node to resync from the other voters",
    )
}

impl Replica {
    /// Creates a replica stored on `disk`. [`Replica::run`] keeps it in sync with its peers.
    pub fn new(env: Arc<dyn ReplicaEnv>, rpc: Arc<dyn Rpc>, disk: Arc<dyn Disk>) -> Self {
        let shared = Shared {
            env,
            rpc,
            disk,
            storage: Mutex::default(),
            queue: Mutex::default(),
            clock: tokio::sync::Mutex::default(),
            push_permits: Arc::new(Semaphore::new(PUSHES_MAX)),
            sync_state: watch::Sender::default(),
            last_pass: watch::Sender::default(),
            sync_signal: Notify::new(),
            budgets: Purpose::ALL.map(Budget::new),
            import_slots: Shares::new(IMPORTS_MAX, IMPORTS_MAX),
            claimed_stagings: Mutex::default(),
        };
        Replica { shared: Arc::new(shared) }
    }

    pub(crate) fn env(&self) -> &dyn ReplicaEnv {
        &*self.shared.env
    }

    pub(crate) fn rpc(&self) -> &dyn Rpc {
        &*self.shared.rpc
    }

    /// `owner` is a tenant's name, or the id of one of its stores.
    fn root_tenant(&self, owner: &str) -> String {
        self.env().root_tenant(owner.split(['.', '/']).next().unwrap_or_default())
    }

    /// A tenant's share of this node's memory for large values. `owner` is its name, or the id of one of its stores.
    pub fn account(&self, purpose: Purpose, owner: &str) -> Account {
        self.shared.budgets[purpose as usize].account(self.root_tenant(owner))
    }

    pub(crate) fn import_slot(&self, store: &str) -> Option<Share<String>> {
        self.shared.import_slots.try_acquire(&self.root_tenant(store))
    }

    /// The staging stores that are being filled or settled.
    pub(crate) fn claimed_stagings(&self) -> &Mutex<BTreeMap<String, Holder>> {
        &self.shared.claimed_stagings
    }

    pub(crate) fn check_disk_space(&self) -> Result<(), Refusal> {
        match self.env().has_disk_space() {
            true => Ok(()),
            false => Err(Refusal::new(Code::Limit, "this node's disk is full").hint("free up disk space on the node")),
        }
    }

    /// Whether the database opens. Creates it if necessary.
    pub fn is_usable(&self) -> bool {
        self.open_storage().is_ok()
    }

    /// The other live nodes with a replica.
    pub fn live_peers(&self) -> Vec<NodeId> {
        let me = self.env().node();
        let holders = self.env().replica_nodes().into_iter().chain(self.env().standby_nodes());
        holders.filter(|node| *node != me && self.env().is_alive(*node)).collect()
    }

    /// Whether the database file exists. The first request creates it. Also true if the check fails, so that a backup or
    /// handover opens the file and reports the error.
    pub fn is_created(&self) -> bool {
        self.shared.storage.lock().is_some() || self.shared.disk.exists(DB_FILE).unwrap_or(true)
    }

    /// Each store with the bytes that count towards its limit. Does not create the database.
    pub fn store_sizes(&self) -> Result<Vec<(String, u64)>, Refusal> {
        if self.is_created() { self.with_storage(Storage::store_sizes) } else { Ok(Vec::new()) }
    }

    /// Starts a sync soon. Creates the database if necessary.
    pub fn start_sync(&self) -> Result<(), Refusal> {
        self.open_storage().map(|_| self.request_sync())
    }

    pub(crate) fn request_sync(&self) {
        self.shared.sync_signal.notify_one();
    }

    pub(crate) async fn wait_for_sync_request(&self) {
        self.shared.sync_signal.notified().await;
    }

    fn open_storage(&self) -> Result<Arc<Storage>, Refusal> {
        let mut open = self.shared.storage.lock();
        if let Some(storage) = &*open {
            return Ok(storage.clone());
        }
        let opened = run_blocking(|| {
            let storage = Storage::open(&*self.shared.disk)?;
            let complete_ms = storage.last_synced_ms()?;
            Ok((Arc::new(storage), complete_ms))
        });
        let (storage, complete_ms) = opened.map_err(|cause| storage_error(&cause))?;
        // Leave `is_ready` unchanged: writes made while this node was down may still be missing.
        self.set_sync_state(SyncState { is_ready: self.sync_state().is_ready, last_synced_ms: complete_ms });
        *open = Some(storage.clone());
        self.request_sync();
        Ok(storage)
    }

    /// Runs `work` on the database. After a failure, the next call reopens the file.
    pub(crate) fn with_storage<T>(&self, work: impl FnOnce(&Storage) -> Result<T, redb::Error>) -> Result<T, Refusal> {
        let storage = self.open_storage()?;
        run_blocking(|| work(&storage)).map_err(|cause| {
            tracing::warn!(%cause, "failed to access {DB_FILE}");
            *self.shared.storage.lock() = None;
            storage_error(&cause)
        })
    }

    pub(crate) fn sync_state(&self) -> SyncState {
        *self.shared.sync_state.borrow()
    }

    pub(crate) fn last_pass(&self) -> &watch::Sender<Option<SyncPass>> {
        &self.shared.last_pass
    }

    pub(crate) fn set_sync_state(&self, state: SyncState) {
        self.shared.sync_state.send_replace(state);
    }

    /// Whether the last full sync is older than the tombstone retention. Peers may then have purged the tombstones of
    /// deletions that this replica missed.
    pub(crate) fn is_outdated(&self) -> bool {
        let last_ms = self.sync_state().last_synced_ms;
        last_ms != 0 && self.env().now_ms().saturating_sub(last_ms) >= TOMBSTONE_RETENTION.as_millis() as u64
    }

    /// Whether this replica has all entries: a key that is missing here does not exist.
    pub(crate) fn is_complete(&self) -> bool {
        self.sync_state().is_ready && !self.is_outdated()
    }

    /// Waits briefly for the initial sync. Until then, existing keys could be reported as missing.
    pub(crate) async fn wait_until_synced(&self) -> Result<(), Refusal> {
        self.open_storage()?;
        if self.sync_state().is_ready {
            return Ok(());
        }
        self.request_sync();
        let mut state = self.shared.sync_state.subscribe();
        let is_ready = timeout(INITIAL_SYNC_TIMEOUT, state.wait_for(|state| state.is_ready)).await;
        match is_ready.is_ok_and(|result| result.is_ok()) {
            true => Ok(()),
            false => Err(Refusal::new(Code::NotReady, "this node is still syncing the key-value stores")
                .hint("try again in a moment")),
        }
    }

    /// Handles a request. When a write returns, it is durable on this node and on a peer, unless one copy suffices
    /// (see `confirmation`).
    ///
    /// # Errors
    /// Fails if the request is invalid. `Code::NotReady` means that it should be retried on another replica.
    pub async fn handle(&self, store: &str, request: KvRequestV1) -> Result<KvResponseV1, Refusal> {
        self.handle_up_to(store, request, VALUE_BYTES_MAX).await
    }

    /// Like [`Replica::handle`], but refuses to read a value that exceeds `bytes_max`: see
    /// [`bytes_to_reserve`](crate::request::bytes_to_reserve).
    pub async fn handle_up_to(
        &self,
        store: &str,
        request: KvRequestV1,
        bytes_max: usize,
    ) -> Result<KvResponseV1, Refusal> {
        let now_ms = self.env().now_ms();
        request.check(now_ms)?;
        let store = store.to_owned();
        let change = match request {
            KvRequestV1::Get { key } => {
                self.wait_until_synced().await?;
                return match self.with_storage(|storage| storage.get(&store, &key, now_ms, bytes_max))? {
                    Some(EntryV1 { head, value: Some(bytes), .. }) => {
                        Ok(KvResponseV1::Value(Some(ValueV1 { bytes, metadata: head.metadata })))
                    }
                    Some(entry) if entry.head.is_large() => Err(unreserved(entry.head.length.unwrap_or(0))),
                    _ => Ok(KvResponseV1::Value(None)),
                };
            }
            KvRequestV1::List { prefix, after, limit } => {
                self.wait_until_synced().await?;
                let list = |storage: &Storage| storage.list(&store, &prefix, after.as_deref(), limit, now_ms);
                return self.with_storage(list).map(KvResponseV1::Page);
            }
            KvRequestV1::Put { key, value, metadata, expiry } => {
                self.check_disk_space()?;
                let expires_ms = expiry.map(|expiry| expiry.to_unix_ms(now_ms));
                Change { store, key, value: Some(value), metadata, expires_ms }
            }
            KvRequestV1::Delete { key } => Change { store, key, value: None, metadata: None, expires_ms: None },
        };
        let store = change.store.clone();
        self.check_confirmable(&store).await?;
        if let Some(entry) = self.commit(Write::Local(change)).await? {
            self.replicate(&store, entry).await?;
        }
        Ok(KvResponseV1::Done)
    }

    /// Commits the write in one transaction with all other queued writes.
    pub(crate) async fn commit(&self, write: Write) -> WriteResult {
        let (reply, written) = oneshot::channel();
        self.shared.queue.lock().push(QueuedWrite { write, reply });
        let mut clock = self.shared.clock.lock().await;
        let mut waiting = std::mem::take(&mut *self.shared.queue.lock());
        // Drop writes whose caller has given up. The client may since have written the key through another node, and
        // committing now would overwrite that newer value.
        waiting.retain(|one| !one.reply.is_closed());
        // An empty queue means that the previous writer has already committed this write.
        if !waiting.is_empty() {
            self.write_batch(waiting, &mut clock);
        }
        drop(clock);
        written.await.unwrap_or_else(|_| Err(storage_error(&StorageError::WriteLost)))
    }

    fn origin(&self) -> WriteOrigin {
        let mut first = [0; 8];
        first.copy_from_slice(&self.env().node().0[..8]);
        let (now_ms, confirmed_ms) = (self.env().now_ms(), self.env().confirmed_ms());
        WriteOrigin { node: u64::from_be_bytes(first), now_ms, confirmed_ms }
    }

    /// Runs a transaction of a long task, after the writes that are already waiting.
    pub(crate) async fn with_write_lock<T>(
        &self,
        work: impl FnOnce(&Storage, WriteOrigin, &mut HybridClock) -> Result<T, redb::Error>,
    ) -> Result<T, Refusal> {
        let mut clock = self.shared.clock.lock().await;
        let origin = self.origin();
        self.with_storage(|storage| work(storage, origin, &mut clock))
    }

    fn write_batch(&self, waiting: Vec<QueuedWrite>, clock: &mut HybridClock) {
        let (writes, reply_to): (Vec<Write>, Vec<_>) = waiting.into_iter().map(|one| (one.write, one.reply)).unzip();
        let origin = self.origin();
        let written = match self.with_storage(|storage| storage.write(writes, origin, clock)) {
            Ok(written) => written,
            Err(refusal) => reply_to.iter().map(|_| Err(refusal.clone())).collect(),
        };
        for (reply_to, written) in reply_to.into_iter().zip(written) {
            // The client may be gone.
            let _ = reply_to.send(written);
        }
    }

    /// Pushes a write to the peers and waits until one has persisted it. Peers that miss it get it in the next sync.
    /// Returns whether one has.
    pub(crate) async fn replicate_small(&self, others: Vec<NodeId>, frame: &[u8]) -> bool {
        let (ack_tx, mut ack_rx) = mpsc::channel(others.len().max(1));
        for other in others {
            // The semaphore is never closed.
            let Ok(permit) = self.shared.push_permits.clone().acquire_owned().await else { return false };
            let (rpc, frame, ack_tx) = (self.shared.rpc.clone(), frame.to_vec(), ack_tx.clone());
            tokio::spawn(async move {
                let pushed = rpc.call(other, PUSH, frame, PUSH_TIMEOUT).await;
                drop(permit);
                let _ = ack_tx.send(pushed.is_ok()).await;
            });
        }
        drop(ack_tx);
        while let Some(is_stored) = ack_rx.recv().await {
            if is_stored {
                return true;
            }
        }
        false
    }
}
