//! Limits and timeouts for machine networking.

use std::time::Duration;

pub use smartnode_tcp_proxy::LINGER_MAX;

/// The kernel scans all connections of a counter for each new one, so larger limits are split over several counters.
pub const EXACT_CONNECTION_LIMIT_MAX: u64 = 1_024;
/// Timeout for connecting to a machine.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry delay after `accept` fails, for example when out of file descriptors.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Grace period for connections of a dropped proxy, and for data from a disconnected client.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum clients per published UDP port.
pub const UDP_CLIENTS_MAX: usize = 1_024;
/// Maximum clients per source IP on a published UDP port. Each source port counts as a client, and DNS resolvers and
/// NAT gateways use a new one for each query.
pub const UDP_CLIENTS_PER_IP_MAX: usize = 256;
/// Maximum concurrent connection attempts per published UDP port. If nothing is listening, each takes
/// [`CONNECT_TIMEOUT`].
pub const UDP_CONNECTING_MAX: usize = 64;
/// Idle timeout for a client of a published UDP port. RFC 4787, 4.3 requires at least two minutes.
pub const UDP_IDLE_MAX: Duration = Duration::from_secs(120);
/// Maximum queued bytes per published UDP port.
pub const UDP_QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum queued bytes per UDP client.
pub const UDP_CLIENT_QUEUE_BYTES: usize = 256 * 1024;
/// Bookkeeping bytes charged for each queued datagram.
pub const UDP_QUEUE_OVERHEAD: usize = 256;
/// Send and receive buffer size of a published UDP socket. Datagrams that wait for an unresponsive neighbor also count
/// against it.
pub const UDP_SOCKET_BYTES: usize = 4 * 1024 * 1024;
/// DHCP lease time. A renewal always returns the machine's assigned address.
pub const DHCP_LEASE: Duration = Duration::from_secs(3600);
/// Lifetime of a gateway in router advertisements: the longest that is allowed (RFC 4861, 6.2.1).
pub const ROUTER_LIFETIME: Duration = Duration::from_secs(9000);
/// Maximum frame size, including the TAP device's header.
pub const FRAME_BYTES_MAX: usize = 64 * 1024 + 64;
/// Maximum frames being reassembled per connection. At the limit, the oldest is abandoned.
pub const ASSEMBLIES_MAX: usize = 16;
/// An incomplete frame is abandoned after this long without a new chunk. Later frame numbers usually reveal the loss
/// sooner.
pub const ASSEMBLY_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum IPv6 extension headers to skip when locating a packet's payload. Normal stacks send at most two.
pub const EXTENSION_HEADERS_MAX: usize = 8;
/// Maximum TCP segments per frame.
pub const SEGMENTS_MAX: usize = 2_048;
/// Received frame chunks below this size are copied, so that they do not keep a large receive buffer alive.
pub const CHUNK_COPY_THRESHOLD: usize = 512;
/// Size of a lane, the send queue to one peer. It holds one millisecond of traffic at 2 Gbit/s. More would add
/// noticeable delay (RFC 7567), and QUIC has its own buffer of the same size.
pub const LANE_BYTES_MAX: usize = 256 * 1024;
/// One tenant's maximum share of a peer's send queue.
pub const LANE_SHARE_BYTES: usize = 128 * 1024;
/// On a long path, a lane and its shares grow by their size for each such part of the round trip.
pub const LANE_SCALE_RTT: Duration = Duration::from_millis(5);
/// The largest factor by which a lane grows.
pub const LANE_SCALE_MAX: u32 = 32;
/// Receive queue size per peer.
pub const INBOX_BYTES_MAX: usize = 4 * 1024 * 1024;
/// One tenant's maximum share of a peer's receive queue.
pub const INBOX_SHARE_BYTES: usize = 1024 * 1024;
/// Maximum received frames to deliver before reading from the connection again.
pub const INBOX_BURST: usize = 8;
/// Maximum frames to send from one network before yielding to other tasks.
pub const OUTBOX_BURST: usize = 8;
/// How long a frame waits for space in a peer's send queue. Frames behind it in the device queue wait too.
pub const LANE_WAIT_MAX: Duration = Duration::from_millis(20);
/// Pause before an unreachable peer is tried again; frames for it are dropped meanwhile.
pub const LANE_RETRY: Duration = Duration::from_secs(1);
/// Interval for checking whether a better connection to a peer is available.
pub const LANE_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The queue to a peer is removed when nothing was sent for this long.
pub const LANE_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time-out for connecting to a peer.
pub const LANE_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Broadcast and multicast frames allowed per second, per network and node.
pub const BROADCASTS_PER_SECOND: u32 = 200;
/// Burst size for broadcast and multicast frames.
pub const BROADCAST_BURST: u32 = 100;
/// Maximum multicast groups per machine. If the bridge's group table (a few thousand entries) fills up, the bridge
/// floods multicast to all ports.
pub const MULTICAST_GROUPS_MAX: u32 = 256;
/// Maximum address changes announced to machines at once. Machines discover the rest through address resolution.
pub const ADDRESS_ANNOUNCEMENTS_MAX: usize = 64;
/// Timeout for applying a network's nftables rules.
pub const RULES_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum concurrent forwarded DNS queries, and TCP connections, per network. Each needs a socket.
pub const DNS_QUERIES_MAX: usize = 512;
/// Maximum concurrent forwarded DNS queries, and TCP connections, per machine, so that one cannot starve others.
pub const DNS_CLIENT_QUERIES_MAX: usize = 128;
/// Maximum DNS queries per network that are being forwarded or wait for it. One machine may have [`DNS_QUERY_BURST`].
pub const DNS_PENDING_MAX: usize = 4_096;
/// Maximum TCP connections to the public name server, per server address.
pub const PUBLIC_DNS_CONNECTIONS_MAX: usize = 256;
/// Maximum TCP connections to the public name server, per client.
pub const PUBLIC_DNS_CLIENT_CONNECTIONS_MAX: usize = 32;
/// DNS queries per second that one machine may send to its gateway.
pub const DNS_QUERIES_PER_SECOND: u32 = 1_000;
/// Burst size for one machine's DNS queries.
pub const DNS_QUERY_BURST: u32 = 1_024;
/// Maximum size of a DNS query over UDP.
pub const DNS_QUERY_BYTES_MAX: usize = 1_232;
/// Time-out for this host's resolvers.
pub const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum name servers used from the host's `resolv.conf`, like `MAXNS` in `resolv.conf(5)`.
pub const RESOLVERS_MAX: usize = 3;
