//! Bounds of the front door.

use std::time::Duration;

/// Connections of all clients together, and requests that wait for answers. Of these a tenant gets half of what others leave.
pub const CONNECTIONS_MAX: usize = 16_384;
/// Connections of one client: of an IPv4 address, or of an IPv6 network (the first 64 bits).
pub const CLIENT_CONNECTIONS_MAX: usize = 1_024;
/// Requests of one client that wait for their answers; HTTP/2 has many on one connection.
pub const CLIENT_REQUESTS_MAX: usize = 2_048;
/// Requests on one connection of HTTP/2.
pub const STREAMS_MAX: u32 = 128;
/// Bytes of a request's head, and of an answer's.
pub const HEAD_BYTES_MAX: usize = 64 * 1024;
/// Time-out for the head of a client's next request. The connection is closed after it.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How often HTTP/2 clients are pinged.
pub const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long a TLS handshake may take.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a machine may take to accept a connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request waits for a machine that is ready: longer than a move or a takeover usually takes.
pub const WAIT_MAX: Duration = Duration::from_secs(15);
/// Pause between two looks for such a machine, while no node reports one.
pub const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Machines of one domain whose nodes are asked to report when they are ready.
pub const AWAITED_MAX: usize = 8;
/// How long a node's report that its machine is ready counts. By then, gossip has spread it.
pub const READY_REPORT_TTL: Duration = Duration::from_secs(5);
/// Time-out for a machine's answer after the last piece of a request, and for the next piece from a client.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time-out until a connection that has brought an answer accepts the next request.
pub const READY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an idle connection to a machine is kept.
pub const IDLE_MAX: Duration = Duration::from_secs(30);
/// The same for a request that must not be sent twice: many programs close idle connections after some seconds, perhaps
/// at this very moment.
pub const IDLE_NO_RETRY_MAX: Duration = Duration::from_secs(1);
/// Idle connections to one port of a machine.
pub const IDLE_PER_PORT_MAX: usize = 256;
/// Machines that may fail while they have the same request: one that crashes programs must not crash them all.
pub const LOST_MAX: usize = 2;
/// How long a machine that did not accept a request comes after the others.
pub const AVOID_FOR: Duration = Duration::from_secs(2);
/// Domains that have metrics of their own.
pub const METRIC_DOMAINS_MAX: usize = 500;
/// How long requests under way may take when the door closes.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A listener that cannot accept (no descriptors left) waits this long before it tries again.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Bytes of an answer of an ACME server.
pub const ACME_BYTES_MAX: usize = 256 * 1024;
/// How long an ACME server may take for one answer.
pub const ACME_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it may take to check a domain, or to make a certificate.
pub const ORDER_TIMEOUT: Duration = Duration::from_secs(120);
/// Requests per second from one client to the login endpoints.
pub const LOGINS_PER_SECOND: u64 = 20;
/// A client may send the login requests of this period at once.
pub const LOGIN_BURST: Duration = Duration::from_secs(10);
