//! Tenant networks and firewall rules.

use super::*;
use crate::types::{CreateNetwork, Firewall, ItemResponse, List, Network, parse_rules};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListNetworks, list),
        bind(ops::CreateNetwork, create),
        bind(ops::GetNetwork, inspect),
        bind(ops::SetNetworkFirewall, set_firewall),
    ]
}

async fn list(api: ApiState, read: Read, query: Query, tenant: TenantPath) -> ApiResult<Json<List<Network>>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    let page = api.backends.network.list_networks(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
}

async fn create(
    api: ApiState,
    write: Write,
    tenant: TenantPath,
    JsonBody(network): JsonBody<CreateNetwork>,
) -> ApiResult<WithEtag<Network>> {
    let tenant = api.authorize_tenant(&write.caller, &tenant)?;
    let view = api.backends.network.create_network(&write, &tenant, network.into_model()?).await?;
    Ok(WithEtag::created(write.dry_run, view.record.revision, view.into()))
}

async fn inspect(api: ApiState, read: Read, path: ResourcePath) -> ApiResult<WithEtag<ItemResponse<Network>>> {
    let (tenant, name) = api.authorize_resource(&read.caller, "network", &path)?;
    let one = api.backends.network.network(&read, &tenant, &name).await?;
    Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
}

async fn set_firewall(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(firewall): JsonBody<Firewall>,
) -> ApiResult<WithEtag<Network>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "network", &path)?;
    let view = api.backends.network.set_network_firewall(&write, &tenant, &name, parse_rules(firewall.rules)?).await?;
    Ok(WithEtag::ok(view.record.revision, view.into()))
}
