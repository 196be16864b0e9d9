//! How the machines of a service are replaced during an update.

use fabric::model;
use serde::{Deserialize, Serialize};

/// In what order a machine is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    /// The new one is ready before the old one goes.
    StartFirst,
    /// The old one is gone before the new one starts.
    StopFirst,
}

/// What follows when new machines do not get ready.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum OnFailure {
    /// Machines are again made of what was well before.
    #[default]
    Rollback,
    /// All stay as they are, until somebody decides.
    Pause,
    /// The next ones are replaced all the same.
    Continue,
}

/// How the machines of a service are replaced by others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
pub struct UpdatePolicy {
    /// Machines that are replaced at once.
    pub parallelism: u32,
    /// Absent: `stop-first` for machines that are exclusive or have an address of their own, else `start-first`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub order: Option<UpdateOrder>,
    /// What follows when a new machine does not get ready.
    pub on_failure: OnFailure,
    /// A new machine stays ready for so long before it counts.
    pub monitor_ms: u64,
    /// A new machine that is not ready by then has failed.
    pub ready_within_ms: u64,
    /// A machine that goes serves for so long what it has begun, while ports and names lead to others already. One without
    /// open connections goes earlier.
    pub drain_ms: u64,
    /// A new machine that runs takes the place of an old one even if its health check fails.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignore_health: bool,
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        model::UpdatePolicy::default().into()
    }
}

impl From<UpdatePolicy> for model::UpdatePolicy {
    fn from(policy: UpdatePolicy) -> Self {
        // Whether health checks matter is an option of the service there.
        let UpdatePolicy { parallelism, order, on_failure, monitor_ms, ready_within_ms, drain_ms, ignore_health: _ } =
            policy;
        let order = order.map(|order| match order {
            UpdateOrder::StartFirst => model::UpdateOrder::StartFirst,
            UpdateOrder::StopFirst => model::UpdateOrder::StopFirst,
        });
        let on_failure = match on_failure {
            OnFailure::Rollback => model::OnFailure::RollBack,
            OnFailure::Pause => model::OnFailure::Pause,
            OnFailure::Continue => model::OnFailure::Continue,
        };
        model::UpdatePolicy { parallelism, order, on_failure, monitor_ms, ready_within_ms, drain_ms }
    }
}

impl From<model::UpdatePolicy> for UpdatePolicy {
    fn from(policy: model::UpdatePolicy) -> Self {
        let model::UpdatePolicy { parallelism, order, on_failure, monitor_ms, ready_within_ms, drain_ms } = policy;
        let order = order.map(|order| match order {
            model::UpdateOrder::StartFirst => UpdateOrder::StartFirst,
            model::UpdateOrder::StopFirst => UpdateOrder::StopFirst,
        });
        let on_failure = match on_failure {
            model::OnFailure::RollBack => OnFailure::Rollback,
            model::OnFailure::Pause => OnFailure::Pause,
            model::OnFailure::Continue => OnFailure::Continue,
        };
        let ignore_health = false;
        UpdatePolicy { parallelism, order, on_failure, monitor_ms, ready_within_ms, drain_ms, ignore_health }
    }
}
