//! Operations on the standbys of whole units.

use super::content::{Empty, Item, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{USE, VIEW, allow};
use crate::types;

operations! {
    tag: "sites";

    /// List the units that exist at two sites, in all tenants that the caller can access.
    ListUnitStandbys() = GET "/v1/unit-standbys" {
        id: "list_unit_standbys", permission: allow("see", "standby", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::UnitStandby>,
    }

    /// Get a unit's role at this site, and the state of its standby.
    GetUnitStandby(tenant: &str, unit: &str) = GET "/v1/tenants/{tenant}/units/{unit}/standby" {
        id: "inspect_unit_standby", permission: allow("see", "standby", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Item<types::UnitStandby>,
    }

    /// Move a unit to its standby's site, or back.
    ///
    /// All parts are checked before any stops. Unless forced, no write is lost, and either site accepts the request.
    /// Repeating it resumes an interrupted promotion, and changes nothing after a completed one.
    PromoteUnit(tenant: &str, unit: &str) = POST "/v1/tenants/{tenant}/units/{unit}/promote" {
        id: "promote_unit", permission: allow("promote", "standby", USE), options: [WriteOptions],
        request: Json<types::PromoteUnit>, response: 202 Json<types::Operation>,
    }

    /// Move all units and standbys away from a site, or all promoted units back.
    ///
    /// A planned move starts only if all of them pass their checks. A forced one promotes all that it can.
    PromoteUnits() = POST "/v1/unit-standbys/promote" {
        id: "promote_units", permission: allow("promote", "standby", USE), options: [WriteOptions],
        request: Json<types::PromoteUnits>, response: 202 Json<types::Operation>,
    }
}
