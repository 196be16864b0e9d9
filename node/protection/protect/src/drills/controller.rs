//! The leader's work: starts scheduled drills, and removes the clones of drills that have ended abnormally.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Code, OperationId};
use raft_store::policies::drills::Drill;
use raft_store::policies::protection::DrillRule;
use raft_store::policies::units::Unit;
use raft_store::state::Topic;
use smartnode_api_types::backend::{OperationState, Write};
use smartnode_api_types::types::{DrillSource, StartDrill};
use tokio::time::Instant;

use crate::handle::Protect;
use crate::outcomes::{Activity, Outcome};

const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Each refused deletion is an audit entry.
const SWEEP_RETRY_DELAY: Duration = Duration::from_secs(60);
const SCHEDULE_INTERVAL: Duration = Duration::from_secs(5);
const SCHEDULED_TIMEOUT_MS: u64 = 3_600_000;
/// A failed drill is repeated after this time, so that its alert can resolve before the next regular one.
const RETRY_DELAY_MS: u64 = 3_600_000;
/// Limits the attempts that leave no result, such as cancelled ones.
const ATTEMPT_INTERVAL_MIN: Duration = Duration::from_secs(60);

fn is_due(outcome: &Outcome, every_ms: u64, now_ms: u64) -> bool {
    let delay_ms = if outcome.error.is_some() { every_ms.min(RETRY_DELAY_MS) } else { every_ms };
    // An attempt lies in the future if a wrong clock has been corrected since.
    outcome.attempted_ms == 0 || now_ms.abs_diff(outcome.attempted_ms) >= delay_ms
}

pub(crate) async fn run(protect: &Arc<Protect>) {
    tokio::join!(protect.sweep_clones(), protect.schedule_drills());
}

impl Protect {
    async fn sweep_clones(&self) {
        let mut changes = self.cluster.ledger().watch(&[Topic::Policies]);
        let mut failed: BTreeMap<String, Instant> = BTreeMap::new();
        loop {
            let drills: Vec<(String, Drill)> =
                self.read(|state| state.drills().map(|it| (it.key.name.clone(), it.value)).collect());
            if drills.is_empty() && changes.changed().await.is_ok() {
                continue;
            }
            failed.retain(|_, at| at.elapsed() < SWEEP_RETRY_DELAY);
            for (id, drill) in drills {
                if failed.contains_key(&id) || self.is_drill_running(&drill).await {
                    continue;
                }
                let result = match self.advance_removal(&drill).await {
                    Ok(true) => self.forget_drill(&id, &drill).await,
                    waiting => waiting.map(drop),
                };
                if let Err(failure) = result {
                    tracing::warn!(drill = id, unit = %drill.unit, %failure, "failed to remove the clone of a drill");
                    failed.insert(id, Instant::now());
                }
            }
            tokio::time::sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Starts one drill per tenant at a time, since each needs capacity at the standby's site.
    async fn schedule_drills(&self) {
        let mut changes = self.cluster.ledger().watch(&[Topic::Policies]);
        let mut attempts: BTreeMap<Unit, (Instant, Option<OperationId>)> = BTreeMap::new();
        let is_running = |id: &Option<OperationId>| {
            let operation = id.and_then(|id| self.parts.requests.operations().get(id));
            operation.is_some_and(|it| it.state == OperationState::Running)
        };
        loop {
            let rules: Option<Vec<(Unit, DrillRule)>> = self.read(|state| {
                state.site_links().next()?;
                Some(state.protected_units().into_iter().filter_map(|(unit, it)| Some((unit, it.drill?))).collect())
            });
            if rules.is_none() && changes.changed().await.is_ok() {
                continue;
            }
            attempts.retain(|_, (at, id)| at.elapsed() < ATTEMPT_INTERVAL_MIN || is_running(id));
            for (unit, rule) in rules.unwrap_or_default() {
                let is_blocked = attempts
                    .iter()
                    .any(|(other, (_, id))| *other == unit || (other.tenant == unit.tenant && is_running(id)));
                if !is_blocked && self.is_drill_due(&unit, &rule).await {
                    let operation = self.start_scheduled(&unit, rule).await;
                    attempts.insert(unit, (Instant::now(), operation));
                }
            }
            tokio::time::sleep(SCHEDULE_INTERVAL).await;
        }
    }

    /// The primary's site keeps the schedule. An incomplete standby has its own alert.
    async fn is_drill_due(&self, unit: &Unit, rule: &DrillRule) -> bool {
        let outcome = self.outcome(unit, Activity::StandbyDrill).await;
        is_due(&outcome, rule.every_ms, self.cluster.ledger().now_ms())
            && self.standby_state(unit).await.is_ok_and(|standby| !standby.is_here && standby.age_ms.is_some())
    }

    async fn start_scheduled(&self, unit: &Unit, rule: DrillRule) -> Option<OperationId> {
        let caller = self.controller_caller(&unit.tenant);
        let write = Write { caller, idempotency: None, if_revision: None, dry_run: false };
        let request = StartDrill {
            source: DrillSource::Standby,
            key: None,
            service: rule.service.filter(|_| !rule.command.is_empty()),
            command: rule.command,
            timeout_ms: Some(SCHEDULED_TIMEOUT_MS),
        };
        match self.start_drill(&write, unit, request).await {
            Ok(operation) => return Some(operation.id),
            // The drill that is already running provides the result.
            Err(failure) if failure.refusal.code == Code::Exists => {}
            Err(failure) => self.record_outcome(unit, Activity::StandbyDrill, Err(failure.to_string())).await,
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_drill_is_repeated_before_its_interval_ends() {
        let (day_ms, passed) = (86_400_000, Outcome { attempted_ms: 1, ..Outcome::default() });
        let failed = Outcome { error: Some("unhealthy".into()), ..passed.clone() };
        assert!(is_due(&Outcome::default(), day_ms, 5));
        assert!(!is_due(&passed, day_ms, day_ms) && is_due(&passed, day_ms, day_ms + 1));
        assert!(!is_due(&failed, day_ms, RETRY_DELAY_MS) && is_due(&failed, day_ms, RETRY_DELAY_MS + 1));
    }
}
