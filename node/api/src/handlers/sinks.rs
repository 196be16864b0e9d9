//! Sinks and alarms, of the cluster and of tenants.

use axum::extract::State;
use axum::http::StatusCode;

use super::ApiState;
#[cfg(test)]
use super::TenantScope;
use crate::backend::{Query, Read, Write};
use crate::extract::{JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::respond::{ApiResult, Json};
#[cfg(test)]
use crate::schema;
use crate::types::{AcknowledgeAlert, Alarms, List, MuteAlarms, PutSink, Sink, parse_name};

/// List sinks without their secrets. Operators also see the sinks of all tenants.
#[cfg_attr(test, utoipa::path(get, path = "/v1/sinks", tag = "sinks", params(ListParams, ReadParams, TenantScope),
    responses((status = 200, body = schema::List<schema::Sink>))))]
pub(crate) async fn list(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    params: Params,
) -> ApiResult<Json<List<Sink>>> {
    let tenant = shared.tenant_scope(&read.caller, &params)?;
    let page = shared.backends.sink.list_sinks(&read, tenant.as_ref(), &query).await?;
    Ok(Json(List::from_page(page, |sink| format!("{}/{}", sink.tenant.as_deref().unwrap_or_default(), sink.name))))
}

/// Create or replace a sink. A new sink receives only future events. A replaced sink keeps its delivery position and
/// gets a new secret.
#[cfg_attr(test, utoipa::path(put, path = "/v1/sinks/{name}", tag = "sinks", request_body = schema::PutSink,
    params(WriteParams, TenantScope, ("name" = String, Path)), responses((status = 200, body = schema::Sink))))]
pub(crate) async fn put(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(name): PathParams<String>,
    JsonBody(sink): JsonBody<PutSink>,
) -> ApiResult<Json<Sink>> {
    let (tenant, name) = (shared.tenant_scope(&write.caller, &params)?, parse_name("sink", &name)?);
    Ok(Json(shared.backends.sink.put_sink(&write, tenant.as_ref(), &name, sink).await?))
}

/// Send a test message to a sink. The message has been processed once the sink's `sent_to` reaches the `revision` in
/// this response. If it was dropped, `test_error` has the reason.
#[cfg_attr(test, utoipa::path(post, path = "/v1/sinks/{name}/test", tag = "sinks",
    params(WriteParams, TenantScope, ("name" = String, Path)), responses((status = 200, body = schema::Sink))))]
pub(crate) async fn test(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(name): PathParams<String>,
) -> ApiResult<Json<Sink>> {
    let (tenant, name) = (shared.tenant_scope(&write.caller, &params)?, parse_name("sink", &name)?);
    Ok(Json(shared.backends.sink.test_sink(&write, tenant.as_ref(), &name).await?))
}

/// Delete a sink.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/sinks/{name}", tag = "sinks",
    params(WriteParams, TenantScope, ("name" = String, Path)), responses((status = 204, description = "Deleted"))))]
pub(crate) async fn delete(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(name): PathParams<String>,
) -> ApiResult<StatusCode> {
    let (tenant, name) = (shared.tenant_scope(&write.caller, &params)?, parse_name("sink", &name)?);
    shared.backends.sink.delete_sink(&write, tenant.as_ref(), &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List active alarms and mutes.
///
/// Also served at `/v1/alerts`.
#[cfg_attr(test, utoipa::path(get, path = "/v1/alarms", tag = "sinks", params(ReadParams, TenantScope),
    responses((status = 200, body = schema::Alarms))))]
pub(crate) async fn alarms(State(shared): State<ApiState>, read: Read, params: Params) -> ApiResult<Json<Alarms>> {
    let tenant = shared.tenant_scope(&read.caller, &params)?;
    Ok(Json(shared.backends.sink.alarms(&read, tenant.as_ref()).await?))
}

/// Mute new alarms for a period, or unmute them.
///
/// Also served at `/v1/alerts/mute`.
#[cfg_attr(test, utoipa::path(post, path = "/v1/alarms/mute", tag = "sinks", request_body = schema::MuteAlarms,
    params(WriteParams, TenantScope), responses((status = 204, description = "Done"))))]
pub(crate) async fn mute(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    JsonBody(mute): JsonBody<MuteAlarms>,
) -> ApiResult<StatusCode> {
    let tenant = shared.tenant_scope(&write.caller, &params)?;
    shared.backends.sink.mute(&write, tenant.as_ref(), mute).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Close an alert about a rolled-back update or a failed job run. The next failure raises it again.
#[cfg_attr(test, utoipa::path(post, path = "/v1/alerts/acknowledge", tag = "sinks",
    request_body = schema::AcknowledgeAlert,
    params(WriteParams, TenantScope), responses((status = 204, description = "Acknowledged"))))]
pub(crate) async fn acknowledge(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    JsonBody(alert): JsonBody<AcknowledgeAlert>,
) -> ApiResult<StatusCode> {
    let tenant = shared.tenant_scope(&write.caller, &params)?;
    shared.backends.sink.acknowledge(&write, tenant.as_ref(), &alert.key).await?;
    Ok(StatusCode::NO_CONTENT)
}
