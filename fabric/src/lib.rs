//! The fabric: node identity, transport, membership (which nodes are alive) and gossip.
//!
//! This package contains no Raft, machine runtime or HTTP code. It does not expose quinn, foca or chitchat types,
//! except for quinn's UDP socket trait, through which a simulated network can be injected.
//!
//! The root exports what other packages use. A module is public only if its items need its name, as in `wire::encode`.

pub mod extension;
pub mod host_changes;
pub mod human;
pub mod json;
pub mod limits;
pub mod model;
pub mod testing;
pub mod wire;

mod binaries;
mod codes;
mod disk_image;
mod events;
mod gossip;
mod identity;
mod ids;
mod membership;
mod not_found;
mod prices;
mod reason;
mod removal;
mod requirement;
mod rpc;
mod seams;
mod shares;
mod timer_grid;
mod token;
mod traffic_threads;
mod transport;

pub use binaries::find_binary;
pub use codes::{Code, CodeSection, UnrecognizedCode};
pub use disk_image::{DiskImageError, check_disk_image};
pub use events::{Event, EventId, Events, ExpiredCursor, NewEvent, ParseCursorError};
pub use gossip::{Gossip, GossipConfig, GossipStates, Supplement, Supplements, register_gossip_handler};
pub use identity::{
    CERTIFICATE_FILE, CaKey, Credentials, IdentityError, KEY_FILE, NodeKey, SharedTrust, TRUST_FILE, Trust,
    server_names, server_names_in_pem, verify_signature,
};
pub use ids::{ClusterId, Digest, IdempotencyKey, MachineId, MoveId, NodeId, OperationId, TokenId, VolumeId};
pub use membership::link::GOSSIP;
pub use membership::{
    BOOT_FILE, Member, MemberState, Members, Membership, MembershipConfig, MembershipCore, MembershipCounters,
    MembershipInput, MembershipTime, PROBE_PERIOD, PeerContact, QuietNode, QuietNodes, boot_stamp,
};
pub use not_found::{if_found, ignore_not_found};
pub use prices::{parse_price_amount, parse_price_list};
pub use reason::{
    HIDDEN, NodeCapacity, OUTPUT_MARKER, REASON_CODES_LEVEL, Reason, ReasonArgument, ReasonCode, ReasonParameter,
    is_encoded_reason, push_hidden_node, render_reason, render_reason_for_tenant, restart_cause,
};
pub use removal::remove_tree;
pub use requirement::MissingRequirement;
pub use rpc::{BoxFuture, CallError, Peer, Refusal, Rpc, RpcKind, RpcRouter};
pub use seams::real::{HostDirectory, HostUdp, KernelClock, KernelEntropy, host_seams, run_blocking};
pub use seams::{Clock, Disk, Entropy, Seams, StorageBackend, Udp, open_database, random_bytes};
pub use shares::{LeakyBucket, LoadSource, RateLimiter, Share, Shares, TenantLoad};
pub use smartnode_retry::{Backoff, retry};
pub use token::api::{API_TOKEN_PREFIX, ApiToken};
pub use token::site::SiteToken;
pub use token::{JoinToken, TokenError, contains_token};
pub use traffic_threads::{enable_traffic_threads, enter_traffic_threads, traffic_thread_count};
pub use transport::crypto_provider;
pub use transport::data::{DataError, DataPath, DataService, DatagramHandler, PathState};
pub use transport::join::{
    JoinError, JoinRequest, JoinResponse, Joiner, RenewRequest, RenewResponse, identify_voter, request_join,
};
pub use transport::{
    ADMIN_VOTER_ALPN, BROWSER_CERT_FILE, ConnectionClass, CustomCertificate, SiteConnection, Stream, StreamReader,
    StreamRequest, StreamRouter, StreamWriter, Transport, TransportConfig, TransportError, TransportHandlers,
    UntilUpgrade, admin_client_tls, admin_pinned_client_tls,
};
