//! Bounds of key-value stores.

use std::time::Duration;

/// Bytes of a key.
pub const KEY_BYTES_MAX: usize = 512;
/// Bytes of a key's metadata, as JSON.
pub const METADATA_BYTES_MAX: usize = 1024;
/// Bytes of a value, as many as a chunk of a snapshot has: values share connections with Raft and membership.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// Bytes of a store: keys, metadata and values, with [`KEY_OVERHEAD_BYTES`] for each key.
pub const STORE_BYTES_MAX: u64 = 1 << 30;
/// Bytes of all stores of one tenant, and how many it may have.
pub const TENANT_BYTES_MAX: u64 = 4 << 30;
/// See [`TENANT_BYTES_MAX`].
pub const TENANT_STORES_MAX: u64 = 1_000;
/// Bytes that count for each key beside itself, its metadata and its value.
pub const KEY_OVERHEAD_BYTES: u64 = 128;
/// Stores of one cluster.
pub const STORES_MAX: u64 = 10_000;
/// Keys of one page of a list.
pub const LIST_MAX: u32 = 1_000;
/// Keys that are read for one page of a list, with deleted and expired ones.
pub const LIST_SCAN_MAX: usize = 10_000;
/// The shortest time to live of a value.
pub const TTL_MIN: Duration = Duration::from_secs(60);
/// How long a deletion is remembered. A replica that was cut off for longer is filled anew from the others.
pub const TOMBSTONE_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// Time between two comparisons of replicas.
pub const SYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Pause after a comparison, even if another one was requested meanwhile.
pub const SYNC_COOLDOWN: Duration = Duration::from_millis(100);
/// How often a replica records on disk that it is complete.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(3600);
/// How long a read waits for a replica that is being filled.
pub const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Time-out for the copy of a write to another node.
pub const PUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Copies of writes in flight at one time.
pub const PUSHES_MAX: usize = 64;
/// Keys that one request compares one by one.
pub const EXCHANGE_KEYS_MAX: usize = 1_000;
/// Ranges of keys in one request.
pub const RANGES_MAX: u64 = 2_000;
/// Bytes of entries in one message. The last value may exceed them: with it the message still fits a frame.
pub const ENTRIES_BYTES: u64 = 2 << 20;
/// Entries that one transaction removes.
pub const REMOVED_MAX: usize = 1_000;
/// Memory for pages of the database.
pub const CACHE_BYTES: usize = 16 << 20;

/// Connections of one machine to its store. Idle ones are closed when further ones wait.
pub const CONNECTIONS_MAX: usize = 64;
/// Time-out for the head of a request, and for idle connections.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause after a connection could not be accepted.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
