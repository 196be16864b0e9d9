//! Cluster membership: joining and staying a member, requests to peers, and ledger access for API clients.
//!
//! Start with [`Cluster`], the handle that all other packages use, and [`Requests`], on which they implement their API
//! traits. The public modules hold wire formats and functions that need no running node.

mod address;
mod admission;
mod anchors;
mod api;
mod calls;
mod clock;
mod clones;
mod cluster;
mod cold_start;
mod host;
mod identity;
mod liveness;
mod operations;
mod owners;
mod peers;
mod renewal;
mod requests;
mod rotation;
mod start;
mod starting;
mod trust;
mod wiring;

pub mod bootstrap;
pub mod disk_space;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
pub mod rpc;
pub mod status_details;
pub mod streams;

pub use address::{AdvertisedAddress, StartupAddress, address_at_start, initial_address, reports_unreachable};
pub use admission::{admit, renew, tombstone};
pub use api::nodes::{LAST_VOTER_HINT, local_root_only, token_already_issued};
pub use api::views::{find_node, node_view};
pub use clock::clock_ahead_ms;
pub use clones::{CloneDetector, cloned_error};
pub use cluster::{
    Cluster, ClusterParts, GOSSIPED_IMAGES_MAX, LEDGER_RETRY_DELAY, NodeAddresses, pause, wait_for_ledger,
};
pub use cold_start::{COLD_START_GRACE, is_booting};
pub use host::{AddressCache, Host, RESERVE_FILE, ThisHost, Usage, offered};
pub use identity::Identity;
pub use liveness::liveness;
pub use operations::remote::{OperationRequestV1, find_operation, find_operation_on};
pub use operations::{BeginOutcome, IdempotentRequest, Operations, Progress, ProgressMeter};
pub use owners::{OwnerState, is_absent, owners};
pub use requests::Requests;
pub use requests::reads::{CACHE_AGE_MAX, ReadAge, staleness_ms};
pub use requests::tenant_limits::rate_exceeded;
pub use requests::writes::unexpected;
pub use start::{NodeConfig, StartError, known_peers, load_trust, member_id};
pub use starting::{Starting, started};
pub use wiring::{register, tasks};

#[doc(hidden)]
pub mod messages {
    pub use crate::clock::ClockResponseV1;
    pub use crate::clones::{IncarnationV1, ProbeResponseV1, SignedIncarnationV1};
    pub use crate::cold_start::BootingNodesV1;
    pub use crate::operations::remote::{OperationRequestV1, OperationResponseV1};
    pub use crate::rotation::InstallCaV1;
}
