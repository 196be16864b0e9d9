//! The implementations behind the API.

use std::sync::Arc;

use tokio::sync::watch;

use crate::backend::*;

/// One implementation of each backend trait, supplied by the daemon.
#[derive(Clone)]
pub struct Backends {
    pub access: Arc<dyn AccessBackend>,
    pub audit: Arc<dyn AuditBackend>,
    pub auth: Arc<dyn AuthBackend>,
    pub backup: Arc<dyn BackupBackend>,
    pub ca: Arc<dyn CaBackend>,
    pub cluster: Arc<dyn ClusterBackend>,
    pub connectivity: Arc<dyn ConnectivityBackend>,
    pub denial: Arc<dyn DenialBackend>,
    pub deployment: Arc<dyn DeploymentBackend>,
    pub disk: Arc<dyn DiskBackend>,
    pub event: Arc<dyn EventBackend>,
    pub history: Arc<dyn HistoryBackend>,
    pub image: Arc<dyn ImageBackend>,
    pub ingress: Arc<dyn IngressBackend>,
    pub kv: Arc<dyn KvBackend>,
    pub log: Arc<dyn LogBackend>,
    pub login: Arc<dyn LoginBackend>,
    pub machine: Arc<dyn MachineBackend>,
    pub migration: Arc<dyn MigrationBackend>,
    pub network: Arc<dyn NetworkBackend>,
    pub node_admin: Arc<dyn NodeAdminBackend>,
    pub operation: Arc<dyn OperationBackend>,
    pub recovery: Arc<dyn RecoveryBackend>,
    pub retained: Arc<dyn RetainedBackend>,
    pub secret: Arc<dyn SecretBackend>,
    pub service: Arc<dyn ServiceBackend>,
    pub setting: Arc<dyn SettingBackend>,
    pub sink: Arc<dyn SinkBackend>,
    pub site: Arc<dyn crate::backend::SiteBackend>,
    pub status: Arc<dyn StatusBackend>,
    pub stream: Arc<dyn StreamBackend>,
    pub tenant: Arc<dyn TenantBackend>,
    pub tenant_policy: Arc<dyn TenantPolicyBackend>,
    pub usage: Arc<dyn UsageBackend>,
    pub volume: Arc<dyn VolumeBackend>,
    /// The CPU time that each tenant may spend on requests.
    pub budgets: Arc<netvirt::budget::Budgets>,
    /// Increases on every change that a client could be waiting for: ledger entries, membership and operation phases.
    pub changes: watch::Receiver<u64>,
}
