//! Resource usage history of machines.

use super::*;
use crate::backend::HistoryScope;
use crate::types::{History, TimeArg};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::GetClusterHistory, for_cluster),
        bind(ops::GetNodeHistory, for_node),
        bind(ops::GetTenantHistory, for_tenant),
        bind(ops::GetServiceHistory, for_service),
        bind(ops::GetMachineHistory, for_machine),
    ]
}

const DEFAULT_SINCE: TimeArg = TimeArg::Ago(3_600_000);

async fn query_history(
    api: &ApiState,
    read: &Read,
    params: &Params<impl ops::Accepts<ops::HistoryOptions>>,
    scope: HistoryScope,
) -> Result<Json<History>> {
    let since = params
        .get::<TimeArg>(ops::HistoryOptions::SINCE, "a duration such as 24h, or a time such as 2026-01-31T12:00:00Z")?;
    let from_ms = since.unwrap_or(DEFAULT_SINCE).to_unix_ms(api.backends.stream.wall_ms());
    Ok(Json(api.backends.history.history(read, &scope, from_ms).await?))
}

async fn for_cluster(api: ApiState, read: Read, params: Params<ops::GetClusterHistory>) -> ApiResult<Json<History>> {
    rights::require_operator(&read.caller)?;
    Ok(query_history(&api, &read, &params, HistoryScope::Cluster).await?)
}

async fn for_node(
    api: ApiState,
    read: Read,
    params: Params<ops::GetNodeHistory>,
    PathParams(node): PathParams<String>,
) -> ApiResult<Json<History>> {
    rights::require_operator(&read.caller)?;
    let node = api.backends.cluster.node(&read, &node).await?.item.record.id;
    Ok(query_history(&api, &read, &params, HistoryScope::Node(node)).await?)
}

async fn for_tenant(
    api: ApiState,
    read: Read,
    params: Params<ops::GetTenantHistory>,
    tenant: TenantPath,
) -> ApiResult<Json<History>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    Ok(query_history(&api, &read, &params, HistoryScope::Tenant(tenant)).await?)
}

async fn for_service(
    api: ApiState,
    read: Read,
    params: Params<ops::GetServiceHistory>,
    path: ResourcePath,
) -> ApiResult<Json<History>> {
    let (tenant, name) = api.authorize_resource(&read.caller, "service", &path)?;
    Ok(query_history(&api, &read, &params, HistoryScope::Service(tenant, name)).await?)
}

async fn for_machine(
    api: ApiState,
    read: Read,
    params: Params<ops::GetMachineHistory>,
    path: ResourcePath,
) -> ApiResult<Json<History>> {
    let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
    Ok(query_history(&api, &read, &params, HistoryScope::Machine(tenant, name)).await?)
}
