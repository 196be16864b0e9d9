//! Sinks and alarms, of the cluster and of tenants.

use axum::http::StatusCode;

use super::ApiState;
use crate::backend::{Query, Read, Write};
use crate::extract::{JsonBody, Params, PathParams};
use crate::ops;
use crate::respond::{ApiResult, Json};
use crate::route::{Route, bind};
use crate::types::{AcknowledgeAlert, Alarms, List, MuteAlarms, PutSink, Sink, parse_name};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListSinks, list),
        bind(ops::PutSink, put),
        bind(ops::TestSink, test),
        bind(ops::DeleteSink, delete),
        bind(ops::ListAlerts, alarms),
        bind(ops::MuteAlerts, mute),
        bind(ops::AcknowledgeAlert, acknowledge),
    ]
}

async fn list(
    shared: ApiState,
    read: Read,
    query: Query,
    params: Params<ops::ListSinks>,
) -> ApiResult<Json<List<Sink>>> {
    let tenant = shared.tenant_scope(&read.caller, &params)?;
    let page = shared.backends.sink.list_sinks(&read, tenant.as_ref(), &query).await?;
    Ok(Json(List::from_page(page, |sink| format!("{}/{}", sink.tenant.as_deref().unwrap_or_default(), sink.name))))
}

async fn put(
    shared: ApiState,
    write: Write,
    params: Params<ops::PutSink>,
    PathParams(name): PathParams<String>,
    JsonBody(sink): JsonBody<PutSink>,
) -> ApiResult<Json<Sink>> {
    let (tenant, name) = (shared.tenant_scope(&write.caller, &params)?, parse_name("sink", &name)?);
    Ok(Json(shared.backends.sink.put_sink(&write, tenant.as_ref(), &name, sink).await?))
}

async fn test(
    shared: ApiState,
    write: Write,
    params: Params<ops::TestSink>,
    PathParams(name): PathParams<String>,
) -> ApiResult<Json<Sink>> {
    let (tenant, name) = (shared.tenant_scope(&write.caller, &params)?, parse_name("sink", &name)?);
    Ok(Json(shared.backends.sink.test_sink(&write, tenant.as_ref(), &name).await?))
}

async fn delete(
    shared: ApiState,
    write: Write,
    params: Params<ops::DeleteSink>,
    PathParams(name): PathParams<String>,
) -> ApiResult<StatusCode> {
    let (tenant, name) = (shared.tenant_scope(&write.caller, &params)?, parse_name("sink", &name)?);
    shared.backends.sink.delete_sink(&write, tenant.as_ref(), &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn alarms(shared: ApiState, read: Read, params: Params<ops::ListAlerts>) -> ApiResult<Json<Alarms>> {
    let tenant = shared.tenant_scope(&read.caller, &params)?;
    Ok(Json(shared.backends.sink.alarms(&read, tenant.as_ref()).await?))
}

async fn mute(
    shared: ApiState,
    write: Write,
    params: Params<ops::MuteAlerts>,
    JsonBody(mute): JsonBody<MuteAlarms>,
) -> ApiResult<StatusCode> {
    let tenant = shared.tenant_scope(&write.caller, &params)?;
    shared.backends.sink.mute(&write, tenant.as_ref(), mute).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn acknowledge(
    shared: ApiState,
    write: Write,
    params: Params<ops::AcknowledgeAlert>,
    JsonBody(alert): JsonBody<AcknowledgeAlert>,
) -> ApiResult<StatusCode> {
    let tenant = shared.tenant_scope(&write.caller, &params)?;
    shared.backends.sink.acknowledge(&write, tenant.as_ref(), &alert.key).await?;
    Ok(StatusCode::NO_CONTENT)
}
