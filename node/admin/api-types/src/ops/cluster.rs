//! Operations on the whole cluster: status, health probes, backup and recovery.

use super::content::{Download, Empty, Json, OpenMetrics, Text};
use super::options::{HistoryOptions, LongPoll, ReadOptions, WriteOptions};
use super::permission::{OPERATOR_ONLY, PUBLIC, VIEW_CLUSTER, allow};
use crate::types;

operations! {
    tag: "cluster";

    /// Get this node's status and its view of the cluster.
    GetStatus() = GET "/v1/status" {
        id: "status", permission: allow("see", "cluster", VIEW_CLUSTER), options: [ReadOptions], query: GetStatusQuery,
        request: Empty, response: 200 Json<types::Status>,
        also: [504 Json<types::Problem> = "Timed out before the condition was met"],
    }

    /// Get metrics in the OpenMetrics text format.
    GetMetrics() = GET "/metrics" {
        id: "metrics_text", tag: "health", permission: allow("see", "cluster", VIEW_CLUSTER),
        request: Empty, response: 200 OpenMetrics = "OpenMetrics",
    }

    /// Get the cluster backup schedule and its latest result. Operators only.
    GetClusterSchedule() = GET "/v1/backup" {
        id: "scheduled", permission: allow("see", "cluster", VIEW_CLUSTER),
        request: Empty, response: 200 Json<types::VolumeBackups>,
        also: [403 Json<types::Problem>, 404 Json<types::Problem> = "No schedule is configured"],
    }

    /// Get the usage history of all machines.
    GetClusterHistory() = GET "/v1/history" {
        id: "of_cluster", permission: allow("see", "cluster", VIEW_CLUSTER), options: [ReadOptions, HistoryOptions],
        request: Empty, response: 200 Json<types::History>,
    }

    /// Download everything needed to restore the cluster, including the CA's private key. The body consists of framed
    /// records, described in `docs/operations/backups.md`. The last record marks the backup as complete.
    BackUpCluster() = POST "/v1/backup" {
        id: "backup", permission: allow("backup", "cluster", OPERATOR_ONLY),
        request: Json<types::CreateBackup>, response: 200 Download = "`application/octet-stream`",
        also: [403 Json<types::Problem>, 409 Json<types::Problem> = "This node has no complete copy of the ledger"],
    }

    /// Set or remove the cluster backup schedule. Operators only.
    SetClusterSchedule() = PUT "/v1/backup" {
        id: "schedule", permission: allow("backup", "cluster", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::BackUpCluster>, response: 200 Json<types::VolumeBackups>,
        also: [204 Empty = "Schedule removed", 403 Json<types::Problem>],
    }

    /// Change or resume the cluster backup schedule. Operators only.
    UpdateClusterSchedule() = PATCH "/v1/backup" {
        id: "update_schedule", permission: allow("backup", "cluster", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::UpdateBackupSchedule>, response: 200 Json<types::VolumeBackups>,
    }

    /// Get the lineage of this cluster's backups. Operators only.
    GetLineage() = GET "/v1/backup/lineage" {
        id: "lineage", permission: allow("backup", "cluster", OPERATOR_ONLY),
        request: Empty, response: 200 Json<types::BackupLineage>,
    }

    /// Recover from this node's copy of the ledger after a majority of voters is permanently lost. Machines keep running.
    RecoverLedger() = POST "/v1/self/recover" {
        id: "recover", permission: allow("recover", "cluster", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::RecoverLedger>, response: 200 Json<types::Recovery>,
        also: [
            403 Json<types::Problem>,
            404 Json<types::Problem>,
            409 Json<types::Problem> = "A quorum may still exist, or recovery must run on another node"
        ],
    }

    /// Hold the feature level, so that upgraded nodes can return to their previous version. Operators only.
    HoldFeatureLevel() = PUT "/v1/feature-level/hold" {
        id: "hold_feature_level", permission: allow("update", "node", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 204 Empty = "The level is held",
    }

    /// Release the hold. The feature level rises once all nodes support a higher one, and is never lowered. If they do
    /// already, this also confirms the `upgrade_impacts` of the status. Operators only.
    ReleaseFeatureLevel() = DELETE "/v1/feature-level/hold" {
        id: "release_feature_level", permission: allow("update", "node", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 204 Empty = "The level is not held",
    }

    /// Check that the daemon responds. Needs no token.
    CheckHealth() = GET "/healthz" {
        id: "healthz", tag: "health", permission: PUBLIC,
        request: Empty, response: 200 Text = "The daemon is responding",
    }

    /// Check that the node has joined and can serve requests. Needs no token.
    ///
    /// For a remote client, the node must also accept API tokens on this connection and be in contact with the leader.
    CheckReady() = GET "/readyz" {
        id: "readyz", tag: "health", permission: PUBLIC, query: CheckReadyQuery,
        request: Empty, response: 200 Text = "Ready",
        also: [503 Json<types::Problem> = "Not ready; the body gives the reason"],
    }
}

parameters! {
    /// Parameters of [`GetStatus`].
    pub struct GetStatusQuery {
        /// Wait until the cluster tolerates this many voter failures
        Optional WAIT_TOLERANCE: u32 = "wait_tolerance";
        /// Wait until no alert is active; same as `wait_well`
        Optional WAIT_HEALTHY: bool = "wait_healthy";
        /// Wait until no alerts are active
        Optional WAIT_WELL: bool = "wait_well";
        /// Maximum wait in milliseconds, up to 25000
        Optional TIMEOUT_MS: u64 = "timeout_ms";
    }
}

parameters! {
    /// Parameters of [`CheckReady`].
    pub struct CheckReadyQuery {
        /// Check only that the node has joined and is running, as for a local client
        Optional LOCAL: bool = "local";
    }
}

impl LongPoll for GetStatus {}
