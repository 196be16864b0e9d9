//! Open alerts below feature level 5, where the ledger records them so that a new leader does not raise one twice.
//! From that level on they are in the telemetry store (see [`super::sinks`]), and a command only adds an audit entry.

use fabric::model::Name;
use fabric::{Code, Refusal, reason, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::{State, truncate};
use crate::command::{AlertCommand, AlertKey, AlertUpdate, Command, Outcome};
use crate::limits::REASON_BYTES_MAX;

/// Maximum number of recorded alerts. Alerts beyond the limit are still listed by all nodes, but produce no events.
pub const ALERTS_MAX: usize = 1_000;
pub const ALERTS_PER_ENTRY_MAX: usize = 32;
/// Maximum length of an alert's kind, name and code.
const KEY_PART_BYTES_MAX: usize = 256;

/// An active alert.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AlertRecordV1 {
    pub key: AlertKey,
    /// The user-facing reason at the time the alert was raised.
    pub reason: String,
    /// When the alert started, in Unix milliseconds.
    pub since_ms: u64,
    /// Ledger index of the last change.
    pub revision: u64,
}
pub type AlertRecord = AlertRecordV1;

records!(AlertRecordV1 = (138, 1));

/// Formats an alert, such as `machine db: its node n2 is down`.
fn describe_alert(update: &AlertUpdate) -> String {
    format!("{} {}: {}", update.key.kind, update.key.name, update.reason)
}

/// The details text of the event for an alert command. `None` for other commands.
pub(super) fn event_details(command: &Command) -> Option<String> {
    let Command::Alert(request) = command else { return None };
    let all: Vec<String> = request.updates().iter().map(describe_alert).collect();
    Some(truncate(&all.join("; "), REASON_BYTES_MAX))
}

/// The tenant of the command's alerts, if they all have the same one.
pub(super) fn sole_tenant(request: &AlertCommand) -> Option<&Name> {
    let mut tenants = request.updates().iter().map(|update| update.key.tenant.as_ref());
    let first = tenants.next()??;
    tenants.all(|other| other == Some(first)).then_some(first)
}

impl State {
    pub(super) fn apply_alerts(&mut self, request: &AlertCommand) -> Result<Outcome, Refusal> {
        let updates = request.updates();
        if !(1..=ALERTS_PER_ENTRY_MAX).contains(&updates.len()) {
            let message = reason!(AlertBatchSize, ALERTS_PER_ENTRY_MAX);
            return Err(Refusal::new(Code::Invalid, message).field("troubles", updates.len()));
        }
        let key_lengths = |key: &AlertKey| [key.kind.len(), key.name.len(), key.code.len()];
        if let Some(long) =
            updates.iter().find(|update| key_lengths(&update.key).iter().any(|bytes| *bytes > KEY_PART_BYTES_MAX))
        {
            let name = truncate(&long.key.name, KEY_PART_BYTES_MAX);
            return Err(Refusal::new(Code::Invalid, reason!(AlertKeyTooLong)).field("name", name));
        }
        if self.uses_sink_store() {
            return Ok(Outcome::Done { revision: self.revision() });
        }
        let is_raise = matches!(request, AlertCommand::Raise(_));
        let is_change = |update: &&AlertUpdate| {
            let has_owner = update.key.tenant.as_ref().is_none_or(|tenant| self.tenants.contains_key(tenant));
            self.alerts.contains_key(&update.key) != is_raise && (has_owner || !is_raise)
        };
        let changed: Vec<&AlertUpdate> = updates.iter().filter(is_change).collect();
        if changed.is_empty() {
            return Err(Refusal::new(Code::Revision, reason!(AlertAlreadyRecorded)));
        }
        if is_raise && self.alerts.len() + changed.len() > ALERTS_MAX {
            return Err(Refusal::new(Code::Limit, reason!(AlertLimit, ALERTS_MAX)));
        }
        let (now_ms, revision) = (self.now_ms(), self.revision());
        for update in changed {
            if !is_raise {
                self.alerts.remove(&update.key);
                continue;
            }
            let (reason, since_ms) = (truncate(&update.reason, REASON_BYTES_MAX), update.since_ms.min(now_ms));
            let record = AlertRecord { key: update.key.clone(), reason, since_ms, revision };
            self.alerts.insert(update.key.clone(), record);
        }
        Ok(Outcome::Done { revision })
    }
}
