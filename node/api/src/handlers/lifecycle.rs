//! Stopping, starting and restarting services.

use fabric::model::ServiceChange;

use super::service::change_service;
use super::*;
use crate::types::Service;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::RestartService, restart_service),
        bind(ops::StopService, stop_service),
        bind(ops::StartService, start_service),
    ]
}

async fn restart_service(
    shared: ApiState,
    write: Write,
    params: Params<ops::RestartService>,
    path: ResourcePath,
) -> ApiResult<WithEtag<Service>> {
    let change =
        ServiceChange::Restart { update_secrets: !params.flag(ops::RestartServiceQuery::KEEP_SECRETS, false)? };
    Ok(change_service(shared, write, path, change).await?)
}

async fn stop_service(
    shared: ApiState,
    write: Write,
    params: Params<ops::StopService>,
    path: ResourcePath,
) -> ApiResult<WithEtag<Service>> {
    let change = ServiceChange::Stop { force: params.flag(ops::StopServiceQuery::FORCE, false)? };
    Ok(change_service(shared, write, path, change).await?)
}

async fn start_service(shared: ApiState, write: Write, path: ResourcePath) -> ApiResult<WithEtag<Service>> {
    Ok(change_service(shared, write, path, ServiceChange::Start).await?)
}
