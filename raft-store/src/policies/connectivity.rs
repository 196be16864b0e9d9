//! VPN clients, floating addresses, routes between networks, and LAN attachments.

use fabric::model::{Name, NetworkRecord, Subnet};

use super::{Stored, put_or_delete, stored, wrap};
use crate::command::{Command, FloatingAddress, Policy, PolicyCommand, PolicyKey, PolicyKind, VpnClient};
use crate::state::{PolicyRecord, State};

fn read_client(record: &PolicyRecord) -> Option<Stored<'_, &VpnClient>> {
    Some(stored(record, record.client()?))
}

fn read_floating(record: &PolicyRecord) -> Option<Stored<'_, &FloatingAddress>> {
    if let Policy::Floating(floating) = &record.policy { Some(stored(record, floating)) } else { None }
}

impl State {
    pub fn vpn_client(&self, tenant: &Name, name: &str) -> Option<Stored<'_, &VpnClient>> {
        read_client(self.policies.get(&PolicyKey::new(PolicyKind::Client, Some(tenant), name))?)
    }

    pub fn vpn_clients(&self) -> impl Iterator<Item = Stored<'_, &VpnClient>> {
        self.policies_of(PolicyKind::Client).filter_map(|record| read_client(record))
    }

    pub fn vpn_clients_of(&self, tenant: &Name) -> Vec<Stored<'_, &VpnClient>> {
        self.policies_in(PolicyKind::Client, Some(tenant)).into_iter().filter_map(|it| read_client(it)).collect()
    }

    pub fn vpn_clients_on(&self, network: &NetworkRecord) -> Vec<Stored<'_, &VpnClient>> {
        self.policies_on_network(PolicyKind::Client, network).into_iter().filter_map(|it| read_client(it)).collect()
    }

    pub fn floating_address(&self, tenant: &Name, name: &str) -> Option<Stored<'_, &FloatingAddress>> {
        read_floating(self.policies.get(&PolicyKey::new(PolicyKind::Floating, Some(tenant), name))?)
    }

    pub fn floating_addresses_on(&self, network: &NetworkRecord) -> Vec<Stored<'_, &FloatingAddress>> {
        self.policies_on_network(PolicyKind::Floating, network).into_iter().filter_map(|it| read_floating(it)).collect()
    }
}

/// Creates or deletes a VPN client.
pub fn set_vpn_client(tenant: &Name, name: &str, client: Option<VpnClient>) -> Command {
    put_or_delete(PolicyKey::new(PolicyKind::Client, Some(tenant), name), client.map(Policy::Client))
}

/// See [`PolicyCommand::SetGateway`].
pub fn set_gateway(client: PolicyKey, revision: u64) -> Command {
    wrap(PolicyCommand::SetGateway { client, revision })
}

/// Sets or deletes a floating address.
pub fn set_floating_address(tenant: &Name, name: &str, address: Option<FloatingAddress>) -> Command {
    put_or_delete(PolicyKey::new(PolicyKind::Floating, Some(tenant), name), address.map(Policy::Floating))
}

/// Sets the networks, as (tenant, name), that a network agrees to peer with.
pub fn set_routes(tenant: &Name, network: &Name, routes: Vec<(Name, Name)>) -> Command {
    put_or_delete(PolicyKey::new(PolicyKind::Routes, Some(tenant), network.as_str()), Some(Policy::Routes(routes)))
}

/// Creates a network that is attached to the LAN on a host interface.
pub fn create_lan(tenant: &Name, network: &Name, interface: String, subnets: Vec<Subnet>, mtu: u16) -> Command {
    let key = PolicyKey::new(PolicyKind::Lan, Some(tenant), network.as_str());
    wrap(PolicyCommand::Attach { key, interface, subnets, mtu })
}
