//! Endpoints for compose projects. A change runs as a background operation, which makes further API calls with the
//! original caller's permissions.

use axum::extract::State;
use axum::response::Response;

use super::{ApiState, ResourcePath};
use crate::backend::{DeployOutcome, Query, Read, Result, Write};
use crate::extract::{BulkBody, JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{DeployTimeoutParams, ListParams, ReadParams, WriteParams};
use crate::respond::{ApiResult, DeployResponse, Json, WithEtag};
#[cfg(test)]
use crate::schema;
use crate::types::*;

/// List a tenant's projects, sorted by name.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/projects", tag = "projects",
    params(ListParams, ReadParams, ("tenant" = String, Path)),
    responses((status = 200, body = schema::List<schema::Project>))))]
pub(crate) async fn list(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<Project>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.deployment.list_projects(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |project| project.name.clone())))
}

/// Get a project with its resolved compose file.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/projects/{name}", tag = "projects",
    params(ReadParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::ItemResponse<schema::Project>))))]
pub(crate) async fn inspect(
    State(shared): State<ApiState>,
    read: Read,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<ItemResponse<Project>>> {
    let tenant = shared.authorize_tenant(&read.caller, &path.0)?;
    let one = shared.backends.deployment.project(&read, &tenant, &path.1).await?;
    Ok(WithEtag::ok(one.item.revision, ItemResponse::from_one(one)))
}

/// Get the compose file and the variables of a project version.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/projects/{name}/versions/{version}", tag = "projects",
    params(ReadParams, ("tenant" = String, Path), ("name" = String, Path), ("version" = u64, Path)),
    responses((status = 200, body = schema::ProjectVersionFile))))]
pub(crate) async fn version_file(
    State(shared): State<ApiState>,
    read: Read,
    PathParams((tenant, name, version)): PathParams<(String, String, String)>,
) -> ApiResult<Json<ProjectVersionFile>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let number = version.parse().map_err(|_| crate::failure::Failure::invalid("version", &version, "a number"))?;
    Ok(Json(shared.backends.deployment.project_version(&read, (&tenant, &name), number).await?))
}

pub(super) async fn change_project(
    shared: ApiState,
    write: Write,
    params: Params,
    path: ResourcePath,
    mut change: ProjectChange,
) -> Result<DeployOutcome> {
    let has_default_timeout = params.get::<u64>("timeout_ms", "milliseconds")?.is_none();
    match &mut change {
        ProjectChange::Up(request) => request.options.has_default_timeout = has_default_timeout,
        ProjectChange::Lifecycle { extends_waits, .. } => *extends_waits = has_default_timeout,
        ProjectChange::RollBack(request) => request.options.has_default_timeout = has_default_timeout,
        _ => {}
    }
    let tenant = shared.authorize_tenant(&write.caller, &path.0)?;
    shared.backends.deployment.change_project(&write, (&tenant, &path.1), change, params.deploy_timeout()?).await
}

/// Create or update a project from a compose file.
///
/// Once the request is validated, the operation continues even if the responding node fails. Any running operation of
/// the project is cancelled.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/projects/{name}", tag = "projects",
    request_body = schema::PutProject,
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn put(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
    BulkBody(request): BulkBody<PutProject>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_project(shared, write, params, path, ProjectChange::Up(Box::new(request))).await?))
}

/// Roll a project back to an earlier version. Volumes keep their content.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/projects/{name}/rollback", tag = "projects",
    request_body = schema::RollBackProject,
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn roll_back(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<RollBackProject>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_project(shared, write, params, path, ProjectChange::RollBack(request)).await?))
}

/// Take a project down, optionally deleting its volumes.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/projects/{name}/down", tag = "projects",
    request_body = schema::DownProject,
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn down(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
    BulkBody(request): BulkBody<DownProject>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_project(shared, write, params, path, ProjectChange::Down(request)).await?))
}

/// Take a project down and keep its volumes.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/projects/{name}", tag = "projects",
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn delete(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_project(shared, write, params, path, ProjectChange::Down(DownProject::default())).await?))
}

/// Stream the logs of a project's current machines as JSON lines.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/projects/{name}/logs", tag = "projects",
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
    Ok(super::streams::logs_by_label(&shared, &read, &params, &path, "project").await?)
}
