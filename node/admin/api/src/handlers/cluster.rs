//! Endpoints for health probes, version, status, metrics, stopping or removing this node, join tokens and operations.

use axum::http::HeaderName;
use axum::http::header::CONTENT_TYPE;
use fabric::limits::ABSENCE_MAX;
use fabric::{OperationId, TokenId};

use super::*;
use crate::backend::OperationView;
use crate::metrics;
use crate::types::*;
use crate::waiting::{self, Waiter};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::CheckHealth, healthz),
        bind(ops::CheckReady, readyz),
        bind(ops::GetMetrics, metrics_text),
        bind(ops::GetVersion, version),
        bind(ops::GetStatus, status),
        bind(ops::StopNode, stop),
        bind(ops::LeaveCluster, leave),
        bind(ops::ListJoinTokens, list_tokens),
        bind(ops::CreateJoinToken, create_token),
        bind(ops::RevokeJoinToken, revoke_token),
        bind(ops::ListOperations, list_operations),
        bind(ops::GetOperation, operation),
        bind(ops::CancelOperation, cancel_operation),
    ]
}

async fn healthz() -> &'static str {
    "ok\n"
}

async fn readyz(api: ApiState) -> ApiResult<&'static str> {
    api.backends.status.ready().await?;
    Ok("ready\n")
}

async fn metrics_text(api: ApiState, read: Read) -> ApiResult<([(HeaderName, &'static str); 1], String)> {
    rights::check_cluster_read(&read.caller)?;
    let mut node_metrics = api.backends.status.metrics().await?;
    api.backends.budgets.encode_metrics(&mut node_metrics);
    let text = api.metrics.encode(&node_metrics);
    Ok(([(CONTENT_TYPE, metrics::OPENMETRICS)], text))
}

async fn version(_: Params<ops::GetVersion>) -> Json<Version> {
    Json(Version::current())
}

async fn status(api: ApiState, read: Read, params: Params<ops::GetStatus>) -> ApiResult<Json<Status>> {
    let backends = &api.backends;
    let tolerance = params.get::<u32>(ops::GetStatusQuery::WAIT_TOLERANCE, "a number of voters")?;
    let wait_healthy =
        params.flag(ops::GetStatusQuery::WAIT_HEALTHY, params.flag(ops::GetStatusQuery::WAIT_WELL, false)?)?;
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

async fn stop(api: ApiState, write: Write, JsonBody(stop): JsonBody<StopNode>) -> ApiResult<StatusCode> {
    rights::check_daemon_access(&write.caller)?;
    if stop.absence_ms > ABSENCE_MAX.as_millis() as u64 {
        return Err(Failure::invalid("absence_ms", stop.absence_ms, "at most one hour").into());
    }
    if !write.dry_run {
        api.backends.migration.stop(&write.caller, stop.absence_ms).await?;
    }
    Ok(StatusCode::ACCEPTED)
}

async fn leave(api: ApiState, write: Write, JsonBody(leave): JsonBody<LeaveCluster>) -> ApiResult<Accepted> {
    rights::check_daemon_access(&write.caller)?;
    Ok(Accepted(api.backends.migration.leave(&write, leave).await?.into()))
}

async fn list_tokens(api: ApiState, read: Read, query: Query) -> ApiResult<Json<List<Token>>> {
    rights::require_operator(&read.caller)?;
    let page = api.backends.cluster.list_tokens(&read, &query).await?;
    Ok(Json(List::from_page(page, |token| token.id.clone())))
}

async fn create_token(
    api: ApiState,
    write: Write,
    JsonBody(token): JsonBody<CreateToken>,
) -> ApiResult<(StatusCode, Json<NewTokenResponse>)> {
    rights::require_operator(&write.caller)?;
    let created = api.backends.cluster.create_token(&write, token.validate()?).await?;
    let status = if write.dry_run { StatusCode::OK } else { StatusCode::CREATED };
    Ok((status, Json(created)))
}

async fn revoke_token(api: ApiState, write: Write, PathParams(id): PathParams<String>) -> ApiResult<StatusCode> {
    rights::require_operator(&write.caller)?;
    let id: TokenId = id.parse().map_err(|_| Failure::invalid("token", &id, "16 hexadecimal digits"))?;
    api.backends.cluster.revoke_token(&write, id).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn parse_operation_id(text: &str) -> Result<OperationId> {
    text.parse().map_err(|_| Failure::invalid("operation", text, "32 hexadecimal digits"))
}

fn check_visible(api: &ApiState, caller: &Caller, view: &OperationView) -> Result<()> {
    let is_own = |tenant| rights::check_tenant(&*api.backends.auth, caller, tenant).is_ok();
    // A service-scoped token can start only image pulls and the deployments of its apps.
    let is_in_scope = caller.services.is_empty()
        || view.kind == "pull"
        || api.backends.operation.app_of(view.id).is_some_and(|app| caller.services.contains(&app));
    match &caller.rights {
        Rights::Tenant(_) if is_in_scope && view.tenant.as_ref().is_some_and(is_own) => Ok(()),
        Rights::Tenant(_) => Err(Failure::not_found("operation", view.id)),
        _ => rights::check_cluster_read(caller),
    }
}

async fn list_operations(api: ApiState, read: Read, query: Query) -> ApiResult<Json<List<Operation>>> {
    // Fetch all operations, so that pagination applies after filtering by permission.
    let all = Query { limit: usize::MAX / 2, ..query.clone() };
    let mut page = api.backends.operation.list_operations(&all).await?;
    page.items.retain(|view| check_visible(&api, &read.caller, view).is_ok());
    page.has_more = page.items.len() > query.limit;
    page.items.truncate(query.limit);
    Ok(Json(List::from_page(page, |view| view.id.to_string())))
}

async fn operation(
    api: ApiState,
    read: Read,
    params: Params<ops::GetOperation>,
    PathParams(id): PathParams<String>,
) -> ApiResult<Json<Operation>> {
    let id = parse_operation_id(&id)?;
    let backends = &api.backends;
    let wait = match params.get::<String>(ops::WaitOptions::WAIT, "done")?.as_deref() {
        None => false,
        Some("done") => true,
        Some(other) => return Err(Failure::invalid("wait", other, "done").into()),
    };
    let mut waiter = Waiter::new(backends, params.wait_timeout()?);
    loop {
        let view = backends.operation.operation(id).await?;
        check_visible(&api, &read.caller, &view)?;
        match waiting::operation_wait_reason(&view).filter(|_| wait) {
            None => return Ok(Json(view.into())),
            Some(reason) => waiter.wait(&reason).await?,
        }
    }
}

async fn cancel_operation(api: ApiState, write: Write, PathParams(id): PathParams<String>) -> ApiResult<Accepted> {
    let id = parse_operation_id(&id)?;
    let view = api.backends.operation.operation(id).await?;
    check_visible(&api, &write.caller, &view)?;
    match &view.tenant {
        Some(tenant) => rights::check_tenant(&*api.backends.auth, &write.caller, tenant)?,
        None => rights::check_cluster_read(&write.caller)?,
    }
    Ok(Accepted(api.backends.operation.cancel_operation(&write, id).await?.into()))
}
