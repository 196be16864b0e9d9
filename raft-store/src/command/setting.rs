//! Commands that change tenant and cluster settings, and related node reports.

use fabric::human::count;
use fabric::model::{BackupPlan, ImageVariant, Limit, MissingVariant, Name, VariantPulls};
use fabric::{Digest, MachineId, NodeId};
use rkyv::{Archive, Deserialize, Serialize};

use super::ca::{CA_ROTATION_LEVEL, CaCommand};
use super::role::{ROLE_CHANGE_LEVEL, RoleCommand};

/// The feature level that introduced corrections of cluster time.
const TIME_LEVEL: u32 = 5;
/// The feature level that introduced node architectures, image variants and registry mirrors.
pub(crate) const IMAGE_VARIANTS_LEVEL: u32 = 6;
/// The feature level that introduced the cluster's own registry.
pub const REGISTRY_LEVEL: u32 = 6;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum VariantActionV1 {
    /// Records the architecture of the image itself. Without `pulls`, an existing record is unchanged.
    Describe {
        architecture: Option<String>,
        pulls: Option<VariantPulls>,
    },
    Add(ImageVariant),
    Fail(MissingVariant),
}
pub type VariantAction = VariantActionV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct VariantCommandV1 {
    pub tenant: Name,
    pub image: Digest,
    pub action: VariantAction,
}
pub type VariantCommand = VariantCommandV1;

/// A server that is tried before a registry.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RegistryMirrorV1 {
    /// `SCHEME://HOST[:PORT][/PREFIX]`.
    pub url: String,
    /// Whether the registry is contacted if the mirror fails.
    pub fallback: bool,
}
pub type RegistryMirror = RegistryMirrorV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum SettingCommandV1 {
    /// Changes a tenant's quota, even to below its current usage.
    Quota {
        tenant: Name,
        /// The limits that change.
        limits: Vec<Limit>,
        expected_revision: Option<u64>,
    },
    /// Switches automatic balancing of the nodes on or off.
    Balance {
        /// How long an imbalance must last before machines are rebalanced, in milliseconds. `None` disables balancing.
        after_ms: Option<u64>,
    },
    /// Authorizes moving these machines for rebalancing. The moves themselves use separate commands.
    Rebalance {
        machines: Vec<MachineId>,
        /// User-facing reason.
        reason: String,
    },
    /// Schedules cluster backups, which cover the ledger and the apps' key-value stores.
    BackUp {
        /// `None` disables scheduled backups.
        plan: Option<Box<BackupPlan>>,
    },
    /// Result of a scheduled backup.
    BackedUp {
        /// Time of the backup, Unix milliseconds; none if there is no new one.
        created_ms: Option<u64>,
        /// The reason why the backup failed or is incomplete.
        problem: Option<String>,
    },
    /// Sets cluster time to match the voters' clocks. The raw timestamps of log entries are not changed.
    CorrectTime {
        /// The time of this entry, Unix milliseconds.
        time_ms: u64,
    },
    /// A step of a CA rotation.
    Ca(Box<CaCommand>),
    /// A step of a promotion or demotion.
    Role(Box<RoleCommand>),
    /// A node's report of its CPU architecture.
    Architecture(Box<(NodeId, String)>),
    Variant(Box<VariantCommand>),
    /// Sets or deletes the mirror of a registry.
    Mirror {
        registry: String,
        mirror: Option<Box<RegistryMirror>>,
    },
    /// Enables the cluster's own registry at `HOST[:PORT]`, or disables it.
    Registry {
        address: Option<String>,
    },
    /// Sets or releases the hold on the feature level.
    HoldLevel {
        is_held: bool,
    },
}
pub type SettingCommand = SettingCommandV1;

impl SettingCommandV1 {
    /// The command's name in the audit log.
    pub fn verb(&self) -> &'static str {
        match self {
            SettingCommandV1::Quota { .. } => "set-quota",
            SettingCommandV1::Balance { after_ms: Some(_) } => "begin-balancing",
            SettingCommandV1::Balance { after_ms: None } => "end-balancing",
            SettingCommandV1::Rebalance { .. } => "balance",
            SettingCommandV1::BackUp { plan: Some(_) } => "schedule-backups",
            SettingCommandV1::BackUp { plan: None } => "end-backups",
            SettingCommandV1::BackedUp { created_ms: Some(_), .. } => "back-up",
            SettingCommandV1::BackedUp { created_ms: None, .. } => "miss-backup",
            SettingCommandV1::CorrectTime { .. } => "correct-time",
            SettingCommandV1::Ca(command) => command.verb(),
            SettingCommandV1::Role(command) => command.verb(),
            SettingCommandV1::Architecture(_) => "report-architecture",
            SettingCommandV1::Variant(_) if self.is_report() => "describe-image",
            SettingCommandV1::Variant(_) => "add-image-variant",
            SettingCommandV1::Mirror { mirror: Some(_), .. } => "set-registry-mirror",
            SettingCommandV1::Mirror { mirror: None, .. } => "delete-registry-mirror",
            SettingCommandV1::Registry { address: Some(_) } => "enable-registry",
            SettingCommandV1::Registry { address: None } => "disable-registry",
            SettingCommandV1::HoldLevel { is_held: true } => "hold-feature-level",
            SettingCommandV1::HoldLevel { is_held: false } => "release-feature-level",
        }
    }

    /// Whether the command only records an observation. It is audited only if it is rejected.
    pub fn is_report(&self) -> bool {
        match self {
            SettingCommandV1::Architecture(_) => true,
            SettingCommandV1::Variant(command) => !matches!(command.action, VariantAction::Add(_)),
            _ => false,
        }
    }

    pub fn audit_target(&self) -> String {
        match self {
            SettingCommandV1::Quota { tenant, .. } => tenant.to_string(),
            SettingCommandV1::Balance { .. } => "all nodes".to_owned(),
            SettingCommandV1::Rebalance { machines, .. } => count(machines.len(), "machine"),
            SettingCommandV1::BackUp { .. } | SettingCommandV1::BackedUp { .. } => "the cluster".to_owned(),
            SettingCommandV1::CorrectTime { .. } => "the cluster".to_owned(),
            SettingCommandV1::Ca(command) => command.audit_target(),
            SettingCommandV1::Role(command) => command.node.to_string(),
            SettingCommandV1::Architecture(report) => report.0.to_string(),
            SettingCommandV1::Variant(command) => command.image.short(),
            SettingCommandV1::Mirror { registry, .. } => registry.clone(),
            SettingCommandV1::Registry { .. } | SettingCommandV1::HoldLevel { .. } => "the cluster".to_owned(),
        }
    }

    /// See [`super::CommandV1::needs_level`].
    pub fn needs_level(&self) -> u32 {
        match self {
            SettingCommandV1::BackUp { .. } | SettingCommandV1::BackedUp { .. } => 4,
            SettingCommandV1::CorrectTime { .. } => TIME_LEVEL,
            SettingCommandV1::Ca(_) => CA_ROTATION_LEVEL,
            SettingCommandV1::Role(_) => ROLE_CHANGE_LEVEL,
            SettingCommandV1::Architecture(_) | SettingCommandV1::Variant(_) | SettingCommandV1::Mirror { .. } => {
                IMAGE_VARIANTS_LEVEL
            }
            SettingCommandV1::Registry { .. } => REGISTRY_LEVEL,
            SettingCommandV1::HoldLevel { .. } => crate::limits::SAFE_DEFAULTS_LEVEL,
            _ => 3,
        }
    }
}
