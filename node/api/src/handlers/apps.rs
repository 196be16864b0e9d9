//! Endpoints for JavaScript apps. A change runs as a background operation, which makes further API calls with the
//! original caller's permissions.

use axum::extract::State;
use axum::response::Response;

use super::{ApiState, ResourcePath};
use crate::backend::{DeployOutcome, Query, Read, Result, Write};
use crate::extract::{BulkBody, JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{DeployTimeoutParams, ListParams, ReadParams, WriteParams};
use crate::respond::{ApiResult, DeployResponse, Json};
#[cfg(test)]
use crate::schema;
use crate::types::*;

/// List a tenant's apps, sorted by name.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/apps", tag = "apps",
    params(ListParams, ReadParams, ("tenant" = String, Path)),
    responses((status = 200, body = schema::List<schema::App>))))]
pub(crate) async fn list(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<App>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.deployment.list_apps(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |app| app.name.clone())))
}

/// Get an app with its versions, previews and schedules.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/apps/{name}", tag = "apps",
    params(ReadParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::ItemResponse<schema::App>))))]
pub(crate) async fn inspect(
    State(shared): State<ApiState>,
    read: Read,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<ItemResponse<App>>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "app", &path)?;
    Ok(Json(ItemResponse::from_one(shared.backends.deployment.app(&read, &tenant, &name).await?)))
}

async fn change_app(
    shared: ApiState,
    write: Write,
    params: Params,
    path: ResourcePath,
    change: AppChange,
) -> Result<DeployOutcome> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "app", &path)?;
    shared.backends.deployment.change_app(&write, (&tenant, &name), change, params.deploy_timeout()?).await
}

/// Deploy a new version of an app.
///
/// If the new version does not start, the previous one keeps running. The operation then fails, and its error includes
/// the new version's last output.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/apps/{name}", tag = "apps",
    request_body = schema::PutApp,
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn put(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
    BulkBody(request): BulkBody<PutApp>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, path, AppChange::Deploy(Box::new(request))).await?))
}

/// Roll an app back to an earlier version. Variables and secrets are unchanged.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/apps/{name}/rollback", tag = "apps",
    request_body = schema::RollBackApp,
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn roll_back(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<RollBackApp>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, path, AppChange::RollBack(request)).await?))
}

/// Split an app's traffic between its versions.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/apps/{name}/traffic", tag = "apps",
    operation_id = "traffic",
    request_body = schema::AppTraffic,
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn set_traffic(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<AppTraffic>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, path, AppChange::Traffic(request)).await?))
}

/// Replace the schedules of an app.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/apps/{name}/schedules", tag = "apps",
    operation_id = "schedules",
    request_body = schema::AppSchedules,
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn set_schedules(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<AppSchedules>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, path, AppChange::Schedules(request)).await?))
}

/// Set an app secret. The app's instances are replaced.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/apps/{name}/secrets/{key}", tag = "apps",
    request_body = schema::SetSecret,
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path), ("key" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn set_secret(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams((tenant, name, key)): PathParams<(String, String, String)>,
    JsonBody(request): JsonBody<SetSecret>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, (tenant, name), AppChange::Secret(key, Some(request))).await?))
}

/// Delete an app secret. The app's instances are replaced.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/apps/{name}/secrets/{key}", tag = "apps",
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path), ("key" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn delete_secret(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams((tenant, name, key)): PathParams<(String, String, String)>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, (tenant, name), AppChange::Secret(key, None)).await?))
}

/// Delete an app with all its versions. Its key-value store and database are not deleted.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/apps/{name}", tag = "apps",
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn delete(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_app(shared, write, params, path, AppChange::Delete).await?))
}

/// Stream the logs of an app's current machines as JSON lines.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/apps/{name}/logs", tag = "apps",
    params(ReadParams, ("tenant" = String, Path), ("name" = String, Path),
        ("tail" = Option<u64>, Query, description = "Number of most recent lines per machine. Default: all"),
        ("since" = Option<String>, Query, description = "Start time: a duration before now such as `10m`, a timestamp, or Unix seconds"),
        ("until" = Option<String>, Query, description = "End time (exclusive), in the same format as `since`"),
        ("follow" = Option<bool>, Query, description = "Keep streaming new lines")),
    responses((status = 200, description = "One JSON object per line", body = schema::LogLine,
        content_type = "application/x-ndjson"))))]
pub(crate) async fn logs(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Response> {
    Ok(super::streams::logs_by_label(&shared, &read, &params, &path, "app").await?)
}

/// List the engines that a tenant's apps can use, besides the built-in one.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/app-engines", tag = "apps",
    params(ReadParams, ("tenant" = String, Path)), responses((status = 200, body = schema::AppEngines))))]
pub(crate) async fn list_engines(
    State(shared): State<ApiState>,
    read: Read,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<AppEngines>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    Ok(Json(shared.backends.deployment.app_engines(&read, &tenant).await?))
}

/// Install workerd from uploaded chunks. Apps get it with their next version.
///
/// An engine of the top-level tenant `smartnode-engines` is available to all tenants.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/app-engines/workerd", tag = "apps",
    request_body = schema::InstallAppEngine,
    params(WriteParams, ("tenant" = String, Path)), responses((status = 200, body = schema::InstalledAppEngine))))]
pub(crate) async fn install_engine(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(request): JsonBody<InstallAppEngine>,
) -> ApiResult<Json<InstalledAppEngine>> {
    let (tenant, _) = shared.authorize_resource(&write.caller, "engine", &(tenant, "workerd".to_owned()))?;
    Ok(Json(shared.backends.deployment.install_app_engine(&write, &tenant, request).await?))
}
