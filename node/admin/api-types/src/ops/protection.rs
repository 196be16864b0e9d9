//! Operations on protection declarations, defaults and named backup targets.

use super::content::{Empty, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{MANAGE, OPERATOR_ONLY, USE, VIEW, VIEW_CLUSTER, allow};
use crate::types;

operations! {
    tag: "protection";

    /// Show the protection of a project, app, service or machine. The unit is `NAME` or `KIND/NAME`.
    GetProtection(tenant: &str, unit: &str) = GET "/v1/tenants/{tenant}/units/{unit}/protection" {
        id: "inspect", permission: allow("see", "protection", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Json<types::DeclaredProtection>,
    }

    /// Declare or change a unit's protection. Omitted rules are unchanged.
    SetProtection(tenant: &str, unit: &str) = PATCH "/v1/tenants/{tenant}/units/{unit}/protection" {
        id: "set", permission: allow("set", "protection", USE), options: [WriteOptions],
        request: Json<types::UpdateProtection>, response: 200 Json<types::DeclaredProtection>,
    }

    /// Delete a unit's declaration, so that the defaults apply. Its backups and its standby's data stay.
    UnsetProtection(tenant: &str, unit: &str) = DELETE "/v1/tenants/{tenant}/units/{unit}/protection" {
        id: "unset", permission: allow("set", "protection", USE), options: [WriteOptions],
        request: Empty, response: 200 Json<types::DeclaredProtection>,
    }

    /// Show the default protection of a tenant and its descendants.
    GetTenantProtection(tenant: &str) = GET "/v1/tenants/{tenant}/protection" {
        id: "inspect_tenant_default", permission: allow("see", "protection", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Json<types::DeclaredProtection>,
    }

    /// Change the default protection of a tenant and its descendants. Omitted rules are unchanged.
    SetTenantProtection(tenant: &str) = PATCH "/v1/tenants/{tenant}/protection" {
        id: "set_tenant_default", permission: allow("set", "default-protection", MANAGE), options: [WriteOptions],
        request: Json<types::UpdateProtection>, response: 200 Json<types::DeclaredProtection>,
    }

    /// Show the cluster's default protection.
    GetClusterProtection() = GET "/v1/protection" {
        id: "inspect_cluster_default", permission: allow("see", "cluster-protection", VIEW_CLUSTER),
        options: [ReadOptions],
        request: Empty, response: 200 Json<types::DeclaredProtection>,
    }

    /// Change the cluster's default copies and backup target. Omitted rules are unchanged.
    SetClusterProtection() = PATCH "/v1/protection" {
        id: "set_cluster_default", permission: allow("set", "cluster-protection", OPERATOR_ONLY),
        options: [WriteOptions],
        request: Json<types::UpdateProtection>, response: 200 Json<types::DeclaredProtection>,
    }

    /// List named backup targets, sorted by name. A tenant sees those that it may use, without their locations.
    ListBackupTargets() = GET "/v1/backup-targets" {
        id: "list_targets", permission: allow("see", "backup-target", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::NamedBackupTarget>,
    }

    /// Create or change a named backup target. Omitted settings are unchanged.
    SetBackupTarget(name: &str) = PATCH "/v1/backup-targets/{name}" {
        id: "set_target", permission: allow("set", "backup-target", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::SetBackupTarget>, response: 200 Json<types::NamedBackupTarget>,
    }

    /// Delete a named backup target that no declaration or default uses. Its backups stay.
    DeleteBackupTarget(name: &str) = DELETE "/v1/backup-targets/{name}" {
        id: "delete_target", permission: allow("delete", "backup-target", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }
}
