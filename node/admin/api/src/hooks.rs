//! Connects the server to the rest of the node.

use std::sync::Arc;

use axum::routing::MethodRouter;
use tokio::sync::watch;

use crate::ops::Spec;
use crate::shared::ApiState;
use crate::traits::{Authenticator, DenialAudit, Quorum, SiteRelay, TenantLimits};

/// An operation with its handler.
#[derive(Clone)]
pub struct Route {
    pub spec: &'static Spec,
    pub(crate) handler: MethodRouter<ApiState>,
}

/// One implementation of each of the server's traits, and the routes of all packages. Supplied by the daemon.
pub struct ApiHooks {
    pub auth: Arc<dyn Authenticator>,
    pub limits: Arc<dyn TenantLimits>,
    pub quorum: Arc<dyn Quorum>,
    pub denials: Arc<dyn DenialAudit>,
    pub sites: Arc<dyn SiteRelay>,
    /// The routes whose handlers are in other packages.
    pub routes: Vec<Route>,
    /// The CPU time that each tenant may spend on requests.
    pub budgets: Arc<netvirt::budget::Budgets>,
    /// Increases on every change that a client could be waiting for: ledger entries, membership and operation phases.
    pub changes: watch::Receiver<u64>,
}
