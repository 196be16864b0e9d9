//! Sinks that fail, budgets that run out, and which problems are muted.

use raft_store::command::{Policy, PolicyKind};
use raft_store::state::State;
use smartnode_api::types::TroubleKind;

use super::{Trouble, command};

/// A sink counts as failing after so long, since the next attempts often succeed.
const FAILING_MS: u64 = 60_000;

/// All such troubles.
pub fn troubles(wished: &State, now_ms: u64) -> Vec<Trouble> {
    let all = wished.policies_of(PolicyKind::Sink).chain(wished.policies_of(PolicyKind::Budget));
    let troubles = all.filter_map(|record| {
        let ((reason, since_ms), tenant) = (wished.policy_error(record)?, record.key.tenant.clone());
        let (name, code, next) = match record.key.kind {
            PolicyKind::Sink if now_ms < since_ms + FAILING_MS => return None,
            PolicyKind::Sink => {
                (format!("sink {}", record.key.name), "sink-failing", format!("sink test {}", record.key.name))
            }
            _ if record.mark >= 100 => ("budget".to_owned(), "budget-used-up", "usage".to_owned()),
            _ => ("budget".to_owned(), "budget-nearly-used", "usage".to_owned()),
        };
        let kind = if tenant.is_some() { TroubleKind::Tenant } else { TroubleKind::Cluster };
        let next = tenant.as_ref().map_or_else(|| format!("smartnode {next}"), |tenant| command(tenant, &next));
        Some(Trouble { kind, tenant, name, code, reason, since_ms: Some(since_ms), next })
    });
    troubles.collect()
}

/// Until when a problem is muted: by the cluster, by its tenant, or by a tenant above.
pub fn muted_until(state: &State, trouble: &Trouble, now_ms: u64) -> Option<u64> {
    let kind = trouble.kind.word();
    let shown = format!("{kind}/{}", trouble.clone().shown().name);
    let names = ["all", kind, trouble.code, &shown, &format!("{kind}/{}", trouble.name)];
    let scopes = std::iter::successors(Some(trouble.tenant.as_ref()), |tenant| {
        Some(state.tenants.get((*tenant)?)?.parent.as_ref())
    });
    let mutes = scopes.flat_map(|tenant| {
        // A name without its tenant means a thing of the mute's own tenant.
        let names = &names[..if tenant == trouble.tenant.as_ref() { 5 } else { 4 }];
        names.iter().filter_map(move |name| state.policy(PolicyKind::Mute, tenant, name))
    });
    let ends = mutes.filter_map(|mute| if let Policy::Mute { until_ms, .. } = mute { Some(*until_ms) } else { None });
    ends.filter(|until_ms| *until_ms > now_ms).max()
}
