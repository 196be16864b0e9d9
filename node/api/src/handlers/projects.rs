//! Endpoints for compose projects. A change runs as a background operation, which makes further API calls with the
//! original caller's permissions.

use axum::response::Response;

use super::{ApiState, ResourcePath};
use crate::backend::{DeployOutcome, Query, Read, Result, Write};
use crate::extract::{BulkBody, JsonBody, Params, PathParams};
use crate::ops;
use crate::respond::{ApiResult, DeployResponse, Json, WithEtag};
use crate::route::{Route, bind};
use crate::types::*;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListProjects, list),
        bind(ops::GetProject, inspect),
        bind(ops::GetProjectVersion, version_file),
        bind(ops::PutProject, put),
        bind(ops::RollBackProject, roll_back),
        bind(ops::DownProject, down),
        bind(ops::DeleteProject, delete),
        bind(ops::GetProjectLogs, logs),
    ]
}

async fn list(
    shared: ApiState,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<Project>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.deployment.list_projects(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |project| project.name.clone())))
}

async fn inspect(
    shared: ApiState,
    read: Read,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<ItemResponse<Project>>> {
    let tenant = shared.authorize_tenant(&read.caller, &path.0)?;
    let one = shared.backends.deployment.project(&read, &tenant, &path.1).await?;
    Ok(WithEtag::ok(one.item.revision, ItemResponse::from_one(one)))
}

async fn version_file(
    shared: ApiState,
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
    params: Params<impl ops::Accepts<ops::DeployOptions>>,
    path: ResourcePath,
    mut change: ProjectChange,
) -> Result<DeployOutcome> {
    let has_default_timeout = params.get::<u64>(ops::DeployOptions::TIMEOUT_MS, "milliseconds")?.is_none();
    match &mut change {
        ProjectChange::Up(request) => request.options.has_default_timeout = has_default_timeout,
        ProjectChange::Lifecycle { extends_waits, .. } => *extends_waits = has_default_timeout,
        ProjectChange::RollBack(request) => request.options.has_default_timeout = has_default_timeout,
        _ => {}
    }
    let tenant = shared.authorize_tenant(&write.caller, &path.0)?;
    shared.backends.deployment.change_project(&write, (&tenant, &path.1), change, params.deploy_timeout()?).await
}

async fn put(
    shared: ApiState,
    write: Write,
    params: Params<ops::PutProject>,
    PathParams(path): PathParams<ResourcePath>,
    BulkBody(request): BulkBody<PutProject>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_project(shared, write, params, path, ProjectChange::Up(Box::new(request))).await?))
}

async fn roll_back(
    shared: ApiState,
    write: Write,
    params: Params<ops::RollBackProject>,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<RollBackProject>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_project(shared, write, params, path, ProjectChange::RollBack(request)).await?))
}

async fn down(
    shared: ApiState,
    write: Write,
    params: Params<ops::DownProject>,
    PathParams(path): PathParams<ResourcePath>,
    BulkBody(request): BulkBody<DownProject>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_project(shared, write, params, path, ProjectChange::Down(request)).await?))
}

async fn delete(
    shared: ApiState,
    write: Write,
    params: Params<ops::DeleteProject>,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<DeployResponse> {
    Ok(DeployResponse(change_project(shared, write, params, path, ProjectChange::Down(DownProject::default())).await?))
}

async fn logs(
    shared: ApiState,
    read: Read,
    params: Params<ops::GetProjectLogs>,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Response> {
    Ok(super::streams::logs_by_label(&shared, &read, &params, &path, "project").await?)
}
