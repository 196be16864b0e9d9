//! Protection declarations, defaults and named backup targets.

use serde::{Deserialize, Serialize};

use super::{BackupTarget, VolumeReplication};

/// In place of a backup target or site, turns the rule off.
pub const RULE_OFF: &str = "none";

/// The rules that protect a unit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct ProtectionRules {
    /// Copies of each volume on other nodes, from 0 to 4.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    /// The replication mode of each copied volume. `sync` and `strict` need a copy. A default never weakens it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<VolumeReplication>,
    /// A named backup target, or `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// The site that keeps a standby, or `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby_site: Option<String>,
    /// Interval between syncs to the standby, from one second to one day. Default: 10 seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby_every_ms: Option<u64>,
    /// Whether the unit waits for the standby's site after a cold start of this site.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_for_peer: Option<bool>,
    /// Interval between drills of the standby, from one minute to 366 days; 0 for no drills.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill_every_ms: Option<u64>,
    /// A command that must succeed in a drill's clone; empty for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill_command: Option<Vec<String>>,
    /// The service or machine in which that command runs; empty for the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill_service: Option<String>,
}

/// A group of [`ProtectionRules`] that is inherited as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum ProtectionRuleKind {
    Copies,
    Replication,
    Backup,
    Standby,
    Drill,
}

/// A change of a declaration or default. The rules have the meaning that they have in `ProtectionRules`, and omitted
/// ones are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct UpdateProtection {
    /// Copies of each volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    /// The replication mode of each copied volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<VolumeReplication>,
    /// A named backup target, or `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// The standby's site, or `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby_site: Option<String>,
    /// Interval between syncs to the standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby_every_ms: Option<u64>,
    /// Whether to wait for the standby's site after a cold start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_for_peer: Option<bool>,
    /// Interval between drills; 0 for no drills.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill_every_ms: Option<u64>,
    /// The drill's command; empty for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill_command: Option<Vec<String>>,
    /// The service or machine in which that command runs; empty for the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill_service: Option<String>,
    /// Rules to remove first, so that they follow the defaults.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub inherit: Vec<ProtectionRuleKind>,
    /// Accept a unit, given as `KIND/NAME`, and a `drill_service` that do not exist yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_missing: bool,
}

/// The declaration of a unit, or the default of a tenant or the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeclaredProtection {
    /// Absent for the cluster's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// `KIND/NAME`; absent for a default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
    /// The rules that are set here.
    pub declared: ProtectionRules,
    /// Those rules, completed with the inherited ones.
    pub effective: ProtectionRules,
    /// Consequences of a change that are not obvious.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Ledger index of the last change; 0 if nothing is set here.
    pub revision: u64,
}

/// A backup target that declarations refer to by name. Tenants see only its name, schedule and retention.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamedBackupTarget {
    /// Unique in the cluster.
    pub name: String,
    /// A directory or `s3://BUCKET/PREFIX`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Time between two backups, milliseconds.
    pub every_ms: u64,
    /// How many of the newest backups are kept.
    pub keep: u32,
    /// How many hours also keep their newest backup.
    pub keep_hourly: u32,
    /// Likewise for days.
    pub keep_daily: u32,
    /// Likewise for weeks.
    pub keep_weekly: u32,
    /// The tenants that may use the target, with their descendants. Absent if all may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenants: Option<Vec<String>>,
    /// Whether a cluster restore has paused the scheduled backups.
    pub paused: bool,
    /// Up to 100 of the declarations and defaults that name the target.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub used_by: Vec<String>,
}

/// A request to create or change a named backup target. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SetBackupTarget {
    /// The location and its credentials. Required for a new target. Setting it also resumes a paused one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<BackupTarget>,
    /// Time between two backups, milliseconds. Default: one day.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
    /// How many of the newest backups to keep. Default: 7.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<u32>,
    /// Also keep the newest backup of this many hours.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_hourly: Option<u32>,
    /// Likewise for days.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_daily: Option<u32>,
    /// Likewise for weeks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_weekly: Option<u32>,
    /// At most 256 tenants that may use the target, with their descendants. An empty list allows all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenants: Option<Vec<String>>,
    /// Resume the backups that a cluster restore has paused.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub resume: bool,
}
