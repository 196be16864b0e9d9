//! Runtime limits and timeouts.

use std::time::Duration;

/// Maximum size of one log file. Two files are kept per machine.
pub const LOG_FILE_BYTES_MAX: u64 = 4 << 20;
/// Maximum length of a log line. A longer line is split into parts that are marked as continued.
pub const LOG_LINE_BYTES_MAX: usize = 64 * 1024;
/// Buffer size for reading a machine's output.
pub const OUTPUT_BUFFER_BYTES: usize = 16 * 1024;
/// Output captured from a machine per second. Above this rate, its writes block.
pub const LOG_BYTES_PER_SECOND_MAX: u64 = 8 << 20;
/// Output captured from a restricted machine per second.
pub const LOG_BYTES_PER_SECOND_RESTRICTED: u64 = 1 << 20;
/// Buffer size for reading a log file.
pub const LOG_READ_BYTES: u64 = 256 * 1024;
/// Maximum number of lines queued for a slow log reader.
pub const LOG_LINES_QUEUED_MAX: usize = 256;
/// Log chunks, of [`LOG_READ_BYTES`] each, queued for a slow reader.
pub const LOG_CHUNKS_QUEUED_MAX: usize = 2;
/// Poll interval when following a log.
pub const LOG_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for the log writer to flush the output of a run.
pub const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of consoles attached to one machine.
pub const CONSOLES_MAX: usize = 16;
/// Grace period for a process after its terminal hangs up.
pub const HANG_UP_GRACE: Duration = Duration::from_secs(5);

/// Maximum line length in the supervisor's control protocol.
pub const CONTROL_LINE_BYTES_MAX: usize = 1024;
/// Maximum concurrent connections to a supervisor.
pub const CONTROL_CONNECTIONS_MAX: usize = 256;
/// Maximum length of a stored status reason.
pub const REASON_BYTES_MAX: usize = 300;

/// Initial restart delay. Doubles with each restart.
pub const BACKOFF_FIRST: Duration = Duration::from_millis(100);
/// Maximum restart delay.
pub const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Uptime after which the restart delay is reset.
pub const BACKOFF_RESET: Duration = Duration::from_secs(60);
/// Uptime after which a machine without health checks is ready.
pub const READY_UPTIME: Duration = Duration::from_millis(500);
/// Number of past runs kept in a machine's history.
pub const PAST_RUNS_MAX: usize = 5;
/// Number of trailing output lines kept for each past run.
pub const LAST_LINES_MAX: usize = 5;
/// Maximum health check interval until the first check passes.
pub const HEALTH_START_INTERVAL: Duration = Duration::from_secs(1);
/// Startup grace period: an unhealthy process that has not yet passed a check is not restarted for this long.
pub const HEALTH_START_GRACE: Duration = Duration::from_secs(300);
/// Bytes of a health check's output that are kept.
pub const HEALTH_TEXT_BYTES_MAX: usize = 200;
/// Maximum number of a machine's addresses to try when connecting to a published port.
pub const ADDRESSES_TRIED_MAX: usize = 8;

/// Timeout for a supervisor to report whether the process started.
pub const START_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a request to a supervisor.
pub const CONTROL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of existing machines that a starting daemon adopts concurrently.
pub const ADOPTIONS_MAX: usize = 32;
/// Timeout for the kernel to confirm a freeze.
pub const FREEZE_TIMEOUT: Duration = Duration::from_secs(3);
/// Poll interval while a freeze is in progress.
pub const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum stop grace period.
pub const GRACE_MAX: Duration = Duration::from_secs(600);
/// Timeout for connecting to a machine's port.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for connecting to a machine from the client's address. It can be short because the packets never leave the
/// host.
pub const CLIENT_IP_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// After connecting from a client's address has failed on a port, client addresses are not preserved on that port for
/// this long.
pub const CLIENT_FALLBACK_TTL: Duration = Duration::from_secs(30);
/// Age after which new clients trigger a reload of a machine's UDP reply rules, since processes with `NET_ADMIN` may
/// have removed them.
pub const REPLY_RULES_TTL: Duration = Duration::from_secs(60);
/// Timeout for loading the UDP reply rules. If it expires, client addresses are not preserved. It is shorter than the
/// time that a client waits to be connected to a machine.
pub const REPLY_RULES_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for killed processes to exit.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of entries counted when measuring a writable layer. A larger layer is treated as infinitely large.
pub const LAYER_ENTRIES_MAX: usize = 4_000_000;

/// Maximum number of directories removed per garbage collection pass.
pub const SWEEP_MAX: usize = 16;

/// First host UID assigned to machines. It is above the ranges used by login users, systemd and other container
/// runtimes.
pub const UID_BASE_FIRST: u32 = 0x1000_0000;
/// Size of each machine's UID range.
pub const UIDS_PER_MACHINE: u32 = 0x1_0000;
/// Number of UID ranges available to machines. The last one ends below 2^31, because some software treats larger UIDs
/// as negative.
pub const UID_RANGES: u32 = 0x6000;

/// `oom_score_adj` of machines, so that the OOM killer picks them before the daemon. The daemon lowers it according to
/// a machine's memory guarantee.
pub const OOM_SCORE_ADJ: i32 = 700;
/// Maximum number of open files of a machine, if the host allows that many.
pub const OPEN_FILES_MAX: u64 = 65_536;
/// Default size of `/dev/shm`.
pub const SHM_BYTES: u64 = 64 << 20;
/// Maximum bytes read from a machine's `passwd(5)`, `group(5)` or `hosts(5)` file.
pub const ETC_FILE_BYTES_MAX: u64 = 1 << 20;

/// Maximum total length of the directory paths queued while walking a disk layer.
pub const QUEUED_PATH_BYTES_MAX: usize = 64 << 20;
