//! Cluster membership: joining and staying a member, requests to peers, and ledger access for API clients.
//!
//! Start with [`Cluster`], the handle that all other packages use, and [`Requests`], on which they implement their API
//! traits.

mod address;
mod admission;
mod api;
mod bootstrap;
mod ca_rotation;
mod calls;
mod cert_renewal;
mod clock;
mod clone_detection;
mod cluster;
mod cold_start;
mod confirmation;
mod disk_space;
mod handover;
mod health;
mod host;
mod host_checks;
mod identity;
mod last_copy;
mod liveness;
mod merge_store;
mod nat_anchors;
mod operations;
mod owner_state;
mod peers;
mod requests;
mod role_change;
mod rpc;
mod start;
mod starting;
mod status_details;
mod streams;
mod strict_volumes;
mod tombstone_sync;
mod volume_holders;
mod wiring;

#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;

pub use address::{
    AdvertisedAddress, StartupAddress, address_at_start, default_source, initial_address, reports_unreachable,
};
pub use admission::{admit, renew, sign_tombstone};
pub use api::nodes::{LAST_VOTER_HINT, local_root_only, token_already_issued};
pub use api::routes;
pub use api::views::{find_node, node_view};
pub use bootstrap::{
    BootstrapError, DEFAULT_TENANT, MemberOptions, init_cluster, join_cluster, lock_data_dir, member_options,
    refresh_peers,
};
pub use clock::clock_ahead_ms;
pub use clone_detection::{CloneDetector, cloned_error};
pub use cluster::{
    Cluster, ClusterParts, GOSSIPED_IMAGES_MAX, LEDGER_RETRY_DELAY, NodeAddresses, poll_delay, sleep_or_shutdown,
    wait_for_ledger, wait_for_topics,
};
pub use cold_start::{COLD_START_GRACE, is_booting};
pub use disk_space::{
    DiskAction, DiskSample, DiskSpaceState, IncomingBytes, SpaceClaim, TenantDiskUsage, decide_disk_action,
    disk_full_message, is_disk_full, machine_to_stop_for_space, reports_disk_full, worst_disk_offender,
};
pub use health::Health;
pub use host::{AddressCache, Host, RESERVE_FILE, ThisHost, Usage, offered_capacity};
pub use host_checks::{HOST_CHECK_RPC, HostNeedV1};
pub use identity::Identity;
pub use last_copy::{DataStore, DataStores, Departure, Handover, LastCopy};
pub use liveness::liveness;
#[cfg(any(test, feature = "fixtures"))]
pub use merge_store::{MemoryDisk, StoreNetwork};
pub use merge_store::{MergeStore, STORE_FILE, STORE_VALUE_BYTES_MAX, StoreEntry, StoreKey, StoreReader, StoreRestore};
pub use operations::bytes::{ByteProgressV1, ProgressMeter};
pub use operations::remote::{OperationRequestV1, find_operation, find_operation_on};
pub use operations::{BeginOutcome, ClusterOperations, IdempotentRequest, Operations, Progress};
pub use owner_state::{OwnerState, has_planned_absence, owner_states};
pub use requests::Requests;
pub use requests::reads::{CACHE_AGE_MAX, REFRESH_TIMEOUT, ReadAge, staleness_ms};
pub use requests::tenant_limits::rate_exceeded;
pub use requests::writes::unexpected_outcome;
pub use role_change::change_role;
pub use rpc::{
    CONNECT_STREAM, ConnectRequestV1, ConnectRequestV2, DATAGRAMS_STREAM, EXEC_STREAM, ExecRequestV1, FIND_NODE_RPC,
    FindNodeRequestV1, FindNodeResponseV1, IMAGE_REFS_MAX, IMAGE_REFS_RPC, IMAGE_STREAM, ImageRefsRequestV1,
    ImageRefsResponseV1, LAYER_STREAM, MEMORY_STREAM, MOVE_STREAM, NETWORK_RPC, NetworkPathV1, NetworkRequestV1,
    NetworkResponseV1, STATUS_MACHINES_MAX, STATUS_RPC, StatusRequestV1, decode_connect, decode_message, require_voter,
};
pub use start::{NodeConfig, StartError, known_peers, load_trust, member_id};
pub use starting::{Starting, require_started};
pub use status_details::{
    MetricsByMachine, StatusExtras, decode_status_request, decode_status_response, encode_status_request,
    encode_status_response, is_unready, unready_machines,
};
pub use streams::{accept_or_refuse, read_frame};
pub use volume_holders::volume_holders;
pub use wiring::{connection_tasks, register, tasks};

#[doc(hidden)]
pub mod messages {
    pub use crate::ca_rotation::InstallCaV1;
    pub use crate::clock::ClockResponseV1;
    pub use crate::clone_detection::{IncarnationV1, ProbeResponseV1, SignedIncarnationV1};
    pub use crate::cold_start::BootingNodesV1;
    pub use crate::confirmation::ConfirmAppliedV1;
    pub use crate::handover::{HandoverRequestV1, HandoverResponseV1};
    pub use crate::host_checks::{HostCheckResponseV1, HostNeedV1};
    pub use crate::merge_store::StoreMessageV1;
    pub use crate::operations::bytes::ByteProgressV1;
    pub use crate::operations::remote::{OperationRequestV1, OperationResponseV1};
    pub use crate::requests::relay::{ForwardedCallerV1, ForwardedRequestV1, PassedConnectionV1};
    pub use crate::rpc::{
        ConnectRequestV1, ConnectRequestV2, ExecRequestV1, FindNodeRequestV1, FindNodeResponseV1, ImageRefsRequestV1,
        ImageRefsResponseV1, IssueRequestV1, IssueResponseV1, NetworkPathV1, NetworkRequestV1, NetworkResponseV1,
        RevokeRequestV1, StatusRequestV1, StatusResponseV1, TombstonesV1,
    };
}
