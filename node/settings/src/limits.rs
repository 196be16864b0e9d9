//! Bounds of the node itself. Those of its parts are in their packages.

use std::time::Duration;

/// Machines that move at a time when the cluster balances its nodes itself.
pub const BALANCE_MOVES_MAX: usize = 4;
/// How often the free space on the host's disk is checked.
pub const DISK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before machines are measured again, if none of them uses much of a full disk: measuring reads all directories
/// of their writable layers.
pub const DISK_MEASURE_DELAY: Duration = Duration::from_secs(30);
/// How often a silent program has an empty frame of output sent, so that the node notices when the client is gone.
pub const EXEC_HEARTBEAT: Duration = Duration::from_secs(5);
/// Proxies, or subnets of them, that a front door may trust.
pub const PROXIES_MAX: usize = 64;
/// Connections that one `machine forward` carries at once.
pub const FORWARDS_MAX: usize = 256;
/// The metric by which a service scales is read from each of its machines at most this often: caretakers ask every five seconds.
pub const METRICS_INTERVAL: Duration = Duration::from_secs(4);
/// Time-out for such a read; less than [`METRICS_EVERY`], so that a machine has one at a time.
pub const METRICS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a value that was read is used if the next reads fail.
pub const METRICS_TTL: Duration = Duration::from_secs(16);
/// Bytes of a machine's whole answer to such a read.
pub const METRICS_BYTES_MAX: usize = 1 << 20;
/// Bytes of a line in that answer.
pub const METRICS_LINE_BYTES_MAX: usize = 64 << 10;
