//! Operations on services and jobs.

use super::content::{Empty, Item, Json, Lines, Page};
use super::options::{ListOptions, LogsQuery, ReadOptions, WaitOptions, WriteOptions};
use super::permission::{DEPLOY, READ, USE, VIEW, allow, allow_scoped};
use crate::types;

operations! {
    tag: "services";

    /// List a tenant's services, sorted by name.
    ListServices(tenant: &str) = GET "/v1/tenants/{tenant}/services" {
        id: "list", permission: allow("see", "service", VIEW), options: [ListOptions, ReadOptions],
        query: ListServicesQuery,
        request: Empty, response: 200 Page<types::Service>,
    }

    /// Get a service. With `wait=ready`, wait until all its machines match the spec or its job has run.
    ///
    /// With `wait=stopped`, wait until all its machines have stopped.
    GetService(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/services/{name}" {
        id: "inspect", permission: allow_scoped("see", "service", VIEW), options: [ReadOptions, WaitOptions],
        request: Empty, response: 200 Item<types::Service>,
        also: [
            409 Json<types::Problem> = "The requested state cannot be reached without intervention",
            504 Json<types::Problem> = "Timed out before the condition was met"
        ],
    }

    /// Stream the logs of a service's current machines, interleaved in arrival order.
    GetServiceLogs(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/services/{name}/logs" {
        id: "service_logs", permission: allow_scoped("logs", "service", READ), options: [ReadOptions], query: LogsQuery,
        request: Empty, response: 200 Lines<types::LogLine> = "One JSON object per line",
    }

    /// Create a service or a job.
    ///
    /// Its machines are created in the background and kept at the requested count.
    CreateService(tenant: &str) = POST "/v1/tenants/{tenant}/services" {
        id: "create", permission: allow("create", "service", USE), options: [WriteOptions],
        request: Json<types::CreateService>, response: 201 Json<types::Service>,
    }

    /// Update a service.
    ///
    /// The response lists the changes that apply immediately and those that replace its machines. With `dry_run`, nothing
    /// is changed.
    UpdateService(tenant: &str, name: &str) = PATCH "/v1/tenants/{tenant}/services/{name}" {
        id: "update", permission: allow_scoped("update", "service", DEPLOY), options: [WriteOptions],
        request: Json<types::UpdateService>, response: 200 Json<types::UpdatedService>,
    }

    /// Restart a service's machines in turn, with their disks and the current values of its secrets.
    RestartService(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/services/{name}/restart" {
        id: "restart_service", permission: allow_scoped("restart", "service", DEPLOY), options: [WriteOptions],
        query: RestartServiceQuery,
        request: Empty, response: 200 Json<types::Service>,
    }

    /// Start a stopped service.
    StartService(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/services/{name}/start" {
        id: "start_service", permission: allow_scoped("start", "service", DEPLOY), options: [WriteOptions],
        request: Empty, response: 200 Json<types::Service>,
    }

    /// Stop a service's machines, and keep their disks.
    StopService(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/services/{name}/stop" {
        id: "stop_service", permission: allow_scoped("stop", "service", DEPLOY), options: [WriteOptions],
        query: StopServiceQuery,
        request: Empty, response: 200 Json<types::Service>,
    }

    /// Roll a service back to an earlier machine template.
    RollBackService(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/services/{name}/rollback" {
        id: "roll_back", permission: allow_scoped("rollback", "service", DEPLOY), options: [WriteOptions],
        request: Json<types::RollBackService>, response: 200 Json<types::Service>,
    }

    /// Resume a paused update.
    ResumeService(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/services/{name}/resume" {
        id: "resume", permission: allow_scoped("resume", "service", DEPLOY), options: [WriteOptions],
        request: Empty, response: 200 Json<types::Service>,
    }

    /// Revoke the token of a service and issue a new one.
    ///
    /// A rolling update replaces the machines, which read the token when they start.
    RotateServiceToken(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/services/{name}/rotate-token" {
        id: "rotate_token", permission: allow_scoped("rotate-token", "service", DEPLOY), options: [WriteOptions],
        request: Empty, response: 200 Json<types::Service>,
    }

    /// Run a job once, now.
    RunService(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/services/{name}/run" {
        id: "run", permission: allow_scoped("run", "service", DEPLOY), options: [WriteOptions],
        request: Empty, response: 200 Json<types::Service>,
    }

    /// Delete a service and its machines.
    DeleteService(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/services/{name}" {
        id: "delete", permission: allow("delete", "service", USE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted; its machines are deleted in the background",
    }
}

parameters! {
    /// Parameters of [`ListServices`].
    pub struct ListServicesQuery {
        /// `false` skips idle jobs, and started services without a rollout.
        Optional STEADY: bool = "steady";
    }

    /// Parameters of [`RestartService`].
    pub struct RestartServiceQuery {
        /// Keep the secret versions that the service uses now
        Optional KEEP_SECRETS: bool = "keep_secrets";
        /// Replace the machines with new ones, and quarantine their disks
        Optional RECREATE: bool = "recreate";
    }

    /// Parameters of [`StopService`].
    pub struct StopServiceQuery {
        /// Kill the machines without waiting for a shutdown
        Optional FORCE: bool = "force";
    }
}
