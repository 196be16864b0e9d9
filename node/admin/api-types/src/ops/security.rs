//! Operations on the cluster CA, ACME DNS, single sign-on and ingress logins.

use super::content::{Empty, Item, Json};
use super::options::{ReadOptions, WriteOptions};
use super::permission::{OPERATOR_ONLY, USE, VIEW_CLUSTER, allow};
use crate::types;

operations! {
    tag: "domains";

    /// Show the cluster CA and the progress of its rotation.
    GetCa() = GET "/v1/ca" {
        id: "ca_status", tag: "cluster", permission: allow("see", "ca", VIEW_CLUSTER), options: [ReadOptions],
        request: Empty, response: 200 Item<types::CaStatus>,
    }

    /// Start a CA rotation by adding a new CA, unless a rotation is already in progress. Nodes install the new CA in the
    /// background. Operators only.
    RotateCa() = POST "/v1/ca/rotate" {
        id: "rotate_ca", tag: "cluster", permission: allow("rotate", "ca", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 200 Json<types::CaStatus>,
    }

    /// Stop trusting the old CA. The response's `impact` lists what stops working; use a dry run to preview it. Operators
    /// only.
    RetireCa() = POST "/v1/ca/retire" {
        id: "retire_ca", tag: "cluster", permission: allow("rotate", "ca", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::RetireCa>, response: 200 Json<types::CaStatus>,
    }

    /// Get the zone for DNS validation of certificates, with the records that delegate it.
    GetAcmeDns() = GET "/v1/acme-dns" {
        id: "get_acme_dns", permission: allow("see", "acme-dns", VIEW_CLUSTER), options: [ReadOptions],
        request: Empty, response: 200 Json<types::AcmeDnsZone>,
    }

    /// Set the zone for DNS validation. All ingress nodes then answer DNS queries for it. Operators only.
    SetAcmeDns() = PUT "/v1/acme-dns" {
        id: "set_acme_dns", permission: allow("update", "acme-dns", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::AcmeDnsZone>, response: 200 Json<types::AcmeDnsZone>,
    }

    /// Disable DNS validation. Wildcard certificates are no longer renewed. Operators only.
    DeleteAcmeDns() = DELETE "/v1/acme-dns" {
        id: "delete_acme_dns", permission: allow("update", "acme-dns", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Disabled",
    }

    /// Get the identity provider.
    GetSso() = GET "/v1/sso" {
        id: "sso", tag: "logins", permission: allow("see", "sso", VIEW_CLUSTER), options: [ReadOptions],
        request: Empty, response: 200 Json<types::Sso>,
        also: [404 Json<types::Problem> = "No identity provider is configured"],
    }

    /// Set the identity provider. The node first fetches the provider's OpenID configuration. Operators only.
    SetSso() = PUT "/v1/sso" {
        id: "set_sso", tag: "logins", permission: allow("update", "sso", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::Sso>, response: 204 Empty = "Set",
    }

    /// Delete the identity provider. Tokens from past logins stay valid. Operators only.
    DeleteSso() = DELETE "/v1/sso" {
        id: "delete_sso", tag: "logins", permission: allow("update", "sso", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
        also: [404 Json<types::Problem> = "No identity provider is configured"],
    }

    /// Set who may access a domain through the ingress. The domain does not have to be in use yet.
    SetIngressLogin(tenant: &str, domain: &str) = PUT "/v1/tenants/{tenant}/domains/{domain}/login" {
        id: "set_door", permission: allow("update", "door", USE), options: [WriteOptions],
        request: Json<types::SetIngressLogin>, response: 200 Json<types::SetIngressLogin>,
    }
}
