//! Moves of machines and volumes: requests, plans and results.

use std::time::Duration;

use fabric::model;
use serde::{Deserialize, Serialize};

use super::NodeName;
use crate::failure::Failure;

/// Upper bound for `max_outage_ms`.
pub const MAX_OUTAGE_MS: u64 = 3_600_000;

/// Upper bound for `job_timeout_ms`: one week.
pub const JOB_TIMEOUT_MS_MAX: u64 = 7 * 24 * 3_600_000;

/// Options of a drain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
pub struct DrainNode {
    /// Also move replicas whose disruption budget cannot be met, including a service's last ready replica.
    pub force: bool,
    /// Leave pinned machines and their volumes on the node, instead of failing.
    pub keep_pinned: bool,
    /// Shut down virtual machines and boot them on their destinations, instead of migrating them live.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cold: bool,
    /// Overrides the disruption budget of every service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<u32>,
    /// How long running jobs may take to finish before they are restarted on another node. Defaults to one hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_timeout_ms: Option<u64>,
}

impl DrainNode {
    pub fn check(&self) -> Result<(), Failure> {
        if let Some(count) = self.max_unavailable.filter(|count| *count > model::REPLICAS_MAX) {
            return Err(Failure::invalid("max_unavailable", count, "0 to 1000"));
        }
        match self.job_timeout_ms {
            Some(ms) if ms > JOB_TIMEOUT_MS_MAX => Err(Failure::invalid("job_timeout_ms", ms, "at most 7 days")),
            _ => Ok(()),
        }
    }
}

/// A request to move a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MoveMachine {
    /// Name or id of the destination node. If absent, the scheduler chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The machine is stopped only once the expected downtime is below this limit. Until then the move keeps syncing,
    /// for at most five minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_outage_ms: Option<u64>,
    /// Respect the service's disruption budget, as a drain does. The machine may be replaced instead of moved. Only for
    /// operators.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub graceful: bool,
    /// Shut down a virtual machine and boot it on the destination, instead of migrating it live. Other machines, and
    /// moves between sites, are always cold.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cold: bool,
    /// A linked site to move the machine to, with its placement group and their volumes. Excludes `to` and `graceful`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
}

impl MoveMachine {
    /// The validated downtime limit.
    pub fn max_outage(&self) -> Result<Option<Duration>, Failure> {
        parse_max_outage(self.max_outage_ms)
    }
}

/// Validates a downtime limit.
pub fn parse_max_outage(max_outage_ms: Option<u64>) -> Result<Option<Duration>, Failure> {
    match max_outage_ms {
        Some(ms) if !(1..=MAX_OUTAGE_MS).contains(&ms) => Err(Failure::invalid("max_outage_ms", ms, "1 ms to 1 hour")),
        limit => Ok(limit.map(Duration::from_millis)),
    }
}

/// A preflight check of a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveCheck {
    /// One of `pinned`, `node`, `version`, `disk`, `room`, `image`, `path`, `volumes`.
    pub name: String,
    /// Whether the check passed.
    pub passed: bool,
    /// Human-readable result.
    pub reason: String,
}

/// A planned, running or completed machine move.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MachineMove {
    /// Tenant of the machine.
    pub tenant: String,
    /// Machine name.
    pub machine: String,
    /// Source node.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub from: NodeName,
    /// Destination node. Absent if no node fits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub to: Option<NodeName>,
    /// The new replica on the destination, if the machine was replaced instead of moved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<String>,
    /// Expected transfer size: disk, volumes, and the image if the destination lacks it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer_bytes: Option<u64>,
    /// Expected downtime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predicted_outage_ms: Option<u64>,
    /// Measured downtime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_ms: Option<u64>,
    /// Why the machine cannot or did not move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Preflight checks, in a dry run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<MoveCheck>,
}

/// A planned or completed move of an unused volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeMove {
    /// Tenant of the volume.
    pub tenant: String,
    /// Volume name.
    pub volume: String,
    /// Source node.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub from: NodeName,
    /// Destination node. Absent if the volume does not move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub to: Option<NodeName>,
    /// Why the volume does not move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A completed machine move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PastMove {
    /// Source node.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub from: NodeName,
    /// Destination node.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub to: NodeName,
    /// Time of the move.
    pub at_ms: u64,
    /// Downtime from stop to start. Absent if the machine was not running or the downtime could not be measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_ms: Option<u64>,
}

impl From<model::PastMove> for PastMove {
    fn from(past: model::PastMove) -> Self {
        PastMove { from: past.from.into(), to: past.to.into(), at_ms: past.at_ms, outage_ms: past.outage_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_outage_must_be_in_range() {
        let limit = |max_outage_ms| MoveMachine { max_outage_ms, ..MoveMachine::default() }.max_outage();
        assert_eq!(limit(None), Ok(None));
        assert_eq!(limit(Some(500)), Ok(Some(Duration::from_millis(500))));
        for wrong in [0, MAX_OUTAGE_MS + 1] {
            assert_eq!(limit(Some(wrong)).unwrap_err().refusal.field.as_deref(), Some("max_outage_ms"));
        }
    }
}
