//! Settings of tenants and of the whole cluster, which operators change, and what nodes report about them.

use fabric::human::count;
use fabric::ids::MachineId;
use fabric::model::{BackupPlan, Limit, Name};
use rkyv::{Archive, Deserialize, Serialize};

use super::ca::{CA_ROTATION_LEVEL, CaCommand};

/// A request about settings.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum SettingCommandV1 {
    /// Changes limits of a tenant, even to less than it uses.
    Quota {
        /// The tenant.
        tenant: Name,
        /// The limits that change.
        limits: Vec<Limit>,
        /// See [`super::CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Switches automatic balancing of the nodes on or off.
    Balance {
        /// Balance the nodes when they have been uneven for this long, milliseconds; none switches it off.
        after_ms: Option<u64>,
    },
    /// Permits machines to move for balancing. Each move then has its own commands.
    Rebalance {
        /// The machines.
        machines: Vec<MachineId>,
        /// Why, in the user's words.
        reason: String,
    },
    /// Schedules backups of the cluster itself: of the ledger, and of apps' data in key-value stores.
    BackUp {
        /// The schedule; none ends the backups.
        plan: Option<Box<BackupPlan>>,
    },
    /// Result of a scheduled backup.
    BackedUp {
        /// Time of the backup, Unix milliseconds; none if there is no new one.
        created_ms: Option<u64>,
        /// The reason why the backup failed or is incomplete.
        problem: Option<String>,
    },
    /// Sets cluster time to that of the voters' clocks. Stamps are not affected.
    CorrectTime {
        /// The time of this entry, Unix milliseconds.
        time_ms: u64,
    },
    /// A step of a CA rotation.
    Ca(Box<CaCommand>),
}
/// Current version of what is asked.
pub type SettingCommand = SettingCommandV1;

impl SettingCommandV1 {
    /// Name of the request in the audit.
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
        }
    }

    /// The object of the request, for the audit.
    pub fn audit_target(&self) -> String {
        match self {
            SettingCommandV1::Quota { tenant, .. } => tenant.to_string(),
            SettingCommandV1::Balance { .. } => "all nodes".to_owned(),
            SettingCommandV1::Rebalance { machines, .. } => count(machines.len(), "machine"),
            SettingCommandV1::BackUp { .. } | SettingCommandV1::BackedUp { .. } => "the cluster".to_owned(),
            SettingCommandV1::CorrectTime { .. } => "the cluster".to_owned(),
            SettingCommandV1::Ca(command) => command.audit_target(),
        }
    }

    /// See [`super::CommandV1::needs_level`].
    pub fn needs_level(&self) -> u32 {
        match self {
            SettingCommandV1::BackUp { .. } | SettingCommandV1::BackedUp { .. } => 4,
            SettingCommandV1::CorrectTime { .. } => crate::time::TIME_LEVEL,
            SettingCommandV1::Ca(_) => CA_ROTATION_LEVEL,
            _ => 3,
        }
    }
}
