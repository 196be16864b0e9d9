//! Bounds of the admin port and its client.

use std::time::Duration;

/// Bytes of a request's body.
pub const API_BODY_BYTES_MAX: usize = 256 * 1024;
/// Bytes of the body of a request that brings files: a project, an app, a list of chunks.
pub const API_BULK_BYTES_MAX: usize = 20 << 20;
/// Body limit of endpoints that need no token.
pub const API_OPEN_BYTES_MAX: usize = 16 * 1024;
/// Login requests per second from one address, after a burst of [`API_BURST`].
pub const API_LOGINS_PER_SECOND: u64 = 20;
/// The same for health probes, and separately for console files.
pub const API_OPEN_READS_PER_SECOND: u64 = 500;
/// Longest delay of a request above these rates. Further requests are refused.
pub const API_OPEN_DELAY_MAX: Duration = Duration::from_secs(1);
/// Memory that a parsed JSON body may take in addition to four times its size.
pub const API_JSON_ALLOWANCE_BYTES: usize = 2 << 20;
/// The same for a body with files.
pub const API_BULK_JSON_ALLOWANCE_BYTES: usize = 16 << 20;
/// A client sends such a body within this time.
pub const API_BULK_TIMEOUT: Duration = Duration::from_secs(120);
/// Such requests that a node has in memory at once. One caller gets half of the free places, and further ones wait.
pub const API_BULK_REQUESTS_MAX: usize = 16;
/// Bytes of a chunk that a client sends.
pub const UPLOAD_CHUNK_BYTES_MAX: usize = 2 << 20;
/// Each wait of an operation on a project or an app takes at most this long, unless its request says otherwise.
pub const DEPLOY_TIMEOUT: Duration = Duration::from_secs(60);
/// The most that a request may say.
pub const DEPLOY_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
/// Machines whose logs one request mixes.
pub const MERGED_LOGS_MAX: usize = 64;
/// Bytes of a request's head.
pub const API_HEAD_BYTES_MAX: usize = 32 * 1024;
/// A client sends its head within this time; an idle connection is closed after it, too.
pub const API_HEAD_TIMEOUT: Duration = Duration::from_secs(15);
/// A client sends its body within this time.
pub const API_BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// A request without a stream is answered within this time.
pub const API_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A request that packs an image is answered within this time: the node reads and writes all its bytes.
pub const API_PACK_TIMEOUT: Duration = Duration::from_secs(1800);
/// A request that sends an archive is answered within this time: its client sets the pace, and archives wait for each
/// other.
pub const API_IMPORT_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// One request waits for a state at most this long; a client asks again.
pub const API_WAIT_MAX: Duration = Duration::from_secs(25);
/// A waiting request checks again this often, even without a wake-up: changes that other nodes observe cause none on
/// this node.
pub const API_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Connections of root at the unix socket.
pub const API_ROOT_CONNECTIONS_MAX: usize = 1_024;
/// Connections of all others at the unix socket.
pub const API_USER_CONNECTIONS_MAX: usize = 128;
/// Connections at the TCP port. An open page of the console has two.
pub const API_TCP_CONNECTIONS_MAX: usize = 4_096;
/// TLS handshakes under way at the TCP port.
pub const API_HANDSHAKES_MAX: usize = 256;
/// A TLS handshake is done within this time.
pub const API_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Open event streams, logs, execs and forwards.
pub const API_STREAMS_MAX: usize = 512;
/// Those of them that all API tokens may have together. A single one gets half of what is free.
pub const API_TOKEN_STREAMS_MAX: usize = 256;
/// Event streams of sessions, which are counted apart: each open page has one. A tenant or a token gets half of what is free.
pub const API_SESSION_STREAMS_MAX: usize = 2_048;
/// Sessions of browsers at one node, and codes that begin one.
pub const SESSIONS_MAX: usize = 4_096;
/// A session ends after this time.
pub const SESSION_TTL: Duration = Duration::from_secs(12 * 3600);
/// A code that was not used is void after this time.
pub const SESSION_CODE_TTL: Duration = Duration::from_secs(300);
/// Time between two checks whether the token of an open stream is still valid.
pub const API_TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Requests of all API tokens at once.
pub const API_TOKEN_REQUESTS_MAX: usize = 1_024;
/// The same of one token.
pub const API_REQUESTS_PER_TOKEN_MAX: usize = 128;
/// The same of the tokens of all tenants, of which one tenant gets half of what is free. The rest is for operators.
pub const API_TENANT_REQUESTS_MAX: usize = 768;
/// A tenant may make its requests of this long at once. Further ones wait, for as long at most.
pub const API_BURST: Duration = Duration::from_secs(5);
/// Wrong tokens from one address within [`API_WRONG_TOKENS_PERIOD`]. After that, the address is told to wait.
pub const API_AUTH_FAILURES_MAX: u32 = 10;
/// The time after which wrong tokens of an address are forgotten.
pub const API_AUTH_FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// Addresses whose wrong tokens are counted.
pub const API_AUTH_FAILURE_ADDRESSES_MAX: usize = 10_000;
/// Bytes of the environment variables of one `exec`. Together with its arguments they must fit the message that opens a
/// stream between nodes.
pub const EXEC_ENV_BYTES_MAX: usize = 16 * 1024;
/// Items of one page.
pub const API_LIST_MAX: usize = 1_000;
/// Items of one page when the client names no limit.
pub const API_LIST_DEFAULT: usize = 500;
/// Label conditions of one list.
pub const API_LABEL_FILTERS_MAX: usize = 16;
/// Bytes of the name of an image in a registry.
pub const REFERENCE_BYTES_MAX: usize = 512;
/// Bytes of an `Idempotency-Key`.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// Bytes of an answer that a client takes into memory.
pub const CLIENT_RESPONSE_BYTES_MAX: usize = 64 << 20;
/// A stopping port waits this long for answers under way.
pub const API_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// A port that cannot accept tries again after this.
pub const API_ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// A client gives up connecting after this.
pub const CLIENT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A client's request without a stream is given up after this.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(65);
/// Bytes of one line of a stream.
pub const CLIENT_LINE_BYTES_MAX: usize = 4 << 20;
/// Time between two checks whether the client of a forwarded connection has gone.
pub const FORWARD_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// After the client of a forwarded connection has gone, the machine still gets the data that the client had sent, until
/// it has read none of it for this long.
pub const FORWARD_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of entries in a node's audit of denied requests, and in one response.
pub const DENIALS_MAX: usize = 2_000;
/// The default number of denied requests in a response.
pub const DENIALS_DEFAULT: usize = 200;
