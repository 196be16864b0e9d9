//! Alerts for failing sinks and exhausted budgets, and the lookup of mutes and acknowledgements.

use fabric::model::Name;
use raft_store::command::{Policy, PolicyKey, PolicyKind};
use raft_store::limits::ALERT_NOTICE_LEVEL;
use raft_store::state::State;
use smartnode_api_types::types::AlertKind;

use super::identity::{key_text, qualified_name};
use super::{Alert, tenant_command};
use crate::outbox::status::StatusTable;

/// A sink raises an alert only after failing this long, since retries often succeed.
const SINK_FAILURE_GRACE_MS: u64 = 60_000;
/// Name prefix for acknowledgements. An acknowledgement is stored as a mute policy named with this prefix and the
/// alert's key. Its reason field holds the time of the failure.
pub(crate) const ACKNOWLEDGED_PREFIX: &str = "acknowledged:";

pub(crate) fn alerts(state: &State, statuses: &StatusTable, now_ms: u64) -> Vec<Alert> {
    let all = state.policies_of(PolicyKind::Sink).chain(state.policies_of(PolicyKind::Budget));
    let alerts = all.filter_map(|record| {
        let error = match record.key.kind {
            PolicyKind::Sink => statuses.status(state, record).current_error(),
            _ => record.problem.clone(),
        };
        let ((reason, since_ms), tenant) = (error?, record.key.tenant.clone());
        let (name, code, hint) = match record.key.kind {
            PolicyKind::Sink if now_ms < since_ms + SINK_FAILURE_GRACE_MS => return None,
            PolicyKind::Sink => {
                (format!("sink {}", record.key.name), "sink-failing", format!("sink test {}", record.key.name))
            }
            _ if record.watermark >= 100 => ("budget".to_owned(), "budget-used-up", "usage".to_owned()),
            _ => ("budget".to_owned(), "budget-nearly-used", "usage".to_owned()),
        };
        let kind = if tenant.is_some() { AlertKind::Tenant } else { AlertKind::Cluster };
        let hint = tenant.as_ref().map_or_else(|| format!("smartnode {hint}"), |tenant| tenant_command(tenant, &hint));
        Some(Alert { kind, tenant, name, code, reason, since_ms: Some(since_ms), hint })
    });
    alerts.collect()
}

/// The active mutes that match an alert, each with its expiry and the tenant whose sinks it silences. An operator's
/// mute silences all sinks.
fn mutes<'a>(state: &'a State, alert: &Alert, now_ms: u64) -> Vec<(u64, Option<&'a Name>)> {
    let (key, kind, mut found) = (alert.key(), alert.kind.as_str(), Vec::new());
    let (qualified, short) = (format!("{kind}/{}", qualified_name(&key)), format!("{kind}/{}", alert.name));
    let names = ["all", kind, alert.code, &qualified, &key_text(&key)];
    let scopes = std::iter::successors(Some(alert.tenant.as_ref()), |tenant| {
        Some(state.tenants.get((*tenant)?)?.parent.as_ref())
    });
    for tenant in scopes {
        // An unqualified name refers to a resource of the mute's own tenant.
        for name in names.into_iter().chain((tenant == alert.tenant.as_ref()).then_some(short.as_str())) {
            if let Some(record) = state.policies.get(&PolicyKey::new(PolicyKind::Mute, tenant, name))
                && let Policy::Mute { until_ms, .. } = record.policy
                && until_ms > now_ms
            {
                // Below this feature level, every recorded alert goes to all sinks, so a tenant's mute has to act like
                // an operator's.
                let has_audiences = state.settings.feature_level >= ALERT_NOTICE_LEVEL;
                found.push((until_ms, record.set_by.as_ref().filter(|_| has_audiences)));
            }
        }
    }
    found
}

/// Returns when the alert's mute expires for the sinks of tenant `receiver`, or for the cluster's sinks if `receiver`
/// is `None`.
pub(crate) fn muted_until(state: &State, alert: &Alert, receiver: Option<&Name>, now_ms: u64) -> Option<u64> {
    let covers = |root: &Name| receiver.is_some_and(|receiver| state.is_within(receiver, root));
    mutes(state, alert, now_ms).into_iter().filter(|(_, root)| root.is_none_or(covers)).map(|(until, _)| until).max()
}

/// The topmost tenant that has muted an alert.
pub(crate) fn muting_tenant(state: &State, alert: &Alert, now_ms: u64) -> Option<Name> {
    let tenants = mutes(state, alert, now_ms).into_iter().filter_map(|(_, tenant)| tenant);
    tenants.reduce(|a, b| if state.is_within(a, b) { b } else { a }).cloned()
}

/// The policy key and the reason that acknowledge this occurrence of an alert.
pub(crate) fn acknowledgement(alert: &Alert) -> (PolicyKey, String) {
    let name = format!("{ACKNOWLEDGED_PREFIX}{}", key_text(&alert.key()));
    (PolicyKey::new(PolicyKind::Mute, alert.tenant.as_ref(), &name), alert.since_ms.unwrap_or(0).to_string())
}

pub(crate) fn is_acknowledged(state: &State, alert: &Alert, now_ms: u64) -> bool {
    let (key, occurrence) = acknowledgement(alert);
    let policy = state.policies.get(&key).map(|record| &record.policy);
    matches!(policy, Some(Policy::Mute { until_ms, reason }) if *until_ms > now_ms && *reason == occurrence)
}
