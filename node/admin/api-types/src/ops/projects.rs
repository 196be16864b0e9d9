//! Operations on Compose projects.

use super::content::{Empty, Item, Json, Lines, Page};
use super::options::{DeployOptions, ListOptions, LogsQuery, ReadOptions, WriteOptions};
use super::permission::{DEPLOY, READ, USE, VIEW, allow};
use crate::types;

operations! {
    tag: "projects";

    /// List a tenant's projects, sorted by name.
    ListProjects(tenant: &str) = GET "/v1/tenants/{tenant}/projects" {
        id: "list", permission: allow("see", "project", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::Project>,
    }

    /// Get a project with its resolved compose file.
    GetProject(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/projects/{name}" {
        id: "inspect", permission: allow("see", "project", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Item<types::Project>,
    }

    /// Get the compose file, images, diff and deployment log of a project version.
    GetProjectVersion(tenant: &str, name: &str, version: u64) =
        GET "/v1/tenants/{tenant}/projects/{name}/versions/{version}" {
        id: "version_file", permission: allow("read", "project", READ), options: [ReadOptions],
        request: Empty, response: 200 Json<types::ProjectVersionFile>,
    }

    /// Stream the logs of a project's current machines as JSON lines.
    GetProjectLogs(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/projects/{name}/logs" {
        id: "logs", permission: allow("logs", "project", READ), options: [ReadOptions], query: LogsQuery,
        request: Empty, response: 200 Lines<types::LogLine> = "One JSON object per line",
    }

    /// Create or update a project from a compose file.
    ///
    /// Once the request is validated, the operation continues even if the responding node fails. Any running operation of
    /// the project is cancelled.
    PutProject(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/projects/{name}" {
        id: "put", permission: allow("deploy", "project", DEPLOY), options: [WriteOptions, DeployOptions],
        request: Json<types::PutProject>, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Restart a project's running services, dependencies first.
    RestartProject(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/projects/{name}/restart" {
        id: "restart_project", permission: allow("restart", "project", DEPLOY), options: [WriteOptions, DeployOptions],
        request: Empty, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Start a project's services, dependencies first.
    StartProject(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/projects/{name}/start" {
        id: "start_project", permission: allow("start", "project", DEPLOY), options: [WriteOptions, DeployOptions],
        request: Empty, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Stop a project's services, dependents first. Machines, disks and volumes are kept.
    StopProject(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/projects/{name}/stop" {
        id: "stop_project", permission: allow("stop", "project", DEPLOY), options: [WriteOptions, DeployOptions],
        request: Empty, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Roll a project back to an earlier version. Volumes keep their content.
    RollBackProject(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/projects/{name}/rollback" {
        id: "roll_back", permission: allow("rollback", "project", DEPLOY), options: [WriteOptions, DeployOptions],
        request: Json<types::RollBackProject>, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Lock a project against being taken down, or unlock it.
    LockProject(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/projects/{name}/lock" {
        id: "lock", permission: allow("delete", "project", USE), options: [WriteOptions],
        request: Json<types::ProjectLock>, response: 204 Empty = "Done",
    }

    /// Delete a project with its versions and secrets, and keep its volumes.
    DeleteProject(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/projects/{name}" {
        id: "delete", permission: allow("delete", "project", USE), options: [WriteOptions, DeployOptions],
        request: Empty, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }

    /// Take a project down. Its volumes, secrets and versions are deleted only on request.
    DownProject(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/projects/{name}/down" {
        id: "down", permission: allow("delete", "project", USE), options: [WriteOptions, DeployOptions],
        request: Json<types::DownProject>, response: 202 Json<types::Operation>,
        also: [200 Json<types::DeploymentPlan> = "Dry run result"],
    }
}
