//! Finds problems that keep a node from working, and suggests a command for each. Used by `doctor` and `debug bundle`.
//!
//! [`facts`] inspects this host, and [`command`] queries the daemon. Findings are pure functions of that data: [`host`]
//! for the host, [`cluster`] for the cluster. [`redact`] removes secrets from data to be shared. Nothing here makes
//! repairs: a node repairs what it can on its own. Only [`probe`] changes the cluster, and only temporarily.

mod addresses;
mod apps;
mod changes;
pub(crate) mod cluster;
pub(crate) mod command;
mod encryption;
pub(crate) mod facts;
mod firewall;
pub(crate) mod host;
mod isolation;
mod links;
mod probe;
pub(crate) mod redact;
mod routes;
mod sockets;
mod sync_volumes;

use serde::Serialize;

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Level {
    /// Checked, and healthy.
    Ok,
    /// A fact that is neither healthy nor unhealthy.
    Info,
    /// Not checked.
    Skipped,
    /// Works, but is degraded or may fail soon.
    Warning,
    /// Something does not work.
    Problem,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    /// The name of the check: stable, in kebab-case.
    pub check: &'static str,
    pub result: Level,
    /// Description in one line.
    pub message: String,
    /// The suggested command for fixing or investigating the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

impl Finding {
    pub(crate) fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Finding { check, result: Level::Ok, message: message.into(), next: None }
    }

    pub(crate) fn info(check: &'static str, message: impl Into<String>) -> Self {
        Finding { result: Level::Info, ..Finding::ok(check, message) }
    }

    pub(crate) fn skipped(check: &'static str, cause: impl std::fmt::Display) -> Self {
        Finding { result: Level::Skipped, ..Finding::ok(check, format!("not checked: {cause}")) }
    }

    pub(crate) fn warning(check: &'static str, message: impl Into<String>, next: impl Into<String>) -> Self {
        Finding { result: Level::Warning, next: Some(next.into()), ..Finding::ok(check, message) }
    }

    pub(crate) fn problem(check: &'static str, message: impl Into<String>, next: impl Into<String>) -> Self {
        Finding { result: Level::Problem, next: Some(next.into()), ..Finding::ok(check, message) }
    }
}
