//! The fake node has no linked sites.

use super::*;
use crate::types::{
    DomainSites, InviteSite, LinkSite, PromoteStandby, PutSiteDeployment, PutStandby, Site, SiteDeployment,
    SiteInvitation, Standby, UpdateSite,
};

fn missing<T>(name: impl ToString) -> Result<T> {
    Err(Failure::not_found("site", name))
}

#[async_trait]
impl SiteBackend for Fake {
    async fn list_sites(&self, _: &Read, query: &Query) -> Result<Page<Site>> {
        Ok(paginate(std::iter::empty(), query))
    }
    async fn site(&self, _: &Read, site: &Name) -> Result<One<Site>> {
        missing(site)
    }
    async fn invite_site(&self, _: &Write, _: &Name, _: InviteSite) -> Result<SiteInvitation> {
        Ok(SiteInvitation { token: "sns1-fake".into(), expires_ms: 0 })
    }
    async fn link_site(&self, _: &Write, site: &Name, _: LinkSite) -> Result<Site> {
        missing(site)
    }
    async fn update_site(&self, _: &Write, site: &Name, _: UpdateSite) -> Result<Site> {
        missing(site)
    }
    async fn unlink_site(&self, _: &Write, site: &Name, _: bool) -> Result<()> {
        missing(site)
    }
    fn is_local_site(&self, site: &str) -> bool {
        site == crate::types::LOCAL_SITE
    }
    fn site_names(&self, _: &Caller, _: Option<&Name>) -> (String, Vec<String>) {
        (crate::types::LOCAL_SITE.into(), Vec::new())
    }
    async fn connect_site(&self, _: &Caller, site: &str, _: Option<&Name>) -> Result<Duplex> {
        missing(site)
    }
    async fn connect_import(&self, _: &Name, service: &Name, _: u16) -> Result<Duplex> {
        Err(Failure::not_found("import", service))
    }
    async fn list_site_deployments(&self, _: &Read, _: &Name, query: &Query) -> Result<Page<SiteDeployment>> {
        Ok(paginate(std::iter::empty(), query))
    }
    async fn site_deployment(&self, _: &Read, key: SiteDeploymentKey<'_>) -> Result<One<SiteDeployment>> {
        missing(key.2)
    }
    async fn put_site_deployment(
        &self,
        _: &Write,
        key: SiteDeploymentKey<'_>,
        _: PutSiteDeployment,
    ) -> Result<SiteDeployment> {
        missing(key.2)
    }
    async fn domain_sites(&self, _: &Read, _: &Name, _: &str) -> Result<DomainSites> {
        Ok(DomainSites { sites: vec![crate::types::LOCAL_SITE.into()] })
    }
    async fn set_domain_sites(&self, _: &Write, _: &Name, _: &str, sites: DomainSites) -> Result<DomainSites> {
        Ok(sites)
    }
    async fn list_standbys(&self, _: &Read, _: &Name, query: &Query) -> Result<Page<Standby>> {
        Ok(paginate(std::iter::empty(), query))
    }
    async fn standby(&self, _: &Read, _: &Name, machine: &Name) -> Result<One<Standby>> {
        Err(Failure::not_found("standby", machine))
    }
    async fn put_standby(&self, _: &Write, _: &Name, _: &Name, request: PutStandby) -> Result<OperationView> {
        missing(request.site)
    }
    async fn promote_standby(&self, _: &Write, _: &Name, machine: &Name, _: PromoteStandby) -> Result<OperationView> {
        Err(Failure::not_found("standby", machine))
    }
    async fn delete_standby(&self, _: &Write, _: &Name, machine: &Name, _: bool) -> Result<()> {
        Err(Failure::not_found("standby", machine))
    }
    async fn move_to_site(&self, _: &Write, _: &Name, _: &Name, site: &str) -> Result<OperationView> {
        missing(site)
    }
}
