//! Alerts for failing sinks and exhausted budgets, and the lookup of mutes and acknowledgements.

use fabric::model::Name;
use raft_store::command::PolicyKey;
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
    let sinks = state.sinks().filter_map(|sink| {
        let error = statuses.status(state, &sink).current_error();
        let (reason, since_ms) = error.filter(|(_, since_ms)| now_ms >= since_ms + SINK_FAILURE_GRACE_MS)?;
        let (name, command) = (format!("sink {}", sink.key.name), format!("sink test {}", sink.key.name));
        Some(record_alert(&sink.key, name, "sink-failing", reason, Some(since_ms), &command))
    });
    let budgets = state.budgets().filter_map(|budget| {
        let (reason, since_ms) = budget.problem?.clone();
        let code = if budget.watermark >= 100 { "budget-used-up" } else { "budget-nearly-used" };
        Some(record_alert(budget.key, "budget".to_owned(), code, reason, Some(since_ms), "usage"))
    });
    sinks.chain(budgets).collect()
}

/// An alert for the owner of a record, which is a tenant or the cluster. `command` is suggested in the hint.
pub(super) fn record_alert(
    key: &PolicyKey,
    name: String,
    code: &'static str,
    reason: String,
    since_ms: Option<u64>,
    command: &str,
) -> Alert {
    let (kind, hint) = match &key.tenant {
        Some(tenant) => (AlertKind::Tenant, tenant_command(tenant, command)),
        None => (AlertKind::Cluster, format!("smartnode {command}")),
    };
    Alert { kind, tenant: key.tenant.clone(), name, code, reason, since_ms, hint }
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
            if let Some(mute) = state.mute(tenant, name).filter(|mute| mute.value.until_ms > now_ms) {
                found.push((mute.value.until_ms, mute.set_by));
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

/// The name and the reason of the mute that acknowledges this occurrence of an alert.
pub(crate) fn acknowledgement(alert: &Alert) -> (String, String) {
    let name = format!("{ACKNOWLEDGED_PREFIX}{}", key_text(&alert.key()));
    (name, alert.since_ms.unwrap_or(0).to_string())
}

pub(crate) fn is_acknowledged(state: &State, alert: &Alert, now_ms: u64) -> bool {
    let (name, occurrence) = acknowledgement(alert);
    state
        .mute(alert.tenant.as_ref(), &name)
        .is_some_and(|it| it.value.until_ms > now_ms && it.value.reason == occurrence)
}
