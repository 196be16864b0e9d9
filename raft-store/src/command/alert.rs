//! Problems that the leader notes: when each began and ended, so that each is reported once, even if the leader
//! changes.

use fabric::model::Name;
use rkyv::{Archive, Deserialize, Serialize};

/// Identity of a problem, which stays the same for as long as it lasts.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AlertKeyV1 {
    /// The tenant; none for a problem of the cluster.
    pub tenant: Option<Name>,
    /// Kind of the object that has the problem, such as `machine`: stable.
    pub kind: String,
    /// Name of that object.
    pub name: String,
    /// Code of the problem, such as `node-down`: stable.
    pub code: String,
}
/// Current version of a trouble's key.
pub type AlertKey = AlertKeyV1;

/// A problem that has begun or ended.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AlertUpdateV1 {
    /// The problem.
    pub key: AlertKey,
    /// Its reason, in the user's words.
    pub reason: String,
    /// When it began, Unix milliseconds.
    pub since_ms: u64,
}
/// Current version of such news.
pub type AlertUpdate = AlertUpdateV1;

/// A change of the noted problems.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum AlertCommandV1 {
    /// These problems have begun.
    Raise(Vec<AlertUpdate>),
    /// These problems have ended.
    Resolve(Vec<AlertUpdate>),
}
/// Current version of what is to be noted.
pub type AlertCommand = AlertCommandV1;

impl AlertCommandV1 {
    /// Name of the request in the audit.
    pub fn verb(&self) -> &'static str {
        match self {
            AlertCommandV1::Raise(_) => "begin-trouble",
            AlertCommandV1::Resolve(_) => "end-trouble",
        }
    }

    /// The problems.
    pub fn updates(&self) -> &[AlertUpdate] {
        match self {
            AlertCommandV1::Raise(news) | AlertCommandV1::Resolve(news) => news,
        }
    }

    /// The object of the request, for the audit.
    pub fn audit_target(&self) -> String {
        self.updates().iter().map(|update| update.key.name.as_str()).collect::<Vec<_>>().join(", ")
    }
}
