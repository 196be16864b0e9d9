//! Domains that tenants own, nodes that they have to themselves, and the audit.

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use fabric::model::Domain;
use futures_util::StreamExt;

use super::{Names, Shared, StreamPlace};
use crate::backend::{Query, Read, Result, Write};
use crate::extract::{At, Input};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::failure::Failure;
use crate::rights;
use crate::types::{DedicateNode, List, OwnedDomain, parse_name};

fn host(text: &str) -> Result<String> {
    let domain = Domain::parse(text).filter(|domain| domain.path.is_empty() && domain.port.is_none());
    domain
        .map(|domain| domain.host)
        .ok_or_else(|| Failure::invalid("domain", text, "a name such as example.org, in ASCII"))
}

/// The domains that a tenant owns, by name.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/owned-domains", tag = "domains",
    params(ListParams, ReadParams, ("tenant" = String, Path)), responses((status = 200, body = List<OwnedDomain>))))]
pub async fn owned(
    State(shared): State<Shared>,
    read: Read,
    query: Query,
    At(tenant): At<String>,
) -> Result<Json<List<OwnedDomain>>> {
    let tenant = shared.tenant(&read.caller, &tenant)?;
    Ok(Json(List::of(shared.backend.owned_domains(&read, &tenant, &query).await?, |domain| domain.name.clone())))
}

/// Make a domain the tenant's. Operators give it; others are told `unproven` with the record or page that would prove it.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/owned-domains/{domain}", tag = "domains",
    params(WriteParams, ("tenant" = String, Path), ("domain" = String, Path)), responses((status = 200,
    body = OwnedDomain))))]
pub async fn own(State(shared): State<Shared>, write: Write, At(path): At<Names>) -> Result<Json<OwnedDomain>> {
    let tenant = shared.tenant(&write.caller, &path.0)?;
    Ok(Json(shared.backend.own_domain(&write, &tenant, &host(&path.1)?).await?))
}

/// Give a domain up. Machines that use it go on.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/owned-domains/{domain}", tag = "domains",
    params(WriteParams, ("tenant" = String, Path), ("domain" = String, Path)), responses((status = 204,
    description = "Released"))))]
pub async fn release(State(shared): State<Shared>, write: Write, At(path): At<Names>) -> Result<StatusCode> {
    let tenant = shared.tenant(&write.caller, &path.0)?;
    shared.backend.release_domain(&write, &tenant, &host(&path.1)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Give a node to one tenant, or back to all. Machines stay where they are until they are moved.
#[cfg_attr(test, utoipa::path(put, path = "/v1/nodes/{node}/tenant", tag = "nodes", request_body = DedicateNode,
    params(WriteParams, ("node" = String, Path)), responses((status = 200, body = DedicateNode))))]
pub async fn dedicate(
    State(shared): State<Shared>,
    write: Write,
    At(node): At<String>,
    Input(asked): Input<DedicateNode>,
) -> Result<Json<DedicateNode>> {
    rights::operator(&write.caller)?;
    let tenant = asked.tenant.as_deref().map(|tenant| parse_name("tenant", tenant)).transpose()?;
    shared.backend.dedicate(&write, &node, tenant).await?;
    Ok(Json(asked))
}

/// The audit, oldest first, as far back as this node has it. Each line has the hash of the one before.
#[cfg_attr(test, utoipa::path(get, path = "/v1/audit", tag = "events",
    responses((status = 200, description = "`application/x-ndjson`, which `smartnode audit verify` checks"))))]
pub async fn audit(State(shared): State<Shared>, read: Read) -> Result<Response> {
    rights::operator(&read.caller)?;
    let StreamPlace { permit, ended } = shared.place(&read.caller)?;
    let lines = shared.backend.audit().await?.take_until(ended).inspect(move |_| _ = &permit);
    Ok(([(CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}
