//! Backups and restores of units.

use super::content::{Empty, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{MANAGE, USE, VIEW, allow};
use crate::types;

operations! {
    tag: "protection";

    /// List the backups of a tenant's units, including deleted ones, oldest first.
    ///
    /// Operators also see the backups that other clusters wrote for a tenant of this name.
    ListUnitBackups(tenant: &str) = GET "/v1/tenants/{tenant}/unit-backups" {
        id: "list_unit_backups", permission: allow("see", "backup", VIEW), options: [ListOptions, ReadOptions],
        query: ListUnitBackupsQuery,
        request: Empty, response: 200 Page<types::UnitBackup>,
    }

    /// Back up a unit now, to the target of its protection.
    BackUpUnit(tenant: &str, unit: &str = "`NAME` or `KIND/NAME`") = POST "/v1/tenants/{tenant}/units/{unit}/backups" {
        id: "back_up_unit", permission: allow("create", "backup", MANAGE), options: [WriteOptions],
        request: Empty, response: 202 Json<types::Operation>,
    }

    /// Restore a unit from a backup, in place or under a new name.
    ///
    /// The unit need not exist. The operation succeeds once the unit is healthy. Repeating the request resumes an
    /// interrupted restore. The notes of a dry run describe the changes.
    RestoreUnit(tenant: &str, unit: &str = "`NAME` or `KIND/NAME`") = POST "/v1/tenants/{tenant}/units/{unit}/restore" {
        id: "restore_unit", permission: allow("restore", "backup", USE), options: [WriteOptions],
        request: Json<types::RestoreUnit>, response: 202 Json<types::Operation>,
    }
}

parameters! {
    /// Parameters of [`ListUnitBackups`].
    pub struct ListUnitBackupsQuery {
        /// Filter by unit: `NAME` or `KIND/NAME`
        Optional UNIT: &str = "unit";
        /// Filter by the name of the backup target
        Optional TARGET: &str = "target";
    }
}
