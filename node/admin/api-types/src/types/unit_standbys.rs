//! Standbys of whole projects, apps, services and machines.

use serde::{Deserialize, Serialize};

use super::Standby;

/// A unit that exists at this site and one other, and runs at one of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnitStandby {
    /// The unit's tenant.
    pub tenant: String,
    /// The unit, as `KIND/NAME`. The kind is `standby` for a machine or service that has only its own standby.
    pub unit: String,
    /// The other site.
    pub site: String,
    /// This site's role: `primary` or `standby`, and `stopping` or `released` while it hands the unit over.
    pub role: String,
    /// Whether the unit runs away from the site where it was protected, so that a failback moves it.
    pub promoted: bool,
    /// Interval between syncs.
    pub every_ms: u64,
    /// An upper bound for the age of the standby's oldest data. Absent while a part has no complete copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// The standbys of the workloads that have volumes.
    pub parts: Vec<Standby>,
    /// The key-value stores at this site that hold values which the other site has replaced. Values stay seven days.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retained_stores: Vec<String>,
    /// Why the standby is incomplete, outdated or could not start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A request to move a unit to its other site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PromoteUnit {
    /// Move it back to the site where it was protected, instead of away from it.
    pub failback: bool,
    /// Start it at this site from the last sync, without stopping the other site first. Later writes are lost, and it
    /// may run at both sites until they reconnect.
    pub force: bool,
    /// With `force`, promote even if some machines do not fit at this site.
    pub ignore_capacity: bool,
    /// Nothing stops until the expected downtime of the whole unit is below this limit. Excludes `force`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_outage_ms: Option<u64>,
}

/// A request to move all units and standbys that the caller can access.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PromoteUnits {
    /// Move everything that runs at this site: a linked one, or `local`. Required without `failback`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_site: Option<String>,
    /// Only those of this tenant and its subtenants.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Move each promoted unit back to the site where it was protected.
    pub failback: bool,
    /// Start everything at this site from the last sync, because `from_site` is lost.
    pub force: bool,
    /// With `force`, promote even if some machines do not fit at this site.
    pub ignore_capacity: bool,
    /// As for one unit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_outage_ms: Option<u64>,
}
