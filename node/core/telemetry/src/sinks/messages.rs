//! Builds sink messages from audit entries, alerts, usage records and logs. Performs no I/O.

use fabric::model::{HOUR_MS, Meter, Name, UsageRecord};
use raft_store::command::{Sink, Topic};
use raft_store::policies::sinks::SinkRecord;
use raft_store::state::{AuditEntry, State};
use serde_json::{Value, json};
use smartnode_api_types::event_names::standard_name;
use smartnode_api_types::redact::Redaction;
use smartnode_api_types::types::{self, Event};
use smartnode_log_store::LogChunkV1;

use crate::alerts::Alert;
use crate::alerts::identity::{event_view, identity};
use crate::events::from_audit;
use crate::outbox::alerts::AlertEvent;
use crate::outbox::outages::OutageV1;
use crate::transport::formats::{Message, Severity};

fn accepts_kind(sink: &Sink, kind: &str) -> bool {
    let fits =
        |wanted: &str, name: &str| wanted.strip_suffix('*').map_or(wanted == name, |start| name.starts_with(start));
    sink.kinds.is_empty() || sink.kinds.iter().any(|wanted| fits(wanted, kind) || fits(wanted, standard_name(kind)))
}

fn from_event(id: String, topic: &'static str, event: Event) -> Message {
    let severity = match &event.alert {
        _ if event.kind != "unwell" => Severity::Info,
        Some(alert) if alert.severity == types::Severity::Warning => Severity::Warning,
        _ => Severity::Error,
    };
    let mut data = json!({ "name": standard_name(&event.kind), "message": event.message, "actor": event.actor });
    if let Some(alert) = &event.alert {
        data["alert"] = json!(alert);
    }
    let Event { at_ms, kind, tenant, subject, message: text, .. } = event;
    Message { id, at_ms, ordinal: 0, topic, kind, tenant, subject, text, severity, data }
}

fn from_audit_entry(id: String, entry: &AuditEntry) -> Message {
    Message {
        id: id + "-audit",
        at_ms: entry.at_ms,
        ordinal: 0,
        topic: "audit",
        kind: entry.verb.clone(),
        tenant: entry.tenant.as_ref().map(ToString::to_string),
        subject: entry.target.clone(),
        text: format!("{}: {} {}: {}", entry.subject, entry.verb, entry.target, entry.result),
        severity: Severity::Info,
        data: serde_json::from_str(&smartnode_backup_format::audit::to_line(entry)).unwrap_or_default(),
    }
}

fn from_usage(record: &UsageRecord) -> Message {
    let counted = Meter::ALL.into_iter().zip(record.amounts).filter(|(_, amount)| *amount > 0);
    Message {
        id: record.id(),
        at_ms: record.hour.saturating_mul(HOUR_MS),
        topic: "usage",
        kind: record.kind.as_str().to_owned(),
        tenant: Some(record.tenant.to_string()),
        subject: record.name.clone(),
        data: Value::Object(
            counted.map(|(meter, amount)| (meter.as_str().to_owned(), json!(meter.quantity(amount)))).collect(),
        ),
        ..Message::default()
    }
}

/// Builds the message about the start or the end of a voter's outage.
pub(super) fn leader_alert(node: &str, alert: &Alert, outage: &OutageV1, has_ended: bool) -> Message {
    let (since_ms, name) = (outage.since_ms, &alert.name);
    let (kind, suffix, message) = match (has_ended, outage.has_left) {
        (false, _) => ("unwell", "", format!("CRITICAL {}", alert.reason)),
        (true, false) => ("well-again", "", format!("RESOLVED node {name} has a leader again")),
        (true, true) => ("well-again", "-left", format!("RESOLVED node {name} is no longer a voter")),
    };
    let at_ms = outage.until_ms.filter(|_| has_ended).unwrap_or(since_ms);
    let (subject, alert) = (name.clone(), Some(identity(&alert.key(), since_ms)));
    let event = Event { at_ms, kind: kind.to_owned(), subject, message, alert, ..Event::default() };
    from_event(format!("{node}-{since_ms:x}-{kind}{suffix}"), "alarm", event)
}

/// One message per line of a log chunk.
pub(crate) fn from_log<'a>(tenant: &'a Name, chunk: &'a LogChunkV1) -> impl Iterator<Item = Message> + 'a {
    chunk.lines.iter().map(move |line| Message {
        id: format!("{}-{:x}-{:x}", chunk.machine, line.at_ms, line.ordinal),
        at_ms: line.at_ms,
        ordinal: line.ordinal,
        topic: "log",
        kind: if line.stderr { "stderr" } else { "stdout" }.to_owned(),
        tenant: Some(tenant.to_string()),
        subject: chunk.name.to_string(),
        text: line.text.clone(),
        ..Message::default()
    })
}

/// Announces log lines or `no-leader` alerts that a sink will never receive.
pub(super) fn log_gap(sink: &SinkRecord, id: String, at_ms: u64, message: String) -> Message {
    let (kind, subject) = ("gap".to_owned(), sink.key.name.clone());
    from_event(id + "-gap", "alarm", Event { at_ms, kind, subject, message, ..Event::default() })
}

/// Selects and formats the messages for one sink.
pub(super) struct Recipient<'a> {
    pub state: &'a State,
    pub record: &'a SinkRecord,
    /// Applies to the sink's tenant.
    pub redaction: Option<&'a Redaction>,
}

impl Recipient<'_> {
    fn is_in_scope(&self, tenant: &Name) -> bool {
        self.record.key.tenant.as_ref().is_none_or(|root| self.state.is_within(tenant, root))
    }

    fn may_see(&self, tenant: Option<&Name>, stamp_ms: u64) -> bool {
        // Skip entries from before the tenant was created: they belong to a deleted tenant with the same name.
        let existed = |tenant: &Name| self.state.tenants.get(tenant).is_some_and(|it| it.created_ms <= stamp_ms);
        self.record.key.tenant.is_none() || tenant.is_some_and(|tenant| self.is_in_scope(tenant) && existed(tenant))
    }

    fn accepts(&self, topic: Topic, kind: &str) -> bool {
        self.record.subscribes(&[topic]) && accepts_kind(self.record.sink(), kind)
    }

    fn event_message(&self, id: String, event: Event, is_own_test: bool) -> Option<Message> {
        let topic = match event.kind.as_str() {
            "unwell" | "well-again" if self.record.subscribes(&[Topic::Alarms]) => "alarm",
            kind if is_own_test || self.accepts(Topic::Events, kind) => "event",
            _ => return None,
        };
        let event = match self.redaction {
            Some(redaction) => redaction.redact_event(event, |tenant: &Name| self.is_in_scope(tenant)),
            None => event,
        };
        Some(from_event(id, topic, Event { at_ms: self.state.time_of(event.at_ms), ..event }))
    }

    pub(super) fn entry_id(&self, index: u64) -> String {
        format!("{:x}-{index:x}", self.state.epoch_at(index))
    }

    pub(super) fn entry_messages(&self, entry: &AuditEntry) -> Vec<Message> {
        let (Recipient { state, record, .. }, mut messages) = (self, Vec::new());
        if !self.may_see(entry.tenant.as_ref(), entry.at_ms) {
            return messages;
        }
        let id = self.entry_id(entry.index);
        if self.accepts(Topic::Audit, &entry.verb) {
            messages.push(Message { at_ms: state.time_of(entry.at_ms), ..from_audit_entry(id.clone(), entry) });
        }
        let is_own_test =
            entry.verb == "test-sink" && entry.tenant == record.key.tenant && entry.target == record.key.name;
        let event = from_audit(entry, |node| state.name_of(node)).filter(|_| !state.is_copy_of_alert(entry));
        messages.extend(event.and_then(|view| self.event_message(id, view.into(), is_own_test)));
        messages
    }

    pub(super) fn alert_message(&self, event: &AlertEvent) -> Option<Message> {
        let covers = |root: &Name| self.record.key.tenant.as_ref().is_some_and(|it| self.state.is_within(it, root));
        let is_addressed = event.only_for.as_ref().is_none_or(covers) && !event.muted_for.as_ref().is_some_and(covers);
        if event.is_silent || !is_addressed || !self.may_see(event.update.key.tenant.as_ref(), event.stamp_ms) {
            return None;
        }
        self.event_message(event.id.alert_id(), event_view(event).into(), false)
    }

    pub(super) fn usage_messages(&self, records: &[UsageRecord]) -> Vec<Message> {
        records.iter().filter(|it| self.state.is_usage_for_sink(self.record, it)).map(from_usage).collect()
    }

    /// Stands for lost messages. `id` identifies the point at which delivery continues.
    pub(super) fn gap_message(&self, id: String) -> Message {
        let message = "messages were lost because this sink was unreachable for too long".to_owned();
        let (kind, subject) = ("gap".to_owned(), self.record.key.name.clone());
        from_event(
            id + "-gap",
            "alarm",
            Event { at_ms: self.state.now_ms(), kind, subject, message, ..Event::default() },
        )
    }
}
