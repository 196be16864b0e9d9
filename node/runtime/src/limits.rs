//! Bounds of the runtime.

use std::time::Duration;

/// Bytes of one file of a machine's log; two are kept.
pub const LOG_FILE_BYTES_MAX: u64 = 4 << 20;
/// Bytes of one captured line; a longer one is cut into several, which are marked.
pub const LOG_LINE_BYTES_MAX: usize = 64 * 1024;
/// Bytes of output that are read at once.
pub const OUTPUT_BYTES: usize = 16 * 1024;
/// Bytes of output taken from a machine per second; beyond, its own writes wait.
pub const LOG_BYTES_PER_SECOND_MAX: u64 = 8 << 20;
/// The same of a guarded machine.
pub const LOG_BYTES_PER_SECOND_RESTRICTED: u64 = 1 << 20;
/// Bytes of a log that are read at once.
pub const LOG_READ_BYTES: u64 = 256 * 1024;
/// Lines waiting for a slow reader of a log.
pub const LOG_LINES_QUEUED_MAX: usize = 256;
/// Parts of a log, of [`LOG_READ_BYTES`] each, waiting for a slow reader.
pub const LOG_PARTS_QUEUED_MAX: usize = 2;
/// A reader that follows a log looks for new lines this often.
pub const LOG_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time in which the log writer has written all output of a run, unless its disk is stuck.
pub const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Consoles of one machine.
pub const CONSOLES_MAX: usize = 16;
/// Grace period of a program whose terminal was hung up.
pub const HANG_UP_GRACE: Duration = Duration::from_secs(5);

/// Bytes of one line of the supervisor's protocol.
pub const CONTROL_LINE_BYTES_MAX: usize = 1024;
/// Connections that a supervisor serves at once.
pub const CONTROL_CONNECTIONS_MAX: usize = 256;
/// Bytes of a reason that is kept and shown.
pub const REASON_BYTES_MAX: usize = 300;

/// First wait before a machine that ended is started again; it doubles.
pub const BACKOFF_FIRST: Duration = Duration::from_millis(100);
/// Longest wait before a machine that ended is started again.
pub const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// A machine that ran this long starts again with the first wait.
pub const BACKOFF_RESET: Duration = Duration::from_secs(60);
/// A machine without health checks is ready once its program has run for this long.
pub const READY_UPTIME: Duration = Duration::from_millis(500);
/// Past runs that are remembered.
pub const PAST_RUNS_MAX: usize = 5;
/// Last lines of output that are remembered of each past run.
pub const LAST_LINES_MAX: usize = 5;
/// Maximum pause between the health checks of a machine that has passed none.
pub const HEALTH_START_INTERVAL: Duration = Duration::from_secs(1);
/// An unhealthy program that has passed no check since its start is not restarted for this long: it may still be starting.
pub const HEALTH_START_GRACE: Duration = Duration::from_secs(300);
/// Bytes of a health check's output that are kept.
pub const HEALTH_TEXT_BYTES_MAX: usize = 200;
/// Addresses of a machine at which a published port is tried.
pub const ADDRESSES_TRIED_MAX: usize = 8;

/// Time in which a supervisor reports whether the program runs.
pub const START_TIMEOUT: Duration = Duration::from_secs(15);
/// A supervisor answers a request within this time.
pub const CONTROL_TIMEOUT: Duration = Duration::from_secs(5);
/// Machines of an earlier daemon that are adopted at the same time.
pub const ADOPTIONS_MAX: usize = 32;
/// The kernel confirms a freeze within this time, or the request fails.
pub const FREEZE_TIMEOUT: Duration = Duration::from_secs(3);
/// The freezer is looked at this often while it works.
pub const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Longest grace of a stop.
pub const GRACE_MAX: Duration = Duration::from_secs(600);
/// A machine's port answers a connection within this time.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a connection by the address of a client: neither it nor its answer leaves the host.
pub const CLIENT_TIMEOUT: Duration = Duration::from_millis(500);
/// A port where that has failed is reached without the client's address for this long.
pub const CLIENT_FALLBACK_TTL: Duration = Duration::from_secs(30);
/// The rules for answers to datagrams are loaded into a machine again after this, if it has new clients: programs with
/// `NET_ADMIN` may have removed them.
pub const REPLY_RULES_TTL: Duration = Duration::from_secs(60);
/// They are loaded within this time, or clients are not shown: less than a client waits for a machine.
pub const REPLY_RULES_TIMEOUT: Duration = Duration::from_secs(2);
/// Killed processes are gone within this time.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Files and directories of a writable layer that are counted when it is measured; one with more counts as endless.
pub const LAYER_ENTRIES_MAX: usize = 4_000_000;

/// Directories that one sweep removes.
pub const SWEEP_MAX: usize = 16;

/// First user id on the host that a machine may get: above those that people, systemd and containers use.
pub const UID_BASE_FIRST: u32 = 0x1000_0000;
/// User ids of one machine.
pub const UIDS_PER_MACHINE: u32 = 0x1_0000;
/// Ranges of user ids to draw from; the last one ends below 2^31, beyond which some programs see negative numbers.
pub const UID_RANGES: u32 = 0x6000;

/// `oom_score_adj` of machines: the kernel kills them before the fabric when the host is out of memory.
/// The daemon lowers it by what a machine is guaranteed.
pub const OOM_SCORE_ADJ: i32 = 700;
/// Maximum number of open files of a machine, if the host allows that many.
pub const OPEN_FILES_MAX: u64 = 65_536;
/// Bytes of `/dev/shm`, unless the machine asks for others.
pub const SHM_BYTES: u64 = 64 << 20;
/// Bytes that are read of a machine's own `passwd(5)`, `group(5)` or `hosts(5)`.
pub const TEXT_BYTES_MAX: u64 = 1 << 20;
