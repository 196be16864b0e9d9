//! Network connectivity beyond machines and services: VPN clients, floating addresses, routes to other networks, and
//! host LANs. All are stored as policies.
//!
//! Each network has a list of routes, and a route is active while both networks list each other. Within a tenant, the
//! ledger keeps the lists symmetric. A route to another tenant's network is accepted even if that network does not
//! exist, so that tenants cannot probe for each other's networks.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use fabric::human::count;
use fabric::model::{Name, NetworkRecord, Subnet};
use fabric::{Code, NodeId, Reason, Refusal, reason};

use super::networks::{NetworkMembers, last_offset};
use super::policies::{PolicyRecord, policy_not_found};
use super::violation::{Invariant, Violation};
use super::{State, check_name, retain};
use crate::audit_text::ClientSubject;
use crate::command::{Actor, FloatingAddress, Policy, PolicyKey, PolicyKind, VpnClient};

/// Maximum VPN clients in the cluster.
pub const VPN_CLIENTS_MAX: usize = 5_000;
/// Maximum gateways per VPN client.
pub const GATEWAYS_MAX: usize = 3;
/// Maximum machines per floating address.
pub const FLOATING_MACHINES_MAX: usize = 8;
/// Maximum routes per network.
pub const ROUTES_MAX: usize = 16;

fn invalid(message: Reason) -> Refusal {
    Refusal::new(Code::Invalid, message)
}

fn policy_key(kind: PolicyKind, network: &NetworkRecord) -> PolicyKey {
    PolicyKey::new(kind, Some(&network.tenant), network.name.as_str())
}

fn is_route_target(network: &NetworkRecord, (tenant, name): &(Name, Name)) -> bool {
    (&network.tenant, &network.name) == (tenant, name)
}

fn subnets_overlap(one: &NetworkRecord, other: &NetworkRecord) -> bool {
    one.subnets.iter().any(|subnet| other.subnets.iter().any(|it| it.overlaps(subnet)))
}

impl PolicyRecord {
    pub(crate) fn client(&self) -> Option<&VpnClient> {
        if let Policy::Client(client) = &self.policy { Some(client) } else { None }
    }

    /// The network name and addresses of a VPN client or floating address. `None` for other policies.
    pub(super) fn attachment(&self) -> Option<(&Name, &[IpAddr])> {
        match &self.policy {
            Policy::Client(VpnClient { network, addresses, .. }) => Some((network, addresses)),
            Policy::Floating(FloatingAddress { network, addresses, .. }) => Some((network, addresses)),
            _ => None,
        }
    }
}

impl State {
    /// The records of one kind that have addresses in a network.
    pub(crate) fn policies_on_network(&self, kind: PolicyKind, network: &NetworkRecord) -> Vec<&Arc<PolicyRecord>> {
        let mut all = self.policies_in(kind, Some(&network.tenant));
        all.retain(|record| record.attachment().is_some_and(|(name, _)| *name == network.name));
        all
    }

    /// A network's VPN client and floating addresses, each with its policy key.
    pub fn reserved_addresses(&self, network: &NetworkRecord) -> Vec<(IpAddr, &PolicyKey)> {
        let all = [PolicyKind::Client, PolicyKind::Floating]
            .into_iter()
            .flat_map(|kind| self.policies_on_network(kind, network));
        all.flat_map(|it| it.attachment().into_iter().flat_map(|(_, own)| own).map(|ip| (*ip, &it.key))).collect()
    }

    /// The host interface, if the network is attached to a LAN.
    pub fn lan_of(&self, network: &NetworkRecord) -> Option<&str> {
        match &self.policies.get(&policy_key(PolicyKind::Lan, network))?.policy {
            Policy::Lan { interface } => Some(interface),
            _ => None,
        }
    }

    /// The networks that this one has agreed to peer with.
    pub fn routes_of(&self, network: &NetworkRecord) -> &[(Name, Name)] {
        match self.policies.get(&policy_key(PolicyKind::Routes, network)).map(|record| &record.policy) {
            Some(Policy::Routes(routes)) => routes,
            _ => &[],
        }
    }

    /// The networks with an active route: both sides list each other.
    pub fn peered_networks<'a>(&'a self, network: &'a NetworkRecord) -> impl Iterator<Item = &'a NetworkRecord> {
        let named = self.routes_of(network).iter().filter_map(|(tenant, name)| self.network_by_name(tenant, name));
        named.filter(|other| self.routes_of(other).iter().any(|route| is_route_target(network, route)))
    }

    /// Rejects an overlay-only feature on a LAN network.
    pub(super) fn check_overlay(&self, network: &NetworkRecord, what: &str) -> Result<(), Refusal> {
        let refuse = |_| Err(invalid(reason!(LanUnsupported, network.name, what)));
        self.lan_of(network).map_or(Ok(()), refuse)
    }

    fn require_overlay(&self, key: &PolicyKey, network: &Name, what: &str) -> Result<&NetworkRecord, Refusal> {
        let tenant = key.tenant.as_ref().ok_or_else(|| invalid(reason!(TenantRequired, what)))?;
        let network = self.network_of(tenant, network)?;
        self.check_overlay(network, what).map(|()| network)
    }

    /// Validates a network policy and assigns its addresses. Other policies are returned unchanged.
    pub(super) fn resolve_network_policy(
        &self,
        actor: &Actor,
        key: &PolicyKey,
        policy: &Policy,
    ) -> Result<Policy, Refusal> {
        let name = || key.name.parse::<Name>().map_err(|error| invalid(error.reason()));
        match policy {
            Policy::Client(client) => {
                name()?;
                self.check_client(key, client)?;
                let addresses = self.reserve_policy_addresses(
                    key,
                    self.require_overlay(key, &client.network, "VPN clients")?,
                    &client.addresses,
                )?;
                Ok(Policy::Client(VpnClient { addresses, owner: actor.subject.clone(), ..client.clone() }))
            }
            Policy::Floating(floating) => {
                name()?;
                if !(1..=FLOATING_MACHINES_MAX).contains(&floating.machines.len()) {
                    return Err(invalid(reason!(FloatingMachineCount, FLOATING_MACHINES_MAX)));
                }
                floating.machines.iter().try_for_each(|machine| check_name("machines", machine))?;
                let network = self.require_overlay(key, &floating.network, "floating addresses")?;
                Ok(Policy::Floating(FloatingAddress {
                    addresses: self.reserve_policy_addresses(key, network, &floating.addresses)?,
                    ..floating.clone()
                }))
            }
            Policy::Routes(routes) => {
                let routes: Vec<_> = routes.iter().cloned().collect::<BTreeSet<_>>().into_iter().collect();
                self.check_routes(self.require_overlay(key, &name()?, "routes")?, &routes)?;
                Ok(Policy::Routes(routes))
            }
            Policy::Lan { .. } => Err(invalid(reason!(LanAtCreation))),
            other => Ok(other.clone()),
        }
    }

    fn check_client(&self, key: &PolicyKey, client: &VpnClient) -> Result<(), Refusal> {
        fabric::model::check_labels(&client.labels)?;
        if !(1..=GATEWAYS_MAX).contains(&client.gateways.len()) {
            return Err(invalid(reason!(GatewayCount, GATEWAYS_MAX)));
        }
        if self.policies.contains_key(key) {
            return Err(Refusal::new(Code::Exists, reason!(VpnClientExists, key.name)).hint(reason!(RenameOrDelete)));
        }
        // Gateways identify clients only by their keys.
        if self.policies_of(PolicyKind::Client).any(|it| it.client().is_some_and(|other| other.key == client.key)) {
            return Err(Refusal::new(Code::Exists, reason!(VpnKeyInUse)).hint(reason!(GenerateKey)));
        }
        if self.policies_of(PolicyKind::Client).count() >= VPN_CLIENTS_MAX {
            return Err(Refusal::new(Code::Limit, reason!(VpnClientLimit, VPN_CLIENTS_MAX)));
        }
        Ok(())
    }

    /// Picks one address per subnet. Prefers the requested address, then the policy's current one, then a free one
    /// starting at the last quarter of the subnet.
    fn reserve_policy_addresses(
        &self,
        key: &PolicyKey,
        network: &NetworkRecord,
        wanted: &[IpAddr],
    ) -> Result<Vec<IpAddr>, Refusal> {
        let empty = NetworkMembers::default();
        let members = self.index.members.get(&network.vni).unwrap_or(&empty);
        let (own, others): (Vec<_>, Vec<_>) =
            self.reserved_addresses(network).into_iter().partition(|(_, owner)| *owner == key);
        let others: BTreeSet<IpAddr> = others.into_iter().map(|(address, _)| address).collect();
        for address in wanted {
            let is_unique_in_family = wanted.iter().filter(|other| other.is_ipv4() == address.is_ipv4()).count() == 1;
            if !is_unique_in_family || !network.subnets.iter().any(|subnet| subnet.is_assignable(*address)) {
                let message = reason!(InvalidReservedAddress, address, network.name);
                return Err(invalid(message).field("addresses", address));
            }
            if !members.is_free(address) || others.contains(address) {
                return Err(Refusal::new(Code::Exists, reason!(AddressReserved, address, network.name))
                    .field("addresses", address)
                    .hint(reason!(ChooseAddress)));
            }
        }
        let pick_address = |subnet: &Subnet| {
            let mut preferred = wanted.iter().copied().chain(own.iter().map(|(address, _)| *address));
            let free =
                || members.next_free_address(subnet, last_offset(subnet) / 4 * 3, &others).map(|(_, address)| address);
            let full = || Refusal::new(Code::Limit, reason!(SubnetFull, subnet, network.name));
            preferred.find(|address| subnet.contains(*address)).or_else(free).ok_or_else(full)
        };
        network.subnets.iter().map(pick_address).collect()
    }

    /// Validates a network's route list. Neither end of an active route may end up connected to overlapping subnets.
    fn check_routes(&self, network: &NetworkRecord, routes: &[(Name, Name)]) -> Result<(), Refusal> {
        let too_many = |of: &Name| Refusal::new(Code::Limit, reason!(RouteLimit, of, ROUTES_MAX));
        if routes.len() > ROUTES_MAX {
            return Err(too_many(&network.name));
        }
        let mut reachable = vec![network];
        for route @ (tenant, name) in routes {
            check_name("to", tenant).and(check_name("to", name))?;
            if is_route_target(network, route) {
                return Err(invalid(reason!(RouteToSelf, name)));
            }
            let routes_back =
                |other: &&NetworkRecord| self.routes_of(other).iter().any(|it| is_route_target(network, it));
            let other = match *tenant == network.tenant {
                true => Some(self.network_of(tenant, name)?),
                false => self.network_by_name(tenant, name).filter(routes_back),
            };
            let Some(other) = other else { continue };
            self.check_overlay(other, "routes")?;
            if !routes_back(&other) && self.routes_of(other).len() >= ROUTES_MAX {
                return Err(too_many(name));
            }
            let mut theirs = self.peered_networks(other).filter(|it| it.vni != network.vni);
            if reachable.iter().any(|it| subnets_overlap(it, other)) || theirs.any(|it| subnets_overlap(it, network)) {
                let message = reason!(RouteOverlap, tenant, name);
                return Err(Refusal::new(Code::Overlap, message).hint(reason!(UseDistinctSubnets)));
            }
            reachable.push(other);
        }
        Ok(())
    }

    fn write_routes(&mut self, key: PolicyKey, routes: Vec<(Name, Name)>) {
        if routes.is_empty() {
            self.policies.remove(&key);
            return;
        }
        let (policy, set_by, revision) = (Policy::Routes(routes), key.tenant.clone(), self.revision());
        let record = PolicyRecord { key, policy, set_by, watermark: 0, problem: None, revision };
        self.policies.insert(record.key.clone(), Arc::new(record));
    }

    /// After a network's route list has changed, adds or removes the reverse routes in the tenant's other networks.
    pub(super) fn mirror_routes(&mut self, key: &PolicyKey) {
        let (PolicyKind::Routes, Some(tenant), Ok(name)) = (key.kind, &key.tenant, key.name.parse::<Name>()) else {
            return;
        };
        let Some(network) = self.network_by_name(tenant, &name) else { return };
        let (routes, mut changed) = (self.routes_of(network), Vec::new());
        for other in self.networks_of(tenant) {
            let mut theirs = self.routes_of(other).to_vec();
            theirs.retain(|route| !is_route_target(network, route));
            theirs.extend(
                routes.iter().any(|route| is_route_target(other, route)).then(|| (tenant.clone(), name.clone())),
            );
            theirs.sort();
            if theirs != self.routes_of(other) {
                changed.push((policy_key(PolicyKind::Routes, other), theirs));
            }
        }
        changed.into_iter().for_each(|(key, routes)| self.write_routes(key, routes));
    }

    /// Removes networks from all route lists, so that a later network with the same name inherits no routes.
    pub(super) fn remove_routes(&mut self, is_gone: impl Fn(&(Name, Name)) -> bool) {
        let remaining_routes = |record: &Arc<PolicyRecord>| match &record.policy {
            Policy::Routes(routes) if routes.iter().any(&is_gone) => {
                Some((record.key.clone(), routes.iter().filter(|route| !is_gone(route)).cloned().collect()))
            }
            _ => None,
        };
        let changed: Vec<_> = self.policies_of(PolicyKind::Routes).filter_map(remaining_routes).collect();
        changed.into_iter().for_each(|(key, routes)| self.write_routes(key, routes));
    }

    /// Removes the policies of a network that is being deleted. Fails while it has VPN clients.
    pub(super) fn remove_network_policies(&mut self, network: &NetworkRecord) -> Result<(), Refusal> {
        let clients = self.policies_on_network(PolicyKind::Client, network).len();
        if clients > 0 {
            let message = reason!(NetworkInUse, network.name, count(clients, "VPN client"));
            return Err(Refusal::new(Code::InUse, message).hint(reason!(DeleteVpnClients)));
        }
        let floating =
            self.policies_on_network(PolicyKind::Floating, network).into_iter().map(|record| record.key.clone());
        let keys: Vec<_> =
            floating.chain([PolicyKind::Routes, PolicyKind::Lan].map(|kind| policy_key(kind, network))).collect();
        keys.iter().for_each(|key| drop(self.policies.remove(key)));
        self.remove_routes(|route| is_route_target(network, route));
        Ok(())
    }

    /// Removes all VPN clients that a tenant member owns.
    pub(super) fn remove_vpn_clients(&mut self, tenant: &Name, member: &Name) {
        let owner = format!("member {tenant}/{member}");
        // Version 0.5 keeps the clients that were created over TCP, and all replicas must agree.
        let ignores_address = self.settings.feature_level >= crate::limits::RELEASE_LEVEL;
        let is_own =
            |subject: &str| subject == owner || (ignores_address && ClientSubject::credential(subject) == owner);
        retain(&mut self.policies, |_, record| record.client().is_none_or(|client| !is_own(&client.owner)));
    }

    /// Creates the network for an `Attach` command.
    pub(super) fn create_lan(
        &mut self,
        key: &PolicyKey,
        interface: &str,
        subnets: &[Subnet],
        mtu: u16,
    ) -> Result<(), Refusal> {
        let is_plain = interface.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        if !is_plain || !(1..=15).contains(&interface.len()) {
            return Err(invalid(reason!(InvalidInterface)).field("attach", super::truncate(interface, 64)));
        }
        let (PolicyKind::Lan, Some(tenant), Ok(name)) = (key.kind, &key.tenant, key.name.parse::<Name>()) else {
            return Err(invalid(reason!(InvalidLanName)));
        };
        self.create_overlay_or_lan((tenant, &name), subnets, Some(mtu), &[], true).map(drop)
    }

    /// Makes `node` a VPN client's active (first) gateway, unless the record has changed since `revision`. The new
    /// revision serves as the client's placement epoch.
    pub(super) fn set_vpn_gateway(&mut self, node: NodeId, key: &PolicyKey, revision: u64) -> Result<(), Refusal> {
        let current = self.revision();
        let record = self.policies.get(key).ok_or_else(|| policy_not_found(key))?;
        let index = record.client().and_then(|client| client.gateways.iter().position(|gateway| *gateway == node));
        let index = index.ok_or_else(|| invalid(reason!(NotClientGateway)))?;
        if record.revision == revision
            && let Some(record) = self.policies.get_mut(key).map(Arc::make_mut)
            && let Policy::Client(client) = &mut record.policy
        {
            client.gateways[..=index].rotate_right(1);
            record.revision = current;
        }
        Ok(())
    }

    /// Checks that VPN client and floating addresses are unique (invariant I3), and that no network has routes to
    /// overlapping networks.
    pub(super) fn check_connectivity(&self) -> Result<(), Violation> {
        let mut reserved = 0;
        for network in self.networks.values() {
            let (members, mut seen) = (self.index.members.get(&network.vni), BTreeSet::new());
            for (address, key) in self.reserved_addresses(network) {
                let fits = network.subnets.iter().any(|subnet| subnet.is_assignable(address));
                if !fits || !seen.insert(address) || members.is_some_and(|members| !members.is_free(&address)) {
                    return Err(Invariant::Connectivity.violated(format!(
                        "I3: address {address} of {key:?} is already in use or outside its network"
                    )));
                }
                reserved += 1;
            }
            let reached: Vec<_> = self.peered_networks(network).chain([network]).collect();
            if reached.iter().any(|one| reached.iter().any(|other| one.vni != other.vni && subnets_overlap(one, other)))
            {
                return Err(Invariant::Connectivity
                    .violated(format!("network {} has routes to overlapping networks", network.name)));
            }
        }
        let all: usize = self.policies.values().filter_map(|record| Some(record.attachment()?.1.len())).sum();
        if all == reserved {
            Ok(())
        } else {
            Err(Invariant::Connectivity.violated("an address is reserved in a deleted network"))
        }
    }
}
