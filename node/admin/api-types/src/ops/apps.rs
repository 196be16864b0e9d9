//! Operations on apps and their engines.

use serde::{Deserialize, Serialize};

use super::content::{Empty, Item, Json, Lines, Page};
use super::options::{DeployOptions, ListOptions, LogsQuery, ReadOptions, WriteOptions};
use super::permission::{DEPLOY, READ, USE, VIEW, allow, allow_scoped};
use crate::types;

/// The secrets that an app's first deployment will use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StagedAppSecrets {
    /// Secret names, sorted.
    pub names: Vec<String>,
}

/// A period whose writes to an app's volume a failover may have discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppWriteLoss {
    /// Time of the copy's last confirmed sync. No earlier write was lost.
    pub synced_ms: u64,
    /// Time of the last possible write on the failed node.
    pub until_ms: u64,
}

operations! {
    tag: "apps";

    /// List a tenant's apps, sorted by name.
    ListApps(tenant: &str) = GET "/v1/tenants/{tenant}/apps" {
        id: "list", permission: allow("see", "app", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::App>,
    }

    /// Get an app with its versions, previews and schedules.
    GetApp(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/apps/{name}" {
        id: "inspect", permission: allow_scoped("see", "app", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Item<types::App>,
    }

    /// List the secrets that wait for an app's first deployment.
    GetStagedAppSecrets(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/apps/{name}/staged-secrets" {
        id: "staged_secrets", permission: allow("see", "app", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Json<StagedAppSecrets>,
    }

    /// Stream the logs of an app's current machines as JSON lines.
    GetAppLogs(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/apps/{name}/logs" {
        id: "logs", permission: allow("logs", "app", READ), options: [ReadOptions], query: LogsQuery,
        request: Empty, response: 200 Lines<types::LogLine> = "One JSON object per line",
    }

    /// Deploy a new version of an app.
    ///
    /// If the new version does not start, the previous one keeps running. The operation then fails, and its error includes
    /// the new version's last output.
    PutApp(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/apps/{name}" {
        id: "put", permission: allow_scoped("deploy", "app", DEPLOY), options: [WriteOptions, DeployOptions],
        request: Json<types::PutApp>, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Roll an app back to an earlier version. Variables and secrets are unchanged.
    RollBackApp(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/apps/{name}/rollback" {
        id: "roll_back", permission: allow_scoped("rollback", "app", DEPLOY), options: [WriteOptions, DeployOptions],
        request: Json<types::RollBackApp>, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Split an app's traffic between its versions.
    SetAppTraffic(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/apps/{name}/traffic" {
        id: "traffic", permission: allow_scoped("traffic", "app", DEPLOY), options: [WriteOptions, DeployOptions],
        request: Json<types::AppTraffic>, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Replace the schedules of an app.
    SetAppSchedules(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/apps/{name}/schedules" {
        id: "schedules", permission: allow("schedule", "app", USE), options: [WriteOptions, DeployOptions],
        request: Json<types::AppSchedules>, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Set an app secret. The app's instances are replaced.
    SetAppSecret(tenant: &str, name: &str, key: &str) = PUT "/v1/tenants/{tenant}/apps/{name}/secrets/{key}" {
        id: "set_secret", permission: allow("secrets", "app", USE), options: [WriteOptions, DeployOptions],
        request: Json<types::SetSecret>, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Set and delete several app secrets. The app's instances are replaced once.
    UpdateAppSecrets(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/apps/{name}/secrets" {
        id: "update_secrets", permission: allow("secrets", "app", USE), options: [WriteOptions, DeployOptions],
        request: Json<types::UpdateAppSecrets>, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Set and delete secrets of an app that has not been deployed. Its first deployment uses them.
    StageAppSecrets(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/apps/{name}/staged-secrets" {
        id: "stage_secrets", permission: allow("secrets", "app", USE), options: [WriteOptions],
        request: Json<types::UpdateAppSecrets>, response: 200 Json<StagedAppSecrets>,
    }

    /// Delete an app secret. The app's instances are replaced.
    DeleteAppSecret(tenant: &str, name: &str, key: &str) = DELETE "/v1/tenants/{tenant}/apps/{name}/secrets/{key}" {
        id: "delete_secret", permission: allow("secrets", "app", USE), options: [WriteOptions, DeployOptions],
        request: Empty, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Delete an app with all its versions and secrets. Its key-value store and database are not deleted.
    DeleteApp(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/apps/{name}" {
        id: "delete", permission: allow("delete", "app", USE), options: [WriteOptions, DeployOptions],
        request: Empty, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// List the engines that a tenant's apps can use, besides the built-in one.
    ListAppEngines(tenant: &str) = GET "/v1/tenants/{tenant}/app-engines" {
        id: "list_engines", permission: allow_scoped("see", "app-engine", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Json<types::AppEngines>,
    }

    /// Install workerd from uploaded chunks. Apps get it with their next version.
    ///
    /// An engine of the top-level tenant `smartnode-engines` is available to all tenants.
    InstallAppEngine(tenant: &str) = PUT "/v1/tenants/{tenant}/app-engines/workerd" {
        id: "install_engine", permission: allow("install", "app-engine", DEPLOY), options: [WriteOptions],
        request: Json<types::InstallAppEngine>, response: 200 Json<types::InstalledAppEngine>,
    }
}
