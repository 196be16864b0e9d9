//! Runs the machines that the ledger assigns to this node, and serves their status, logs and sessions.
//!
//! Start reading at `reconcile`, a pure function from desired and observed state to actions. `lifecycle` performs those
//! actions. `lease` decides whether exclusive machines may run, and `fencing` stops them when they may not. The volume,
//! migration, network and telemetry packages depend on this one and plug in through [`AgentHooks`].

mod agent;
mod api;
mod crashes;
mod data_age;
mod disk_handover;
mod disk_space;
mod disks;
mod engine;
mod fencing;
mod garbage_collection;
mod guests;
mod health_gate;
mod hooks;
mod host_load;
mod interruptions;
mod lease;
mod lending;
mod lifecycle;
mod locks;
mod machine_socket;
mod mounts;
mod move_markers;
mod observed;
mod ports;
mod reconcile;
mod resource_pool;
mod responses;
mod rpc_handlers;
mod scaling_metrics;
mod sessions;
mod tenant_bounds;
mod tunnel_state;
mod tunnels;

use std::sync::Arc;

use fabric::{BoxFuture, RpcRouter, StreamRouter};
use smartnode_cluster::{HOST_CHECK_RPC, STATUS_RPC, Starting};

pub use smartnode_runtime::session::{COPY_SOURCE_MISSING, ExportSpec};

pub use self::agent::{Agent, AgentParts};
pub use self::api::defaults::SpecOwner;
pub use self::api::guest_image::check_new_image;
pub use self::api::machines::add_metrics;
pub use self::api::orphans::Orphan;
pub use self::api::routes;
pub use self::api::views::machine_view;
pub use self::crashes::{STABLE_AFTER, exit_reason};
pub use self::disk_space::release_reserve_if_full;
pub use self::garbage_collection::driver::{QUARANTINE, quarantine_time};
pub use self::guests::configure_monitor;
pub use self::hooks::{AgentHooks, MigrationHooks, NetworkHooks, StartGate, TelemetryHooks, VolumeHooks};
pub use self::lease::{LEASE_WAIVERS_FILE, Lease};
pub use self::locks::{MachineGuard, MachineLocks};
pub use self::machine_socket::MachineSocket;
pub use self::mounts::{mounted_volumes, volume_wait_reason};
pub use self::move_markers::{
    MOVES_DONE_FILE, MOVES_GIVEN_UP_FILE, MOVES_IN_FILE, MOVES_OUT_FILE, MarkerFile, MarkerV1, MoveMarkers,
};
pub use self::observed::Observations;
pub use self::ports::{EXPOSED_PORT, PortStream, READY_TIMEOUT};
pub use self::reconcile::{LocalMachine, Phase, local_machine};
pub use self::responses::{ErrorRate, ResponseCountsV1, UNDECIDED_WAIT_MAX};
pub use self::tunnel_state::protocol::UpstreamRequestV1;

/// Wire messages, exported for decoder tests.
#[doc(hidden)]
pub mod messages {
    pub use crate::data_age::DataAgesV1;
    pub use crate::disk_handover::{DiskCommitV1, DiskTargetsRequestV1, DiskTargetsV1, DiskTransferV1};
    pub use crate::disks::{DeleteRequestV1, DisksV1, RestoreRequestV1};
    pub use crate::health_gate::{ErrorRateQueryV1, ResponseReportV1};
    pub use crate::move_markers::MarkersV1;
    pub use crate::responses::{ErrorRateV1, ResponderV1, ResponseSourceV1};
    pub use crate::sessions::SessionRequestV1;
    pub use crate::sessions::logs::LogRequestV1;
    pub use crate::tunnel_state::protocol::{ProbeRequestV1, UpstreamRequestV1};
}

/// Registers the agent's RPC and stream handlers.
pub fn register(router: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<Agent>) {
    disks::register(router, starting);
    disk_handover::register(router, streams, starting);
    data_age::register(router, starting);
    health_gate::register(router, starting);
    router.on_with(STATUS_RPC, starting, rpc_handlers::serve_status);
    router.on_with(HOST_CHECK_RPC, starting, rpc_handlers::serve_host_check);
    rpc_handlers::register(streams, starting);
    tunnels::inbound::register(streams, starting);
    sessions::register(streams, starting);
}

impl Agent {
    /// Resubmits reschedule requests left by the previous daemon after failed machine starts. If this fails,
    /// no machine may be started.
    pub fn resume(&self) -> std::io::Result<()> {
        lifecycle::actions::resume_giving_up(self)
    }

    /// The background tasks, which run until shutdown.
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        vec![
            Box::pin(lifecycle::run(self.clone())),
            Box::pin(self.lease.clone().run()),
            Box::pin(disk_space::run(self.clone())),
            Box::pin(crashes::watch(self.cluster.clone(), self.runtime.clone(), self.cluster.events().clone())),
            Box::pin(resource_pool::run(self.clone())),
            Box::pin(tenant_bounds::run(self.clone())),
            Box::pin(health_gate::send_reports(self.clone())),
            Box::pin(health_gate::serve_sockets(self.clone())),
            Box::pin(garbage_collection::driver::run(self.clone())),
            Box::pin(fencing::freeze_on_revival(self.cluster.clone(), self.lease.clone())),
        ]
    }

    /// The task that fences exclusive machines. Stop it last, since leases may expire while the other tasks stop.
    pub fn fencing_task(&self) -> BoxFuture<()> {
        Box::pin(fencing::run(self.runtime.clone(), self.cluster.clock().clone()))
    }
}
