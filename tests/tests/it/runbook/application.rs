//! Describes the workloads in `tests/runbook`.
//!
//! Each unit has the domain `NAME.example.org`. `GET /` returns the versions of its parts, `POST /STORE/ID` stores a
//! number, `GET /STORE` lists the numbers, and `DELETE /STORE` deletes them.

use smartnode_tests::Cluster;

/// A place where a unit keeps data.
pub(crate) struct Store {
    /// Unique among all units.
    pub name: &'static str,
    /// The CLI arguments that list the numbers in the restored copy `NAME-old`.
    pub list_copy: &'static [&'static str],
}

/// A project or an app.
pub(crate) struct Unit {
    pub name: &'static str,
    pub stores: &'static [Store],
    /// The volumes of its stores.
    pub volumes: &'static [&'static str],
    /// The file that contains the version, `v1`.
    pub version_file: &'static str,
    /// Replacements in the commands of the runbook, which are written for the project `shop`. A semicolon
    /// starts a further command.
    pub replacements: &'static [(&'static str, &'static str)],
}

pub(crate) struct Application {
    /// The directory in `tests/runbook`.
    pub directory: &'static str,
    pub units: &'static [Unit],
    /// Creates the images at the first site.
    pub install: fn(&Cluster),
    /// The commands that deploy the first version.
    pub deploy: &'static [&'static str],
    /// The machine whose node is lost.
    pub database: &'static str,
}
