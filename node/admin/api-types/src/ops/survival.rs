//! Operations that predict the cost of failures.

use super::content::{Empty, Json};
use super::options::ReadOptions;
use super::permission::{VIEW, VIEW_CLUSTER, allow};
use crate::types;

operations! {
    tag: "protection";

    /// Predict what the loss of a node, a zone or the site, or a deletion, would cost a unit.
    GetSurvival(tenant: &str, unit: &str) = GET "/v1/tenants/{tenant}/units/{unit}/survival" {
        id: "survival", permission: allow("see", "survival", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Json<types::Survival>,
    }

    /// Predict the cost of failures for the units of a tenant.
    ListSurvival(tenant: &str) = GET "/v1/tenants/{tenant}/survival" {
        id: "list_survival", permission: allow("see", "survival", VIEW), options: [ReadOptions, SurvivalQuery],
        request: Empty, response: 200 Json<types::SurvivalReport>,
    }

    /// Predict the cost of failures for the units of all tenants. Operators and auditors only.
    ListClusterSurvival() = GET "/v1/survival" {
        id: "list_cluster_survival", permission: allow("see", "cluster", VIEW_CLUSTER),
        options: [ReadOptions, SurvivalQuery], request: Empty, response: 200 Json<types::SurvivalReport>,
    }
}

parameters! {
    /// Parameters of [`ListSurvival`] and [`ListClusterSurvival`].
    pub struct SurvivalQuery {
        /// Only the units that need manual action or lose data if one node is lost. Faster, since it omits zones.
        Optional AT_RISK: bool = "at_risk";
        /// At most this many units, 1 to 10000. Default: 10000
        Optional LIMIT: u32 = "limit";
    }
}
