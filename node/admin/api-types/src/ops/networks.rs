//! Operations on networks and floating addresses.

use super::content::{Empty, Item, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{USE, VIEW, allow};
use crate::types;

operations! {
    tag: "networks";

    /// List a tenant's networks, sorted by name.
    ListNetworks(tenant: &str) = GET "/v1/tenants/{tenant}/networks" {
        id: "list", permission: allow("see", "network", VIEW), options: [ListOptions, ReadOptions],
        query: ListNetworksQuery,
        request: Empty, response: 200 Page<types::Network>,
    }

    /// Get a network and its machines.
    GetNetwork(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/networks/{name}" {
        id: "inspect", permission: allow("see", "network", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Item<types::Network>,
    }

    /// Create a network.
    CreateNetwork(tenant: &str) = POST "/v1/tenants/{tenant}/networks" {
        id: "create", permission: allow("create", "network", USE), options: [WriteOptions],
        request: Json<types::CreateNetwork>, response: 201 Json<types::Network>,
    }

    /// Replace a network's firewall rules.
    SetNetworkFirewall(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/networks/{name}/firewall" {
        id: "guard", permission: allow("firewall", "network", USE), options: [WriteOptions],
        request: Json<types::Firewall>, response: 200 Json<types::Network>,
    }

    /// Delete a network that has no machines.
    DeleteNetwork(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/networks/{name}" {
        id: "delete", permission: allow("delete", "network", USE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }

    /// Replace the routes of a network.
    SetRoutes(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/networks/{name}/routes" {
        id: "set_routes", permission: allow("route", "network", USE), options: [WriteOptions],
        request: Json<types::SetRoutes>, response: 200 Json<types::NetworkReach>,
    }

    /// Create a floating address or change its machines. To list floating addresses, get their network.
    PutFloating(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/floating/{name}" {
        id: "put_floating", permission: allow("float", "network", USE), options: [WriteOptions],
        request: Json<types::PutFloating>, response: 200 Json<types::FloatingAddress>,
    }

    /// Delete a floating address.
    DeleteFloating(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/floating/{name}" {
        id: "delete_floating", permission: allow("float", "network", USE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }
}

parameters! {
    /// Parameters of [`ListNetworks`].
    pub struct ListNetworksQuery {
        /// `false` leaves the member lists empty.
        Optional MEMBERS: bool = "members";
    }
}
