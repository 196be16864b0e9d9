//! Drills: trial starts of a unit from its backup or standby.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The data from which a drill starts its clone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum DrillSource {
    /// The newest backup in the unit's backup target.
    Backup,
    /// The last checkpoint of the unit's standby.
    Standby,
}

/// A request to start a drill.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct StartDrill {
    /// The data to start from.
    pub source: DrillSource,
    /// Content of the backup key file; required for a backup. The responding node keeps it in memory until the drill
    /// ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// A command to run in the healthy clone. The drill fails unless it exits with code 0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// The service in which the command runs. Required if the unit has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Limit for the whole drill, from one second to one day. Default: 15 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

impl fmt::Debug for StartDrill {
    /// Omits the key, so that it cannot appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StartDrill").field("source", &self.source).finish_non_exhaustive()
    }
}

/// The result of a drill that has just ended. It has no timestamps, since sites share no clock.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct DrillResult {
    /// Why the drill failed. Absent after a success.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The time until the clone was healthy and the command had finished.
    pub duration_ms: u64,
    /// The age of the oldest data at the end of the drill.
    pub age_ms: u64,
    /// The volumes that were tried.
    pub volumes: Vec<String>,
}
