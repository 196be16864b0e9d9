//! Typed records, accessors and commands for the subjects that share the `policies` table.
//!
//! [`Policy`] is a released format that holds unrelated kinds of records. Only this package matches on it. Other
//! packages use the module of their subject.

pub mod access_logs;
pub mod billing;
pub mod catalog;
pub mod connectivity;
pub mod drills;
pub mod git_sources;
pub mod kv_durability;
pub mod log_retention;
pub mod logins;
pub mod mutes;
pub mod protection;
pub mod registries;
pub mod sinks;
pub mod sites;
pub mod staged_secrets;
pub mod units;

use fabric::model::Name;

use crate::command::{Command, Policy, PolicyCommand, PolicyKey, PolicyStatus};
use crate::state::PolicyRecord;

/// A value with its key and its status.
#[derive(Debug, Clone, Copy)]
pub struct Stored<'a, T> {
    pub key: &'a PolicyKey,
    pub value: T,
    /// The tenant whose token set the value; `None` for an operator.
    pub set_by: Option<&'a Name>,
    /// See [`PolicyStatus::watermark`].
    pub watermark: u64,
    /// The current error, and when it began in Unix milliseconds.
    pub problem: Option<&'a (String, u64)>,
    /// Ledger index of the last change.
    pub revision: u64,
}

fn stored<T>(record: &PolicyRecord, value: T) -> Stored<'_, T> {
    let (key, set_by, problem) = (&record.key, record.set_by.as_ref(), record.problem.as_ref());
    Stored { key, value, set_by, watermark: record.watermark, problem, revision: record.revision }
}

fn wrap(command: PolicyCommand) -> Command {
    Command::Policy(Box::new(command))
}

fn put_or_delete(key: PolicyKey, policy: Option<Policy>) -> Command {
    wrap(match policy {
        Some(policy) => PolicyCommand::Put { key, policy },
        None => PolicyCommand::Delete(key),
    })
}

/// Updates the status of sinks, budgets or site records.
pub fn update_status(statuses: Vec<PolicyStatus>) -> Command {
    wrap(PolicyCommand::UpdateStatus(statuses))
}
