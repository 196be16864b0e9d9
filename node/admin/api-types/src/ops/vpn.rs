//! Operations on VPN clients.

use super::content::{Empty, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{USE, VIEW, allow};
use crate::types;

operations! {
    tag: "networks";

    /// List a tenant's VPN clients, sorted by name.
    ListVpnClients(tenant: &str) = GET "/v1/tenants/{tenant}/vpn-clients" {
        id: "list_clients", permission: allow("see", "vpn", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::VpnClient>,
    }

    /// Give a laptop or phone access to a network through WireGuard.
    CreateVpnClient(tenant: &str) = POST "/v1/tenants/{tenant}/vpn-clients" {
        id: "create_client", permission: allow("create", "vpn", USE), options: [WriteOptions],
        request: Json<types::CreateVpnClient>, response: 200 Json<types::VpnClient>,
    }

    /// Revoke a VPN client. Callers with the `member` role can revoke only clients that they created.
    DeleteVpnClient(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/vpn-clients/{name}" {
        id: "delete_client", permission: allow("delete", "vpn", USE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }
}
