//! Stopping, starting and restarting services and projects.

use fabric::model::ServiceChange;

use super::projects::change_project;
use super::service::change_service;
use super::{ApiState, ResourcePath};
use crate::backend::Write;
use crate::extract::{Params, PathParams};
use crate::ops;
use crate::respond::{ApiResult, DeployResponse, WithEtag};
use crate::route::{Route, bind};
use crate::types::{LifecycleAction, ProjectChange, Service};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::RestartService, restart_service),
        bind(ops::StopService, stop_service),
        bind(ops::StartService, start_service),
        bind(ops::RestartProject, restart_project),
        bind(ops::StopProject, stop_project),
        bind(ops::StartProject, start_project),
    ]
}

async fn restart_service(
    shared: ApiState,
    write: Write,
    params: Params<ops::RestartService>,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Service>> {
    let change =
        ServiceChange::Restart { update_secrets: !params.flag(ops::RestartServiceQuery::KEEP_SECRETS, false)? };
    Ok(change_service(shared, write, path, change).await?)
}

async fn stop_service(
    shared: ApiState,
    write: Write,
    params: Params<ops::StopService>,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Service>> {
    let change = ServiceChange::Stop { force: params.flag(ops::StopServiceQuery::FORCE, false)? };
    Ok(change_service(shared, write, path, change).await?)
}

async fn start_service(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Service>> {
    Ok(change_service(shared, write, path, ServiceChange::Start).await?)
}

async fn restart_project(
    shared: ApiState,
    write: Write,
    params: Params<ops::RestartProject>,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<DeployResponse> {
    let change = ProjectChange::Lifecycle { action: LifecycleAction::Restart, extends_waits: false };
    Ok(DeployResponse(change_project(shared, write, params, path, change).await?))
}

async fn stop_project(
    shared: ApiState,
    write: Write,
    params: Params<ops::StopProject>,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<DeployResponse> {
    let change = ProjectChange::Lifecycle { action: LifecycleAction::Stop, extends_waits: false };
    Ok(DeployResponse(change_project(shared, write, params, path, change).await?))
}

async fn start_project(
    shared: ApiState,
    write: Write,
    params: Params<ops::StartProject>,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<DeployResponse> {
    let change = ProjectChange::Lifecycle { action: LifecycleAction::Start, extends_waits: false };
    Ok(DeployResponse(change_project(shared, write, params, path, change).await?))
}
