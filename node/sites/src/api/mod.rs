//! The admin API for sites.

mod deployments;
mod links;
mod standbys;

use async_trait::async_trait;
use fabric::model::Name;
use raft_store::policies::sites::deployment_key;
use smartnode_api_types::backend::{
    Caller, Duplex, One, OperationView, Page, Query, Read, Result, Rights, SiteBackend, SiteDeploymentKey, Write,
};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    DomainSites, InviteSite, LinkSite, PromoteStandby, PutSiteDeployment, PutStandby, Site, SiteDeployment,
    SiteInvitation, Standby, UpdateSite,
};

use crate::access::{calling_site, check_outgoing, is_local_name, local_name};
use crate::deployments::plan::Deployment;
use crate::groups::record::Group;
use crate::handle::Sites;
use crate::pipe;
use crate::protocol::{Identity, Request};

#[async_trait]
impl SiteBackend for Sites {
    async fn list_sites(&self, read: &Read, query: &Query) -> Result<Page<Site>> {
        self.parts.requests.prepare_read(read).await?;
        let sites = self.site_views(&read.caller).await;
        Ok(self.parts.requests.paginate(query, sites.into_iter().map(|site| (site.name.clone(), site))))
    }

    async fn site(&self, read: &Read, name: &Name) -> Result<One<Site>> {
        self.parts.requests.prepare_read(read).await?;
        Ok(self.parts.requests.single_item(self.site_view(&read.caller, name).await?))
    }

    async fn invite_site(&self, write: &Write, name: &Name, request: InviteSite) -> Result<SiteInvitation> {
        self.invite(write, name, request).await
    }

    async fn link_site(&self, write: &Write, name: &Name, request: LinkSite) -> Result<Site> {
        self.link(write, name, request).await
    }

    async fn update_site(&self, write: &Write, name: &Name, request: UpdateSite) -> Result<Site> {
        self.update_link(write, name, request).await
    }

    async fn unlink_site(&self, write: &Write, name: &Name, force: bool) -> Result<()> {
        self.unlink(write, name, force).await
    }

    fn is_local_site(&self, name: &str) -> bool {
        self.read(|state| is_local_name(state, name))
    }

    fn site_names(&self, caller: &Caller, tenant: Option<&Name>) -> (String, Vec<String>) {
        self.read(|state| {
            // A site that does not have the tenant is not missing from its lists.
            let has_tenant = |link: &raft_store::command::SiteLink| {
                let mut granted = link.peer_grant.tenants.iter();
                granted.any(|granted| tenant.is_none_or(|tenant| tenant == granted || state.is_within(tenant, granted)))
            };
            let usable = state
                .site_links()
                .filter(|(site, link)| has_tenant(link) && check_outgoing(state, caller, site, tenant).is_ok());
            (
                local_name(state),
                usable.filter(|_| calling_site(caller).is_none()).map(|(site, _)| site.to_owned()).collect(),
            )
        })
    }

    async fn connect_site(&self, caller: &Caller, site: &str, tenant: Option<&Name>) -> Result<Duplex> {
        if calling_site(caller).is_some() {
            return Err(Failure::denied("a forwarded request cannot be forwarded again"));
        }
        self.parts.requests.prepare_read(&Read { caller: caller.clone(), linearizable: false }).await?;
        self.read(|state| check_outgoing(state, caller, site, tenant))?;
        let own = if let Rights::Tenant(own) = &caller.rights { Some(own) } else { None };
        let (subject, services) = (caller.subject.clone(), caller.services.clone());
        let identity = Identity { subject, tenant: tenant.or(own).cloned(), role: caller.role.into(), services };
        self.open(site, &Request::Api(identity)).await.map(|((), pipe)| pipe::into_duplex(pipe))
    }

    async fn connect_import(&self, tenant: &Name, service: &Name, port: u16) -> Result<Duplex> {
        self.open_import(tenant, service, port).await
    }

    async fn list_site_deployments(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<SiteDeployment>> {
        self.parts.requests.prepare_read(read).await?;
        self.parts.requests.check_tenant(tenant)?;
        let all: Vec<Deployment> = self.read(|state| {
            let records = state.site_deployments().filter(|it| it.key.tenant.as_ref() == Some(tenant));
            records.filter_map(|record| Deployment::read(state, record.key)).collect()
        });
        let views = self.deployment_views(&all).await;
        Ok(self.parts.requests.paginate(query, all.into_iter().map(|it| it.key.name).zip(views)))
    }

    async fn site_deployment(
        &self,
        read: &Read,
        (tenant, kind, name): SiteDeploymentKey<'_>,
    ) -> Result<One<SiteDeployment>> {
        self.parts.requests.prepare_read(read).await?;
        let found = self
            .read(|state| Deployment::read(state, &deployment_key(tenant, kind.as_str(), name)))
            .filter(|it| it.revision > 0);
        let view = self.deployment_views(found.as_slice()).await.pop();
        Ok(self.parts.requests.single_item(view.ok_or_else(|| Failure::not_found("multi-site deployment", name))?))
    }

    async fn put_site_deployment(
        &self,
        write: &Write,
        key: SiteDeploymentKey<'_>,
        request: PutSiteDeployment,
    ) -> Result<SiteDeployment> {
        self.put_deployment(write, key, request).await
    }

    async fn domain_sites(&self, read: &Read, tenant: &Name, domain: &str) -> Result<DomainSites> {
        self.parts.requests.prepare_read(read).await?;
        Ok(self.route_view(&self.read(|state| state.fallback_sites(tenant, &domain.to_ascii_lowercase()).to_vec())))
    }

    async fn set_domain_sites(
        &self,
        write: &Write,
        tenant: &Name,
        domain: &str,
        sites: DomainSites,
    ) -> Result<DomainSites> {
        self.put_route(write, tenant, domain, &sites.sites).await
    }

    async fn list_standbys(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Standby>> {
        self.parts.requests.prepare_read(read).await?;
        self.parts.requests.check_tenant(tenant)?;
        let groups: Vec<Group> = self.read(|state| {
            let records = state.site_groups().filter(|it| it.key.tenant.as_ref() == Some(tenant));
            records.filter_map(|record| Group::read(state, record.key).ok()).collect()
        });
        let mut views = Vec::new();
        for group in &groups {
            views.push((group.key.name.clone(), self.standby_view(group).await));
        }
        Ok(self.parts.requests.paginate(query, views.into_iter()))
    }

    async fn standby(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<Standby>> {
        self.parts.requests.prepare_read(read).await?;
        Ok(self.parts.requests.single_item(self.standby_view(&self.find_group(tenant, name)?).await))
    }

    async fn put_standby(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        request: PutStandby,
    ) -> Result<OperationView> {
        self.create_standby(write, (tenant, name), request).await
    }

    async fn promote_standby(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        request: PromoteStandby,
    ) -> Result<OperationView> {
        self.promote(write, (tenant, name), request).await
    }

    async fn delete_standby(&self, write: &Write, tenant: &Name, name: &Name, force: bool) -> Result<()> {
        self.cluster.ledger().linearizable().await?;
        self.remove_standby(write, &self.find_group(tenant, name)?, force).await
    }

    async fn move_to_site(&self, write: &Write, tenant: &Name, name: &Name, site: &str) -> Result<OperationView> {
        self.move_group(write, (tenant, name), site).await
    }
}
