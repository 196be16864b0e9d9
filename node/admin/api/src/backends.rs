//! The implementations behind the API.

use std::sync::Arc;

use axum::routing::MethodRouter;
use tokio::sync::watch;

use crate::backend::*;
use crate::ops::Spec;
use crate::shared::ApiState;

/// An operation with its handler.
#[derive(Clone)]
pub struct Route {
    pub spec: &'static Spec,
    pub(crate) handler: MethodRouter<ApiState>,
}

/// One implementation of each backend trait, and the routes of packages. Supplied by the daemon.
#[derive(Clone)]
pub struct Backends {
    pub access: Arc<dyn AccessBackend>,
    pub auth: Arc<dyn AuthBackend>,
    pub cluster: Arc<dyn ClusterBackend>,
    pub denial: Arc<dyn DenialBackend>,
    pub disk: Arc<dyn DiskBackend>,
    pub event: Arc<dyn EventBackend>,
    pub history: Arc<dyn HistoryBackend>,
    pub image: Arc<dyn ImageBackend>,
    pub ingress: Arc<dyn IngressBackend>,
    pub kv: Arc<dyn KvBackend>,
    pub machine: Arc<dyn MachineBackend>,
    pub migration: Arc<dyn MigrationBackend>,
    pub network: Arc<dyn NetworkBackend>,
    pub operation: Arc<dyn OperationBackend>,
    pub recovery: Arc<dyn RecoveryBackend>,
    pub retained: Arc<dyn RetainedBackend>,
    pub secret: Arc<dyn SecretBackend>,
    pub service: Arc<dyn ServiceBackend>,
    pub setting: Arc<dyn SettingBackend>,
    pub site: Arc<dyn crate::backend::SiteBackend>,
    pub status: Arc<dyn StatusBackend>,
    pub stream: Arc<dyn StreamBackend>,
    pub tenant: Arc<dyn TenantBackend>,
    pub tenant_policy: Arc<dyn TenantPolicyBackend>,
    pub volume: Arc<dyn VolumeBackend>,
    /// The routes whose handlers are in other packages.
    pub routes: Vec<Route>,
    /// The CPU time that each tenant may spend on requests.
    pub budgets: Arc<netvirt::budget::Budgets>,
    /// Increases on every change that a client could be waiting for: ledger entries, membership and operation phases.
    pub changes: watch::Receiver<u64>,
}
