//! Operations on volumes, their backups and retained volumes.

use super::content::{Binary, Empty, Item, Json, Page, Upgrade};
use super::options::{ListOptions, ReadOptions, UpgradeOptions, WriteOptions};
use super::permission::{MANAGE, OPERATOR_ONLY, USE, VIEW, allow};
use crate::types;

operations! {
    tag: "volumes";

    /// List a tenant's volumes and snapshots, sorted by name. Includes the time of each copy's last sync.
    ListVolumes(tenant: &str) = GET "/v1/tenants/{tenant}/volumes" {
        id: "list", permission: allow("see", "volume", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::Volume>,
    }

    /// Get a volume and its copies.
    GetVolume(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/volumes/{name}" {
        id: "inspect", permission: allow("see", "volume", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Item<types::Volume>,
    }

    /// Create a volume, snapshot or clone. Only operators may create host directory and NFS volumes.
    CreateVolume(tenant: &str) = POST "/v1/tenants/{tenant}/volumes" {
        id: "create", permission: allow("create", "volume", USE), options: [WriteOptions],
        request: Json<types::CreateVolume>, response: 201 Json<types::Volume>,
    }

    /// Grow a volume, or change its copies, automatic growth or snapshot schedule.
    UpdateVolume(tenant: &str, name: &str) = PATCH "/v1/tenants/{tenant}/volumes/{name}" {
        id: "update", permission: allow("update", "volume", USE), options: [WriteOptions],
        request: Json<types::UpdateVolume>, response: 200 Json<types::Volume>,
    }

    /// Replace a volume's content with one of its snapshots.
    RestoreVolume(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/volumes/{name}/restore" {
        id: "restore", permission: allow("restore", "volume", USE), options: [WriteOptions],
        request: Json<types::RestoreVolume>, response: 200 Json<types::Volume>,
    }

    /// Repair a damaged volume by resuming from a copy. The other volumes of its placement group resume from their copies
    /// too. The repair is complete when `damage` is absent and `ready` is true.
    RepairVolume(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/volumes/{name}/repair" {
        id: "repair", permission: allow("repair", "volume", USE), options: [WriteOptions],
        request: Json<types::RepairVolume>, response: 200 Json<types::Volume>,
    }

    /// Accept the loss of a blocked failover, which the volume's `failover` field describes. This covers the other volumes of
    /// its placement group, and does not change the maximum loss.
    AcceptVolumeLoss(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/volumes/{name}/accept-loss" {
        id: "accept_loss", permission: allow("repair", "volume", USE), options: [WriteOptions],
        request: Empty, response: 200 Json<types::Volume>,
    }

    /// Move an unused volume to another node. A volume in use moves with its machine.
    MoveVolume(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/volumes/{name}/move" {
        id: "move_volume", permission: allow("move", "volume", USE), options: [WriteOptions],
        request: Json<types::MoveVolume>, response: 202 Json<types::Operation>,
    }

    /// Free the disk space of a volume's deleted files. The finished operation's first note has the freed size.
    TrimVolume(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/volumes/{name}/trim" {
        id: "trim", permission: allow("update", "volume", USE), options: [WriteOptions],
        request: Empty, response: 202 Json<types::Operation>,
    }

    /// Delete a volume or snapshot that no machine uses, with all copies.
    DeleteVolume(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/volumes/{name}" {
        id: "delete", permission: allow("delete", "volume", USE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }

    /// Back up a volume now. The volume's node runs the backup and does not store the target or its credentials. Operators
    /// only.
    BackUpVolume(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/volumes/{name}/backup" {
        id: "back_up", permission: allow("backup", "volume", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::BackUpVolume>, response: 202 Json<types::Operation>,
    }

    /// Set or remove a volume's backup schedule. Operators only.
    SetVolumeSchedule(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/volumes/{name}/schedule" {
        id: "schedule", permission: allow("backup", "volume", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::ScheduleBackups>, response: 200 Json<types::Volume>,
    }

    /// Change or resume a volume's backup schedule. Operators only.
    UpdateVolumeSchedule(tenant: &str, name: &str) = PATCH "/v1/tenants/{tenant}/volumes/{name}/schedule" {
        id: "update_schedule", permission: allow("backup", "volume", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::UpdateBackupSchedule>, response: 200 Json<types::Volume>,
    }

    /// List the backups in the target of a volume's schedule, oldest first.
    ListVolumeBackups(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/volumes/{name}/backups" {
        id: "list_backups", permission: allow("see", "backup", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::VolumeBackup>,
    }

    /// Back up a volume now, with the target, commands and retention of its schedule.
    CreateVolumeBackup(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/volumes/{name}/backups" {
        id: "create_backup", permission: allow("create", "backup", MANAGE), options: [WriteOptions],
        request: Empty, response: 202 Json<types::Operation>,
    }

    /// Restore a backup from the target of a volume's schedule.
    RestoreVolumeBackup(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/volumes/{name}/backups/restore" {
        id: "restore_backup", permission: allow("restore", "backup", USE), options: [WriteOptions],
        request: Json<types::RestoreBackup>, response: 202 Json<types::Operation>,
    }

    /// Copy files out of a snapshot, or out of a backup in the target of a volume's schedule. Upgrades to
    /// `smartnode-stream` with the frames of `exec`: a tar archive is sent as stdout, then exit code 0 or a failure.
    CopyVolumeFiles(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/volumes/{name}/copy" {
        id: "copy", permission: allow("cp", "volume", USE), options: [ReadOptions, UpgradeOptions],
        request: Json<types::CopyVolumeFiles>, response: 101 Upgrade = "Upgraded to a frame stream",
    }

    /// Create a volume on this node from backup content. Operators only.
    ImportVolume(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/volumes/{name}/content" {
        id: "import", permission: allow("import", "volume", OPERATOR_ONLY), options: [WriteOptions],
        query: ImportVolumeQuery,
        request: Binary = "Volume replication stream, as sent by `smartnode volume restore`",
        response: 201 Json<types::Volume>,
    }

    /// List retained volumes, such as deleted ones, sorted by tenant and volume.
    ///
    /// All operations under this path are also served under `/v1/retained-volumes`.
    ListRetainedVolumes() = GET "/v1/kept-volumes" {
        id: "list", alias: "/v1/retained-volumes", permission: allow("see", "kept-volume", VIEW),
        options: [ListOptions, ReadOptions], query: ListRetainedVolumesQuery,
        request: Empty, response: 200 Page<types::RetainedVolume>,
    }

    /// Restore retained data to an existing or new volume. The volume's current data is retained in its place.
    RestoreRetainedVolume(id: &str) = POST "/v1/kept-volumes/{id}/restore" {
        id: "restore", alias: "/v1/retained-volumes/{id}/restore", permission: allow("restore", "kept-volume", USE),
        options: [WriteOptions],
        request: Json<types::RestoreRetainedVolume>, response: 202 Json<types::Operation>,
    }

    /// Delete a retained volume.
    DeleteRetainedVolume(id: &str) = DELETE "/v1/kept-volumes/{id}" {
        id: "delete", alias: "/v1/retained-volumes/{id}", permission: allow("delete", "kept-volume", USE),
        options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }

    /// Import volumes from a former node's data directory on this host. They become retained volumes. Operators only.
    AdoptVolumes() = POST "/v1/kept-volumes" {
        id: "adopt", alias: "/v1/retained-volumes", permission: allow("adopt", "kept-volume", OPERATOR_ONLY),
        options: [WriteOptions],
        request: Json<types::AdoptVolumes>, response: 200 Json<types::AdoptedVolumes>,
    }
}

parameters! {
    /// Parameters of [`ImportVolume`].
    pub struct ImportVolumeQuery {
        /// File system size in bytes
        Required SIZE_BYTES: u64 = "size_bytes";
        /// Number of copies on other nodes
        Optional COPIES: u32 = "copies";
    }

    /// Parameters of [`ListRetainedVolumes`].
    pub struct ListRetainedVolumesQuery {
        /// Filter by tenant
        Optional TENANT: &str = "tenant";
    }
}
