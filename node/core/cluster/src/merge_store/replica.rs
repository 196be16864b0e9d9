//! One node's replica of the merge store, and the operations that need no peer.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use fabric::{Code, Disk, NodeId, Refusal, Rpc, run_blocking};
use parking_lot::{Mutex, MutexGuard};
use raft_store::ledger::RaftGroup;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::entry::{KEY_BYTES_MAX, STORE_VALUE_BYTES_MAX, StoreEntry, StoreKey, is_floor};
use super::log::{Log, STORE_FILE};

/// The node and cluster state that a replica depends on.
pub(crate) trait StoreEnv: Send + Sync {
    fn me(&self) -> NodeId;
    fn rpc(&self) -> &dyn Rpc;
    fn is_replica(&self) -> bool;
    fn group(&self) -> RaftGroup;
    /// Fails while this node is about to depart.
    fn check_unsealed(&self) -> Result<(), Refusal> {
        Ok(())
    }
    fn is_alive(&self, node: NodeId) -> bool;
    /// A ledger timestamp that a wrong host clock cannot advance.
    fn confirmed_ms(&self) -> u64;
    /// When to poll next. A node aligns its timers, so that they share one wake-up.
    fn next_poll(&self, interval: Duration) -> Instant {
        Instant::now() + interval
    }
}

/// How far a peer's changes have been pulled.
#[derive(Clone, Copy, Default)]
pub(super) struct Cursor {
    pub peer: NodeId,
    pub incarnation: u64,
    pub sequence: u64,
}

pub(super) struct Shared {
    pub env: Box<dyn StoreEnv>,
    /// Differs at each start, because sequence numbers are not persistent.
    pub incarnation: u64,
    pub is_ready: AtomicBool,
    /// Signals a local write.
    pub written: Notify,
    /// The last sequence number about which peers were notified.
    pub announced: AtomicU64,
    disk: Arc<dyn Disk>,
    /// Opened on first use.
    log: Mutex<Option<Log>>,
    cursors: Mutex<Vec<Cursor>>,
    /// The live peers with which no transfer has failed since the last exchange in both directions.
    in_sync: Mutex<Vec<NodeId>>,
    changed: watch::Sender<u64>,
}

/// This node's handle to the merge store. Clones share it.
#[derive(Clone)]
pub struct MergeStore(pub(super) Arc<Shared>);

pub(super) fn check_sizes(entries: &[StoreEntry]) -> Result<(), Refusal> {
    let fits = |it: &StoreEntry| (1..=KEY_BYTES_MAX).contains(&it.key.len()) && it.value.len() <= STORE_VALUE_BYTES_MAX;
    if entries.iter().all(fits) {
        return Ok(());
    }
    let expected = format!("a key of 1-{KEY_BYTES_MAX} bytes and a value of at most {STORE_VALUE_BYTES_MAX} bytes");
    Err(Refusal::new(Code::Limit, format!("invalid entry for {STORE_FILE}: expected {expected}")))
}

fn storage_error(error: io::Error) -> Refusal {
    tracing::warn!(%error, "failed to access {STORE_FILE}");
    Refusal::new(Code::NotReady, format!("failed to access {STORE_FILE}: {error}"))
        .hint("check the node's disk: smartnode doctor")
}

impl MergeStore {
    pub(crate) fn new(env: Box<dyn StoreEnv>, disk: Arc<dyn Disk>, incarnation: u64) -> Self {
        MergeStore(Arc::new(Shared {
            env,
            incarnation,
            is_ready: AtomicBool::new(false),
            written: Notify::new(),
            announced: AtomicU64::new(0),
            disk,
            log: Mutex::default(),
            cursors: Mutex::default(),
            in_sync: Mutex::default(),
            changed: watch::Sender::default(),
        }))
    }

    pub(super) fn cursors(&self) -> MutexGuard<'_, Vec<Cursor>> {
        self.0.cursors.lock()
    }

    pub(super) fn in_sync(&self) -> MutexGuard<'_, Vec<NodeId>> {
        self.0.in_sync.lock()
    }

    fn lock_log(&self) -> io::Result<MutexGuard<'_, Option<Log>>> {
        let wait = || self.0.log.lock();
        // The holder may be waiting for the disk.
        let mut log = self.0.log.try_lock().unwrap_or_else(|| run_blocking(wait));
        if log.is_none() {
            let disk = &*self.0.disk;
            *log = Some(if disk.exists(STORE_FILE)? { run_blocking(|| Log::open(disk))? } else { Log::default() });
            // If an earlier attempt failed, readers have seen an empty store.
            self.0.changed.send_modify(|count| *count += 1);
        }
        Ok(log)
    }

    pub(super) fn with_log<T>(&self, work: impl FnOnce(&mut Log) -> io::Result<T>) -> Result<T, Refusal> {
        self.lock_log().and_then(|mut log| work(log.get_or_insert_default())).map_err(storage_error)
    }

    /// The sequence number of the last change; 0 if the replica has never had an entry.
    pub(super) fn sequence(&self) -> Result<u64, Refusal> {
        self.with_log(|log| Ok(log.index.sequence))
    }

    /// Drops expired entries. If an entry was lost, arranges a full comparison with each peer.
    pub(super) fn maintain(&self) {
        let now_ms = self.0.env.confirmed_ms();
        let was_damaged = self.with_log(|log| {
            log.index.expire(now_ms);
            Ok(std::mem::take(&mut log.is_damaged))
        });
        if was_damaged == Ok(true) {
            tracing::warn!("skipped damaged entries in {STORE_FILE}; fetching them from the other voters, if any");
            self.cursors().clear();
            self.in_sync().clear();
        }
    }

    pub(super) fn merge(&self, entries: &[StoreEntry]) -> Result<bool, Refusal> {
        check_sizes(entries)?;
        let has_changed =
            self.with_log(|log| match entries.iter().any(|it| log.index.accepts(&it.key, it.rank())) {
                true => run_blocking(|| log.append(&*self.0.disk, entries)),
                false => Ok(false),
            })?;
        if has_changed {
            self.0.changed.send_modify(|count| *count += 1);
        }
        Ok(has_changed)
    }

    /// Merges entries into this replica and syncs them to disk. They replicate in the background. A crash during the
    /// call keeps a prefix of them.
    pub fn put(&self, entries: &[StoreEntry]) -> Result<(), Refusal> {
        if self.merge(entries)? {
            self.0.written.notify_one();
        }
        Ok(())
    }

    pub fn get(&self, key: &str) -> Option<StoreEntry> {
        self.with_log(|log| log.get(key)).ok()?
    }

    /// The version of an entry or a floor.
    pub fn version(&self, key: &str) -> Option<u64> {
        self.with_log(|log| Ok(log.index.slots.get(key).map(|slot| slot.rank.version))).ok()?
    }

    /// The keys under a prefix in order, without floors.
    pub fn list(&self, prefix: &str) -> Vec<StoreKey> {
        let keys = self.with_log(|log| {
            let slots = log.index.range(prefix, "").filter(|(key, _)| !is_floor(key));
            Ok(slots
                .map(|(key, it)| StoreKey { key: key.clone(), version: it.rank.version, bytes: it.bytes })
                .collect())
        });
        keys.unwrap_or_default()
    }

    /// The entries under a prefix in order, without floors.
    pub fn scan(&self, prefix: &str) -> Vec<StoreEntry> {
        self.list(prefix).iter().filter_map(|listed| self.get(&listed.key)).collect()
    }

    /// Changes with each local or replicated write.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.0.changed.subscribe()
    }

    pub fn is_replica(&self) -> bool {
        self.0.env.is_replica()
    }

    /// Whether this node is a replica, and has tried to pull from every live peer since it started or became one.
    pub fn is_ready(&self) -> bool {
        self.0.is_ready.load(Ordering::Relaxed)
    }

    /// All replicas, sorted.
    pub fn replicas(&self) -> Vec<NodeId> {
        let RaftGroup { voters: mut nodes, standbys, .. } = self.0.env.group();
        nodes.extend(standbys);
        nodes.sort();
        nodes
    }

    /// The other replicas that are alive.
    pub fn live_peers(&self) -> Vec<NodeId> {
        let (env, mut nodes) = (&self.0.env, self.replicas());
        nodes.retain(|node| *node != env.me() && env.is_alive(*node));
        nodes
    }
}

/// Fills the store of a data directory from a backup, without a daemon.
pub struct StoreRestore<'a> {
    disk: &'a dyn Disk,
    log: Log,
}

impl<'a> StoreRestore<'a> {
    /// Removes any store that an interrupted restore has left.
    pub fn begin(disk: &'a dyn Disk) -> Result<Self, Refusal> {
        disk.remove(STORE_FILE).map_err(storage_error)?;
        Ok(StoreRestore { disk, log: Log::default() })
    }

    pub fn add(&mut self, entries: &[StoreEntry]) -> Result<(), Refusal> {
        check_sizes(entries)?;
        self.log.append(self.disk, entries).map(drop).map_err(storage_error)
    }
}
