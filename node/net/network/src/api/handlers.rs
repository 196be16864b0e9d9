//! Admin API handlers for tenant networks and their firewall rules.

use std::sync::{Arc, Weak};

use smartnode_api::handler::*;
use smartnode_api_types::backend::{Query, Read, Result, Write};
use smartnode_api_types::ops;
use smartnode_api_types::types::{self, CreateNetwork, Firewall, ItemResponse, List, parse_rules};

use crate::handle::Network;

pub(crate) fn routes(handle: &Weak<Network>) -> Vec<Route> {
    vec![
        bind_method(ops::ListNetworks, handle, Network::handle_list_networks),
        bind_method(ops::CreateNetwork, handle, Network::handle_create_network),
        bind_method(ops::GetNetwork, handle, Network::handle_get_network),
        bind_method(ops::SetNetworkFirewall, handle, Network::handle_set_network_firewall),
    ]
}

impl Network {
    async fn handle_list_networks(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<types::Network>>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        let page = self.list_networks(&read, &tenant, &query).await?;
        Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
    }

    async fn handle_create_network(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        tenant: TenantPath,
        JsonBody(network): JsonBody<CreateNetwork>,
    ) -> Result<WithEtag<types::Network>> {
        let tenant = api.authorize_tenant(&write.caller, &tenant)?;
        let view = self.create_network(&write, &tenant, network.into_model()?).await?;
        Ok(WithEtag::created(write.dry_run, view.record.revision, view.into()))
    }

    async fn handle_get_network(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
    ) -> Result<WithEtag<ItemResponse<types::Network>>> {
        let (tenant, name) = api.authorize_resource(&read.caller, "network", &path)?;
        let one = self.network(&read, &tenant, &name).await?;
        Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
    }

    async fn handle_set_network_firewall(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(firewall): JsonBody<Firewall>,
    ) -> Result<WithEtag<types::Network>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "network", &path)?;
        let view = self.set_network_firewall(&write, &tenant, &name, parse_rules(firewall.rules)?).await?;
        Ok(WithEtag::ok(view.record.revision, view.into()))
    }
}
