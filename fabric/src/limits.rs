//! Limits of the fabric. Values that exceed a limit are rejected on input with a clear error.

use std::time::Duration;

/// Longest name of a tenant, machine, node, image or network (an RFC 1123 label).
pub const NAME_BYTES_MAX: usize = 63;
/// Longest name of a zone.
pub const ZONE_BYTES_MAX: usize = 63;
/// Maximum labels per object.
pub const LABELS_MAX: usize = 32;
/// Longest label key.
pub const LABEL_KEY_BYTES_MAX: usize = 63;
/// Longest label value.
pub const LABEL_VALUE_BYTES_MAX: usize = 255;
/// Maximum arguments in a machine's command.
pub const COMMAND_ARGS_MAX: usize = 256;
/// Maximum total size of a machine's command.
pub const COMMAND_BYTES_MAX: usize = 32 * 1024;
/// Maximum environment variables per machine.
pub const ENV_MAX: usize = 4_096;
/// Maximum environment variables per machine at feature level 4 or earlier.
pub const ENV_MAX_LEVEL_4: usize = 256;
/// Maximum total size of a machine's environment.
pub const ENV_BYTES_MAX: usize = 32 * 1024;
/// Maximum published ports per machine.
pub const PUBLISHED_PORTS_MAX: usize = 256;
/// Maximum published ports per machine at feature level 2 or earlier.
pub const PUBLISHED_PORTS_MAX_LEVEL_2: usize = 32;
/// Maximum machines per cluster.
pub const MACHINES_MAX: usize = 120_000;
/// Maximum machines per cluster at feature level 4 or earlier.
pub const MACHINES_MAX_LEVEL_4: usize = 100_000;
/// Maximum nodes per cluster. All nodes currently form a single gossip cell.
pub const NODES_MAX: usize = CELL_NODES_MAX;
/// Maximum number of tenants.
pub const TENANTS_MAX: usize = 10_000;
/// Maximum number of live tokens.
pub const TOKENS_MAX: usize = 10_000;
/// Maximum joins per token.
pub const TOKEN_USES_MAX: u32 = 5_000;
/// Longest lifetime of a token.
pub const TOKEN_TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// Maximum tenant members in the whole cluster. The same limit applies separately to API tokens.
pub const ACCESS_ENTRIES_MAX: usize = 10_000;
/// Maximum members per tenant. The same limit applies separately to the tenant's API tokens.
pub const ACCESS_ENTRIES_PER_TENANT_MAX: usize = 1_000;
/// Maximum API token lifetime.
pub const API_TOKEN_TTL_MAX: Duration = Duration::from_secs(366 * 24 * 3600);
/// Maximum services in an API token's scope. The same limit applies separately to its address ranges.
pub const API_TOKEN_SCOPE_ITEMS_MAX: usize = 16;
/// Maximum named images in the ledger.
pub const IMAGES_MAX: usize = 10_000;
/// Maximum layers per image that the ledger records. Higher layers count as unshared.
pub const SHARED_LAYERS_MAX: usize = 64;
/// Maximum paths per `image from-host`.
pub const IMAGE_PATHS_MAX: usize = 256;
/// Maximum number of networks.
pub const NETWORKS_MAX: usize = 10_000;
/// Maximum networks per tenant.
pub const NETWORKS_PER_TENANT_MAX: usize = 256;
/// Environment variable that makes long tests run in full. Set by `make test-all`.
pub const TEST_ALL_ENV: &str = "SMARTNODE_TEST_ALL";
/// Maximum path length inside a machine (the kernel's limit).
pub const PATH_BYTES_MAX: usize = 4095;
/// Maximum size of unrecognized machine options written by newer versions.
pub const OPTIONS_BYTES_MAX: usize = 64 * 1024;
/// Maximum networks per machine.
pub const NETWORKS_PER_MACHINE_MAX: usize = 8;
/// Maximum rules per firewall.
pub const FIREWALL_RULES_MAX: usize = 64;
/// Maximum network MTU: a jumbo frame (not standardized; common NICs support 9000).
pub const NETWORK_MTU_MAX: u16 = 9_000;
/// Maximum machines per placement batch.
pub const PLACE_BATCH_MAX: usize = 64;
/// Maximum candidate nodes per machine in a placement.
pub const PLACE_CANDIDATES_MAX: usize = 8;
/// Maximum concurrent machine takeovers per rescheduler, so that losing a zone does not cause a stampede.
pub const TAKEOVERS_IN_FLIGHT_MAX: usize = 64;
/// Maximum retained idempotency records.
pub const IDEMPOTENCY_RECORDS_MAX: usize = 100_000;
/// How long a repeated request receives the original response.
pub const IDEMPOTENCY_TTL: Duration = Duration::from_secs(24 * 3600);
/// Maximum audit entries retained in the ledger state.
pub const AUDIT_ENTRIES_MAX: usize = 10_000;

/// Maximum size of a framed message or record, including the header.
pub const FRAME_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum size of a ledger command.
pub const COMMAND_FRAME_BYTES_MAX: usize = 256 * 1024;
/// Bytes of one chunk of a snapshot, image or layer on the wire.
pub const CHUNK_BYTES: usize = 1024 * 1024;
/// Maximum size of the state that a node gossips about itself.
pub const GOSSIP_STATE_BYTES_MAX: usize = 4 * 1024;
/// Maximum size of a gossip message. Large enough for a digest that lists the maximum number of nodes.
pub const GOSSIP_MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Datagram receive buffer per connection, in bytes. On overflow the oldest datagrams are dropped, regardless of
/// sender. Sized for two kernel batches of 32 x 64 KiB: one being read and one arriving meanwhile.
pub const DATAGRAM_BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// Maximum size of a membership datagram; fits a QUIC datagram on a path with an MTU of 1280 bytes.
pub const DATAGRAM_BYTES_MAX: usize = 1100;
/// Maximum concurrent requests per peer; further ones wait in their streams.
pub const PEER_STREAMS_MAX: u32 = 256;
/// Maximum concurrent published-port connections forwarded from one node to another.
pub const PUBLISHED_STREAMS_MAX: usize = 4_096;
/// Maximum host addresses that a node announces.
pub const HOST_ADDRESSES_MAX: usize = 16;
/// Ports that machines may not publish: SSH and the node's own ports. If a machine bound one of them first after a
/// reboot, it would lock out operators or the node.
pub const RESERVED_PORTS: [u16; 3] = [22, 7420, 7421];
/// Maximum streams served concurrently per connection. The QUIC limit is higher, so excess streams get an error instead
/// of hanging. A tenant may use half of the streams that other tenants leave free.
pub const STREAMS_OPEN_MAX: usize = 192;
/// Maximum open connections per node.
pub const CONNECTIONS_MAX: usize = 2_048;
/// Maximum concurrent handshakes.
pub const HANDSHAKES_MAX: usize = 256;
/// Maximum concurrent handshakes per source address.
pub const HANDSHAKES_PER_ADDRESS_MAX: usize = 64;
/// Maximum nodes per cell, a group of nodes that exchange their full state by gossip.
pub const CELL_NODES_MAX: usize = 500;
/// Maximum events retained so that clients can resume an event stream.
pub const EVENTS_MAX: usize = 10_000;
/// Maximum operations retained per node.
pub const OPERATIONS_MAX: usize = 1_000;

/// How long a lease lasts at most.
pub const LEASE_TTL: Duration = Duration::from_secs(6);
/// A lease is renewed this often.
pub const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// Replaces [`LEASE_TTL`] in small clusters, where it speeds up failovers.
pub const SHORT_LEASE_TTL: Duration = Duration::from_millis(4_250);
/// A short lease that a machine depends on is renewed this often, so it tolerates the same outage as a long one.
pub const SHORT_LEASE_RENEW_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum nodes in a cluster with short leases. They cause fewer renewals than [`NODES_MAX`] nodes with long ones.
pub const SHORT_LEASE_NODES_MAX: usize = 60;
/// The supervisor freezes an exclusive machine this long before its lease expires.
pub const LEASE_FREEZE_MARGIN: Duration = Duration::from_millis(1_500);
/// The supervisor kills an exclusive machine that is not frozen this long before its lease expires.
pub const LEASE_KILL_MARGIN: Duration = Duration::from_millis(500);
/// The deadline of an exclusive machine that needs no lease: 136 years after boot.
pub const LEASE_WAIVED_DEADLINE: Duration = Duration::from_secs(1 << 32);
/// The leader refuses to reschedule a machine if the node that runs it has been in contact within this time.
pub const OWNER_CONTACT_WINDOW: Duration = Duration::from_secs(3);
/// Default length of a planned absence.
pub const ABSENCE_DEFAULT: Duration = Duration::from_secs(60);
/// Longest planned absence.
pub const ABSENCE_MAX: Duration = Duration::from_secs(3600);
/// Allowed range, in milliseconds, for how long an imbalance must last before automatic rebalancing.
pub const BALANCE_AFTER_MS: std::ops::RangeInclusive<u64> = 1_000..=86_400_000;
/// Minimum time between rebalancing moves of the same machine.
pub const BALANCE_COOLDOWN: Duration = Duration::from_secs(3600);
/// Maximum rebalancing moves within [`BALANCE_COOLDOWN`].
pub const BALANCE_MOVES_MAX: usize = 1_000;
/// Interval at which reschedulers look for machines that need a node, even without a wakeup.
pub const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Lifetime of a node certificate.
pub const CERTIFICATE_TTL: Duration = Duration::from_secs(30 * 24 * 3600);
/// Maximum clock skew between two nodes during a join.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(300);
/// Default deadline of a request between nodes.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Default deadline of a ledger write as a client sees it.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum CAs that a node trusts at once.
pub const CAS_MAX: usize = 8;
/// Maximum tombstones that a node retains.
pub const TOMBSTONES_MAX: usize = 10_000;
/// Maximum size of a certificate.
pub const CERTIFICATE_BYTES_MAX: usize = 4 * 1024;
/// Certificates are backdated by this much, because admin API clients check the start of validity and may have skewed
/// clocks. Nodes do not check it; joining nodes are limited by [`CLOCK_SKEW_MAX`].
pub const CERTIFICATE_BACKDATE: Duration = Duration::from_secs(24 * 3600);
/// Timeout for incoming and outgoing handshakes.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a failed handshake still counts against the concurrency limit.
pub const HANDSHAKE_LINGER: Duration = Duration::from_secs(3);
/// A connection is closed after this long without traffic.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Replaces [`IDLE_TIMEOUT`] for a direct control connection. It outlasts the time between two probes of one member in
/// the largest cluster, so that probes and gossip need no handshakes.
pub const CONTROL_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a connection with retryable requests may go without an acknowledgement. After that, a control connection is
/// reopened, and a joining node tries the next peer.
pub const ACK_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum cached node addresses.
pub const ADDRESSES_MAX: usize = 2 * NODES_MAX;
/// Maximum datagrams queued per peer while connecting; the oldest is dropped on overflow.
pub const DATAGRAMS_WAITING_MAX: usize = 16;
/// How long to wait for a direct response from a peer before also trying relays.
pub const RELAY_FALLBACK_DELAY: Duration = Duration::from_secs(1);
/// How long to wait before trying relays when either node is behind NAT.
pub const RELAY_FALLBACK_DELAY_NAT: Duration = Duration::from_millis(250);
/// Maximum anchors per node. An anchor is a peer that keeps a connection with a node behind NAT and relays traffic to
/// it.
pub const ANCHORS_MAX: usize = 2;
/// Maximum relayed peers that a node behind NAT reports.
pub const RELAYED_REPORTED_MAX: usize = 4;
/// Maximum length of a host's kernel version string.
pub const KERNEL_BYTES_MAX: usize = 64;
/// Interval between direct connection attempts while a peer is reached through a relay.
pub const DIRECT_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Number of nearby members that are tried as relays at once. One additional member is tried with them.
pub const NEARBY_RELAYS_MAX: usize = 2;
/// Maximum channels that a node relays. Further pairs of nodes get a slower tunnel.
pub const RELAY_CHANNELS_MAX: usize = 1_024;
/// Maximum channels that one node may allocate on a relay.
pub const RELAY_CHANNELS_PER_NODE_MAX: usize = 64;
/// Maximum queued relay packets in each direction.
pub const RELAY_PACKETS_MAX: usize = 1_024;
/// Maximum datagrams read from an overlay connection before yielding, about a millisecond of work. This deliberately
/// exceeds the forwarding rate: unless QUIC's queue is drained, one flooding sender delays all others.
pub const DATAGRAM_READ_BATCH: usize = 1_024;
/// Capacity of the queue of received datagrams. Further ones are dropped.
pub const DATAGRAMS_RECEIVED_MAX: usize = 4_096;
/// Timeout for receiving a complete request.
pub const REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the peer to read a response.
pub const RESPONSE_WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum request bytes in memory across all peers. Further requests wait.
pub const REQUEST_BYTES_IN_FLIGHT_MAX: usize = 256 * 1024 * 1024;
/// Maximum request bytes in memory per connection.
pub const REQUEST_BYTES_PER_LINK_MAX: usize = 16 * 1024 * 1024;
/// Maximum size of an error response from a peer.
pub const REFUSAL_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of a stream header.
pub const STREAM_HEADER_BYTES_MAX: usize = 64 * 1024;
/// Maximum concurrent joins and certificate renewals.
pub const JOINS_MAX: usize = 64;
/// Deadline of a join or renewal.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a join request or response.
pub const JOIN_BYTES_MAX: usize = 256 * 1024;
/// Flow control window per stream. A packet that is lost twice holds it for three round trips, which is 7 MiB at
/// 100 Mbit/s and 160 ms.
pub const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// Receive window of an authenticated connection that carries long streams. Each stream whose reader stalls holds up to
/// [`STREAM_WINDOW_BYTES`] of it. Streams to published ports have adaptive windows instead, if the peer supports them.
pub const STREAMING_WINDOW_BYTES: u32 = 8 * STREAM_WINDOW_BYTES;
/// Send buffer of every connection, and receive window of the other connections.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// A database file preallocates headroom equal to the disk size divided by this number.
pub const HEADROOM_DIVISOR: u64 = 32;
/// Maximum headroom that a database file preallocates.
pub const HEADROOM_BYTES_MAX: u64 = 16 << 20;
/// Minimum disk size for preallocating database headroom.
pub const HEADROOM_DISK_BYTES_MIN: u64 = 64 << 20;
