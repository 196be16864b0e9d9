//! Ingress limits.

use std::time::Duration;

/// Maximum client connections in total, and also the maximum requests in flight. One tenant may use at most half of the
/// request slots not used by other tenants.
pub const CONNECTIONS_MAX: usize = 16_384;
/// Connections per client: one IPv4 address or one IPv6 /64 network.
pub const CLIENT_CONNECTIONS_MAX: usize = 1_024;
/// Requests in flight per client. HTTP/2 carries many on one connection.
pub const CLIENT_REQUESTS_MAX: usize = 2_048;
/// Concurrent requests per HTTP/2 connection.
pub const STREAMS_MAX: u32 = 1_024;
/// Maximum size of the headers of a request or response, in bytes.
pub const HEAD_BYTES_MAX: usize = 64 * 1024;
/// How long to wait for the headers of a client's next request before closing the connection.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of headers in a request or response.
pub const HEADERS_MAX: usize = 1_000;
/// Maximum size of the chunk extensions in one body, in bytes. hyper has the same limit.
pub const CHUNK_EXTENSION_BYTES_MAX: usize = 16 * 1024;
/// Maximum size of a request or a response head on the direct path, in bytes. hyper handles larger ones.
pub const DIRECT_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of headers in a message on the direct path. hyper handles messages with more.
pub const DIRECT_HEADERS_MAX: usize = 100;
/// Bytes of a response that the direct path reads at once.
pub const RESPONSE_BUFFER_BYTES: usize = 128 * 1024;
/// Bytes of an upload over TLS that are read from the socket at once.
pub const READ_AHEAD_BYTES: usize = 64 * 1024;
/// A TLS record of this size probably belongs to an upload.
pub const BULK_READ_BYTES_MIN: usize = 4 * 1024;
/// Unused response buffers kept per thread.
pub const SPARE_BUFFERS_MAX: usize = 8;
/// How long a client may accept no response data before its connection is closed.
pub const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Evicted connections that may still be closing, in addition to the maximum number of connections.
pub const EVICTIONS_PENDING_MAX: usize = 256;
/// How often HTTP/2 clients are pinged.
pub const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long a TLS handshake may take.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a machine may take to accept a connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request waits for a ready machine. Longer than a typical move or failover.
pub const READY_WAIT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a request waits for an app that was ready recently. Its next instance starts only after the old one has
/// finished its requests, for up to 30 s.
pub const APP_WAIT_TIMEOUT: Duration = Duration::from_secs(50);
/// Polling interval while a request waits for a ready machine.
pub const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Machines per domain that the ingress watches for readiness while requests wait.
pub const READINESS_WATCHES_MAX: usize = 8;
/// How long the ingress trusts a node's direct report that a machine is ready. Long enough for the same status to
/// arrive through gossip.
pub const READY_REPORT_TTL: Duration = Duration::from_secs(5);
/// Responses that are compressed at once; each needs about 400 KiB. Further ones are sent uncompressed.
pub const COMPRESSIONS_MAX: usize = 256;
/// Default timeout for a machine's response after the last request chunk, and for the client's next chunk.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a reused connection may take to accept the next request.
pub const REUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an idle connection to a machine is kept, unless the route sets `keep-alive`.
pub const IDLE_MAX: Duration = Duration::from_secs(30);
/// Maximum idle time of a connection reused for a request that cannot be retried. Many servers close idle connections
/// after a few seconds, which could race with the request.
pub const IDLE_NO_RETRY_MAX: Duration = Duration::from_secs(1);
/// Maximum idle connections kept per machine port and thread.
pub const IDLE_PER_PORT_MAX: usize = 256;
/// Clients and TLS domains for which one client connection keeps logged-in connections to machines.
pub const PRIVATE_POOLS_MAX: usize = 16;
/// Maximum idle connections per machine port that are kept for one logged-in client connection.
pub const PRIVATE_IDLE_PER_PORT_MAX: usize = 2;
/// How long an upload waits for the machine's `100 Continue`. Clients commonly wait for one second.
pub const CONTINUE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long an unneeded HTTP/2 request body is discarded before its stream is reset. Some versions of curl drop a
/// complete response if a reset follows it.
pub const HTTP2_LINGER_MAX: Duration = Duration::from_secs(5);
/// Responses with status 103 that are forwarded per request.
pub const EARLY_HINTS_MAX: usize = 8;
/// How often the ingress checks whether a client that has finished sending is still connected.
pub const HALF_CLOSE_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a response body may pause if its client has half-closed the connection.
pub const HALF_CLOSED_SILENCE_MAX: Duration = Duration::from_secs(60);
/// Bytes of a request body that are kept in case an HTTP/2 server refuses the stream.
pub const RESEND_BYTES_MAX: usize = 64 * 1024;
/// How often in a row a request is sent to an HTTP/2 server that refuses it, before another machine is tried.
pub const HTTP2_ATTEMPTS_MAX: usize = 4;
/// Requests whose bodies are buffered at once. A tenant may use half of what the others leave.
pub const SPOOL_REQUESTS_MAX: usize = 8_192;
/// Bytes of a buffered request body that are kept in memory.
pub const SPOOL_MEMORY_BYTES_MAX: usize = 32 * 1024;
/// Maximum size of a buffered request body.
pub const SPOOL_BODY_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Disk space for all buffered request bodies. A tenant may use half of what the others leave.
pub const SPOOL_DISK_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;
/// Disk space that buffered request bodies leave free.
pub const SPOOL_FREE_BYTES_MIN: u64 = 512 * 1024 * 1024;
/// Maximum attempts for a request whose upstream connection keeps breaking, so that a request that crashes a machine
/// cannot crash all of them.
pub const FAILED_ATTEMPTS_MAX: usize = 2;
/// If an app closes a connection without a response after this time, the request is not retried. An earlier close may
/// be that of an idle connection.
pub const APP_RETRY_WINDOW: Duration = Duration::from_millis(250);
/// How long a machine is deprioritized after it did not accept a request.
pub const FAILURE_PENALTY: Duration = Duration::from_secs(2);
/// Maximum number of domains with their own metrics. Further domains share the label `other`.
pub const METRIC_DOMAINS_MAX: usize = 500;
/// Delay before retrying a failed `accept`, for example when file descriptors have run out.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum size of an ACME server's response, in bytes.
pub const ACME_BYTES_MAX: usize = 256 * 1024;
/// Timeout for one ACME request.
pub const ACME_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an ACME server may take to validate a domain or issue a certificate.
pub const ORDER_TIMEOUT: Duration = Duration::from_secs(120);
/// Requests per second from one client to the login endpoints.
pub const LOGINS_PER_SECOND: u64 = 20;
/// Burst allowance for logins: a client may send this period's worth of requests at once.
pub const LOGIN_BURST: Duration = Duration::from_secs(10);
/// The default idle timeout for trusted proxies. A load balancer must be the side that closes an idle connection, and
/// some keep theirs for 600 s.
pub const PROXY_IDLE_TIMEOUT: Duration = Duration::from_secs(620);
/// Entries in a rate limit table, one per client and route. A tenant may use half of those that others do not use.
pub const RATE_ENTRIES_MAX: usize = 131_072;
/// Entries that each tenant may have even if the table is full.
pub const RATE_ENTRIES_RESERVED: usize = 256;
/// Maximum distinct sets of access rules that one request is checked against.
pub const POLICIES_PER_REQUEST_MAX: usize = 16;
/// How often a request is checked again because its rules changed during authentication.
pub const ACCESS_RECHECKS_MAX: usize = 2;
/// Timeout for a password check, and for the response of an authentication service.
pub const AUTH_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes that are read of the response with which an authentication service admits a request.
pub const AUTH_BODY_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of an `Authorization` header with a password, in bytes.
pub const CREDENTIALS_BYTES_MAX: usize = 1_024;
/// Threads that hash passwords at once. A tenant uses at most one.
pub const PASSWORD_THREADS_MAX: usize = 2;
/// Requests that wait for a password check. A tenant may use half of the slots that others do not use.
pub const PASSWORD_CHECKS_MAX: usize = 512;
/// Failed or unfinished password checks of one client at one domain.
pub const PASSWORD_ATTEMPTS_MAX: u32 = 100;
/// A client regains one password attempt after this time.
pub const PASSWORD_ATTEMPT_INTERVAL: Duration = Duration::from_secs(2);
/// Verified passwords that are cached per tenant.
pub const CACHED_PASSWORDS_MAX: usize = 1_024;
/// How long an unused password stays in the cache.
pub const CACHED_PASSWORD_IDLE_MAX: Duration = Duration::from_secs(3_600);
