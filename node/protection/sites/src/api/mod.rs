//! The admin API for sites.

mod checkpoints;
mod deployments;
mod links;
mod moves;
mod standbys;

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::Name;
use raft_store::policies::sites::deployment_key;
use smartnode_api::SiteRelay;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Caller, Duplex, OperationView, Query, Read, Result, Rights, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    DomainSites, InviteSite, ItemResponse, LinkSite, List, PromoteStandby, PutSiteDeployment, PutStandby, Site,
    SiteDeployment, SiteDeploymentKind, SiteInvitation, Standby, UpdateSite, parse_name,
};

use crate::access::{calling_site, check_outgoing, is_local_name, local_name};
use crate::deployments::plan::Deployment;
use crate::handle::Sites;
use crate::pipe;
use crate::protocol::{Identity, Request};

#[async_trait]
impl SiteRelay for Sites {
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
}

impl Sites {
    /// Starts to move a tenant's machine or service, with everything that shares its volumes.
    pub async fn move_to_site(
        &self,
        write: &Write,
        workload: (&Name, &Name),
        site: &str,
        max_outage: Option<Duration>,
    ) -> Result<OperationView> {
        self.move_group(write, workload, site, max_outage).await
    }
}

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<Sites>) -> Vec<Route> {
    let mut routes = vec![
        bind_method(ops::ListSites, handle, Sites::list_sites),
        bind_method(ops::GetSite, handle, Sites::get_site),
        bind_method(ops::InviteSite, handle, Sites::invite_site),
        bind_method(ops::LinkSite, handle, Sites::link_site),
        bind_method(ops::UpdateSite, handle, Sites::patch_site),
        bind_method(ops::UnlinkSite, handle, Sites::unlink_site),
        bind_method(ops::ListSiteDeployments, handle, Sites::list_site_deployments),
        bind_method(ops::GetSiteDeployment, handle, Sites::get_site_deployment),
        bind_method(ops::PutSiteDeployment, handle, Sites::put_site_deployment),
        bind_method(ops::GetDomainSites, handle, Sites::get_domain_sites),
        bind_method(ops::SetDomainSites, handle, Sites::set_domain_sites),
        bind_method(ops::ListStandbys, handle, Sites::list_standbys),
        bind_method(ops::GetStandby, handle, Sites::get_standby),
        bind_method(ops::PutStandby, handle, Sites::put_standby),
        bind_method(ops::PromoteStandby, handle, Sites::promote_standby),
        bind_method(ops::ListStandbyCheckpoints, handle, Sites::list_checkpoints),
        bind_method(ops::CloneStandby, handle, Sites::start_clone),
        bind_method(ops::DeleteStandby, handle, Sites::delete_standby),
    ];
    routes.extend(moves::routes(handle));
    routes
}

fn parse_kind(text: &str) -> Result<SiteDeploymentKind> {
    SiteDeploymentKind::parse(text).ok_or_else(|| Failure::invalid("kind", text, "service, project, app or export"))
}

impl Sites {
    /// Checks that a caller may place a tenant's work at a site, and that the site will accept it.
    pub(crate) fn check_target(&self, caller: &Caller, tenant: &Name, site: &str) -> Result<Name> {
        self.read(|state| deployments::check_target(state, caller, tenant, site))
    }

    async fn list_sites(self: Arc<Self>, read: Read, query: Query) -> Result<Json<List<Site>>> {
        require_operator_or_tenant(&read.caller)?;
        self.parts.requests.prepare_read(&read).await?;
        let sites = self.site_views(&read.caller).await;
        let page = self.parts.requests.paginate(&query, sites.into_iter().map(|site| (site.name.clone(), site)));
        Ok(Json(List::from_page(page, |site| site.name.clone())))
    }

    async fn get_site(
        self: Arc<Self>,
        read: Read,
        PathParams(site): PathParams<String>,
    ) -> Result<WithEtag<ItemResponse<Site>>> {
        require_operator_or_tenant(&read.caller)?;
        let name = &parse_name("site", &site)?;
        self.parts.requests.prepare_read(&read).await?;
        let mut view = self.site_view(&read.caller, name).await?;
        if matches!(read.caller.rights, Rights::Operator) {
            view.deployments = self.read(|state| links::deployments_at(state, name));
        }
        let one = self.parts.requests.single_item(view);
        Ok(WithEtag::ok(one.item.revision, ItemResponse::from_one(one)))
    }

    async fn invite_site(
        self: Arc<Self>,
        write: Write,
        PathParams(site): PathParams<String>,
        JsonBody(request): JsonBody<InviteSite>,
    ) -> Result<Json<SiteInvitation>> {
        require_operator(&write.caller)?;
        self.invite(&write, &parse_name("site", &site)?, request).await.map(Json)
    }

    async fn link_site(
        self: Arc<Self>,
        write: Write,
        PathParams(site): PathParams<String>,
        JsonBody(request): JsonBody<LinkSite>,
    ) -> Result<WithEtag<Site>> {
        require_operator(&write.caller)?;
        let site = self.link(&write, &parse_name("site", &site)?, request).await?;
        Ok(WithEtag::ok(site.revision, site))
    }

    async fn patch_site(
        self: Arc<Self>,
        write: Write,
        PathParams(site): PathParams<String>,
        JsonBody(request): JsonBody<UpdateSite>,
    ) -> Result<WithEtag<Site>> {
        require_operator(&write.caller)?;
        let site = self.update_link(&write, &parse_name("site", &site)?, request).await?;
        Ok(WithEtag::ok(site.revision, site))
    }

    async fn unlink_site(
        self: Arc<Self>,
        write: Write,
        params: Params<ops::UnlinkSite>,
        PathParams(site): PathParams<String>,
    ) -> Result<StatusCode> {
        require_operator(&write.caller)?;
        self.unlink(&write, &parse_name("site", &site)?, params.flag(ops::UnlinkSiteQuery::FORCE, false)?).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn list_site_deployments(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<SiteDeployment>>> {
        let tenant = &api.authorize_tenant(&read.caller, &tenant)?;
        self.parts.requests.prepare_read(&read).await?;
        self.parts.requests.check_tenant(tenant)?;
        let all: Vec<Deployment> = self.read(|state| {
            let records = state.site_deployments().filter(|it| it.key.tenant.as_ref() == Some(tenant));
            records.filter_map(|record| Deployment::read(state, record.key)).collect()
        });
        let views = self.deployment_views(&all).await;
        let page = self.parts.requests.paginate(&query, all.into_iter().map(|it| it.key.name).zip(views));
        Ok(Json(List::from_page(page, |it| format!("{}/{}", it.kind.as_str(), it.name))))
    }

    async fn get_site_deployment(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        PathParams((tenant, kind, name)): PathParams<(String, String, String)>,
    ) -> Result<Json<ItemResponse<SiteDeployment>>> {
        let (tenant, kind) = (&api.authorize_tenant(&read.caller, &tenant)?, parse_kind(&kind)?);
        self.parts.requests.prepare_read(&read).await?;
        let found = self
            .read(|state| Deployment::read(state, &deployment_key(tenant, kind.as_str(), &name)))
            .filter(|it| it.revision > 0);
        let view = self.deployment_views(found.as_slice()).await.pop();
        let one =
            self.parts.requests.single_item(view.ok_or_else(|| Failure::not_found("multi-site deployment", &name))?);
        Ok(Json(ItemResponse::from_one(one)))
    }

    async fn put_site_deployment(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        PathParams((tenant, kind, name)): PathParams<(String, String, String)>,
        JsonBody(request): JsonBody<PutSiteDeployment>,
    ) -> Result<Json<SiteDeployment>> {
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        self.put_deployment(&write, (tenant, parse_kind(&kind)?, &name), request).await.map(Json)
    }

    async fn get_domain_sites(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        ResourcePath(tenant, domain): ResourcePath,
    ) -> Result<Json<DomainSites>> {
        let tenant = &api.authorize_tenant(&read.caller, &tenant)?;
        self.parts.requests.prepare_read(&read).await?;
        Ok(Json(
            self.route_view(&self.read(|state| state.fallback_sites(tenant, &domain.to_ascii_lowercase()).to_vec())),
        ))
    }

    async fn set_domain_sites(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        ResourcePath(tenant, domain): ResourcePath,
        JsonBody(request): JsonBody<DomainSites>,
    ) -> Result<Json<DomainSites>> {
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        self.put_route(&write, tenant, &domain, &request.sites).await.map(Json)
    }

    async fn list_standbys(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<Standby>>> {
        let tenant = &api.authorize_tenant(&read.caller, &tenant)?;
        self.parts.requests.prepare_read(&read).await?;
        self.parts.requests.check_tenant(tenant)?;
        let views = self.standbys(tenant).await.into_iter().map(|view| (view.name.clone(), view));
        let page = self.parts.requests.paginate(&query, views);
        Ok(Json(List::from_page(page, |it| it.name.clone())))
    }

    async fn get_standby(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
    ) -> Result<Json<ItemResponse<Standby>>> {
        let (tenant, name) = &api.authorize_resource(&read.caller, "standby", &path)?;
        self.parts.requests.prepare_read(&read).await?;
        let one = self.parts.requests.single_item(self.standby_view(&self.find_group(tenant, name)?).await);
        Ok(Json(ItemResponse::from_one(one)))
    }

    async fn put_standby(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<PutStandby>,
    ) -> Result<Accepted> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "standby", &path)?;
        Ok(Accepted(self.create_standby(&write, (tenant, name), request).await?.into()))
    }

    async fn promote_standby(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<PromoteStandby>,
    ) -> Result<Accepted> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "standby", &path)?;
        Ok(Accepted(self.promote(&write, (tenant, name), request).await?.into()))
    }

    async fn delete_standby(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::DeleteStandby>,
        path: ResourcePath,
    ) -> Result<StatusCode> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "standby", &path)?;
        self.end_standby(&write, tenant, name, params.flag(ops::DeleteStandbyQuery::FORCE, false)?).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    /// Deletes the standby of a machine's group. With `force`, changes only this site if the other does not respond.
    pub async fn end_standby(&self, write: &Write, tenant: &Name, name: &Name, force: bool) -> Result<()> {
        self.cluster.ledger().linearizable().await?;
        self.remove_standby(write, &self.find_group(tenant, name)?, force).await
    }
}
