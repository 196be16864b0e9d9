//! Finds problems that keep a node from working, with the next command for each. Used by `doctor` and `debug bundle`.
//!
//! [`facts`] examines this host, and [`command`] queries the daemon. Findings are pure functions of these data:
//! [`host`] for the host, [`cluster`] for the cluster. [`redact`] removes secrets from data for others. Nothing here
//! repairs anything: a node repairs by itself what it can.

pub mod cluster;
pub mod command;
pub mod facts;
pub mod host;
mod isolation;
pub mod redact;
mod sockets;

use serde::Serialize;

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// No problem.
    Ok,
    /// It works, but perhaps not for long, or not as well as it could.
    Warning,
    /// Something does not work.
    Problem,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The name of the check: stable, in kebab-case.
    pub check: &'static str,
    /// The result.
    pub result: Level,
    /// Description in one line.
    pub message: String,
    /// The next command to type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

impl Finding {
    /// A check without a problem.
    pub fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Finding { check, result: Level::Ok, message: message.into(), next: None }
    }

    /// A check with a warning.
    pub fn warning(check: &'static str, message: impl Into<String>, next: impl Into<String>) -> Self {
        Finding { result: Level::Warning, next: Some(next.into()), ..Finding::ok(check, message) }
    }

    /// A check that has failed.
    pub fn problem(check: &'static str, message: impl Into<String>, next: impl Into<String>) -> Self {
        Finding { result: Level::Problem, next: Some(next.into()), ..Finding::ok(check, message) }
    }
}
