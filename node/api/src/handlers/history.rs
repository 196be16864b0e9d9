//! What machines have used in the last hours and days.

use axum::Json;
use axum::extract::State;
use fabric::seams::Clock;
use fabric::seams::real::KernelClock;
#[cfg(test)]
use utoipa::IntoParams;

use super::{ResourcePath, Shared};
use crate::backend::{HistoryScope, Read, Result};
#[cfg(test)]
use crate::extract::ReadParams;
use crate::extract::{Params, PathParams};
use crate::rights;
use crate::types::{History, TimeArg};

/// How far a history reaches back unless the request says so.
const DEFAULT_SINCE: TimeArg = TimeArg::Ago(3_600_000);

#[cfg(test)]
#[derive(Debug, IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "describes parameters in the OpenAPI document")]
struct HistoryParams {
    /// Its beginning: a duration until now, such as `24h`, a time, or seconds since 1970. An hour without it, a week at most.
    since: Option<String>,
}

async fn query_history(shared: &Shared, read: &Read, params: &Params, scope: HistoryScope) -> Result<Json<History>> {
    let since = params.get::<TimeArg>("since", "a duration such as 24h, or a time such as 2026-01-31T12:00:00Z")?;
    let from_ms = since.unwrap_or(DEFAULT_SINCE).at_ms(KernelClock.wall().as_millis() as u64);
    Ok(Json(shared.backend.history(read, &scope, from_ms).await?))
}

/// What all machines have used.
#[cfg_attr(test, utoipa::path(get, path = "/v1/history", tag = "cluster",
    operation_id = "of_cluster", params(ReadParams, HistoryParams),
    responses((status = 200, body = History))))]
pub async fn for_cluster(State(shared): State<Shared>, read: Read, params: Params) -> Result<Json<History>> {
    rights::require_operator(&read.caller)?;
    query_history(&shared, &read, &params, HistoryScope::Cluster).await
}

/// What the machines on a node have used, and the requests of its front door.
#[cfg_attr(test, utoipa::path(get, path = "/v1/nodes/{node}/history", tag = "nodes",
    operation_id = "of_node",
    params(ReadParams, HistoryParams, ("node" = String, Path)), responses((status = 200, body = History))))]
pub async fn for_node(
    State(shared): State<Shared>,
    read: Read,
    params: Params,
    PathParams(node): PathParams<String>,
) -> Result<Json<History>> {
    rights::require_operator(&read.caller)?;
    let node = shared.backend.node(&read, &node).await?.item.record.id;
    query_history(&shared, &read, &params, HistoryScope::Node(node)).await
}

/// What the machines of a tenant have used, without those of tenants below it.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/history", tag = "tenants",
    operation_id = "of_tenant",
    params(ReadParams, HistoryParams, ("tenant" = String, Path)), responses((status = 200, body = History))))]
pub async fn for_tenant(
    State(shared): State<Shared>,
    read: Read,
    params: Params,
    PathParams(tenant): PathParams<String>,
) -> Result<Json<History>> {
    let tenant = shared.tenant(&read.caller, &tenant)?;
    query_history(&shared, &read, &params, HistoryScope::Tenant(tenant)).await
}

/// What the machines of a service have used, also those that were replaced.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/services/{name}/history", tag = "services",
    operation_id = "of_service",
    params(ReadParams, HistoryParams, ("tenant" = String, Path), ("name" = String, Path)), responses((status = 200,
    body = History))))]
pub async fn for_service(
    State(shared): State<Shared>,
    read: Read,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> Result<Json<History>> {
    let (tenant, name) = shared.resource(&read.caller, "service", &path)?;
    query_history(&shared, &read, &params, HistoryScope::Service(tenant, name)).await
}

/// What a machine has used, on whichever nodes it has run.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/machines/{name}/history", tag = "machines",
    operation_id = "of_machine",
    params(ReadParams, HistoryParams, ("tenant" = String, Path), ("name" = String, Path)), responses((status = 200,
    body = History))))]
pub async fn for_machine(
    State(shared): State<Shared>,
    read: Read,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> Result<Json<History>> {
    let (tenant, name) = shared.resource(&read.caller, "machine", &path)?;
    query_history(&shared, &read, &params, HistoryScope::Machine(tenant, name)).await
}
