//! Operations on secrets.

use super::content::{Empty, Item, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{OPERATOR_ONLY, USE, VIEW, allow};
use crate::types;

operations! {
    tag: "secrets";

    /// List a tenant's secrets, sorted by name. Values are not included.
    ListSecrets(tenant: &str) = GET "/v1/tenants/{tenant}/secrets" {
        id: "list", permission: allow("see", "secret", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::Secret>,
    }

    /// Get a secret without its value.
    GetSecret(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/secrets/{name}" {
        id: "inspect", permission: allow("see", "secret", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Item<types::Secret>,
    }

    /// Set a secret's value, creating the secret if needed.
    ///
    /// Machines keep the value that they were created with. To apply the new value, set the secret in their spec again.
    SetSecret(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/secrets/{name}" {
        id: "set", permission: allow("set", "secret", USE), options: [WriteOptions],
        request: Json<types::SetSecret>, response: 200 Json<types::Secret>,
    }

    /// Delete a secret that nothing uses.
    DeleteSecret(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/secrets/{name}" {
        id: "delete", permission: allow("delete", "secret", USE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }

    /// Encrypt all secrets of the cluster with a new key. Operators only.
    RotateSecrets() = POST "/v1/secrets/rotate" {
        id: "rotate", permission: allow("rotate", "secret", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 200 Json<types::RotatedSecrets>,
    }
}
