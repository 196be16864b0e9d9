//! Resource usage history of machines.

use axum::extract::State;
use fabric::seams::Clock;
use fabric::seams::real::KernelClock;
#[cfg(test)]
use utoipa::IntoParams;

use super::{ApiState, ResourcePath};
use crate::backend::{HistoryScope, Read, Result};
#[cfg(test)]
use crate::extract::ReadParams;
use crate::extract::{Params, PathParams};
use crate::respond::{ApiResult, Json};
use crate::rights;
#[cfg(test)]
use crate::schema;
use crate::types::{History, TimeArg};

const DEFAULT_SINCE: TimeArg = TimeArg::Ago(3_600_000);

#[cfg(test)]
#[derive(Debug, IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "describes parameters in the OpenAPI document")]
struct HistoryParams {
    /// Start of the range: a duration before now such as `24h`, a time, or seconds since 1970. Default: one hour.
    /// Maximum: one week.
    since: Option<String>,
}

async fn query_history(shared: &ApiState, read: &Read, params: &Params, scope: HistoryScope) -> Result<Json<History>> {
    let since = params.get::<TimeArg>("since", "a duration such as 24h, or a time such as 2026-01-31T12:00:00Z")?;
    let from_ms = since.unwrap_or(DEFAULT_SINCE).to_unix_ms(KernelClock.wall().as_millis() as u64);
    Ok(Json(shared.backends.history.history(read, &scope, from_ms).await?))
}

/// Get the usage history of all machines.
#[cfg_attr(test, utoipa::path(get, path = "/v1/history", tag = "cluster",
    operation_id = "of_cluster", params(ReadParams, HistoryParams),
    responses((status = 200, body = schema::History))))]
pub(crate) async fn for_cluster(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
) -> ApiResult<Json<History>> {
    rights::require_operator(&read.caller)?;
    Ok(query_history(&shared, &read, &params, HistoryScope::Cluster).await?)
}

/// Get the usage history of a node's machines and the request rate of the node's ingress.
#[cfg_attr(test, utoipa::path(get, path = "/v1/nodes/{node}/history", tag = "nodes",
    operation_id = "of_node",
    params(ReadParams, HistoryParams, ("node" = String, Path)), responses((status = 200, body = schema::History))))]
pub(crate) async fn for_node(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
    PathParams(node): PathParams<String>,
) -> ApiResult<Json<History>> {
    rights::require_operator(&read.caller)?;
    let node = shared.backends.cluster.node(&read, &node).await?.item.record.id;
    Ok(query_history(&shared, &read, &params, HistoryScope::Node(node)).await?)
}

/// Get the usage history of a tenant's machines, excluding subtenants.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/history", tag = "tenants",
    operation_id = "of_tenant",
    params(ReadParams, HistoryParams, ("tenant" = String, Path)), responses((status = 200, body = schema::History))))]
pub(crate) async fn for_tenant(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<History>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    Ok(query_history(&shared, &read, &params, HistoryScope::Tenant(tenant)).await?)
}

/// Get the usage history of a service's machines, including replaced ones.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/services/{name}/history", tag = "services",
    operation_id = "of_service",
    params(ReadParams, HistoryParams, ("tenant" = String, Path), ("name" = String, Path)), responses((status = 200,
    body = schema::History))))]
pub(crate) async fn for_service(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<History>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "service", &path)?;
    Ok(query_history(&shared, &read, &params, HistoryScope::Service(tenant, name)).await?)
}

/// Get the usage history of a machine across all nodes it has run on.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/machines/{name}/history", tag = "machines",
    operation_id = "of_machine",
    params(ReadParams, HistoryParams, ("tenant" = String, Path), ("name" = String, Path)), responses((status = 200,
    body = schema::History))))]
pub(crate) async fn for_machine(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<History>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "machine", &path)?;
    Ok(query_history(&shared, &read, &params, HistoryScope::Machine(tenant, name)).await?)
}
