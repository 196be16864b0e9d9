//! Endpoints for JavaScript apps. A change runs as a background operation, which makes further API calls with the
//! original caller's permissions.

use axum::response::Response;

use super::{ApiState, ResourcePath};
use crate::backend::{DeployOutcome, Query, Read, Result, Write};
use crate::extract::{BulkBody, JsonBody, Params, PathParams};
use crate::ops;
use crate::respond::{ApiResult, DeployResponse, Json};
use crate::route::{Route, bind};
use crate::types::*;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListApps, list),
        bind(ops::GetApp, inspect),
        bind(ops::PutApp, put),
        bind(ops::RollBackApp, roll_back),
        bind(ops::SetAppTraffic, set_traffic),
        bind(ops::SetAppSchedules, set_schedules),
        bind(ops::SetAppSecret, set_secret),
        bind(ops::DeleteAppSecret, delete_secret),
        bind(ops::DeleteApp, delete),
        bind(ops::GetAppLogs, logs),
        bind(ops::ListAppEngines, list_engines),
        bind(ops::InstallAppEngine, install_engine),
    ]
}

async fn list(
    shared: ApiState,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<App>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.deployment.list_apps(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |app| app.name.clone())))
}

async fn inspect(
    shared: ApiState,
    read: Read,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<ItemResponse<App>>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "app", &path)?;
    Ok(Json(ItemResponse::from_one(shared.backends.deployment.app(&read, &tenant, &name).await?)))
}

async fn change_app(
    shared: ApiState,
    write: Write,
    params: Params<impl ops::Accepts<ops::DeployOptions>>,
    path: ResourcePath,
    change: AppChange,
) -> Result<DeployOutcome> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "app", &path)?;
    shared.backends.deployment.change_app(&write, (&tenant, &name), change, params.deploy_timeout()?).await
}

async fn put(
    shared: ApiState,
    write: Write,
    params: Params<ops::PutApp>,
    PathParams(path): PathParams<ResourcePath>,
    BulkBody(request): BulkBody<PutApp>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, path, AppChange::Deploy(Box::new(request))).await?))
}

async fn roll_back(
    shared: ApiState,
    write: Write,
    params: Params<ops::RollBackApp>,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<RollBackApp>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, path, AppChange::RollBack(request)).await?))
}

async fn set_traffic(
    shared: ApiState,
    write: Write,
    params: Params<ops::SetAppTraffic>,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<AppTraffic>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, path, AppChange::Traffic(request)).await?))
}

async fn set_schedules(
    shared: ApiState,
    write: Write,
    params: Params<ops::SetAppSchedules>,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<AppSchedules>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, path, AppChange::Schedules(request)).await?))
}

async fn set_secret(
    shared: ApiState,
    write: Write,
    params: Params<ops::SetAppSecret>,
    PathParams((tenant, name, key)): PathParams<(String, String, String)>,
    JsonBody(request): JsonBody<SetSecret>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, (tenant, name), AppChange::Secret(key, Some(request))).await?))
}

async fn delete_secret(
    shared: ApiState,
    write: Write,
    params: Params<ops::DeleteAppSecret>,
    PathParams((tenant, name, key)): PathParams<(String, String, String)>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, (tenant, name), AppChange::Secret(key, None)).await?))
}

async fn delete(
    shared: ApiState,
    write: Write,
    params: Params<ops::DeleteApp>,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, path, AppChange::Delete).await?))
}

async fn logs(
    shared: ApiState,
    read: Read,
    params: Params<ops::GetAppLogs>,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Response> {
    Ok(super::streams::logs_by_label(&shared, &read, &params, &path, "app").await?)
}

async fn list_engines(
    shared: ApiState,
    read: Read,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<AppEngines>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    Ok(Json(shared.backends.deployment.app_engines(&read, &tenant).await?))
}

async fn install_engine(
    shared: ApiState,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(request): JsonBody<InstallAppEngine>,
) -> ApiResult<Json<InstalledAppEngine>> {
    let (tenant, _) = shared.authorize_resource(&write.caller, "engine", &(tenant, "workerd".to_owned()))?;
    Ok(Json(shared.backends.deployment.install_app_engine(&write, &tenant, request).await?))
}
