//! Alert commands. The leader records in the audit log when each alert is raised and resolved.

use fabric::model::Name;
use rkyv::{Archive, Deserialize, Serialize};

/// Identifies an alert for as long as it is active.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AlertKeyV1 {
    /// `None` for a cluster-wide alert.
    pub tenant: Option<Name>,
    /// Stable kind of the affected object, such as `machine`.
    pub kind: String,
    /// Name of the affected object.
    pub name: String,
    /// Stable alert code, such as `node-down`.
    pub code: String,
}
pub type AlertKey = AlertKeyV1;

/// An alert that was raised or resolved.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AlertUpdateV1 {
    pub key: AlertKey,
    /// User-facing reason.
    pub reason: String,
    /// When it began, Unix milliseconds.
    pub since_ms: u64,
}
pub type AlertUpdate = AlertUpdateV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum AlertCommandV1 {
    Raise(Vec<AlertUpdate>),
    Resolve(Vec<AlertUpdate>),
}
pub type AlertCommand = AlertCommandV1;

impl AlertCommandV1 {
    /// The command's name in the audit log.
    pub fn verb(&self) -> &'static str {
        match self {
            AlertCommandV1::Raise(_) => "begin-trouble",
            AlertCommandV1::Resolve(_) => "end-trouble",
        }
    }

    pub fn updates(&self) -> &[AlertUpdate] {
        match self {
            AlertCommandV1::Raise(updates) | AlertCommandV1::Resolve(updates) => updates,
        }
    }

    pub fn audit_target(&self) -> String {
        self.updates().iter().map(|update| update.key.name.as_str()).collect::<Vec<_>>().join(", ")
    }
}
