//! VPN clients, floating addresses, routes and networks on a LAN, through the admin port.

use std::net::{IpAddr, SocketAddr};

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fabric::ids::NodeId;
use fabric::model::{AccessRole, INTERNAL_DOMAIN, Name, NetworkRecord};
use netvirt::vpn::public_key;
use raft_store::command::{self, Policy, PolicyAsk, PolicyKey, PolicyKind};
use raft_store::state::{GATEWAYS_MAX, PolicyRecord, State};
use smartnode_api::backend::*;
use smartnode_api::failure::Failure;
use smartnode_api::types::{
    CreateVpnClient, Floating, NetworkReach, NetworkRoute, PutFloating, VpnClient, VpnGateway, parse_name,
};
use smartnode_traffic::vpn::{address_beside, private_key};

use super::{NodeBackend, views};

/// The MTU of a client: the smallest of IPv6, which passes mobile networks, too.
const CLIENT_MTU: u16 = 1_280;
/// That of Ethernet.
const LAN_MTU: u16 = 1_500;

fn texts<T: ToString>(items: impl IntoIterator<Item = T>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

fn addresses(texts: &[String]) -> Result<Vec<IpAddr>> {
    texts.iter().map(|text| text.parse().map_err(|_| Failure::invalid("addresses", text, "an IP address"))).collect()
}

fn floating(record: &PolicyRecord) -> Option<Floating> {
    let Policy::Floating(it) = &record.policy else { return None };
    Some(Floating { name: record.key.name.clone(), addresses: texts(&it.addresses), machines: texts(&it.machines) })
}

/// What a network has beside its machines.
pub(super) fn of(state: &State, network: &NetworkRecord) -> NetworkReach {
    let route = |(tenant, name): &(Name, Name)| {
        let other = state.routed_from(network).filter(|other| (&other.tenant, &other.name) == (tenant, name));
        NetworkRoute { to: format!("{tenant}/{name}"), subnets: texts(other.flat_map(|other| &other.subnets)) }
    };
    NetworkReach {
        attached: state.lan_of(network).map(str::to_owned),
        routes: state.routes_of(network).iter().map(route).collect(),
        floating: state.placed_in(PolicyKind::Floating, network).into_iter().filter_map(|it| floating(it)).collect(),
        vpn_clients: texts(state.placed_in(PolicyKind::Client, network).into_iter().map(|it| &it.key.name)),
    }
}

/// A client. Its peers have no keys on a node that lacks the CA's.
fn client(state: &State, record: &PolicyRecord) -> Option<VpnClient> {
    let (client, tenant) = (record.client()?, record.key.tenant.as_ref()?);
    let network = state.network_by_name(tenant, &client.network)?;
    let key = |of| private_key(state, of).map(|key| STANDARD.encode(public_key(key))).unwrap_or_default();
    let gateway = |node: &NodeId| {
        let address: SocketAddr = state.nodes.get(node)?.address.parse().ok()?;
        Some(VpnGateway {
            node: state.name_of(*node),
            endpoint: address_beside(address).to_string(),
            public_key: key(Some(*node)),
        })
    };
    let server = network.subnets.iter().filter_map(|subnet| subnet.gateway()).min();
    Some(VpnClient {
        name: record.key.name.clone(),
        network: client.network.to_string(),
        public_key: STANDARD.encode(client.key),
        addresses: texts(&client.addresses),
        labels: client.labels.clone(),
        made_by: client.owner.clone(),
        peer_key: key(None),
        gateways: client.gateways.iter().filter_map(gateway).collect(),
        allowed: texts([network].into_iter().chain(state.routed_from(network)).flat_map(|it| &it.subnets)),
        dns: texts(server).into_iter().chain([format!("{tenant}.{INTERNAL_DOMAIN}")]).collect(),
        mtu: network.mtu.map_or(CLIENT_MTU, |mtu| mtu.min(CLIENT_MTU)),
    })
}

impl NodeBackend {
    /// Makes a network on a LAN. The ledger lets only operators do that.
    pub(super) async fn attach_network(
        &self,
        write: &Write,
        tenant: &Name,
        new: &NewNetwork,
        interface: &str,
    ) -> Result<u64> {
        let key = PolicyKey::new(PolicyKind::Lan, Some(tenant), new.name.as_str());
        let (interface, subnets, mtu) = (interface.to_owned(), new.subnets.clone(), new.mtu.unwrap_or(LAN_MTU));
        self.ask_policy(write, PolicyAsk::Attach { key, interface, subnets, mtu }).await
    }

    /// The named nodes, or else living members of the ledger that are not behind NAT, if there are any. Only members have the keys.
    fn gateways(&self, named: &[String], key: &[u8; 32]) -> Result<Vec<NodeId>> {
        let status = self.cluster.ledger.status();
        let mut able: Vec<NodeId> = status.voters.iter().chain(&status.standbys).copied().collect();
        if !named.is_empty() {
            let find = |name: &String| {
                let node =
                    views::find_node(&self.cluster, name).ok().map(|node| node.id).filter(|id| able.contains(id));
                node.ok_or_else(|| Failure::invalid("gateways", name, "the name of a voter or standby"))
            };
            let all: Vec<NodeId> = named.iter().map(find).collect::<Result<_>>()?;
            let is_twice = (1..all.len()).any(|at| all[..at].contains(&all[at]));
            return if is_twice {
                Err(Failure::invalid("gateways", named.join(","), "each node once"))
            } else {
                Ok(all)
            };
        }
        let (supplements, alive) = (self.cluster.gossip.supplements(), self.cluster.membership.active());
        let is_open = |node: &NodeId| supplements.host(*node).is_none_or(|host| host.hidden.is_none());
        if able.iter().any(is_open) {
            able.retain(is_open);
        }
        // Clients spread over the gateways by their keys.
        let is_down = |node: &NodeId| *node != self.cluster.me && !alive.contains_key(node);
        able.sort_by_key(|node| (is_down(node), !status.voters.contains(node), node.0[0] ^ key[0]));
        able.truncate(GATEWAYS_MAX);
        Ok(able)
    }

    /// The record that a write has made, as the API shows it. After a dry run there is none, and the answer is `empty`.
    fn recorded<T>(
        &self,
        write: &Write,
        key: &PolicyKey,
        show: impl Fn(&State, &PolicyRecord) -> Option<T>,
        empty: T,
    ) -> Result<T> {
        if write.dry_run {
            return Ok(empty);
        }
        let found = self.cluster.ledger.read(|state| show(state, state.policies.get(key)?));
        found.ok_or_else(|| {
            Failure::new("not-ready", format!("{} was written, but has not reached this node yet", key.name))
        })
    }
}

#[async_trait]
impl ReachBackend for NodeBackend {
    async fn create_vpn_client(&self, write: &Write, tenant: &Name, new: CreateVpnClient) -> Result<VpnClient> {
        let name = parse_name("name", &new.name)?;
        let key = STANDARD.decode(new.public_key.trim()).ok().and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
        let key = key.ok_or_else(|| {
            Failure::invalid("public_key", &new.public_key, "32 bytes in base64, as `wg pubkey` prints")
        })?;
        if self.cluster.ledger.read(|state| private_key(state, None).is_none()) {
            return Err(Failure::new("not-ready", "this node has no replica of the ledger, and so no keys for a VPN")
                .hint("ask a voter"));
        }
        let (network, addresses) = (parse_name("network", &new.network)?, addresses(&new.addresses)?);
        let gateways = self.gateways(&new.gateways, &key)?;
        let made = command::VpnClient { network, key, addresses, labels: new.labels, gateways, owner: String::new() };
        let record = PolicyKey::new(PolicyKind::Client, Some(tenant), name.as_str());
        self.set_policy(write, record.clone(), Some(Policy::Client(made))).await?;
        self.recorded(
            write,
            &record,
            client,
            VpnClient { name: new.name, network: new.network, ..VpnClient::default() },
        )
    }

    async fn list_vpn_clients(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<VpnClient>> {
        self.fresh(read).await?;
        self.check_tenant(tenant)?;
        let all: Vec<VpnClient> = self.cluster.ledger.read(|state| {
            let ahead = state
                .policies_in(PolicyKind::Client, Some(tenant))
                .into_iter()
                .filter(|it| query.is_ahead(&it.key.name));
            ahead.take(query.limit + 1).filter_map(|record| client(state, record)).collect()
        });
        Ok(self.page(query, all.into_iter().map(|client| (client.name.clone(), client))))
    }

    async fn delete_vpn_client(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()> {
        let key = PolicyKey::new(PolicyKind::Client, Some(tenant), name.as_str());
        if write.caller.role == AccessRole::Member {
            self.cluster.ledger.linearizable().await.map_err(fabric::rpc::Refusal::from)?;
            let owner = self.cluster.ledger.read(|state| Some(state.policies.get(&key)?.client()?.owner.clone()));
            if let Some(owner) = owner.filter(|owner| *owner != write.caller.subject) {
                return Err(Failure::denied(format!("the VPN client {name} was made by {owner}"))
                    .hint("ask an admin of the tenant"));
            }
        }
        self.set_policy(write, key, None).await
    }

    async fn put_floating(&self, write: &Write, tenant: &Name, name: &Name, new: PutFloating) -> Result<Floating> {
        let machines = new.machines.iter().map(|machine| parse_name("machines", machine)).collect::<Result<_>>()?;
        let made = command::Floating {
            network: parse_name("network", &new.network)?,
            addresses: addresses(&new.addresses)?,
            machines,
        };
        let key = PolicyKey::new(PolicyKind::Floating, Some(tenant), name.as_str());
        self.set_policy(write, key.clone(), Some(Policy::Floating(made))).await?;
        let wished = Floating { name: name.to_string(), addresses: new.addresses, machines: new.machines };
        self.recorded(write, &key, |_, record| floating(record), wished)
    }

    async fn delete_floating(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()> {
        self.set_policy(write, PolicyKey::new(PolicyKind::Floating, Some(tenant), name.as_str()), None).await
    }

    async fn set_routes(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        to: Vec<(Name, Name)>,
    ) -> Result<NetworkReach> {
        self.set_policy(
            write,
            PolicyKey::new(PolicyKind::Routes, Some(tenant), name.as_str()),
            Some(Policy::Routes(to)),
        )
        .await?;
        let reach = self.cluster.ledger.read(|state| Some(of(state, state.network_by_name(tenant, name)?)));
        reach.ok_or_else(|| Failure::not_found("network", name))
    }
}
