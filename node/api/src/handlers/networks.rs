//! Tenant networks and firewall rules.

use axum::http::StatusCode;
use fabric::model::FirewallProtocol;

use super::{ApiState, ResourcePath};
use crate::backend::{Query, Read, TraceProbe, Write};
use crate::extract::{JsonBody, Params, PathParams};
use crate::failure::Failure;
use crate::ops;
use crate::respond::{ApiResult, Json, WithEtag};
use crate::route::{Route, bind};
use crate::types::{CreateNetwork, Firewall, ItemResponse, List, Machine, Network, Trace, parse_rules};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListNetworks, list),
        bind(ops::CreateNetwork, create),
        bind(ops::GetNetwork, inspect),
        bind(ops::TraceMachine, trace),
        bind(ops::DeleteNetwork, delete),
        bind(ops::SetNetworkFirewall, set_firewall),
        bind(ops::SetMachineFirewall, set_machine_firewall),
    ]
}

async fn list(
    shared: ApiState,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<Network>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.network.list_networks(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
}

async fn create(
    shared: ApiState,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(network): JsonBody<CreateNetwork>,
) -> ApiResult<WithEtag<Network>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    let view = shared.backends.network.create_network(&write, &tenant, network.into_model()?).await?;
    Ok(WithEtag::created(write.dry_run, view.record.revision, view.into()))
}

async fn inspect(
    shared: ApiState,
    read: Read,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<ItemResponse<Network>>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "network", &path)?;
    let one = shared.backends.network.network(&read, &tenant, &name).await?;
    Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
}

async fn trace(
    shared: ApiState,
    read: Read,
    params: Params<ops::TraceMachine>,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<Trace>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "machine", &path)?;
    let to: String = params.get(ops::TraceMachineQuery::TO, "a machine or an address")?.unwrap_or_default();
    let rule = "tcp, udp or icmp";
    let protocol = match params.get::<String>(ops::TraceMachineQuery::PROTOCOL, rule)?.as_deref() {
        Some("tcp") => FirewallProtocol::Tcp,
        Some("udp") => FirewallProtocol::Udp,
        Some("icmp") | None => FirewallProtocol::Icmp,
        Some(other) => return Err(Failure::invalid("protocol", other, rule).into()),
    };
    let port = params.get::<u16>(ops::TraceMachineQuery::PORT, "1 to 65535")?;
    if port.is_some() == (protocol == FirewallProtocol::Icmp) {
        return Err(
            Failure::invalid("port", port.unwrap_or_default(), "a port for tcp and udp, and none for icmp").into()
        );
    }
    Ok(Json(shared.backends.network.trace(&read, &tenant, &name, &to, TraceProbe { protocol, port }).await?.into()))
}

async fn delete(shared: ApiState, write: Write, PathParams(path): PathParams<ResourcePath>) -> ApiResult<StatusCode> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "network", &path)?;
    shared.backends.network.delete_network(&write, &tenant, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn set_firewall(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(firewall): JsonBody<Firewall>,
) -> ApiResult<WithEtag<Network>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "network", &path)?;
    let view =
        shared.backends.network.set_network_firewall(&write, &tenant, &name, parse_rules(firewall.rules)?).await?;
    Ok(WithEtag::ok(view.record.revision, view.into()))
}

async fn set_machine_firewall(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(firewall): JsonBody<Firewall>,
) -> ApiResult<WithEtag<Machine>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "machine", &path)?;
    let view =
        shared.backends.network.set_machine_firewall(&write, &tenant, &name, parse_rules(firewall.rules)?).await?;
    Ok(WithEtag::ok(view.record.revision, view.into()))
}
