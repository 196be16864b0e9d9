//! Operations on the disks that machines left behind.

use super::content::{Empty, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{USE, VIEW, allow};
use crate::types;

operations! {
    tag: "disks";

    /// List quarantined disks, sorted by tenant and machine.
    ListDisks() = GET "/v1/disks" {
        id: "list", permission: allow("see", "disk", VIEW), options: [ListOptions, ReadOptions], query: ListDisksQuery,
        request: Empty, response: 200 Page<types::Disk>,
    }

    /// Restore a quarantined disk to a machine. The machine's current disk is quarantined in its place.
    RestoreDisk(id: &str) = POST "/v1/disks/{id}/restore" {
        id: "restore", permission: allow("restore", "disk", USE), options: [WriteOptions],
        request: Json<types::RestoreDisk>, response: 202 Json<types::Operation>,
    }

    /// Delete a quarantined disk.
    DeleteDisk(id: &str) = DELETE "/v1/disks/{id}" {
        id: "delete", permission: allow("delete", "disk", USE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }

    /// Abandon the disk that a machine is waiting for, and start the machine on another node.
    AbandonDisk(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/machines/{name}/abandon-disk" {
        id: "abandon", permission: allow("abandon", "disk", USE), options: [WriteOptions],
        request: Empty, response: 200 Json<types::Machine>,
    }
}

parameters! {
    /// Parameters of [`ListDisks`].
    pub struct ListDisksQuery {
        /// Filter by tenant
        Optional TENANT: &str = "tenant";
    }
}
