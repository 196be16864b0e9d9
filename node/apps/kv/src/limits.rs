//! Limits and timeouts for key-value stores.

use std::time::Duration;

/// Maximum key size.
pub const KEY_BYTES_MAX: usize = 512;
/// Maximum size of a key's JSON metadata.
pub const METADATA_BYTES_MAX: usize = 1024;
/// Maximum value size.
pub const VALUE_BYTES_MAX: usize = 25 << 20;
/// Maximum size of a value in an ordinary message, which shares its connection with Raft and membership traffic. Values
/// above this size are *large*.
pub const SMALL_VALUE_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a message with one large value.
pub const LARGE_MESSAGE_BYTES_MAX: usize = VALUE_BYTES_MAX + (64 << 10);
/// Maximum store size: keys, metadata and values, plus [`KEY_OVERHEAD_BYTES`] per key. Half of the tenant's limit, since
/// an import, a restore or a drill needs space for a second copy.
pub const STORE_BYTES_MAX: u64 = TENANT_BYTES_MAX / 2;
/// Maximum total size of a tenant's stores.
pub const TENANT_BYTES_MAX: u64 = 4 << 30;
/// Maximum stores per tenant.
pub const TENANT_STORES_MAX: u64 = 1_000;
/// Fixed overhead charged for each key.
pub const KEY_OVERHEAD_BYTES: u64 = 128;
/// Maximum stores per cluster.
pub const STORES_MAX: u64 = 10_000;
/// Maximum keys per list page.
pub const LIST_MAX: u32 = 1_000;
/// Maximum keys scanned per list page, including deleted and expired ones.
pub const LIST_SCAN_MAX: usize = 10_000;
/// The shortest time to live of a value.
pub const TTL_MIN: Duration = Duration::from_secs(60);
/// How long tombstones are kept. A replica that was disconnected for longer is rebuilt from the others.
pub const TOMBSTONE_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// Interval between replica syncs.
pub const SYNC_INTERVAL: Duration = Duration::from_secs(30);
/// A read that reports its age first requests a sync if the last one started longer ago than this.
pub const REFRESH_AFTER: Duration = Duration::from_secs(5);
/// How long the read waits for that sync.
pub const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum pause after a sync, even if another was requested meanwhile.
pub const SYNC_COOLDOWN: Duration = Duration::from_millis(100);
/// How often a replica records on disk that it is fully synced.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(3600);
/// How long a read waits for a replica's initial sync.
pub const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for replicating a write to another node.
pub const PUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a write is pushed again while no other replica confirms it.
pub const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The pause between those pushes.
pub const CONFIRMATION_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Timeout for a message of a sync that carries entries. Allows for the largest one on a slow link.
pub const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for sending a large value to or from a client or another node.
pub const LARGE_TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for an API request with a large value, which may wait for memory and then be sent twice.
pub const LARGE_REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum concurrent imports per node. A tenant may use half of those that other tenants leave free.
pub const IMPORTS_MAX: usize = 4;
/// How long a replica keeps its copy of an import after the last message about it.
pub const IMPORT_HOLD: Duration = Duration::from_secs(60);
/// How many nodes receive the stores when the last replica departs.
pub const SUCCESSORS_MAX: usize = 3;
/// Maximum concurrent replication pushes.
pub const PUSHES_MAX: usize = 64;
/// Maximum keys compared individually per request.
pub const EXCHANGE_KEYS_MAX: usize = 1_000;
/// Maximum key ranges per request.
pub const RANGES_MAX: u64 = 2_000;
/// Target size of the entries in one message. The last entry may take the total above this size; the message still fits
/// in a transport frame.
pub const MESSAGE_TARGET_BYTES: u64 = 2 << 20;
/// Maximum entries removed per transaction.
pub const REMOVALS_PER_TXN_MAX: usize = 1_000;
/// Database page cache size.
pub const CACHE_BYTES: usize = 16 << 20;

/// Maximum connections from one machine to its store. Idle ones are closed when others are waiting.
pub const CONNECTIONS_MAX: usize = 64;
/// Timeout for reading request headers, and for idle connections.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Retry delay after `accept` fails.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
