//! How the machines of a service are replaced during an update.

use fabric::model;
use serde::{Deserialize, Serialize};

/// The order of steps when a machine is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    /// The new machine is ready before the old one stops.
    StartFirst,
    /// The old machine is removed before the new one starts.
    StopFirst,
}

/// The action to take when new machines do not become ready.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum OnFailure {
    /// Revert to the last healthy template.
    #[default]
    Rollback,
    /// Pause until a user intervenes.
    Pause,
    /// Keep replacing machines.
    Continue,
}

/// The rolling update policy of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
pub struct UpdatePolicy {
    /// Number of machines replaced concurrently.
    pub parallelism: u32,
    /// Defaults to `stop-first` for machines that are exclusive or have a static address, otherwise `start-first`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub order: Option<UpdateOrder>,
    /// The action to take when a new machine does not become ready.
    pub on_failure: OnFailure,
    /// How long a new machine must stay ready to count as successful.
    pub monitor_ms: u64,
    /// How long a new machine may take to become ready.
    pub ready_within_ms: u64,
    /// How long an old machine may finish in-flight work after it stops receiving traffic. It stops earlier if it has
    /// no open connections.
    pub drain_ms: u64,
    /// Let a running new machine replace an old one even if its health check fails.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignore_health: bool,
    /// How many replicas may be unavailable during drains, balancing, power-offs and node upgrades. Defaults to 1. With
    /// 0, a replacement always starts first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<u32>,
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        model::UpdatePolicy::default().into()
    }
}

impl From<UpdatePolicy> for model::UpdatePolicy {
    fn from(policy: UpdatePolicy) -> Self {
        // The model stores `ignore_health` and `max_unavailable` in the service options.
        let UpdatePolicy { parallelism, order, on_failure, monitor_ms, ready_within_ms, drain_ms, .. } = policy;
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
        let (ignore_health, max_unavailable) = (false, None);
        UpdatePolicy {
            parallelism,
            order,
            on_failure,
            monitor_ms,
            ready_within_ms,
            drain_ms,
            ignore_health,
            max_unavailable,
        }
    }
}
