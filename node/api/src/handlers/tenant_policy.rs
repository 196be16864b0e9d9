//! Domain ownership, dedicated nodes and the audit log.

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use fabric::model::is_wildcard;

use super::images::stream_while_authorized;
use super::{ApiState, ResourcePath};
use crate::backend::{DenialQuery, Query, Read, Result, Write};
use crate::extract::{JsonBody, Params, PathParams};
use crate::failure::Failure;
use crate::limits::{DENIALS_DEFAULT, DENIALS_MAX};
use crate::ops;
use crate::respond::{ApiResult, Json};
use crate::rights;
use crate::route::{Route, bind};
use crate::types::{DedicateNode, Dedication, DeniedRequest, List, OwnedDomain, parse_name};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListOwnedDomains, list_domains),
        bind(ops::ClaimDomain, claim),
        bind(ops::ReleaseDomain, release),
        bind(ops::DedicateNode, dedicate),
        bind(ops::ExportAudit, export_audit),
        bind(ops::ListDeniedRequests, list_denied),
    ]
}

fn parse_host(text: &str) -> Result<String> {
    let host = fabric::model::parse_host(text.strip_suffix('/').unwrap_or(text)).filter(|host| !is_wildcard(host));
    host.ok_or_else(|| Failure::invalid("domain", text, "a name such as example.org, which includes its subdomains"))
}

async fn list_domains(
    shared: ApiState,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<OwnedDomain>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    Ok(Json(List::from_page(shared.backends.tenant_policy.owned_domains(&read, &tenant, &query).await?, |domain| {
        domain.name.clone()
    })))
}

async fn claim(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<OwnedDomain>> {
    let tenant = shared.authorize_tenant(&write.caller, &path.0)?;
    Ok(Json(shared.backends.tenant_policy.claim_domain(&write, &tenant, &parse_host(&path.1)?).await?))
}

async fn release(shared: ApiState, write: Write, PathParams(path): PathParams<ResourcePath>) -> ApiResult<StatusCode> {
    let tenant = shared.authorize_tenant(&write.caller, &path.0)?;
    shared.backends.tenant_policy.release_domain(&write, &tenant, &parse_host(&path.1)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn dedicate(
    shared: ApiState,
    write: Write,
    PathParams(node): PathParams<String>,
    JsonBody(request): JsonBody<DedicateNode>,
) -> ApiResult<Json<Dedication>> {
    rights::require_operator(&write.caller)?;
    let tenant = request.tenant.as_deref().map(|tenant| parse_name("tenant", tenant)).transpose()?;
    let warnings = shared.backends.tenant_policy.dedicate_node(&write, &node, tenant).await?;
    Ok(Json(Dedication { tenant: request.tenant, warnings }))
}

async fn export_audit(shared: ApiState, read: Read) -> ApiResult<Response> {
    rights::require_operator(&read.caller)?;
    let slot = shared.stream_slot(&read.caller)?;
    let lines = stream_while_authorized(shared.backends.audit.export_audit_log().await?, slot);
    Ok(([(CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}

async fn list_denied(
    shared: ApiState,
    read: Read,
    params: Params<ops::ListDeniedRequests>,
) -> ApiResult<Json<List<DeniedRequest>>> {
    rights::check_cluster_read(&read.caller)?;
    let rule = format!("1 to {DENIALS_MAX}");
    let last = params.get(ops::ListDeniedRequestsQuery::LAST, &rule)?.unwrap_or(DENIALS_DEFAULT);
    if !(1..=DENIALS_MAX).contains(&last) {
        return Err(Failure::invalid("last", last, rule).into());
    }
    let (node, caller) = (
        params.get(ops::ListDeniedRequestsQuery::NODE, "a name or id")?,
        params.get(ops::ListDeniedRequestsQuery::CALLER, "text")?.unwrap_or_default(),
    );
    Ok(Json(List::from_page(shared.backends.denial.denials(DenialQuery { node, caller, limit: last }).await?, |_| {
        String::new()
    })))
}
