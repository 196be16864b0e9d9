//! Drills: trial starts of a unit from its backup or standby.

use super::content::{Empty, Json};
use super::options::WriteOptions;
use super::permission::{USE, VIEW, allow};
use crate::types;

operations! {
    tag: "protection";

    /// Start a private clone of a unit from its backup or standby, check it, and remove it.
    ///
    /// The clone has no egress, domains, ports or schedules. The operation succeeds if the clone becomes healthy and the
    /// command exits with code 0. Its notes have the command's output, the time taken and the age of the data. Either
    /// site accepts a standby's drill, which runs at the standby's site.
    DrillUnit(tenant: &str, unit: &str = "`NAME` or `KIND/NAME`") = POST "/v1/tenants/{tenant}/units/{unit}/drill" {
        id: "drill_unit", permission: allow("drill", "unit", USE), options: [WriteOptions],
        request: Json<types::StartDrill>, response: 202 Json<types::Operation>,
    }

    /// Get the operation of a drill. A linked site follows the drills that it has requested with this.
    GetDrill(tenant: &str, id: &str = "Operation id") = GET "/v1/tenants/{tenant}/drills/{id}" {
        id: "inspect_drill", permission: allow("see", "operation", VIEW),
        request: Empty, response: 200 Json<types::Operation>,
    }

    /// Cancel a drill. Its operation ends when the clone is removed.
    CancelDrill(tenant: &str, id: &str = "Operation id") = DELETE "/v1/tenants/{tenant}/drills/{id}" {
        id: "cancel_drill", permission: allow("drill", "unit", USE), options: [WriteOptions],
        request: Empty, response: 202 Json<types::Operation>,
    }

    /// Record the result of a standby's drill at the primary. Only the standby's site may send this.
    ReportDrill(tenant: &str, unit: &str = "`KIND/NAME`") = PUT "/v1/tenants/{tenant}/units/{unit}/drill-result" {
        id: "report_drill", permission: allow("drill", "unit", USE), options: [WriteOptions],
        request: Json<types::DrillResult>, response: 204 Empty = "Recorded",
    }
}
