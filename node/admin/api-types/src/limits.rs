//! Limits of the admin port and its client.

use std::time::Duration;

/// Maximum request body size.
pub const API_BODY_BYTES_MAX: usize = 256 * 1024;
/// Maximum body size of an upload: a project, an app or a list of chunks.
pub const API_BULK_BYTES_MAX: usize = 20 << 20;
/// Body limit of endpoints that need no token.
pub const API_UNAUTHENTICATED_BODY_BYTES_MAX: usize = 16 * 1024;
/// Login requests per second per address. [`API_BURST_WINDOW`] worth of requests may arrive at once.
pub const API_LOGINS_PER_SECOND: u64 = 20;
/// Health probes per second per address. Requests for web console files are counted separately, with the same limit.
pub const API_UNAUTHENTICATED_READS_PER_SECOND: u64 = 500;
/// Maximum throttling delay for unauthenticated requests. Requests that would wait longer are refused.
pub const API_UNAUTHENTICATED_DELAY_MAX: Duration = Duration::from_secs(1);
/// Fixed part of the memory limit for a parsed JSON body. The limit is this value plus four times the body size.
pub const API_JSON_ALLOWANCE_BYTES: usize = 2 << 20;
/// Fixed part of the memory limit for a parsed upload body. The limit is this value plus four times the body size.
pub const API_BULK_JSON_ALLOWANCE_BYTES: usize = 16 << 20;
/// Timeout for receiving an upload body.
pub const API_BULK_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum concurrent uploads in a node's memory. One caller may use half of the free slots; further uploads wait.
pub const API_BULK_REQUESTS_MAX: usize = 16;
/// Maximum size of an uploaded chunk.
pub const UPLOAD_CHUNK_BYTES_MAX: usize = 2 << 20;
/// Default timeout for each wait in a project or app operation.
pub const DEPLOY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum deployment timeout that a request may set.
pub const DEPLOY_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of machines in one merged log stream.
pub const MERGED_LOG_MACHINES_MAX: usize = 64;
/// Maximum size of the request headers.
pub const API_HEAD_BYTES_MAX: usize = 32 * 1024;
/// Timeout for receiving the request headers, and for idle connections.
pub const API_HEAD_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for receiving a request body.
pub const API_BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a non-streaming request.
pub const API_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for packing an image, which reads and writes all of its bytes.
pub const API_PACK_TIMEOUT: Duration = Duration::from_secs(1800);
/// Timeout for importing an archive. It is long because the client may upload slowly, and an import may have to wait
/// for earlier ones.
pub const API_IMPORT_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// Maximum duration of one long poll. The client then retries.
pub const API_WAIT_MAX: Duration = Duration::from_secs(25);
/// Interval at which a long poll rechecks its condition. Needed because this node is not notified of status changes on
/// other nodes.
pub const API_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum root connections on the Unix socket.
pub const API_ROOT_CONNECTIONS_MAX: usize = 1_024;
/// Maximum non-root connections on the Unix socket.
pub const API_USER_CONNECTIONS_MAX: usize = 128;
/// Maximum connections on the TCP port. An open console page uses two.
pub const API_TCP_CONNECTIONS_MAX: usize = 4_096;
/// Maximum concurrent TLS handshakes on the TCP port.
pub const API_HANDSHAKES_MAX: usize = 256;
/// Timeout for a TLS handshake.
pub const API_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum open event, log, exec and forward streams.
pub const API_STREAMS_MAX: usize = 512;
/// Maximum streams of all API tokens combined. One token may use half of the free slots.
pub const API_ALL_TOKENS_STREAMS_MAX: usize = 256;
/// Maximum browser event streams (one per open page). They do not count towards the other stream limits. One tenant or
/// token may use half of the free slots.
pub const API_SESSION_STREAMS_MAX: usize = 2_048;
/// Maximum browser sessions and session codes per node.
pub const SESSIONS_MAX: usize = 4_096;
/// Lifetime of a browser session.
pub const SESSION_TTL: Duration = Duration::from_secs(12 * 3600);
/// Time within which a one-time code must be exchanged for a browser session.
pub const SESSION_CODE_TTL: Duration = Duration::from_secs(300);
/// Interval at which the token of an open stream is revalidated.
pub const API_TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum concurrent requests of all API tokens combined.
pub const API_ALL_TOKENS_REQUESTS_MAX: usize = 1_024;
/// Maximum concurrent requests per token.
pub const API_REQUESTS_PER_TOKEN_MAX: usize = 128;
/// Maximum concurrent requests of all tenants' tokens. One tenant may use half of the free slots. The remaining slots
/// are reserved for operators.
pub const API_ALL_TENANTS_REQUESTS_MAX: usize = 768;
/// Burst window of the rate limit: a tenant may send `rate * window` requests at once. Further requests are delayed by
/// at most one window.
pub const API_BURST_WINDOW: Duration = Duration::from_secs(5);
/// Failed authentications allowed per address within [`API_AUTH_FAILURE_WINDOW`] before it is throttled.
pub const API_AUTH_FAILURES_MAX: u32 = 10;
/// Time after which the failed authentication count of an address resets.
pub const API_AUTH_FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of addresses tracked for failed authentications.
pub const API_AUTH_FAILURE_ADDRESSES_MAX: usize = 10_000;
/// Maximum environment size of one `exec`. The environment and arguments must fit in the message that opens a stream
/// between nodes.
pub const EXEC_ENV_BYTES_MAX: usize = 16 * 1024;
/// Maximum page size.
pub const API_LIST_MAX: usize = 1_000;
/// Default page size.
pub const API_LIST_DEFAULT: usize = 500;
/// Maximum label filters per list request.
pub const API_LABEL_FILTERS_MAX: usize = 16;
/// Maximum length of an image reference.
pub const REFERENCE_BYTES_MAX: usize = 512;
/// Maximum length of an `Idempotency-Key`.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// Maximum response size that a client buffers.
pub const CLIENT_RESPONSE_BYTES_MAX: usize = 64 << 20;
/// How long shutdown waits for in-flight requests.
pub const API_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before retrying a failed accept.
pub const API_ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Client timeout for connecting.
pub const CLIENT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Client timeout for a non-streaming request.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(65);
/// Maximum length of one line in a stream.
pub const CLIENT_LINE_BYTES_MAX: usize = 4 << 20;
/// Interval at which a forwarded connection is checked for client disconnect.
pub const FORWARD_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Idle timeout for delivering remaining data to the machine after the client of a forwarded connection disconnects.
pub const FORWARD_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of denied requests that a node stores or returns in one response.
pub const DENIALS_MAX: usize = 2_000;
/// The default number of denied requests in a response.
pub const DENIALS_DEFAULT: usize = 200;
/// Default time that a virtual machine has to shut down before it is powered off.
pub const VM_STOP_TIMEOUT_MS: u64 = 60_000;
