//! Domain ownership, dedicated nodes and the audit log.

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use fabric::model::is_wildcard;

use super::images::stream_while_authorized;
use super::{ApiState, ResourcePath};
use crate::backend::{DenialQuery, Query, Read, Result, Write};
use crate::extract::{JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::failure::Failure;
use crate::limits::{DENIALS_DEFAULT, DENIALS_MAX};
use crate::respond::{ApiResult, Json};
use crate::rights;
#[cfg(test)]
use crate::schema;
use crate::types::{DedicateNode, Dedication, DeniedRequest, List, OwnedDomain, parse_name};

fn parse_host(text: &str) -> Result<String> {
    let host = fabric::model::parse_host(text.strip_suffix('/').unwrap_or(text)).filter(|host| !is_wildcard(host));
    host.ok_or_else(|| Failure::invalid("domain", text, "a name such as example.org, which includes its subdomains"))
}

/// List the domains that a tenant owns, sorted by name.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/owned-domains", tag = "domains",
    operation_id = "owned",
    params(ListParams, ReadParams, ("tenant" = String, Path)),
    responses((status = 200, body = schema::List<schema::OwnedDomain>))))]
pub(crate) async fn list_domains(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<OwnedDomain>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    Ok(Json(List::from_page(shared.backends.tenant_policy.owned_domains(&read, &tenant, &query).await?, |domain| {
        domain.name.clone()
    })))
}

/// Claim a domain for a tenant. Callers other than operators must prove ownership. Until they do, the request fails
/// with `unproven`, and the error describes the DNS record or web page to publish.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/owned-domains/{domain}", tag = "domains",
    operation_id = "own",
    params(WriteParams, ("tenant" = String, Path), ("domain" = String, Path)), responses((status = 200,
    body = schema::OwnedDomain))))]
pub(crate) async fn claim(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<OwnedDomain>> {
    let tenant = shared.authorize_tenant(&write.caller, &path.0)?;
    Ok(Json(shared.backends.tenant_policy.claim_domain(&write, &tenant, &parse_host(&path.1)?).await?))
}

/// Release a domain. Machines that use it keep running.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/owned-domains/{domain}", tag = "domains",
    params(WriteParams, ("tenant" = String, Path), ("domain" = String, Path)), responses((status = 204,
    description = "Released"))))]
pub(crate) async fn release(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<StatusCode> {
    let tenant = shared.authorize_tenant(&write.caller, &path.0)?;
    shared.backends.tenant_policy.release_domain(&write, &tenant, &parse_host(&path.1)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Dedicate a node to one tenant, or share it again. Machines stay where they are until they are moved.
#[cfg_attr(test, utoipa::path(put, path = "/v1/nodes/{node}/tenant", tag = "nodes", request_body = schema::DedicateNode,
    params(WriteParams, ("node" = String, Path)), responses((status = 200, body = schema::Dedication))))]
pub(crate) async fn dedicate(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(node): PathParams<String>,
    JsonBody(request): JsonBody<DedicateNode>,
) -> ApiResult<Json<Dedication>> {
    rights::require_operator(&write.caller)?;
    let tenant = request.tenant.as_deref().map(|tenant| parse_name("tenant", tenant)).transpose()?;
    let warnings = shared.backends.tenant_policy.dedicate_node(&write, &node, tenant).await?;
    Ok(Json(Dedication { tenant: request.tenant, warnings }))
}

/// Stream the audit log stored on this node, oldest first. Each line contains the hash of the previous one.
#[cfg_attr(test, utoipa::path(get, path = "/v1/audit", tag = "events",
    operation_id = "audit",
    responses((status = 200, description = "`application/x-ndjson`, which `smartnode audit verify` checks"))))]
pub(crate) async fn export_audit(State(shared): State<ApiState>, read: Read) -> ApiResult<Response> {
    rights::require_operator(&read.caller)?;
    let slot = shared.stream_slot(&read.caller)?;
    let lines = stream_while_authorized(shared.backends.audit.export_audit_log().await?, slot);
    Ok(([(CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}

/// List the requests that nodes have denied, newest first.
#[cfg_attr(test, utoipa::path(get, path = "/v1/audit/denied", tag = "events",
    operation_id = "denied",
    params(("node" = Option<String>, Query, description = "Query only this node"),
        ("caller" = Option<String>, Query, description = "Filter by text in the caller's name or address"),
        ("last" = Option<u32>, Query, minimum = 1, maximum = 2000, description = "Number of entries; default 200")),
    responses((status = 200, body = schema::List<schema::DeniedRequest>))))]
pub(crate) async fn list_denied(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
) -> ApiResult<Json<List<DeniedRequest>>> {
    rights::check_cluster_read(&read.caller)?;
    let rule = format!("1 to {DENIALS_MAX}");
    let last = params.get("last", &rule)?.unwrap_or(DENIALS_DEFAULT);
    if !(1..=DENIALS_MAX).contains(&last) {
        return Err(Failure::invalid("last", last, rule).into());
    }
    let (node, caller) = (params.get("node", "a name or id")?, params.get("caller", "text")?.unwrap_or_default());
    Ok(Json(List::from_page(shared.backends.denial.denials(DenialQuery { node, caller, limit: last }).await?, |_| {
        String::new()
    })))
}
