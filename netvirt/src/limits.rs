//! Bounds of forwarding.

use std::time::Duration;

/// Connections that one published port carries at once; a further one waits in the listener's queue.
pub const CONNECTIONS_PER_PORT_MAX: usize = 512;
/// Connections that wait to be accepted at one port.
pub const BACKLOG: u32 = 256;
/// Buffer in each direction of a connection that carries much data, in bytes.
pub const COPY_BYTES: usize = 64 * 1024;
/// Buffer in each direction of a connection until it carries much data, in bytes.
pub const COPY_BYTES_INITIAL: usize = 4 * 1024;
/// The machine answers a connection within this time.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// After one side has closed its half, the connection is closed when nothing is transferred for this long.
pub const HALF_CLOSED_IDLE_MAX: Duration = Duration::from_secs(300);
/// A connection is closed when one side accepts none of the data waiting for it for this long: meanwhile it would go
/// unnoticed that the other side has gone.
pub const STALLED_MAX: Duration = Duration::from_secs(3600);
/// After a machine has refused the rest of what a client sends, and has ended: how long that rest is still read, so that the
/// client gets the machine's answer.
pub const LINGER_MAX: Duration = Duration::from_secs(30);
/// A listener that cannot accept (no descriptors left) waits this long before it tries again.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Connections of a dropped proxy may finish within this time, and so may data of a client that is gone.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Clients of one published UDP port.
pub const UDP_CLIENTS_MAX: usize = 1_024;
/// Clients of one address among them: resolvers, and many people behind one router, use a new port for each question.
pub const UDP_CLIENTS_PER_IP_MAX: usize = 256;
/// Clients of one published UDP port that may connect to a machine at the same time: where no program listens, each attempt
/// takes [`CONNECT_TIMEOUT`].
pub const UDP_CONNECTING_MAX: usize = 64;
/// A client of a published UDP port that sends nothing for this long is forgotten (RFC 4787, 4.3: not before two minutes).
pub const UDP_IDLE_MAX: Duration = Duration::from_secs(120);
/// Bytes of datagrams that wait at a published port for their machines.
pub const UDP_QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes of one client among them.
pub const UDP_CLIENT_QUEUE_BYTES: usize = 256 * 1024;
/// Bytes added to the size of each waiting datagram, for its bookkeeping.
pub const UDP_QUEUE_OVERHEAD: usize = 256;
/// Buffer of a published UDP port's socket in each direction, in bytes. In it the kernel also holds datagrams for
/// neighbours that do not answer.
pub const UDP_SOCKET_BYTES: usize = 4 * 1024 * 1024;
/// Lease of an address assigned by DHCP. A renewal returns the same address as long as it is assigned.
pub const DHCP_LEASE: Duration = Duration::from_secs(3600);
/// Lifetime of a gateway in router advertisements: the longest that is allowed (RFC 4861, 6.2.1).
pub const ROUTER_LIFETIME: Duration = Duration::from_secs(9000);
/// Bytes of a frame, including the header that a TAP device puts before it.
pub const FRAME_BYTES_MAX: usize = 64 * 1024 + 64;
/// Incomplete frames of one connection; at the limit the oldest is given up.
pub const ASSEMBLIES_MAX: usize = 16;
/// An incomplete frame is given up when no piece of it has come for this long. Mostly the numbers of later frames show the
/// loss before.
pub const ASSEMBLY_TIMEOUT: Duration = Duration::from_millis(200);
/// Extension headers that are skipped in search of a packet's payload; IPv6 stacks send two at most.
pub const EXTENSIONS_MAX: usize = 8;
/// Segments of one frame.
pub const SEGMENTS_MAX: usize = 2_048;
/// Pieces smaller than this are copied, so that they do not keep alive the large buffer that they arrived in.
pub const CHUNK_COPY_THRESHOLD: usize = 512;
/// Bytes of frames that wait for one peer: a millisecond at two gigabits per second. More would add noticeable delay (RFC
/// 7567), and QUIC queues as much again.
pub const LANE_BYTES_MAX: usize = 256 * 1024;
/// Bytes of one tenant among them.
pub const LANE_SHARE_BYTES: usize = 128 * 1024;
/// Bytes of frames from one peer that wait to be delivered to machines.
pub const INBOX_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of one tenant among them.
pub const INBOX_SHARE_BYTES: usize = 1024 * 1024;
/// Frames that are delivered before the connection is read again.
pub const INBOX_BURST: usize = 8;
/// Frames of one network that are sent before other tasks get a turn.
pub const OUTBOX_BURST: usize = 8;
/// How long a frame waits for room in the queue to its peer; the frames behind it in the device's queue wait with it.
pub const LANE_WAIT: Duration = Duration::from_millis(20);
/// Pause before an unreachable peer is tried again; frames for it are dropped meanwhile.
pub const LANE_RETRY: Duration = Duration::from_secs(1);
/// Interval at which a better connection to a peer is looked for.
pub const LANE_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The queue to a peer is removed when nothing was sent for this long.
pub const LANE_IDLE: Duration = Duration::from_secs(30);
/// Time-out for connecting to a peer.
pub const LANE_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Frames to all machines that the machines of one network on a node may send per second.
pub const BROADCASTS_PER_SECOND: u32 = 200;
/// Frames of these that may be sent at once.
pub const BROADCAST_BURST: u32 = 100;
/// Multicast groups that one machine may join: when the bridge's table of a few thousand entries is full, it sends
/// multicast to all ports.
pub const GROUPS_MAX: u32 = 256;
/// Address changes that are announced to machines at once; beyond this, machines find out by asking.
pub const CHANGES_MAX: usize = 64;
/// Time-out for the kernel to change a network's rules.
pub const RULES_TIMEOUT: Duration = Duration::from_secs(10);
/// DNS questions that one address of a network's name server answers at once, and connections that it keeps open.
pub const DNS_QUERIES_MAX: usize = 256;
/// Questions and connections of one machine among them: one that floods takes nothing from the others.
pub const DNS_CLIENT_QUERIES_MAX: usize = 32;
/// DNS questions that one machine may send to its gateway per second.
pub const DNS_QUERIES_PER_SECOND: u32 = 1_000;
/// DNS questions of these that may be sent at once.
pub const DNS_QUERY_BURST: u32 = 200;
/// Largest DNS question in a datagram, in bytes.
pub const DNS_QUERY_BYTES_MAX: usize = 1_232;
/// Time-out for this host's resolvers.
pub const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Resolvers of this host that are used (`resolv.conf(5)`, `MAXNS`).
pub const RESOLVERS_MAX: usize = 3;
