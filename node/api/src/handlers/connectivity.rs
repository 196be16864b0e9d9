//! VPN clients, floating addresses and routes of networks.

use axum::http::StatusCode;

use super::{ApiState, ResourcePath};
use crate::backend::{Query, Read, Result, Write};
use crate::extract::{JsonBody, PathParams};
use crate::ops;
use crate::respond::{ApiResult, Json};
use crate::rights;
use crate::route::{Route, bind};
use crate::types::{
    CreateVpnClient, FloatingAddress, List, NetworkReach, PutFloating, SetRoutes, VpnClient, parse_name,
};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListVpnClients, list_clients),
        bind(ops::CreateVpnClient, create_client),
        bind(ops::DeleteVpnClient, delete_client),
        bind(ops::PutFloating, put_floating),
        bind(ops::DeleteFloating, delete_floating),
        bind(ops::SetRoutes, set_routes),
    ]
}

async fn list_clients(
    shared: ApiState,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<VpnClient>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.connectivity.list_vpn_clients(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |client| client.name.clone())))
}

async fn create_client(
    shared: ApiState,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(client): JsonBody<CreateVpnClient>,
) -> ApiResult<Json<VpnClient>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    rights::check_node_choice(&write.caller, !client.gateways.is_empty())?;
    Ok(Json(shared.backends.connectivity.create_vpn_client(&write, &tenant, client).await?))
}

async fn delete_client(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<StatusCode> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "vpn", &path)?;
    shared.backends.connectivity.delete_vpn_client(&write, &tenant, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn put_floating(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(floating): JsonBody<PutFloating>,
) -> ApiResult<Json<FloatingAddress>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "floating", &path)?;
    Ok(Json(shared.backends.connectivity.put_floating(&write, &tenant, &name, floating).await?))
}

async fn delete_floating(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<StatusCode> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "floating", &path)?;
    shared.backends.connectivity.delete_floating(&write, &tenant, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn set_routes(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(routes): JsonBody<SetRoutes>,
) -> ApiResult<Json<NetworkReach>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "network", &path)?;
    let parse = |text: &String| {
        let (owner, network) = text.split_once('/').unwrap_or((tenant.as_str(), text));
        Ok((parse_name("to", owner)?, parse_name("to", network)?))
    };
    let to = routes.to.iter().map(parse).collect::<Result<_>>()?;
    Ok(Json(shared.backends.connectivity.set_routes(&write, &tenant, &name, to).await?))
}
