//! Operations on git sources, which make a project or an app follow a branch.

use super::content::{Empty, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{DEPLOY, USE, VIEW, allow};
use crate::types;

operations! {
    tag: "git-sources";

    /// List a tenant's git sources, sorted by name.
    ListGitSources(tenant: &str) = GET "/v1/tenants/{tenant}/git-sources" {
        id: "list", permission: allow("see", "git-source", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::GitSource>,
    }

    /// Get a git source with the state of its branches.
    GetGitSource(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/git-sources/{name}" {
        id: "inspect", permission: allow("see", "git-source", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Json<types::GitSource>,
    }

    /// Make the project or app of this name follow a branch.
    ///
    /// Replaces all settings, creates or updates the follower service, and raises `generation`, so the branch's newest
    /// commit is deployed. Taking the project down or deleting the app also deletes the source.
    PutGitSource(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/git-sources/{name}" {
        id: "put", permission: allow("set", "git-source", USE), options: [WriteOptions],
        request: Json<types::GitSettings>, response: 200 Json<types::GitSource>,
    }

    /// Stop following the branch, and delete its previews with their volumes. The project or app keeps running.
    ///
    /// Waits up to 20 s for the previews, whose deletion then continues in the background.
    DeleteGitSource(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/git-sources/{name}" {
        id: "delete", permission: allow("delete", "git-source", USE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }

    /// Make the follower poll the repository now. The poll has ended when `status.polls` reaches the returned `polls`.
    PollGitSource(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/git-sources/{name}/poll" {
        id: "poll", permission: allow("poll", "git-source", DEPLOY), options: [WriteOptions],
        request: Json<types::PollGitSource>, response: 200 Json<types::GitSource>,
    }

    /// Replace the status of a git source. Only its follower may send this.
    ReportGitStatus(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/git-sources/{name}/status" {
        id: "report", permission: allow("report", "git-source", USE), options: [WriteOptions],
        request: Json<types::GitStatus>, response: 204 Empty = "Recorded",
    }
}
