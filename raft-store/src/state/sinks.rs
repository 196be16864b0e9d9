//! The handover of delivery state from the ledger to the telemetry store.
//!
//! Below [`SINK_STORE_LEVEL`], the ledger holds open alerts, sink cursors, and the audit entries and usage records that
//! slow sinks still need. At that level it stops updating them. The leader copies them to the store and then removes
//! them here. A sink's last cursor stays in its record, as the index after which its messages start.

use std::sync::Arc;

use fabric::model::{Name, UsageRecord};

use super::{AuditEntry, PolicyRecord, State};
use crate::command::PolicyKind;
use crate::epochs::epoch_of;

/// The feature level from which alerts and the progress of sinks are stored outside the ledger.
pub(super) const SINK_STORE_LEVEL: u32 = 5;

fn is_alert(entry: &AuditEntry) -> bool {
    matches!(entry.verb.as_str(), "begin-trouble" | "end-trouble")
}

impl State {
    pub(super) fn uses_sink_store(&self) -> bool {
        self.settings.feature_level >= SINK_STORE_LEVEL
    }

    /// Whether the ledger still holds delivery state that belongs in the store.
    pub fn needs_sink_handover(&self) -> bool {
        let has_records = !self.alerts.is_empty() || !self.metering.undelivered.is_empty();
        self.uses_sink_store() && (has_records || self.settings.extension.has_sink_backlog)
    }

    /// A tenant's sink receives only the usage that is billed to that tenant or its descendants.
    pub fn is_usage_for_sink(&self, sink: &PolicyRecord, usage: &UsageRecord) -> bool {
        let is_payer = |root: &Name| self.bill_key_for(usage).tenant.parse().is_ok_and(|it| self.is_within(&it, root));
        sink.key.tenant.as_ref().is_none_or(is_payer)
    }

    /// Whether an audit entry repeats an alert event of the store, and so must not produce a second event.
    pub fn is_copy_of_alert(&self, entry: &AuditEntry) -> bool {
        is_alert(entry) && self.uses_sink_store() && Some(entry.index) > self.settings.extension.last_ledger_alert
    }

    /// The cluster epoch in which the entry at `index` was written.
    pub fn epoch_at(&self, index: u64) -> u64 {
        self.settings.epoch.saturating_sub(epoch_of(self.settings.index).saturating_sub(epoch_of(index)))
    }

    pub(super) fn retains_audit_for_sinks(&self) -> bool {
        !self.uses_sink_store() || self.settings.extension.has_sink_backlog
    }

    /// Call this before the feature level rises to `level`.
    pub(super) fn begin_sink_handover(&mut self, level: u32) {
        if !self.uses_sink_store() && level >= SINK_STORE_LEVEL {
            let has_sinks = self.policies_of(PolicyKind::Sink).next().is_some();
            self.settings.extension.has_sink_backlog = has_sinks;
            let last_alert = self.audit.iter().rev().find(|entry| is_alert(entry)).map(|entry| entry.index);
            self.settings.extension.last_ledger_alert = last_alert;
        }
    }

    pub(super) fn finish_sink_handover(&mut self, copied_to: u64) {
        self.settings.extension.has_sink_backlog = false;
        self.alerts = Default::default();
        while self.metering.undelivered.front().is_some_and(|oldest| oldest.index <= copied_to) {
            self.metering.undelivered.pop_front();
        }
        let failing: Vec<_> = self.policies_of(PolicyKind::Sink).filter(|it| it.problem.is_some()).cloned().collect();
        for mut record in failing {
            Arc::make_mut(&mut record).problem = None;
            self.policies.insert(record.key.clone(), record);
        }
        self.trim_audit();
    }
}
