//! VPN clients, floating addresses and routes of networks.

use axum::extract::State;
use axum::http::StatusCode;

use super::{ApiState, ResourcePath};
use crate::backend::{Query, Read, Result, Write};
use crate::extract::{JsonBody, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::respond::{ApiResult, Json};
use crate::rights;
#[cfg(test)]
use crate::schema;
use crate::types::{
    CreateVpnClient, FloatingAddress, List, NetworkReach, PutFloating, SetRoutes, VpnClient, parse_name,
};

/// List a tenant's VPN clients, sorted by name.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/vpn-clients", tag = "networks",
    params(ListParams, ReadParams, ("tenant" = String, Path)),
    responses((status = 200, body = schema::List<schema::VpnClient>))))]
pub(crate) async fn list_clients(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<VpnClient>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.connectivity.list_vpn_clients(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |client| client.name.clone())))
}

/// Give a laptop or phone access to a network through WireGuard.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/vpn-clients", tag = "networks",
    request_body = schema::CreateVpnClient,
    params(WriteParams, ("tenant" = String, Path)), responses((status = 200, body = schema::VpnClient))))]
pub(crate) async fn create_client(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(client): JsonBody<CreateVpnClient>,
) -> ApiResult<Json<VpnClient>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    rights::check_node_choice(&write.caller, !client.gateways.is_empty())?;
    Ok(Json(shared.backends.connectivity.create_vpn_client(&write, &tenant, client).await?))
}

/// Revoke a VPN client. Callers with the `member` role can revoke only clients that they created.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/vpn-clients/{name}", tag = "networks",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)), responses((status = 204,
    description = "Deleted"))))]
pub(crate) async fn delete_client(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<StatusCode> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "vpn", &path)?;
    shared.backends.connectivity.delete_vpn_client(&write, &tenant, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Create a floating address or change its machines. To list floating addresses, get their network.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/floating/{name}", tag = "networks",
    request_body = schema::PutFloating,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)), responses((status = 200,
    body = schema::FloatingAddress))))]
pub(crate) async fn put_floating(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(floating): JsonBody<PutFloating>,
) -> ApiResult<Json<FloatingAddress>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "floating", &path)?;
    Ok(Json(shared.backends.connectivity.put_floating(&write, &tenant, &name, floating).await?))
}

/// Delete a floating address.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/floating/{name}", tag = "networks",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)), responses((status = 204,
    description = "Deleted"))))]
pub(crate) async fn delete_floating(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<StatusCode> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "floating", &path)?;
    shared.backends.connectivity.delete_floating(&write, &tenant, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Replace the routes of a network.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/networks/{name}/routes", tag = "networks",
    request_body = schema::SetRoutes,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)), responses((status = 200,
    body = schema::NetworkReach))))]
pub(crate) async fn set_routes(
    State(shared): State<ApiState>,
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
