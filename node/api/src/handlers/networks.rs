//! Tenant networks and firewall rules.

use axum::extract::State;
use axum::http::StatusCode;
use fabric::model::firewall::Protocol;

use super::{ApiState, ResourcePath};
use crate::backend::{Query, Read, TraceProbe, Write};
use crate::extract::{JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::failure::Failure;
use crate::respond::{ApiResult, Json, WithEtag};
#[cfg(test)]
use crate::schema;
use crate::types::{CreateNetwork, Firewall, ItemResponse, List, Machine, Network, Trace, parse_rules};

/// List a tenant's networks, sorted by name.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/networks", tag = "networks",
    params(ListParams, ReadParams, ("tenant" = String, Path),
        ("members" = Option<bool>, Query,
            description = "`false` leaves the member lists empty.")),
    responses((status = 200, body = schema::List<schema::Network>))))]
pub(crate) async fn list(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<Network>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.network.list_networks(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
}

/// Create a network.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/networks", tag = "networks",
    request_body = schema::CreateNetwork,
    params(WriteParams, ("tenant" = String, Path)),
    responses((status = 201, body = schema::Network))))]
pub(crate) async fn create(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(network): JsonBody<CreateNetwork>,
) -> ApiResult<WithEtag<Network>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    let view = shared.backends.network.create_network(&write, &tenant, network.into_model()?).await?;
    Ok(WithEtag::created(write.dry_run, view.record.revision, view.into()))
}

/// Get a network and its machines.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/networks/{name}", tag = "networks",
    params(ReadParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::ItemResponse<schema::Network>))))]
pub(crate) async fn inspect(
    State(shared): State<ApiState>,
    read: Read,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<ItemResponse<Network>>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "network", &path)?;
    let one = shared.backends.network.network(&read, &tenant, &name).await?;
    Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
}

/// Trace the path that a packet from a machine would take.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/machines/{name}/trace", tag = "networks",
    params(ReadParams, ("tenant" = String, Path), ("name" = String, Path),
        ("to" = String, Query, description = "Destination machine name or IP address"),
        ("protocol" = Option<String>, Query, description = "`tcp`, `udp` or `icmp` (default)"),
        ("port" = Option<u16>, Query, description = "Destination port")),
    responses((status = 200, body = schema::Trace))))]
pub(crate) async fn trace(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<Trace>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "machine", &path)?;
    let to: String = params.get("to", "a machine or an address")?.unwrap_or_default();
    let rule = "tcp, udp or icmp";
    let protocol = match params.get::<String>("protocol", rule)?.as_deref() {
        Some("tcp") => Protocol::Tcp,
        Some("udp") => Protocol::Udp,
        Some("icmp") | None => Protocol::Icmp,
        Some(other) => return Err(Failure::invalid("protocol", other, rule).into()),
    };
    let port = params.get::<u16>("port", "1 to 65535")?;
    if port.is_some() == (protocol == Protocol::Icmp) {
        return Err(
            Failure::invalid("port", port.unwrap_or_default(), "a port for tcp and udp, and none for icmp").into()
        );
    }
    Ok(Json(shared.backends.network.trace(&read, &tenant, &name, &to, TraceProbe { protocol, port }).await?.into()))
}

/// Delete a network that has no machines.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/networks/{name}", tag = "networks",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 204, description = "Deleted"))))]
pub(crate) async fn delete(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<StatusCode> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "network", &path)?;
    shared.backends.network.delete_network(&write, &tenant, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Replace a network's firewall rules.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/networks/{name}/firewall", tag = "networks",
    operation_id = "guard",
    request_body = schema::Firewall,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::Network))))]
pub(crate) async fn set_firewall(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(firewall): JsonBody<Firewall>,
) -> ApiResult<WithEtag<Network>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "network", &path)?;
    let view =
        shared.backends.network.set_network_firewall(&write, &tenant, &name, parse_rules(firewall.rules)?).await?;
    Ok(WithEtag::ok(view.record.revision, view.into()))
}

/// Replace a machine's firewall rules.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/machines/{name}/firewall", tag = "networks",
    operation_id = "guard_machine",
    request_body = schema::Firewall,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::Machine))))]
pub(crate) async fn set_machine_firewall(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(firewall): JsonBody<Firewall>,
) -> ApiResult<WithEtag<Machine>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "machine", &path)?;
    let view =
        shared.backends.network.set_machine_firewall(&write, &tenant, &name, parse_rules(firewall.rules)?).await?;
    Ok(WithEtag::ok(view.record.revision, view.into()))
}
