//! Backend trait for linked sites.

use std::time::Duration;

use async_trait::async_trait;
use fabric::model::Name;

use super::{Caller, Duplex, OperationView, Result, Write};

#[async_trait]
pub trait SiteBackend: Send + Sync {
    /// Whether a name refers to this site.
    fn is_local_site(&self, name: &str) -> bool;
    /// This site's name, and the linked sites at which the caller may act in `tenant`.
    fn site_names(&self, caller: &Caller, tenant: Option<&Name>) -> (String, Vec<String>);
    /// Opens a connection to a site's admin API, on which requests are made as the caller, within the site's grant.
    async fn connect_site(&self, caller: &Caller, site: &str, tenant: Option<&Name>) -> Result<Duplex>;
    /// Connects a proxy service to a port of the export that it represents.
    async fn connect_import(&self, tenant: &Name, service: &Name, port: u16) -> Result<Duplex>;

    /// Starts to move a tenant's machine or service, with everything that shares its volumes.
    async fn move_to_site(
        &self,
        write: &Write,
        workload: (&Name, &Name),
        site: &str,
        max_outage: Option<Duration>,
    ) -> Result<OperationView>;
}

/// Starts the audit subject of every request from another site.
pub const SITE_SUBJECT_PREFIX: &str = "site ";
