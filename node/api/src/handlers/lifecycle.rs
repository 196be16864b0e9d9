//! Stopping, starting and restarting services and projects.

use axum::extract::State;
use fabric::model::ServiceChange;

use super::projects::change_project;
use super::service::change_service;
use super::{ApiState, ResourcePath};
use crate::backend::Write;
#[cfg(test)]
use crate::extract::{DeployTimeoutParams, WriteParams};
use crate::extract::{Params, PathParams};
use crate::respond::{ApiResult, DeployResponse, WithEtag};
#[cfg(test)]
use crate::schema;
use crate::types::{LifecycleAction, ProjectChange, Service};

/// Replace a service's machines in a rolling update, with the current values of its secrets.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/services/{name}/restart", tag = "services",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path),
        ("keep_secrets" = Option<bool>, Query, description = "Keep the secret versions that the service uses now")),
    responses((status = 200, body = schema::Service))))]
pub(crate) async fn restart_service(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Service>> {
    let change = ServiceChange::Restart { update_secrets: !params.flag("keep_secrets", false)? };
    Ok(change_service(shared, write, path, change).await?)
}

/// Stop a service's machines, and keep their disks.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/services/{name}/stop", tag = "services",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path),
        ("force" = Option<bool>, Query, description = "Kill the machines without waiting for a shutdown")),
    responses((status = 200, body = schema::Service))))]
pub(crate) async fn stop_service(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Service>> {
    let change = ServiceChange::Stop { force: params.flag("force", false)? };
    Ok(change_service(shared, write, path, change).await?)
}

/// Start a stopped service.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/services/{name}/start", tag = "services",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::Service))))]
pub(crate) async fn start_service(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Service>> {
    let change = ServiceChange::Start;
    Ok(change_service(shared, write, path, change).await?)
}

/// Restart a project's running services, dependencies first.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/projects/{name}/restart", tag = "projects",
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn restart_project(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<DeployResponse> {
    let change = ProjectChange::Lifecycle { action: LifecycleAction::Restart, extends_waits: false };
    Ok(DeployResponse(change_project(shared, write, params, path, change).await?))
}

/// Stop a project's services, dependents first. Machines, disks and volumes are kept.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/projects/{name}/stop", tag = "projects",
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn stop_project(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<DeployResponse> {
    let change = ProjectChange::Lifecycle { action: LifecycleAction::Stop, extends_waits: false };
    Ok(DeployResponse(change_project(shared, write, params, path, change).await?))
}

/// Start a project's services, dependencies first.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/projects/{name}/start", tag = "projects",
    params(WriteParams, DeployTimeoutParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation),
        (status = 200, description = "Dry run result", body = schema::DeploymentPlan))))]
pub(crate) async fn start_project(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<DeployResponse> {
    let change = ProjectChange::Lifecycle { action: LifecycleAction::Start, extends_waits: false };
    Ok(DeployResponse(change_project(shared, write, params, path, change).await?))
}
