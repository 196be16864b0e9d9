//! The predicted cost of failures for projects, apps, and lone services and machines.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::NodeName;

/// The effect of a failure, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum FailureImpact {
    /// Every service keeps a ready replica.
    #[default]
    NoDowntime,
    /// Machines restart on other nodes automatically.
    Restart,
    /// The unit is down until someone acts, for example by restoring a backup or promoting a standby.
    Manual,
    /// Data is lost for good.
    Lost,
}

impl FailureImpact {
    /// Whether the unit recovers without anyone acting.
    pub fn is_automatic(self) -> bool {
        self <= Self::Restart
    }
}

impl fmt::Display for FailureImpact {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Self::NoDowntime => "no downtime",
            Self::Restart => "restart",
            Self::Manual => "manual",
            Self::Lost => "lost",
        })
    }
}

/// A kind of failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum FailureKind {
    /// Any one node is lost with its disks.
    Node,
    /// All nodes of any one zone are lost.
    Zone,
    /// All nodes of this cluster are lost.
    Site,
    /// The unit or its data is deleted by mistake.
    Deletion,
}

impl fmt::Display for FailureKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Self::Node => "node",
            Self::Zone => "zone",
            Self::Site => "site",
            Self::Deletion => "deletion",
        })
    }
}

/// The worst case of one kind of failure.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FailureCost {
    /// The effect on the unit.
    pub impact: FailureImpact,
    /// At most this many seconds of writes are lost. Absent if there is no bound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_writes_seconds: Option<u64>,
    /// Whether a machine restarts with an empty disk. The bound covers only its volumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resets_disk: bool,
    /// The cause, such as `service shop-db: volume shop-data has no copy on another node`.
    pub reason: String,
    /// The node or zone whose loss costs most.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub worst: Option<NodeName>,
}

/// A reason why a unit does not recover from a failure, and its remedy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProtectionGap {
    /// The smallest failure that exposes the gap.
    pub failure: FailureKind,
    /// The effect of that failure.
    pub impact: FailureImpact,
    /// A stable name, such as `no-copy`, `pinned`, `capacity` or `quorum`.
    pub code: String,
    /// The affected part of the unit, such as `service shop-db`, or the unit itself.
    pub subject: String,
    /// The cause.
    pub reason: String,
    /// The shell command that closes the gap, after any change that `reason` asks for. Words in capitals are
    /// placeholders.
    pub command: String,
}

/// The results of a unit's backups, or of its drills from one source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProtectionResult {
    /// The end of the last successful attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succeeded_ms: Option<u64>,
    /// The duration of that attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
    /// The end of the last attempt.
    pub attempted_ms: u64,
    /// Why the last attempt failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The predicted cost of each kind of failure for one unit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Survival {
    /// The unit's tenant.
    pub tenant: String,
    /// `project`, `app`, `service` or `machine`.
    pub kind: String,
    /// The unit's name.
    pub name: String,
    /// Whether the unit runs at another site. Failures at this site then cost it nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_standby: bool,
    /// The loss of the worst node.
    pub node: FailureCost,
    /// The loss of the worst zone. Absent if no node has a zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<FailureCost>,
    /// The loss of all nodes.
    pub site: FailureCost,
    /// A deletion by mistake.
    pub deletion: FailureCost,
    /// The unit's backups. Absent before the first attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<ProtectionResult>,
    /// Drills from a backup. Absent before the first attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_drill: Option<ProtectionResult>,
    /// Drills from the standby. Absent before the first attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_drill: Option<ProtectionResult>,
    /// The gaps, those of the smallest failure first.
    pub gaps: Vec<ProtectionGap>,
    /// The ways in which the declared protection does not hold.
    pub violations: Vec<String>,
    /// The key-value stores that hold values which the other site has replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retained_stores: Vec<String>,
}

/// The predictions for several units.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SurvivalReport {
    /// The units, sorted by tenant, kind and name.
    pub items: Vec<Survival>,
    /// The number of units before the limit and the filter were applied.
    pub total: u64,
    /// The number of those that need manual action or lose data if one node is lost.
    pub at_risk: u64,
}
