//! Endpoints for linked sites. [`crate::site_proxy`] forwards requests to them.

use axum::extract::State;
use axum::http::StatusCode;

use super::{ApiState, ResourcePath};
use crate::backend::{Query, Read, Write};
use crate::extract::{JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::failure::Failure;
use crate::respond::{Accepted, ApiResult, Json, WithEtag};
use crate::rights;
#[cfg(test)]
use crate::schema;
use crate::types::{
    DomainSites, InviteSite, ItemResponse, LinkSite, List, PromoteStandby, PutSiteDeployment, PutStandby, Site,
    SiteDeployment, SiteDeploymentKind, SiteInvitation, Standby, UpdateSite, parse_name,
};

/// List the linked sites and open invitations.
///
/// A tenant's token lists the sites that grant access to its tenant.
///
/// To send any request to a linked site, put `/v1/sites/SITE` before its path. It then has the lesser of the caller's
/// role and the role in that site's grant. With `all` as the site, a list request returns the items of all sites, each
/// with an `at_site` field, and `missing_sites` maps the sites that failed to the reason.
#[cfg_attr(test, utoipa::path(get, path = "/v1/sites", tag = "sites", params(ListParams, ReadParams),
    responses((status = 200, body = schema::List<schema::Site>))))]
pub(crate) async fn list(State(shared): State<ApiState>, read: Read, query: Query) -> ApiResult<Json<List<Site>>> {
    rights::require_operator_or_tenant(&read.caller)?;
    Ok(Json(List::from_page(shared.backends.site.list_sites(&read, &query).await?, |site| site.name.clone())))
}

/// Get a linked site.
#[cfg_attr(test, utoipa::path(get, path = "/v1/sites/{site}", tag = "sites", params(ReadParams, ("site" = String, Path)),
    responses((status = 200, body = schema::ItemResponse<schema::Site>))))]
pub(crate) async fn inspect(
    State(shared): State<ApiState>,
    read: Read,
    PathParams(site): PathParams<String>,
) -> ApiResult<WithEtag<ItemResponse<Site>>> {
    rights::require_operator_or_tenant(&read.caller)?;
    let one = shared.backends.site.site(&read, &parse_name("site", &site)?).await?;
    Ok(WithEtag::ok(one.item.revision, ItemResponse::from_one(one)))
}

/// Create a one-time token with which another cluster links itself to this one. Operators only.
#[cfg_attr(test, utoipa::path(post, path = "/v1/sites/{site}/invite", tag = "sites", request_body = schema::InviteSite,
    params(WriteParams, ("site" = String, Path)), responses((status = 200, body = schema::SiteInvitation))))]
pub(crate) async fn invite(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(site): PathParams<String>,
    JsonBody(request): JsonBody<InviteSite>,
) -> ApiResult<Json<SiteInvitation>> {
    rights::require_operator(&write.caller)?;
    Ok(Json(shared.backends.site.invite_site(&write, &parse_name("site", &site)?, request).await?))
}

/// Link this cluster to the one that issued a token. Safe to repeat. Operators only.
#[cfg_attr(test, utoipa::path(post, path = "/v1/sites/{site}/link", tag = "sites", request_body = schema::LinkSite,
    params(WriteParams, ("site" = String, Path)), responses((status = 200, body = schema::Site))))]
pub(crate) async fn link(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(site): PathParams<String>,
    JsonBody(request): JsonBody<LinkSite>,
) -> ApiResult<WithEtag<Site>> {
    rights::require_operator(&write.caller)?;
    let site = shared.backends.site.link_site(&write, &parse_name("site", &site)?, request).await?;
    Ok(WithEtag::ok(site.revision, site))
}

/// Change a site's grant or addresses. Operators only.
#[cfg_attr(test, utoipa::path(patch, path = "/v1/sites/{site}", tag = "sites", request_body = schema::UpdateSite,
    params(WriteParams, ("site" = String, Path)), responses((status = 200, body = schema::Site))))]
pub(crate) async fn update(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(site): PathParams<String>,
    JsonBody(request): JsonBody<UpdateSite>,
) -> ApiResult<WithEtag<Site>> {
    rights::require_operator(&write.caller)?;
    let site = shared.backends.site.update_site(&write, &parse_name("site", &site)?, request).await?;
    Ok(WithEtag::ok(site.revision, site))
}

/// Remove a link or an invitation. No workload or data is deleted at either site. Operators only.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/sites/{site}", tag = "sites", params(WriteParams, ("site" = String, Path),
    ("force" = Option<bool>, Query, description = "Unlink even if standbys use the link")),
    responses((status = 204, description = "Unlinked"))))]
pub(crate) async fn unlink(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(site): PathParams<String>,
) -> ApiResult<StatusCode> {
    rights::require_operator(&write.caller)?;
    shared.backends.site.unlink_site(&write, &parse_name("site", &site)?, params.flag("force", false)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn parse_kind(text: &str) -> Result<SiteDeploymentKind, Failure> {
    SiteDeploymentKind::parse(text).ok_or_else(|| Failure::invalid("kind", text, "service, project, app or export"))
}

/// List the services, projects, apps and exports that this site keeps up to date at others.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/site-deployments", tag = "sites",
    params(ListParams, ReadParams, ("tenant" = String, Path)),
    responses((status = 200, body = schema::List<schema::SiteDeployment>))))]
pub(crate) async fn list_deployments(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<SiteDeployment>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.site.list_site_deployments(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |it| format!("{}/{}", it.kind.as_str(), it.name))))
}

/// Get the progress of a deployment at its other sites.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/site-deployments/{kind}/{name}", tag = "sites",
    params(ReadParams, ("tenant" = String, Path), ("kind" = inline(schema::SiteDeploymentKind), Path), ("name" = String, Path)),
    responses((status = 200, body = schema::ItemResponse<schema::SiteDeployment>))))]
pub(crate) async fn inspect_deployment(
    State(shared): State<ApiState>,
    read: Read,
    PathParams((tenant, kind, name)): PathParams<(String, String, String)>,
) -> ApiResult<Json<ItemResponse<SiteDeployment>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let one = shared.backends.site.site_deployment(&read, (&tenant, parse_kind(&kind)?, &name)).await?;
    Ok(Json(ItemResponse::from_one(one)))
}

/// Choose the sites of a service, project, app or export.
///
/// This site then sends each later change to them. A dry run does not require the resource to exist.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/site-deployments/{kind}/{name}", tag = "sites",
    request_body = schema::PutSiteDeployment,
    params(WriteParams, ("tenant" = String, Path), ("kind" = inline(schema::SiteDeploymentKind), Path), ("name" = String, Path)),
    responses((status = 200, body = schema::SiteDeployment))))]
pub(crate) async fn put_deployment(
    State(shared): State<ApiState>,
    write: Write,
    PathParams((tenant, kind, name)): PathParams<(String, String, String)>,
    JsonBody(request): JsonBody<PutSiteDeployment>,
) -> ApiResult<Json<SiteDeployment>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    Ok(Json(shared.backends.site.put_site_deployment(&write, (&tenant, parse_kind(&kind)?, &name), request).await?))
}

/// Get the sites that serve a domain's requests.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/domains/{domain}/sites", tag = "sites",
    params(ReadParams, ("tenant" = String, Path), ("domain" = String, Path)),
    responses((status = 200, body = schema::DomainSites))))]
pub(crate) async fn domain_sites(
    State(shared): State<ApiState>,
    read: Read,
    PathParams((tenant, domain)): PathParams<ResourcePath>,
) -> ApiResult<Json<DomainSites>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    Ok(Json(shared.backends.site.domain_sites(&read, &tenant, &domain).await?))
}

/// Set the sites to which a domain's requests go when no local machine is ready.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/domains/{domain}/sites", tag = "sites",
    request_body = schema::DomainSites, params(WriteParams, ("tenant" = String, Path), ("domain" = String, Path)),
    responses((status = 200, body = schema::DomainSites))))]
pub(crate) async fn set_domain_sites(
    State(shared): State<ApiState>,
    write: Write,
    PathParams((tenant, domain)): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<DomainSites>,
) -> ApiResult<Json<DomainSites>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    Ok(Json(shared.backends.site.set_domain_sites(&write, &tenant, &domain, request).await?))
}

/// List the machines that have a standby at another site, or are one.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/standbys", tag = "sites",
    params(ListParams, ReadParams, ("tenant" = String, Path)),
    responses((status = 200, body = schema::List<schema::Standby>))))]
pub(crate) async fn list_standbys(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<Standby>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    Ok(Json(List::from_page(shared.backends.site.list_standbys(&read, &tenant, &query).await?, |it| it.name.clone())))
}

/// Get a standby by the name of one of its machines.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/standbys/{name}", tag = "sites",
    params(ReadParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::ItemResponse<schema::Standby>))))]
pub(crate) async fn inspect_standby(
    State(shared): State<ApiState>,
    read: Read,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<ItemResponse<Standby>>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "standby", &path)?;
    Ok(Json(ItemResponse::from_one(shared.backends.site.standby(&read, &tenant, &name).await?)))
}

/// Keep a copy of a machine, its placement group and their volumes at another site.
///
/// The operation ends with the first complete sync.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/standbys/{name}", tag = "sites",
    request_body = schema::PutStandby, params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation))))]
pub(crate) async fn put_standby(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<PutStandby>,
) -> ApiResult<Accepted> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "standby", &path)?;
    Ok(Accepted(shared.backends.site.put_standby(&write, &tenant, &name, request).await?.into()))
}

/// Make a standby the primary.
///
/// Unless forced, the primary stops first and no write is lost. Either site accepts the request.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/standbys/{name}/promote", tag = "sites",
    request_body = schema::PromoteStandby, params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation))))]
pub(crate) async fn promote_standby(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<PromoteStandby>,
) -> ApiResult<Accepted> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "standby", &path)?;
    Ok(Accepted(shared.backends.site.promote_standby(&write, &tenant, &name, request).await?.into()))
}

/// Delete the standby's machines and volumes, at whichever site they are. The primary is unaffected.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/standbys/{name}", tag = "sites",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path),
    ("force" = Option<bool>, Query, description = "Change only this site if the other does not respond")),
    responses((status = 204, description = "The deletion has started"))))]
pub(crate) async fn delete_standby(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<StatusCode> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "standby", &path)?;
    shared.backends.site.delete_standby(&write, &tenant, &name, params.flag("force", false)?).await?;
    Ok(StatusCode::NO_CONTENT)
}
