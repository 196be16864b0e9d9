//! Admin API for VPN clients, floating addresses and routes.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fabric::model::{AccessRole, INTERNAL_DOMAIN, Name, NetworkRecord};
use fabric::{Code, NodeId};
use netvirt::vpn::public_key;
use raft_store::audit_text::ClientSubject;
use raft_store::command;
use raft_store::policies::{Stored, connectivity};
use raft_store::state::{GATEWAYS_MAX, State};
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::freshness::{PendingRevocation, note_revocation};
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    CreateVpnClient, FloatingAddress, List, NetworkReach, NetworkRoute, PutFloating, SetRoutes, VpnClient, VpnGateway,
    parse_name,
};
use smartnode_cluster::find_node;

use crate::handle::Network;
use crate::vpn::{gateway_address, private_key};

/// The IPv6 minimum MTU, which also works on mobile networks.
const CLIENT_MTU: u16 = 1_280;

fn to_strings<T: ToString>(items: impl IntoIterator<Item = T>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

fn parse_addresses(texts: &[String]) -> Result<Vec<IpAddr>> {
    texts.iter().map(|text| text.parse().map_err(|_| Failure::invalid("addresses", text, "an IP address"))).collect()
}

fn floating_view(Stored { key, value, .. }: Stored<'_, &command::FloatingAddress>) -> FloatingAddress {
    FloatingAddress {
        name: key.name.clone(),
        addresses: to_strings(&value.addresses),
        machines: to_strings(&value.machines),
    }
}

/// A network's LAN attachment, routes, floating addresses and VPN clients.
pub(crate) fn network_connectivity(state: &State, network: &NetworkRecord) -> NetworkReach {
    let route = |(tenant, name): &(Name, Name)| {
        let other = state.peered_networks(network).filter(|other| (&other.tenant, &other.name) == (tenant, name));
        NetworkRoute { to: format!("{tenant}/{name}"), subnets: to_strings(other.flat_map(|other| &other.subnets)) }
    };
    NetworkReach {
        attached: state.lan_of(network).map(str::to_owned),
        routes: state.routes_of(network).iter().map(route).collect(),
        floating: state.floating_addresses_on(network).into_iter().map(floating_view).collect(),
        vpn_clients: to_strings(state.vpn_clients_on(network).into_iter().map(|it| &it.key.name)),
    }
}

/// A VPN client's view. Gateway keys are empty on a node without the CA key.
fn client_view(state: &State, record: Stored<'_, &command::VpnClient>) -> Option<VpnClient> {
    let (client, tenant) = (record.value, record.key.tenant.as_ref()?);
    let network = state.network_by_name(tenant, &client.network)?;
    let key = |of| private_key(state, of).map(|key| STANDARD.encode(public_key(key))).unwrap_or_default();
    let gateway = |node: &NodeId| {
        let address: SocketAddr = state.nodes.get(node)?.address.parse().ok()?;
        Some(VpnGateway {
            node: state.name_of(*node).into(),
            endpoint: gateway_address(address).to_string(),
            public_key: key(Some(*node)),
        })
    };
    let server = network.subnets.iter().filter_map(|subnet| subnet.gateway()).min();
    Some(VpnClient {
        name: record.key.name.clone(),
        network: client.network.to_string(),
        public_key: STANDARD.encode(client.key),
        addresses: to_strings(&client.addresses),
        labels: client.labels.clone(),
        made_by: client.owner.clone(),
        peer_key: key(None),
        gateways: client.gateways.iter().filter_map(gateway).collect(),
        allowed: to_strings([network].into_iter().chain(state.peered_networks(network)).flat_map(|it| &it.subnets)),
        dns: to_strings(server).into_iter().chain([format!("{tenant}.{INTERNAL_DOMAIN}")]).collect(),
        mtu: network.mtu.map_or(CLIENT_MTU, |mtu| mtu.min(CLIENT_MTU)),
    })
}

impl Network {
    /// Chooses a VPN client's gateway nodes: those in `named`, or by default voters and standbys, preferring live ones
    /// that are not behind NAT. Only voters and standbys have the VPN keys.
    fn choose_gateways(&self, named: &[String], key: &[u8; 32]) -> Result<Vec<NodeId>> {
        let status = self.cluster.ledger().status();
        let mut eligible: Vec<NodeId> = status.voters.iter().chain(&status.standbys).copied().collect();
        if !named.is_empty() {
            let find = |name: &String| {
                let node = find_node(&self.cluster, name).ok().map(|node| node.id).filter(|id| eligible.contains(id));
                node.ok_or_else(|| Failure::invalid("gateways", name, "a voter or standby that is not a witness"))
            };
            let all: Vec<NodeId> = named.iter().map(find).collect::<Result<_>>()?;
            let has_duplicate = (1..all.len()).any(|at| all[..at].contains(&all[at]));
            return if has_duplicate {
                Err(Failure::invalid("gateways", named.join(","), "a list of nodes without duplicates"))
            } else {
                Ok(all)
            };
        }
        let (supplements, alive) = (self.cluster.gossip().supplements(), self.cluster.membership().active());
        let is_public = |node: &NodeId| supplements.host(*node).is_none_or(|host| host.nat.is_none());
        if eligible.iter().any(is_public) {
            eligible.retain(is_public);
        }
        // Use the client's key as the tie-breaker, to spread clients over the gateways.
        let is_down = |node: &NodeId| *node != self.cluster.me() && !alive.contains_key(node);
        eligible.sort_by_key(|node| (is_down(node), !status.voters.contains(node), node.0[0] ^ key[0]));
        eligible.truncate(GATEWAYS_MAX);
        Ok(eligible)
    }

    /// The API view of a record that was just written, or `fallback` after a dry run.
    fn written_policy<T>(
        &self,
        write: &Write,
        name: &Name,
        show: impl FnOnce(&State) -> Option<T>,
        fallback: T,
    ) -> Result<T> {
        if write.dry_run {
            return Ok(fallback);
        }
        let found = self.cluster.ledger().read(show);
        found.ok_or_else(|| {
            Failure::new(Code::NotReady, format!("{name} was saved but has not been replicated to this node yet"))
        })
    }
}

pub(super) fn routes(handle: &Weak<Network>) -> Vec<Route> {
    vec![
        bind_method(ops::ListVpnClients, handle, Network::list_vpn_clients),
        bind_method(ops::CreateVpnClient, handle, Network::create_vpn_client),
        bind_method(ops::DeleteVpnClient, handle, Network::delete_vpn_client),
        bind_method(ops::PutFloating, handle, Network::put_floating),
        bind_method(ops::DeleteFloating, handle, Network::delete_floating),
        bind_method(ops::SetRoutes, handle, Network::set_routes),
    ]
}

impl Network {
    async fn list_vpn_clients(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<VpnClient>>> {
        let tenant = &api.authorize_tenant(&read.caller, &tenant)?;
        self.requests.prepare_read(&read).await?;
        self.requests.check_tenant(tenant)?;
        let all: Vec<VpnClient> = self.cluster.ledger().read(|state| {
            let ahead = state.vpn_clients_of(tenant).into_iter().filter(|it| query.is_after_cursor(&it.key.name));
            ahead.take(query.limit + 1).filter_map(|record| client_view(state, record)).collect()
        });
        let page = self.requests.paginate(&query, all.into_iter().map(|client| (client.name.clone(), client)));
        Ok(Json(List::from_page(page, |client| client.name.clone())))
    }

    async fn create_vpn_client(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        tenant: TenantPath,
        JsonBody(new): JsonBody<CreateVpnClient>,
    ) -> Result<Json<VpnClient>> {
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        check_node_choice(&write.caller, !new.gateways.is_empty())?;
        let name = parse_name("name", &new.name)?;
        let key = STANDARD.decode(new.public_key.trim()).ok().and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
        let key = key.ok_or_else(|| {
            Failure::invalid("public_key", &new.public_key, "32 bytes in base64, as printed by `wg pubkey`")
        })?;
        if self.cluster.ledger().read(|state| private_key(state, None).is_none()) {
            return Err(Failure::new(Code::NotReady, "VPN keys are unavailable: this node has no ledger replica")
                .hint("run the command on a voter"));
        }
        let (network, addresses) = (parse_name("network", &new.network)?, parse_addresses(&new.addresses)?);
        let gateways = self.choose_gateways(&new.gateways, &key)?;
        let policy = command::VpnClient { network, key, addresses, labels: new.labels, gateways, owner: String::new() };
        self.requests.set_policy(&write, connectivity::set_vpn_client(tenant, name.as_str(), Some(policy))).await?;
        self.written_policy(
            &write,
            &name,
            |state| client_view(state, state.vpn_client(tenant, name.as_str())?),
            VpnClient { name: new.name, network: new.network, ..VpnClient::default() },
        )
        .map(Json)
    }

    async fn delete_vpn_client(self: Arc<Self>, api: ApiState, write: Write, path: ResourcePath) -> Result<StatusCode> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "vpn", &path)?;
        if write.caller.role == AccessRole::Member {
            self.cluster.ledger().linearizable().await.map_err(fabric::Refusal::from)?;
            let owner =
                self.cluster.ledger().read(|state| Some(state.vpn_client(tenant, name.as_str())?.value.owner.clone()));
            if let Some(owner) = owner.filter(|owner| {
                *owner != write.caller.subject && ClientSubject::credential(owner) != write.caller.subject
            }) {
                return Err(Failure::denied(format!("VPN client {name} belongs to {owner}"))
                    .hint("ask a tenant admin to delete it"));
            }
        }
        // If this replica lacks the client, any node may be its gateway.
        let gateways =
            self.cluster.ledger().read(|state| Some(state.vpn_client(tenant, name.as_str())?.value.gateways.clone()));
        let command = connectivity::set_vpn_client(tenant, name.as_str(), None);
        let index = self.requests.write_with_index(&write, command).await?.index;
        if !write.dry_run {
            let nodes = self.cluster.unconfirmed_nodes(index, gateways.as_deref()).await;
            note_revocation(PendingRevocation::new(nodes.into_values().collect(), None));
        }
        Ok(StatusCode::NO_CONTENT)
    }

    async fn put_floating(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(new): JsonBody<PutFloating>,
    ) -> Result<Json<FloatingAddress>> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "floating", &path)?;
        let machines = new.machines.iter().map(|machine| parse_name("machines", machine)).collect::<Result<_>>()?;
        let policy = command::FloatingAddress {
            network: parse_name("network", &new.network)?,
            addresses: parse_addresses(&new.addresses)?,
            machines,
        };
        self.requests
            .set_policy(&write, connectivity::set_floating_address(tenant, name.as_str(), Some(policy)))
            .await?;
        let requested = FloatingAddress { name: name.to_string(), addresses: new.addresses, machines: new.machines };
        self.written_policy(
            &write,
            name,
            |state| state.floating_address(tenant, name.as_str()).map(floating_view),
            requested,
        )
        .map(Json)
    }

    async fn delete_floating(self: Arc<Self>, api: ApiState, write: Write, path: ResourcePath) -> Result<StatusCode> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "floating", &path)?;
        self.requests.set_policy(&write, connectivity::set_floating_address(tenant, name.as_str(), None)).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn set_routes(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<SetRoutes>,
    ) -> Result<Json<NetworkReach>> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "network", &path)?;
        let parse = |text: &String| {
            let (owner, network) = text.split_once('/').unwrap_or((tenant.as_str(), text));
            Ok((parse_name("to", owner)?, parse_name("to", network)?))
        };
        let to = request.to.iter().map(parse).collect::<Result<Vec<_>>>()?;
        self.requests.set_policy(&write, connectivity::set_routes(tenant, name, to)).await?;
        let reach =
            self.cluster.ledger().read(|state| Some(network_connectivity(state, state.network_by_name(tenant, name)?)));
        reach.map(Json).ok_or_else(|| Failure::not_found("network", name))
    }
}
