//! Operations on tenants, members and API tokens.

use super::content::{Empty, Item, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{MANAGE, VIEW, VIEW_ACCESS, allow};
use crate::types;

operations! {
    tag: "tenants";

    /// List the tenants that the caller may access, sorted by name.
    ListTenants() = GET "/v1/tenants" {
        id: "list", permission: allow("see", "tenant", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::Tenant>,
    }

    /// Get a tenant.
    GetTenant(tenant: &str) = GET "/v1/tenants/{tenant}" {
        id: "inspect", permission: allow("see", "tenant", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Item<types::Tenant>,
    }

    /// Create a tenant.
    CreateTenant() = POST "/v1/tenants" {
        id: "create", permission: allow("create", "tenant", MANAGE), options: [WriteOptions],
        request: Json<types::CreateTenant>, response: 201 Json<types::Tenant>,
    }

    /// Change a tenant's limits, granted ports or reachable subnets. Existing resources that exceed them keep running.
    UpdateTenant(tenant: &str) = PATCH "/v1/tenants/{tenant}" {
        id: "update", permission: allow("update", "tenant", MANAGE), options: [WriteOptions],
        request: Json<types::UpdateTenant>, response: 200 Json<types::Tenant>,
    }

    /// Delete an empty tenant.
    DeleteTenant(tenant: &str) = DELETE "/v1/tenants/{tenant}" {
        id: "delete", permission: allow("delete", "tenant", MANAGE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }

    /// Delete a tenant with its subtenants and all their resources. The response's `notes` list them, also in a dry run.
    /// Repeat the request to resume an interrupted deletion.
    PurgeTenant(tenant: &str) = POST "/v1/tenants/{tenant}/purge" {
        id: "purge", permission: allow("delete", "tenant", MANAGE), options: [WriteOptions],
        request: Empty, response: 202 Json<types::Operation>,
    }

    /// List a tenant's members, sorted by name.
    ListMembers(tenant: &str) = GET "/v1/tenants/{tenant}/members" {
        id: "list_members", tag: "access", permission: allow("see", "member", VIEW),
        options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::TenantMember>,
    }

    /// Add a member to a tenant or change a member's role. The new role applies to the member's tokens immediately.
    PutMember(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/members/{name}" {
        id: "put_member", tag: "access", permission: allow("add", "member", MANAGE), options: [WriteOptions],
        request: Json<types::PutMember>, response: 200 Json<types::TenantMember>,
    }

    /// Remove a member and revoke all of the member's tokens.
    RemoveMember(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/members/{name}" {
        id: "remove_member", tag: "access", permission: allow("remove", "member", MANAGE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Removed",
    }

    /// List API tokens: those of one tenant, or all that the caller may see.
    ListApiTokens() = GET "/v1/api-tokens" {
        id: "list_tokens", tag: "access", permission: allow("see", "token", VIEW_ACCESS),
        options: [ListOptions, ReadOptions], query: ListApiTokensQuery,
        request: Empty, response: 200 Page<types::ApiToken>,
    }

    /// Create an API token. Its secret appears only in this response. A repeated `Idempotency-Key` is rejected and creates
    /// no second token.
    CreateApiToken() = POST "/v1/api-tokens" {
        id: "create_token", tag: "access", permission: allow("create", "token", MANAGE), options: [WriteOptions],
        request: Json<types::CreateApiToken>, response: 201 Json<types::NewApiTokenResponse>,
    }

    /// Revoke an API token and close the streams opened with it.
    RevokeApiToken(id: &str) = DELETE "/v1/api-tokens/{id}" {
        id: "revoke_token", tag: "access", permission: allow("revoke", "token", MANAGE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Revoked",
    }
}

parameters! {
    /// Parameters of [`ListApiTokens`].
    pub struct ListApiTokensQuery {
        /// Filter by tenant
        Optional TENANT: &str = "tenant";
    }
}
