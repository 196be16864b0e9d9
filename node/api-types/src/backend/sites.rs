//! Backend trait for linked sites.

use async_trait::async_trait;
use fabric::model::Name;

use super::{Caller, Duplex, One, OperationView, Page, Query, Read, Result, Write};
use crate::types::{
    DomainSites, InviteSite, LinkSite, PromoteStandby, PutSiteDeployment, PutStandby, Site, SiteDeployment,
    SiteDeploymentKind, SiteInvitation, Standby, UpdateSite,
};

/// A tenant, and the kind and name of one of its deployments.
pub type SiteDeploymentKey<'a> = (&'a Name, SiteDeploymentKind, &'a str);

#[async_trait]
pub trait SiteBackend: Send + Sync {
    /// Lists the sites that the caller may use, sorted by name.
    async fn list_sites(&self, read: &Read, query: &Query) -> Result<Page<Site>>;
    async fn site(&self, read: &Read, name: &Name) -> Result<One<Site>>;
    async fn invite_site(&self, write: &Write, name: &Name, request: InviteSite) -> Result<SiteInvitation>;
    async fn link_site(&self, write: &Write, name: &Name, request: LinkSite) -> Result<Site>;
    async fn update_site(&self, write: &Write, name: &Name, request: UpdateSite) -> Result<Site>;
    /// Unless forced, fails while a standby or a transfer uses the link.
    async fn unlink_site(&self, write: &Write, name: &Name, force: bool) -> Result<()>;

    /// Whether a name refers to this site.
    fn is_local_site(&self, name: &str) -> bool;
    /// This site's name, and the linked sites at which the caller may act in `tenant`.
    fn site_names(&self, caller: &Caller, tenant: Option<&Name>) -> (String, Vec<String>);
    /// Opens a connection to a site's admin API, on which requests are made as the caller, within the site's grant.
    async fn connect_site(&self, caller: &Caller, site: &str, tenant: Option<&Name>) -> Result<Duplex>;
    /// Connects a proxy service to a port of the export that it represents.
    async fn connect_import(&self, tenant: &Name, service: &Name, port: u16) -> Result<Duplex>;

    async fn list_site_deployments(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<SiteDeployment>>;
    async fn site_deployment(&self, read: &Read, key: SiteDeploymentKey<'_>) -> Result<One<SiteDeployment>>;
    async fn put_site_deployment(
        &self,
        write: &Write,
        key: SiteDeploymentKey<'_>,
        request: PutSiteDeployment,
    ) -> Result<SiteDeployment>;
    async fn domain_sites(&self, read: &Read, tenant: &Name, domain: &str) -> Result<DomainSites>;
    async fn set_domain_sites(
        &self,
        write: &Write,
        tenant: &Name,
        domain: &str,
        sites: DomainSites,
    ) -> Result<DomainSites>;

    async fn list_standbys(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Standby>>;
    /// `name` may be any machine of the group, here and in the methods below.
    async fn standby(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<Standby>>;
    /// Returns the operation of the first sync.
    async fn put_standby(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        request: PutStandby,
    ) -> Result<OperationView>;
    async fn promote_standby(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        request: PromoteStandby,
    ) -> Result<OperationView>;
    /// With `force`, changes only this site if the other does not respond.
    async fn delete_standby(&self, write: &Write, tenant: &Name, name: &Name, force: bool) -> Result<()>;
    async fn move_to_site(&self, write: &Write, tenant: &Name, name: &Name, site: &str) -> Result<OperationView>;
}

/// Starts the audit subject of every request from another site.
pub const SITE_SUBJECT_PREFIX: &str = "site ";
