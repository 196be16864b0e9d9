//! Limits how long a replacement may keep its tenant above the quota.

use std::time::Duration;

use fabric::human;
use raft_store::command::ServiceStep;

use super::Facts;

/// Tenants choose the monitoring, readiness and drain periods, so those cannot be the limit.
const SURGE_MAX_MS: u64 = 15 * 60_000;

/// The steps that end an overdue surge: deleting the old machine if it is already draining, or else the new one.
pub(super) fn expire(facts: &Facts<'_>) -> Option<Vec<ServiceStep>> {
    let (members, new) = (&facts.service.members, &facts.machines.get(&facts.service.options.surge?)?.record);
    let is_ending = members.keys().any(|id| facts.undeleted_machine(id).is_none());
    if is_ending || facts.now_ms < new.created_ms.saturating_add(SURGE_MAX_MS) {
        return None;
    }
    if let Some((old, _)) = members.iter().find(|(_, member)| member.drain_start_ms.is_some()) {
        return Some(vec![ServiceStep::Remove { machine: *old }]);
    }
    let mut steps = vec![ServiceStep::Remove { machine: new.id }];
    if facts.is_rolling() && !facts.service.options.stopped {
        let (name, limit) = (&new.name, human::duration(Duration::from_millis(SURGE_MAX_MS)));
        let failure = format!("machine {name} exceeded the quota for {limit}; use --update-order stop-first");
        steps.push(ServiceStep::FinishUpdate { failure: Some(failure) });
    }
    Some(steps)
}

/// Postpones new machines until the replaced one is gone, since the ledger would refuse them and start a backoff.
pub(super) fn adjust(facts: &Facts<'_>, steps: &mut Vec<ServiceStep>) {
    if facts.service.options.surge.is_some() && facts.active_machines().len() < facts.service.members.len() {
        steps.retain(|step| !matches!(step, ServiceStep::Add { .. }));
    }
}
