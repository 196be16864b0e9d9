//! Endpoints for health probes, version, status, metrics, stopping or removing this node, join tokens and operations.

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use fabric::ids::{OperationId, TokenId};
use fabric::limits::{ABSENCE_MAX, OPERATIONS_MAX};

use super::ApiState;
use crate::backend::{Caller, OperationView, Query, Read, Result, Rights, Write};
use crate::extract::{JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WaitParams, WriteParams};
use crate::failure::Failure;
use crate::respond::{Accepted, ApiResult, Json};
#[cfg(test)]
use crate::schema;
use crate::types::*;
use crate::waiting::{self, Waiter};
use crate::{metrics, rights};

/// Check that the daemon responds. Needs no token.
#[cfg_attr(test, utoipa::path(get, path = "/healthz", tag = "health", responses((status = 200,
    description = "The daemon is responding", body = str))))]
pub(crate) async fn healthz() -> &'static str {
    "ok\n"
}

/// Check that the node has joined and can serve requests. Needs no token.
#[cfg_attr(test, utoipa::path(get, path = "/readyz", tag = "health", responses(
    (status = 200, description = "Ready", body = str),
    (status = 503, description = "Not ready; the body gives the reason", body = schema::Problem))))]
pub(crate) async fn readyz(State(shared): State<ApiState>) -> ApiResult<&'static str> {
    shared.backends.status.ready().await?;
    Ok("ready\n")
}

/// Get metrics in the OpenMetrics text format.
#[cfg_attr(test, utoipa::path(get, path = "/metrics", tag = "health", responses(
    (status = 200, description = "OpenMetrics", body = str, content_type = "application/openmetrics-text"))))]
pub(crate) async fn metrics_text(State(shared): State<ApiState>, read: Read) -> ApiResult<impl IntoResponse> {
    rights::check_cluster_read(&read.caller)?;
    let mut node_metrics = shared.backends.status.metrics().await?;
    shared.backends.budgets.encode_metrics(&mut node_metrics);
    let text = shared.metrics.encode(&node_metrics);
    Ok(([(CONTENT_TYPE, metrics::OPENMETRICS)], text))
}

/// Get the version of the running binary.
#[cfg_attr(test, utoipa::path(get, path = "/v1/version", tag = "cluster",
    responses((status = 200, body = schema::Version))))]
pub(crate) async fn version(_: Params) -> Json<Version> {
    Json(Version::current())
}

/// Get this node's status and its view of the cluster.
#[cfg_attr(test, utoipa::path(get, path = "/v1/status", tag = "cluster",
    params(ReadParams,
        ("wait_tolerance" = Option<u32>, Query, description = "Wait until the cluster tolerates this many voter failures"),
        ("wait_healthy" = Option<bool>, Query, description = "Wait until no alert is active; same as `wait_well`"),
        ("wait_well" = Option<bool>, Query, description = "Wait until no alerts are active"),
        ("timeout_ms" = Option<u64>, Query, description = "Maximum wait in milliseconds, up to 25000")),
    responses((status = 200, body = schema::Status), (status = 504, description = "Timed out before the condition was met", body = schema::Problem))))]
pub(crate) async fn status(State(shared): State<ApiState>, read: Read, params: Params) -> ApiResult<Json<Status>> {
    let backends = &shared.backends;
    let tolerance = params.get::<u32>("wait_tolerance", "a number of voters")?;
    let wait_healthy = params.flag("wait_healthy", params.flag("wait_well", false)?)?;
    let mut waiter = Waiter::new(backends, params.wait_timeout()?);
    loop {
        let status = Status::from(backends.status.status(&read).await?);
        let has_tolerance = tolerance.is_none_or(|wanted| status.writable && status.tolerance >= wanted);
        let first_alert = status.alerts.first().filter(|_| wait_healthy);
        let reason = match first_alert {
            _ if !has_tolerance => format!("fault tolerance is {} ({})", status.tolerance, status.summary),
            Some(Alert { kind, name, reason, .. }) => format!("{} {name}: {reason}", kind.as_str()),
            None => return Ok(Json(status)),
        };
        waiter.wait(&reason).await?;
    }
}

/// Stop this node's daemon. Its machines keep running.
#[cfg_attr(test, utoipa::path(post, path = "/v1/self/stop", tag = "cluster", request_body = schema::StopNode,
    params(WriteParams),
    responses((status = 202, description = "The daemon is stopping"))))]
pub(crate) async fn stop(
    State(shared): State<ApiState>,
    write: Write,
    JsonBody(stop): JsonBody<StopNode>,
) -> ApiResult<axum::http::StatusCode> {
    rights::check_daemon_access(&write.caller)?;
    if stop.absence_ms > ABSENCE_MAX.as_millis() as u64 {
        return Err(Failure::invalid("absence_ms", stop.absence_ms, "at most one hour").into());
    }
    if !write.dry_run {
        shared.backends.migration.stop(&write.caller, stop.absence_ms).await?;
    }
    Ok(axum::http::StatusCode::ACCEPTED)
}

/// Remove this node from the cluster permanently.
#[cfg_attr(test, utoipa::path(post, path = "/v1/self/leave", tag = "cluster", request_body = schema::LeaveCluster,
    params(WriteParams),
    responses((status = 202, body = schema::Operation))))]
pub(crate) async fn leave(
    State(shared): State<ApiState>,
    write: Write,
    JsonBody(leave): JsonBody<LeaveCluster>,
) -> ApiResult<Accepted> {
    rights::check_daemon_access(&write.caller)?;
    Ok(Accepted(shared.backends.migration.leave(&write, leave).await?.into()))
}

/// List valid join tokens.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tokens", tag = "tokens", params(ListParams, ReadParams),
    responses((status = 200, body = schema::List<schema::Token>))))]
pub(crate) async fn list_tokens(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
) -> ApiResult<Json<List<Token>>> {
    rights::require_operator(&read.caller)?;
    let page = shared.backends.cluster.list_tokens(&read, &query).await?;
    Ok(Json(List::from_page(page, |token| token.id.to_string())))
}

/// Create a join token. Its secret appears only in this response. A repeated `Idempotency-Key` is rejected and creates
/// no second token.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tokens", tag = "tokens", request_body = schema::CreateToken,
    params(WriteParams),
    responses((status = 201, body = schema::NewTokenResponse))))]
pub(crate) async fn create_token(
    State(shared): State<ApiState>,
    write: Write,
    JsonBody(token): JsonBody<CreateToken>,
) -> ApiResult<(axum::http::StatusCode, Json<NewTokenResponse>)> {
    rights::require_operator(&write.caller)?;
    let created = shared.backends.cluster.create_token(&write, token.validate()?).await?;
    let status = if write.dry_run { axum::http::StatusCode::OK } else { axum::http::StatusCode::CREATED };
    Ok((status, Json(created.into())))
}

/// Revoke a join token.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tokens/{id}", tag = "tokens", params(WriteParams, ("id" = String,
    Path)),
    responses((status = 204, description = "Revoked"))))]
pub(crate) async fn revoke_token(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(id): PathParams<String>,
) -> ApiResult<axum::http::StatusCode> {
    rights::require_operator(&write.caller)?;
    let id: TokenId = id.parse().map_err(|_| Failure::invalid("token", &id, "16 hexadecimal digits"))?;
    shared.backends.cluster.revoke_token(&write, id).await?;
    Ok(axum::http::StatusCode::NO_CONTENT)
}

fn parse_operation_id(text: &str) -> Result<OperationId> {
    text.parse().map_err(|_| Failure::invalid("operation", text, "32 hexadecimal digits"))
}

fn check_visible(shared: &ApiState, caller: &Caller, view: &OperationView) -> Result<()> {
    let is_own = |tenant| rights::check_tenant(&*shared.backends.auth, caller, tenant).is_ok();
    // Image pulls are the only operations that a service-scoped token can start.
    let is_in_scope = caller.services.is_empty() || view.kind == "pull";
    match &caller.rights {
        Rights::Tenant(_) if is_in_scope && view.tenant.as_ref().is_some_and(is_own) => Ok(()),
        Rights::Tenant(_) => Err(Failure::not_found("operation", view.id)),
        _ => rights::check_cluster_read(caller),
    }
}

/// List this node's operations.
#[cfg_attr(test, utoipa::path(get, path = "/v1/operations", tag = "operations", params(ListParams),
    responses((status = 200, body = schema::List<schema::Operation>))))]
pub(crate) async fn list_operations(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
) -> ApiResult<Json<List<Operation>>> {
    // Fetch all operations, so that pagination applies after filtering by permission.
    let all = Query { limit: OPERATIONS_MAX, ..query.clone() };
    let mut page = shared.backends.operation.list_operations(&all).await?;
    page.items.retain(|view| check_visible(&shared, &read.caller, view).is_ok());
    page.has_more = page.items.len() > query.limit;
    page.items.truncate(query.limit);
    Ok(Json(List::from_page(page, |view| view.id.to_string())))
}

/// Get an operation. With `wait=done`, wait until it has finished.
#[cfg_attr(test, utoipa::path(get, path = "/v1/operations/{id}", tag = "operations", params(WaitParams, ("id" = String,
    Path)),
    responses((status = 200, body = schema::Operation))))]
pub(crate) async fn operation(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
    PathParams(id): PathParams<String>,
) -> ApiResult<Json<Operation>> {
    let id = parse_operation_id(&id)?;
    let backends = &shared.backends;
    let wait = match params.get::<String>("wait", "done")?.as_deref() {
        None => false,
        Some("done") => true,
        Some(other) => return Err(Failure::invalid("wait", other, "done").into()),
    };
    let mut waiter = Waiter::new(backends, params.wait_timeout()?);
    loop {
        let view = backends.operation.operation(id).await?;
        check_visible(&shared, &read.caller, &view)?;
        match waiting::operation_wait_reason(&view).filter(|_| wait) {
            None => return Ok(Json(view.into())),
            Some(reason) => waiter.wait(&reason).await?,
        }
    }
}

/// Request cancellation of an operation.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/operations/{id}", tag = "operations", params(WriteParams,
    ("id" = String, Path)),
    responses((status = 202, body = schema::Operation))))]
pub(crate) async fn cancel_operation(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(id): PathParams<String>,
) -> ApiResult<Accepted> {
    let id = parse_operation_id(&id)?;
    let view = shared.backends.operation.operation(id).await?;
    check_visible(&shared, &write.caller, &view)?;
    match &view.tenant {
        Some(tenant) => rights::check_tenant(&*shared.backends.auth, &write.caller, tenant)?,
        None => rights::check_cluster_read(&write.caller)?,
    }
    Ok(Accepted(shared.backends.operation.cancel_operation(&write, id).await?.into()))
}
