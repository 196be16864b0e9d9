//! Backs up each protected unit at the interval of its target. Runs on the leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::Name;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use raft_store::policies::units::Unit;
use raft_store::state::State;
use smartnode_volumes::has_data;

use super::create::{BACKUP_KIND, check_can_back_up};
use crate::handle::Protect;
use crate::outcomes::{Activity, Outcome};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Units that are backed up at the same time.
const CONCURRENCY: usize = 4;
/// The pause before a failed backup is retried, unless the next one is due sooner.
const RETRY_MS: u64 = 300_000;
/// A last backup that is further in the future comes from a wrong clock.
const CLOCK_SKEW_MS: u64 = 3_600_000;

/// A unit that has a backup rule.
struct Schedule {
    unit: Unit,
    target: Name,
    every_ms: u64,
    /// The volumes with data.
    volumes: Vec<String>,
}

/// When the next backup is due. A new target or volume does not wait for the interval.
fn due_ms(schedule: &Schedule, outcome: &Outcome, now_ms: u64) -> u64 {
    let is_plausible = |at_ms: u64| at_ms <= now_ms.saturating_add(CLOCK_SKEW_MS);
    let last = outcome.last_success.as_ref().filter(|last| {
        let has_all = schedule.volumes.iter().all(|volume| last.volumes.contains(volume));
        has_all && last.source == schedule.target.as_str() && is_plausible(last.data_ms)
    });
    let next_ms = last.map_or(0, |last| last.data_ms.saturating_add(schedule.every_ms));
    match outcome.error.is_some() && is_plausible(outcome.attempted_ms) {
        true => next_ms.max(outcome.attempted_ms + RETRY_MS.min(schedule.every_ms)),
        false => next_ms,
    }
}

fn schedules(state: &State) -> Vec<Schedule> {
    let mut schedules = Vec::new();
    if state.named_targets().into_iter().next().is_none() {
        return schedules;
    }
    for tenant in state.tenants.keys() {
        for (unit, members) in state.units_with_members(tenant) {
            let Some(target) = state.effective_protection(&unit).backup else { continue };
            let Some(settings) = state.named_target(&target).filter(|it| !it.is_paused) else { continue };
            let stored = members.volumes.iter().filter(|volume| volume.options.outside.is_none() && has_data(volume));
            let volumes = stored.map(|volume| volume.name.to_string()).collect();
            // A machine's first start may not have prepared its volumes yet.
            let is_starting =
                members.volumes.iter().any(|it| it.primary.is_some_and(|it| !it.settled && it.epoch == 1));
            if !members.is_empty() && !is_starting {
                schedules.push(Schedule { unit, target, every_ms: settings.every_ms, volumes });
            }
        }
    }
    schedules
}

impl Protect {
    /// The backups that can start now, the most overdue first.
    async fn due_backups(&self, running: &BTreeSet<Unit>) -> Vec<Schedule> {
        let (state, now_ms, mut due) = (self.read(State::clone), self.cluster.ledger().now_ms(), Vec::new());
        for schedule in schedules(&state).into_iter().filter(|it| !running.contains(&it.unit)) {
            let unit = &schedule.unit;
            let at_ms = due_ms(&schedule, &self.outcome(unit, Activity::Backup).await, now_ms);
            if at_ms <= now_ms && !self.is_running(BACKUP_KIND, unit) && !self.is_half_restored(unit) {
                due.push((at_ms, schedule));
            }
        }
        due.sort_by_key(|(at_ms, _)| *at_ms);
        let ready = due.into_iter().map(|(_, schedule)| schedule);
        let ready = ready.filter(|schedule| check_can_back_up(&state, &schedule.unit).is_ok());
        ready.take(CONCURRENCY.saturating_sub(running.len())).collect()
    }

    async fn run_scheduled_backup(&self, Schedule { unit, target, .. }: Schedule) -> Unit {
        match self.parts.requests.operations().begin(BACKUP_KIND, Some(unit.tenant.clone()), &unit.to_string()) {
            Ok(progress) => {
                let result = self.back_up(&unit, &target, false, &progress).await;
                if let Err(failure) = &result {
                    tracing::warn!(tenant = %unit.tenant, %unit, reason = %failure, "failed to back up a unit");
                    if progress.cancelled.is_cancelled() {
                        // Without an outcome, the backup would start again at once.
                        self.record_outcome(&unit, Activity::Backup, Err(failure.refusal.message.clone())).await;
                    }
                }
                progress.finish(result.map_err(|failure| *failure.refusal));
            }
            Err(refusal) => self.record_outcome(&unit, Activity::Backup, Err(refusal.message)).await,
        }
        unit
    }
}

pub(crate) async fn run(protect: &Arc<Protect>) {
    let (mut backups, mut running) = (FuturesUnordered::new(), BTreeSet::new());
    loop {
        // Without the earlier outcomes, every unit would appear due.
        if running.len() < CONCURRENCY && protect.cluster.merge_store().is_ready() {
            for schedule in protect.due_backups(&running).await {
                running.insert(schedule.unit.clone());
                backups.push(protect.run_scheduled_backup(schedule));
            }
        }
        let pause = tokio::time::sleep(POLL_INTERVAL);
        tokio::pin!(pause);
        loop {
            tokio::select! {
                biased;
                Some(unit) = backups.next() => running.remove(&unit),
                () = &mut pause => break,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outcomes::Success;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn a_backup_is_due_after_the_interval_or_for_a_new_target_or_volume() {
        let unit = Unit::parse(&"acme".parse().unwrap(), "project/shop").unwrap();
        let schedule =
            Schedule { unit, target: "nightly".parse().unwrap(), every_ms: DAY_MS, volumes: vec!["data".into()] };
        let good =
            Success { data_ms: 10, source: "nightly".into(), volumes: vec!["data".into()], ..Success::default() };
        let due = |last_success: Option<Success>, failed_ms: Option<u64>| {
            let (attempted_ms, error) = (failed_ms.unwrap_or(0), failed_ms.map(|_| "full".to_owned()));
            due_ms(&schedule, &Outcome { attempted_ms, error, last_success }, DAY_MS)
        };
        assert_eq!(due(None, None), 0);
        assert_eq!(due(Some(good.clone()), None), DAY_MS + 10);
        assert_eq!(due(Some(Success { source: "other".into(), ..good.clone() }), None), 0);
        assert_eq!(due(Some(Success { volumes: Vec::new(), ..good.clone() }), None), 0);
        assert_eq!(due(Some(Success { data_ms: 9 * DAY_MS, ..good.clone() }), None), 0);
        assert_eq!(due(None, Some(20)), RETRY_MS + 20);
        assert_eq!(due(Some(good.clone()), Some(20)), DAY_MS + 10);
        assert_eq!(due(Some(good), Some(DAY_MS + 20)), DAY_MS + 20 + RETRY_MS);
    }
}
