//! Reports on the cluster: status, metrics, alerts, events, the audit log, machine logs and usage.
//!
//! Each subject has a module with its tasks and its part of the admin API; start at [`Telemetry::tasks`]. `sinks`
//! decides which messages go to external systems, and `transport` implements their protocols.

mod agent_hooks;
mod alerts;
mod audit;
mod audit_archive;
mod audit_repair;
mod denials;
mod duty;
mod events;
mod handle;
mod history;
mod history_handlers;
mod last_copy;
mod logs;
mod outbox;
mod outbox_reads;
mod sinks;
mod state;
mod status;
mod status_handlers;
mod traffic;
mod transport;
mod usage;

use std::sync::{Arc, OnceLock, Weak};

use fabric::{BoxFuture, RpcRouter, StreamRouter};
use parking_lot::Mutex;
use smartnode_api::handler::Route;
use smartnode_cluster::Starting;
use smartnode_ingress::access_log::AccessLogFiles;
use smartnode_log_store::LogStore;
use tokio::sync::{mpsc, watch};

pub use self::alerts::cluster::resource_pressure;
pub use self::alerts::local::DowntimeTracker;
pub use self::audit_archive::{DIRECTORY as AUDIT_DIRECTORY, FILES as AUDIT_FILES};
pub use self::denials::FILE as DENIALS_FILE;
pub use self::handle::{Telemetry, TelemetryParts};
pub use self::sinks::{SinkProgress, sink_progress};
pub use self::state::usage::FILE as USAGE_FILE;
pub use self::transport::formats::Message;
pub use self::transport::target::{CommandHandler, Target};
pub use self::transport::{Delivery, HostSinkTransport, SinkTransport};
pub use self::usage::stored::{billed_total, shown_total};

/// The messages between nodes, for tests of their decoders.
#[doc(hidden)]
pub mod messages {
    pub use crate::audit_repair::AuditMessageV1;
    pub use crate::denials::{DenialsRequestV1, DenialsResponseV1};
    pub use crate::events::peers::{PeerEventsRequestV1, PeerEventsResponseV1};
    pub use crate::history::{HistoryRequestV1, HistoryResponseV1};
    pub use crate::logs::copies::LogCopyMessageV1;
    pub use crate::logs::retention::RetainLogsRequestV1;
    pub use crate::outbox_reads::{OutboxRequestV1, OutboxResponseV1};
    pub use crate::state::usage::coverage::UsageCheckpointV1;
    pub use crate::traffic::rpc::{TrafficRequestV1, TrafficResponseV1};
    pub use crate::usage::UnsentUsageV1;
    pub use crate::usage::intake::UsageMessageV1;
}

/// Registers the handlers for requests of other nodes.
pub fn register(router: &mut RpcRouter, _streams: &mut StreamRouter, starting: &Starting<Telemetry>) {
    denials::register(router, starting);
    events::peers::register(router, starting);
    history::register(router, starting);
    outbox_reads::register(router, starting);
    usage::register(router, starting);
    audit_repair::register(router, starting);
    logs::copies::register(router, starting);
    logs::retention::register(router, starting);
    traffic::handover::register(router, starting);
    traffic::rpc::register(router, starting);
    traffic::search::register(router, starting);
}

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<Telemetry>) -> Vec<Route> {
    [
        audit::routes(handle),
        denials::routes(handle),
        history_handlers::routes(handle),
        logs::api::routes(handle),
        sinks::routes(handle),
        status_handlers::routes(handle),
        traffic::history::routes(handle),
        traffic::search::routes(handle),
        usage::routes(handle),
    ]
    .concat()
}

impl Telemetry {
    pub fn new(parts: TelemetryParts) -> Arc<Self> {
        let writer = u64::from_le_bytes(fabric::random_bytes(&*parts.cluster.seams().entropy));
        let telemetry = Arc::new_cyclic(|handle| Telemetry {
            data_stores: last_copy::data_stores(handle),
            audit: audit::open_archive(&parts.cluster),
            usage_closer: OnceLock::new(),
            outbox: Arc::new(outbox::Outbox::new(parts.cluster.merge_store().clone(), writer)),
            watchlist: Mutex::default(),
            peer_events: Default::default(),
            denials: denials::load(&*parts.cluster.seams().disk),
            cluster: parts.cluster,
            requests: parts.requests,
            host: parts.host,
            runtime: parts.runtime,
            agent: parts.agent,
            volumes: parts.volumes,
            migrator: parts.migrator,
            tenancy: parts.tenancy,
            images: parts.images,
            ingress: parts.ingress,
            kv: parts.kv,
            sink_transport: parts.sink_transport,
            api: OnceLock::new(),
            conditions: watch::Sender::default(),
            history: Default::default(),
            route_histories: Mutex::default(),
            logs: Default::default(),
            usage: Mutex::default(),
            checkpoints: Default::default(),
        });
        telemetry.data_stores.iter().for_each(|store| telemetry.cluster.data_stores().register(Arc::downgrade(store)));
        telemetry
    }

    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        let (sender, readings) = watch::channel(Default::default());
        let (closer, close_requests) = mpsc::channel(1);
        let _ = self.usage_closer.set(closer);
        let mut tasks: Vec<BoxFuture<()>> = vec![
            Box::pin(alerts::local::watch_host(self.clone())),
            Box::pin(alerts::notifier::run(self.clone())),
            Box::pin(history::run_sampler(self.clone(), sender)),
            Box::pin(usage::migration::run(self.clone())),
            Box::pin(usage::metering::run(self.clone(), readings, close_requests)),
            Box::pin(usage::watch_budgets(self.clone())),
            Box::pin(sinks::sending::run(self.clone())),
            Box::pin(sinks::no_leader::run(self.clone())),
        ];
        // Simulated hosts have no data directory.
        if let Some(data) = self.cluster.seams().disk.path() {
            let _ = self.logs.store.set(Arc::new(LogStore::new(data, self.cluster.me())));
            tasks.push(Box::pin(denials::persist(self.clone())));
            tasks.push(Box::pin(logs::ship::run(self.clone())));
            tasks.push(Box::pin(logs::retention::run_pruner(self.clone())));
            tasks.push(Box::pin(logs::repair::run(self.clone())));
            tasks.push(Box::pin(audit_repair::run(self.clone())));
            tasks.push(Box::pin(traffic::history::run_reporter(self.clone())));
            tasks.push(Box::pin(traffic::retention::run(self.clone(), AccessLogFiles::new(data))));
        }
        tasks.push(Box::pin(audit::run_archiver(self.clone())));
        tasks.push(Box::pin(events::peers::run(self.clone())));
        tasks
    }
}
