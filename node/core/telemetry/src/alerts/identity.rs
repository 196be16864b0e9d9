//! The key, severity and labels of an alert. They derive from its key alone, so they are the same in lists,
//! metrics and events, and do not change while the alert lasts.

use std::collections::BTreeMap;

use raft_store::command::{Actor, AlertKey, AlertUpdate};
use smartnode_api_types::backend::EventView;
use smartnode_api_types::types::{AlertIdentity, Severity};

use crate::outbox::alerts::AlertEvent;

/// Codes that mean an outage or data loss.
const CRITICAL: &[&str] = &[
    "writes-stopped",
    "cut-off",
    "two-primaries",
    "no-primary",
    "no-leader",
    "node-down",
    "node-removed",
    "disk",
    "ingress-closed",
    "waiting",
    "not-started",
    "crashes",
    "unhealthy",
    "stopped",
    "machines",
    "service-down",
    "lost",
    "damaged",
    "failover-blocked",
    "writes-blocked",
    "writes-lost",
    "ended",
    "budget-used-up",
];

pub(crate) fn severity(code: &str) -> Severity {
    if CRITICAL.contains(&code) { Severity::Critical } else { Severity::Warning }
}

/// `TENANT/NAME`, or `NAME` for a cluster resource.
pub(crate) fn qualified_name(key: &AlertKey) -> String {
    key.tenant.as_ref().map_or_else(|| key.name.clone(), |tenant| format!("{tenant}/{}", key.name))
}

/// `KIND/[TENANT/]NAME:CODE`, without spaces.
pub(crate) fn key_text(key: &AlertKey) -> String {
    format!("{}/{}:{}", key.kind, qualified_name(key).replace(' ', "/"), key.code)
}

pub(crate) fn identity(key: &AlertKey, since_ms: u64) -> AlertIdentity {
    let mut labels = BTreeMap::new();
    labels.insert("kind".to_owned(), key.kind.clone());
    labels.insert("name".to_owned(), key.name.clone());
    if let Some(tenant) = &key.tenant {
        labels.insert("tenant".to_owned(), tenant.to_string());
    }
    AlertIdentity { key: key_text(key), code: key.code.clone(), severity: severity(&key.code), labels, since_ms }
}

/// The message of an alert's event: severity, resource and problem.
fn headline(key: &AlertKey, is_firing: bool, reason: &str) -> String {
    let prefix = if is_firing { severity(&key.code).as_str() } else { "resolved" };
    format!("{} {} {}: {reason}", prefix.to_ascii_uppercase(), key.kind, qualified_name(key))
}

/// The event's time is still a stamp, and its cursor is set when it is sent.
pub(crate) fn event_view(event: &AlertEvent) -> EventView {
    let AlertUpdate { key, reason, since_ms } = &event.update;
    EventView {
        alert: Some(identity(key, *since_ms)),
        cursor: String::new(),
        at_ms: event.stamp_ms,
        stamp_ms: event.stamp_ms,
        kind: if event.is_firing { "unwell" } else { "well-again" }.to_owned(),
        tenant: key.tenant.clone(),
        subject: key.name.clone(),
        actor: Some(Actor::SYSTEM_SUBJECT.to_owned()),
        message: headline(key, event.is_firing, reason),
    }
}
