//! The [`Telemetry`] handle. Most of its methods are defined in the feature modules.

use std::sync::{Arc, OnceLock, Weak};

use fabric::model::NodeCondition;
use parking_lot::Mutex;
use smartnode_agent::Agent;
use smartnode_api_types::backend::LocalApi;
use smartnode_cluster::{Cluster, DataStore, Host, Requests};
use smartnode_images::ImageService;
use smartnode_ingress::Ingress;
use smartnode_kv_service::KvService;
use smartnode_migration::Migrator;
use smartnode_runtime::traits::MachineTelemetry;
use smartnode_tenancy::Tenancy;
use smartnode_volumes::VolumeManager;
use tokio::sync::{mpsc, oneshot, watch};

use crate::audit_archive::AuditArchive;
use crate::outbox::Outbox;
use crate::state::denials::DenialLog;
use crate::state::history::History;
use crate::state::logs::Logs;
use crate::state::peer_events::PeerEvents;
use crate::state::route_history::RouteHistories;
use crate::state::usage::UsageMeter;
use crate::state::usage::signals::CheckpointSignals;
use crate::state::watchlist::Watchlist;
use crate::transport::SinkTransport;

/// The arguments of [`Telemetry::new`].
pub struct TelemetryParts {
    pub cluster: Cluster,
    pub requests: Requests,
    pub host: Arc<dyn Host>,
    pub runtime: Arc<dyn MachineTelemetry>,
    pub agent: Arc<Agent>,
    pub volumes: Arc<VolumeManager>,
    pub migrator: Arc<Migrator>,
    pub tenancy: Arc<Tenancy>,
    pub images: Arc<ImageService>,
    pub ingress: Arc<Ingress>,
    pub kv: Arc<KvService>,
    pub sink_transport: Arc<dyn SinkTransport>,
}

/// Collects and reports alerts, events, logs and usage on one node.
pub struct Telemetry {
    pub(crate) cluster: Cluster,
    pub(crate) requests: Requests,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) runtime: Arc<dyn MachineTelemetry>,
    pub(crate) agent: Arc<Agent>,
    pub(crate) volumes: Arc<VolumeManager>,
    pub(crate) migrator: Arc<Migrator>,
    pub(crate) tenancy: Arc<Tenancy>,
    pub(crate) images: Arc<ImageService>,
    pub(crate) ingress: Arc<Ingress>,
    pub(crate) kv: Arc<KvService>,
    pub(crate) sink_transport: Arc<dyn SinkTransport>,
    pub(crate) api: OnceLock<Weak<dyn LocalApi>>,
    pub(crate) conditions: watch::Sender<NodeCondition>,
    pub(crate) history: History,
    /// Filled on voters and standbys.
    pub(crate) route_histories: Mutex<RouteHistories>,
    pub(crate) logs: Logs,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) watchlist: Mutex<Watchlist>,
    pub(crate) peer_events: PeerEvents,
    pub(crate) usage: Mutex<UsageMeter>,
    pub(crate) checkpoints: CheckpointSignals,
    /// Makes the metering task close all records.
    pub(crate) usage_closer: OnceLock<mpsc::Sender<oneshot::Sender<u64>>>,
    /// `None` on workers, witnesses and simulated hosts.
    pub(crate) audit: Option<Arc<AuditArchive>>,
    /// Owned here, because the cluster's registry holds weak references.
    pub(crate) data_stores: Vec<Arc<dyn DataStore>>,
    pub(crate) denials: Mutex<DenialLog>,
}

impl Telemetry {
    /// Sets the API that executes requests received from message brokers. Call it before starting the tasks.
    pub fn bind_api(&self, api: Weak<dyn LocalApi>) {
        let _ = self.api.set(api);
    }
}
