//! All limits of the fabric. A value beyond its limit is refused where it comes in, with a clear error.

use std::time::Duration;

/// Longest name of a tenant, machine, node, image or network (an RFC 1123 label).
pub const NAME_BYTES_MAX: usize = 63;
/// Longest name of a zone.
pub const ZONE_BYTES_MAX: usize = 63;
/// Most labels on one object.
pub const LABELS_MAX: usize = 32;
/// Longest label key.
pub const LABEL_KEY_BYTES_MAX: usize = 63;
/// Longest label value.
pub const LABEL_VALUE_BYTES_MAX: usize = 255;
/// Most arguments of a machine's command.
pub const COMMAND_ARGS_MAX: usize = 256;
/// Bytes of a machine's whole command.
pub const COMMAND_BYTES_MAX: usize = 32 * 1024;
/// Most environment variables of a machine.
pub const ENV_MAX: usize = 256;
/// Bytes of a machine's whole environment.
pub const ENV_BYTES_MAX: usize = 32 * 1024;
/// Most published ports of a machine.
pub const PUBLISH_MAX: usize = 256;
/// The same for programs that only know feature level 2 or earlier.
pub const PUBLISH_MAX_LEVEL_2: usize = 32;
/// Most machines in one cluster.
pub const MACHINES_MAX: usize = 100_000;
/// Most admitted nodes in one cluster, which is a single cell for now.
pub const NODES_MAX: usize = CELL_NODES_MAX;
/// Most tenants.
pub const TENANTS_MAX: usize = 10_000;
/// Most live tokens.
pub const TOKENS_MAX: usize = 10_000;
/// How often one token may admit a node.
pub const TOKEN_USES_MAX: u32 = 5_000;
/// Longest lifetime of a token.
pub const TOKEN_TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// Most members of all tenants together, and most tokens of the admin API.
pub const ACCESS_MAX: usize = 10_000;
/// Most members, and most tokens of the admin API, of one tenant.
pub const ACCESS_PER_TENANT_MAX: usize = 1_000;
/// Longest lifetime of a token of the admin API.
pub const API_TOKEN_TTL_MAX: Duration = Duration::from_secs(366 * 24 * 3600);
/// Most services, and most ranges of addresses, for which a token of the admin API is limited.
pub const API_TOKEN_ITEMS_MAX: usize = 16;
/// Most images named in the ledger.
pub const IMAGES_MAX: usize = 10_000;
/// Paths of one `image from-host`.
pub const IMAGE_PATHS_MAX: usize = 256;
/// Most networks.
pub const NETWORKS_MAX: usize = 10_000;
/// Most networks of one tenant.
pub const NETWORKS_PER_TENANT_MAX: usize = 256;
/// Tests that run for minutes do only a part of their work unless this variable is set, as by `make test-all`.
pub const TEST_ALL: &str = "SMARTNODE_TEST_ALL";
/// Longest path inside a machine: the kernel's own bound.
pub const PATH_BYTES_MAX: usize = 4095;
/// Most bytes of those options of a machine that only later programs know.
pub const OPTIONS_BYTES_MAX: usize = 64 * 1024;
/// Most networks of one machine.
pub const NETWORKS_PER_MACHINE_MAX: usize = 8;
/// Most rules of one firewall.
pub const FIREWALL_RULES_MAX: usize = 64;
/// Largest packet of a network: that of a jumbo frame (there is no standard; common network cards support 9000).
pub const NETWORK_MTU_MAX: u16 = 9_000;
/// Machines in one placement batch.
pub const PLACE_BATCH_MAX: usize = 64;
/// Candidate nodes of one machine in a placement.
pub const PLACE_CANDIDATES_MAX: usize = 8;
/// Takeovers of machines in flight per caretaker, so that the loss of a zone does not start a stampede.
pub const TAKEOVERS_IN_FLIGHT_MAX: usize = 64;
/// Idempotency records kept.
pub const IDEMPOTENCY_RECORDS_MAX: usize = 100_000;
/// For this long, a repeated request gets its first answer from the idempotency record.
pub const IDEMPOTENCY_TTL: Duration = Duration::from_secs(24 * 3600);
/// Audit entries kept in the state.
pub const AUDIT_ENTRIES_MAX: usize = 10_000;

/// Bytes of one framed message or record, header included.
pub const FRAME_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of one ledger command.
pub const COMMAND_FRAME_BYTES_MAX: usize = 256 * 1024;
/// Bytes of one chunk of a snapshot, image or layer on the wire.
pub const CHUNK_BYTES: usize = 1024 * 1024;
/// Bytes a node may gossip about itself.
pub const GOSSIP_STATE_BYTES_MAX: usize = 4 * 1024;
/// Bytes of one gossip message (a digest of a full cell fits).
pub const GOSSIP_MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Datagrams received on one connection that wait to be read, bytes. Beyond this the oldest are dropped, no matter
/// whose they are. There must be room for all that the kernel delivers at once, which is 32 trains of 64 KiB, and for
/// as much again that arrives meanwhile.
pub const DATAGRAMS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of one membership datagram: fits a QUIC datagram on any path of 1280 bytes.
pub const DATAGRAM_BYTES_MAX: usize = 1100;
/// Requests of one peer served at once; a further one waits in its own stream.
pub const PEER_STREAMS_MAX: u32 = 256;
/// Connections from one node to published ports of another one's machines, at once.
pub const PUBLISHED_STREAMS_MAX: usize = 4_096;
/// Most addresses of its host that a node announces.
pub const HOST_ADDRESSES_MAX: usize = 16;
/// Reserved ports, which no machine may publish: a machine that got one of them after a host's start would lock out the
/// host's operators (22) or its node.
pub const RESERVED_PORTS: [u16; 3] = [22, 7420, 7421];
/// Streams of one connection that its acceptor serves at once. QUIC admits more, so that a further stream is refused
/// with a reason instead of waiting in vain. A tenant gets half of those that others leave free.
pub const STREAMS_OPEN_MAX: usize = 192;
/// Connections a node keeps open.
pub const CONNECTIONS_MAX: usize = 2_048;
/// Handshakes under way at once.
pub const HANDSHAKES_MAX: usize = 256;
/// Handshakes under way at once from one address.
pub const HANDSHAKES_PER_ADDRESS_MAX: usize = 64;
/// Nodes that exchange their full state by gossip.
pub const CELL_NODES_MAX: usize = 500;
/// Events kept for clients that resume.
pub const EVENTS_MAX: usize = 10_000;
/// Operations remembered per node.
pub const OPERATIONS_MAX: usize = 1_000;

/// How long a lease lasts.
pub const LEASE_TTL: Duration = Duration::from_secs(6);
/// A lease is renewed this often.
pub const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// The supervisor freezes an exclusive machine this long before its lease expires.
pub const LEASE_FREEZE_MARGIN: Duration = Duration::from_millis(1_500);
/// The supervisor kills an exclusive machine that is not frozen this long before its lease expires.
pub const LEASE_KILL_MARGIN: Duration = Duration::from_millis(500);
/// A leader refuses a takeover while it has heard from the owner within this time.
pub const OWNER_CONTACT_WINDOW: Duration = Duration::from_secs(3);
/// Default length of a planned absence.
pub const ABSENCE_DEFAULT: Duration = Duration::from_secs(60);
/// Longest planned absence.
pub const ABSENCE_MAX: Duration = Duration::from_secs(3600);
/// The nodes must have been uneven for this long before the cluster balances them itself: smallest and largest setting,
/// milliseconds.
pub const BALANCE_AFTER_MS: std::ops::RangeInclusive<u64> = 1_000..=86_400_000;
/// A machine that was moved to balance nodes is not moved for that purpose again within this time.
pub const BALANCE_COOLDOWN: Duration = Duration::from_secs(3600);
/// Most machines that are moved to balance nodes within [`BALANCE_REST`].
pub const BALANCE_MOVES_MAX: usize = 1_000;
/// Caretakers look at all machines this often, even when nothing has woken them.
pub const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Lifetime of a node certificate.
pub const CERTIFICATE_TTL: Duration = Duration::from_secs(30 * 24 * 3600);
/// At a join, the clocks of both nodes may differ by this much.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(300);
/// Default deadline of a request between nodes.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Default deadline of a ledger write as a client sees it.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// CAs that a node trusts at once.
pub const CAS_MAX: usize = 8;
/// Tombstones that a node keeps.
pub const TOMBSTONES_MAX: usize = 10_000;
/// Bytes of one certificate.
pub const CERTIFICATE_BYTES_MAX: usize = 4 * 1024;
/// The validity of a certificate begins this long before its issue, since the clocks of clients of the admin port
/// differ and they check it. Nodes do not check it. (Joining nodes are held to [`CLOCK_SKEW_MAX`].)
pub const CERTIFICATE_BACKDATE: Duration = Duration::from_secs(24 * 3600);
/// How long a handshake may take, whichever side begins it.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A handshake that failed counts as one under way for this long.
pub const HANDSHAKE_LINGER: Duration = Duration::from_secs(3);
/// A connection without traffic for this long is dead, or not needed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection whose peer acknowledges nothing for this long is given up, if its requests can be repeated: the control
/// connection is opened again, and a joining node asks the next peer.
pub const ACK_TIMEOUT: Duration = Duration::from_secs(4);
/// Addresses of nodes that a node remembers.
pub const ADDRESSES_MAX: usize = 2 * NODES_MAX;
/// Datagrams per peer that wait for a connection; the oldest gives way.
pub const DATAGRAMS_WAITING_MAX: usize = 16;
/// After this time without a direct answer from a peer, a node also tries to reach it through others.
pub const RELAY_AFTER: Duration = Duration::from_secs(1);
/// The same for a peer behind NAT, or on a node that is.
pub const RELAY_NAT_AFTER: Duration = Duration::from_millis(250);
/// Nodes to which one behind NAT keeps connections open, and which relay for it.
pub const ANCHORS_MAX: usize = 2;
/// Relayed peers that a node behind NAT names.
pub const RELAYED_REPORTED_MAX: usize = 4;
/// Bytes of the name of a host's kernel.
pub const KERNEL_BYTES_MAX: usize = 64;
/// While a peer is reached through another node, a direct connection is tried this often.
pub const DIRECT_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Relays that are tried at once: this many members nearby, and one of the others.
pub const RELAYS_NEAR: usize = 2;
/// Relayed packets that wait to be sent, in each direction.
pub const RELAY_PACKETS_MAX: usize = 1_024;
/// Datagrams that are read from an overlay connection in a row, which takes a millisecond; then other tasks get a turn.
/// The number is far larger than what can be forwarded in that time: datagrams in QUIC's queue wait behind those of a
/// flooding sender, while datagrams that were read do not.
pub const DATA_BURST: usize = 1_024;
/// Datagrams received and not yet handled; further ones are dropped.
pub const DATAGRAMS_RECEIVED_MAX: usize = 4_096;
/// A request must have arrived whole within this time.
pub const REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The peer must have read an answer within this time.
pub const RESPONSE_WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of requests in memory at once, of all peers together. A further request waits.
pub const REQUEST_BYTES_IN_FLIGHT_MAX: usize = 256 * 1024 * 1024;
/// The same for one connection.
pub const REQUEST_BYTES_PER_LINK_MAX: usize = 16 * 1024 * 1024;
/// Largest refusal that is read from a peer, bytes.
pub const REFUSAL_BYTES_MAX: usize = 64 * 1024;
/// Bytes of a stream's header.
pub const STREAM_HEADER_BYTES_MAX: usize = 64 * 1024;
/// Joins and renewals served at once.
pub const JOINS_MAX: usize = 64;
/// Deadline of a join or renewal.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of a request or answer of a join.
pub const JOIN_BYTES_MAX: usize = 256 * 1024;
/// Bytes in flight of one stream.
pub const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Bytes in flight of one connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// The file of a database reserves blocks ahead of its needs: the size of its disk divided by this number.
pub const HEADROOM_DIVISOR: u64 = 32;
/// Most bytes that are reserved so.
pub const HEADROOM_BYTES_MAX: u64 = 16 << 20;
/// Databases on smaller disks reserve nothing.
pub const HEADROOM_DISK_BYTES_MIN: u64 = 64 << 20;
