//! Endpoints for linked sites. [`crate::site_proxy`] forwards requests to them.

use axum::http::StatusCode;

use super::{ApiState, ResourcePath};
use crate::backend::{Query, Read, Write};
use crate::extract::{JsonBody, Params, PathParams};
use crate::failure::Failure;
use crate::ops;
use crate::respond::{Accepted, ApiResult, Json, WithEtag};
use crate::rights;
use crate::route::{Route, bind};
use crate::types::{
    DomainSites, InviteSite, ItemResponse, LinkSite, List, PromoteStandby, PutSiteDeployment, PutStandby, Site,
    SiteDeployment, SiteDeploymentKind, SiteInvitation, Standby, UpdateSite, parse_name,
};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListSites, list),
        bind(ops::GetSite, inspect),
        bind(ops::InviteSite, invite),
        bind(ops::LinkSite, link),
        bind(ops::UpdateSite, update),
        bind(ops::UnlinkSite, unlink),
        bind(ops::ListSiteDeployments, list_deployments),
        bind(ops::GetSiteDeployment, inspect_deployment),
        bind(ops::PutSiteDeployment, put_deployment),
        bind(ops::GetDomainSites, domain_sites),
        bind(ops::SetDomainSites, set_domain_sites),
        bind(ops::ListStandbys, list_standbys),
        bind(ops::GetStandby, inspect_standby),
        bind(ops::PutStandby, put_standby),
        bind(ops::PromoteStandby, promote_standby),
        bind(ops::DeleteStandby, delete_standby),
    ]
}

async fn list(shared: ApiState, read: Read, query: Query) -> ApiResult<Json<List<Site>>> {
    rights::require_operator_or_tenant(&read.caller)?;
    Ok(Json(List::from_page(shared.backends.site.list_sites(&read, &query).await?, |site| site.name.clone())))
}

async fn inspect(
    shared: ApiState,
    read: Read,
    PathParams(site): PathParams<String>,
) -> ApiResult<WithEtag<ItemResponse<Site>>> {
    rights::require_operator_or_tenant(&read.caller)?;
    let one = shared.backends.site.site(&read, &parse_name("site", &site)?).await?;
    Ok(WithEtag::ok(one.item.revision, ItemResponse::from_one(one)))
}

async fn invite(
    shared: ApiState,
    write: Write,
    PathParams(site): PathParams<String>,
    JsonBody(request): JsonBody<InviteSite>,
) -> ApiResult<Json<SiteInvitation>> {
    rights::require_operator(&write.caller)?;
    Ok(Json(shared.backends.site.invite_site(&write, &parse_name("site", &site)?, request).await?))
}

async fn link(
    shared: ApiState,
    write: Write,
    PathParams(site): PathParams<String>,
    JsonBody(request): JsonBody<LinkSite>,
) -> ApiResult<WithEtag<Site>> {
    rights::require_operator(&write.caller)?;
    let site = shared.backends.site.link_site(&write, &parse_name("site", &site)?, request).await?;
    Ok(WithEtag::ok(site.revision, site))
}

async fn update(
    shared: ApiState,
    write: Write,
    PathParams(site): PathParams<String>,
    JsonBody(request): JsonBody<UpdateSite>,
) -> ApiResult<WithEtag<Site>> {
    rights::require_operator(&write.caller)?;
    let site = shared.backends.site.update_site(&write, &parse_name("site", &site)?, request).await?;
    Ok(WithEtag::ok(site.revision, site))
}

async fn unlink(
    shared: ApiState,
    write: Write,
    params: Params<ops::UnlinkSite>,
    PathParams(site): PathParams<String>,
) -> ApiResult<StatusCode> {
    rights::require_operator(&write.caller)?;
    shared
        .backends
        .site
        .unlink_site(&write, &parse_name("site", &site)?, params.flag(ops::UnlinkSiteQuery::FORCE, false)?)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

fn parse_kind(text: &str) -> Result<SiteDeploymentKind, Failure> {
    SiteDeploymentKind::parse(text).ok_or_else(|| Failure::invalid("kind", text, "service, project, app or export"))
}

async fn list_deployments(
    shared: ApiState,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<SiteDeployment>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.site.list_site_deployments(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |it| format!("{}/{}", it.kind.as_str(), it.name))))
}

async fn inspect_deployment(
    shared: ApiState,
    read: Read,
    PathParams((tenant, kind, name)): PathParams<(String, String, String)>,
) -> ApiResult<Json<ItemResponse<SiteDeployment>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let one = shared.backends.site.site_deployment(&read, (&tenant, parse_kind(&kind)?, &name)).await?;
    Ok(Json(ItemResponse::from_one(one)))
}

async fn put_deployment(
    shared: ApiState,
    write: Write,
    PathParams((tenant, kind, name)): PathParams<(String, String, String)>,
    JsonBody(request): JsonBody<PutSiteDeployment>,
) -> ApiResult<Json<SiteDeployment>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    Ok(Json(shared.backends.site.put_site_deployment(&write, (&tenant, parse_kind(&kind)?, &name), request).await?))
}

async fn domain_sites(
    shared: ApiState,
    read: Read,
    PathParams((tenant, domain)): PathParams<ResourcePath>,
) -> ApiResult<Json<DomainSites>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    Ok(Json(shared.backends.site.domain_sites(&read, &tenant, &domain).await?))
}

async fn set_domain_sites(
    shared: ApiState,
    write: Write,
    PathParams((tenant, domain)): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<DomainSites>,
) -> ApiResult<Json<DomainSites>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    Ok(Json(shared.backends.site.set_domain_sites(&write, &tenant, &domain, request).await?))
}

async fn list_standbys(
    shared: ApiState,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<Standby>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    Ok(Json(List::from_page(shared.backends.site.list_standbys(&read, &tenant, &query).await?, |it| it.name.clone())))
}

async fn inspect_standby(
    shared: ApiState,
    read: Read,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<ItemResponse<Standby>>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "standby", &path)?;
    Ok(Json(ItemResponse::from_one(shared.backends.site.standby(&read, &tenant, &name).await?)))
}

async fn put_standby(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<PutStandby>,
) -> ApiResult<Accepted> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "standby", &path)?;
    Ok(Accepted(shared.backends.site.put_standby(&write, &tenant, &name, request).await?.into()))
}

async fn promote_standby(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<PromoteStandby>,
) -> ApiResult<Accepted> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "standby", &path)?;
    Ok(Accepted(shared.backends.site.promote_standby(&write, &tenant, &name, request).await?.into()))
}

async fn delete_standby(
    shared: ApiState,
    write: Write,
    params: Params<ops::DeleteStandby>,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<StatusCode> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "standby", &path)?;
    shared
        .backends
        .site
        .delete_standby(&write, &tenant, &name, params.flag(ops::DeleteStandbyQuery::FORCE, false)?)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
