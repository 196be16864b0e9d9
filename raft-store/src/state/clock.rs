//! Cluster time: a log entry's timestamp (its *stamp*, which never decreases) minus the current correction offset.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::model::{BackupPlan, ServiceRecord, VolumeOptions};
use imbl::OrdMap;

use super::State;
use super::records::TimeCorrection;
use crate::command::{Outcome, Policy};
use crate::time::TOLERANCE_MS;

/// Number of past corrections retained to convert older stamps to cluster time.
const CORRECTIONS_MAX: usize = 32;
/// From this feature level on, a correction keeps the order of unsettled primaries and the placements that use them.
const ASSIGNMENT_ORDER_LEVEL: u32 = 6;

impl State {
    /// Cluster time of the last entry, in Unix milliseconds. A correction can move it back.
    pub fn now_ms(&self) -> u64 {
        self.settings.at_ms.saturating_sub(self.stamp_offset_ms())
    }

    /// How far stamps are ahead of cluster time.
    pub fn stamp_offset_ms(&self) -> u64 {
        self.settings.extension.time_corrections.last().map_or(0, |correction| correction.offset_ms)
    }

    /// Converts a stamp to cluster time, for display.
    pub fn time_of(&self, stamp_ms: u64) -> u64 {
        let correction = self.settings.extension.time_corrections.iter().rfind(|it| it.from_stamp_ms <= stamp_ms);
        stamp_ms.saturating_sub(correction.map_or(0, |correction| correction.offset_ms))
    }

    pub(super) fn correct_time(&mut self, time_ms: u64) -> Outcome {
        let offset_ms = self.settings.at_ms.checked_sub(time_ms).filter(|ms| *ms > TOLERANCE_MS).unwrap_or(0);
        let by_ms = offset_ms.saturating_sub(self.stamp_offset_ms());
        // Also apply the correction to earlier stamps that would otherwise be in the future. They must have been issued
        // while the clock was wrong.
        let from_stamp_ms = self.settings.at_ms - by_ms;
        let corrections = &mut self.settings.extension.time_corrections;
        corrections.push(TimeCorrection { from_stamp_ms, offset_ms });
        corrections.drain(..corrections.len().saturating_sub(CORRECTIONS_MAX));
        if by_ms > 0 {
            self.rewind(Rewind { now_ms: self.now_ms(), by_ms });
        }
        Outcome::Done { revision: self.revision() }
    }

    /// Maps the times of unsettled primaries and of their machines' placements to times in the same order, none of them
    /// after `now_ms`. The order decides whether a machine's confirmation settles a volume, so clamping both to one
    /// value could settle a volume that has no content yet.
    fn rewound_assignment_times(&self, now_ms: u64) -> BTreeMap<u64, u64> {
        let mut rewound = BTreeMap::new();
        if self.settings.feature_level < ASSIGNMENT_ORDER_LEVEL {
            return rewound;
        }
        let mut times = BTreeSet::new();
        for volume in self.volumes.values() {
            let Some(primary) = volume.primary.filter(|primary| !primary.settled) else { continue };
            times.insert(primary.since_ms);
            times.extend(self.users_of(volume).into_iter().filter_map(|user| Some(user.placement?.since_ms)));
        }
        let mut latest_ms = now_ms;
        for old_ms in times.into_iter().rev() {
            let new_ms = latest_ms.min(old_ms);
            rewound.insert(old_ms, new_ms);
            latest_ms = new_ms.saturating_sub(1);
        }
        rewound
    }

    /// Adjusts the stored times that schedules and timeouts depend on. The creation times of tenants and services are
    /// not changed, because paths and credentials are derived from them.
    fn rewind(&mut self, rewind: Rewind) {
        let assignments = self.rewound_assignment_times(rewind.now_ms);
        let clamp_in_order = |since_ms: &mut u64| match assignments.get(&*since_ms) {
            Some(new_ms) => *since_ms = *new_ms,
            None => rewind.clamp_to_now(since_ms),
        };
        update_all(&mut self.tokens, |token| rewind.shift_lifetime(&mut token.created_ms, &mut token.expires_ms));
        update_all(&mut self.api_tokens, |token| rewind.shift_lifetime(&mut token.created_ms, &mut token.expires_ms));
        update_all(&mut self.nodes, |node| node.absent_until_ms.iter_mut().for_each(|ms| rewind.shift_deadline(ms)));
        update_all(&mut self.services, |service| rewind.adjust_service(service));
        update_all(&mut self.alerts, |alert| rewind.clamp_to_now(&mut alert.since_ms));
        update_all(&mut self.images, |image| rewind.clamp_to_now(&mut image.created_ms));
        update_all(&mut self.domains, |domain| domain.lapsed_ms.iter_mut().for_each(|ms| rewind.clamp_to_now(ms)));
        update_all(&mut self.machines.0, |machine| {
            let machine = Arc::make_mut(machine);
            rewind.clamp_to_now(&mut machine.created_ms);
            rewind.shift_deadline(&mut machine.not_before_ms);
            if let Some(placement) = &mut machine.placement {
                clamp_in_order(&mut placement.since_ms);
                placement.active_move.iter_mut().for_each(|moving| rewind.clamp_to_now(&mut moving.since_ms));
            }
        });
        update_all(&mut self.volumes, |volume| {
            rewind.clamp_to_now(&mut volume.created_ms);
            volume.primary.iter_mut().for_each(|primary| clamp_in_order(&mut primary.since_ms));
            if volume.backup_schedule().is_some_and(|schedule| !schedule.is_paused) {
                volume.backup.iter_mut().for_each(|plan| rewind.adjust_backup(plan));
            }
            rewind.adjust_snapshots(&mut volume.options);
        });
        update_all(&mut self.certificates, |certificate| {
            let certificate = Arc::make_mut(certificate);
            rewind.shift_deadline(&mut certificate.not_before_ms);
            certificate.order.iter_mut().for_each(|order| rewind.shift_deadline(&mut order.until_ms));
        });
        update_all(&mut self.policies, |record| {
            let record = Arc::make_mut(record);
            record.problem.iter_mut().for_each(|(_, since_ms)| rewind.clamp_to_now(since_ms));
            if let Policy::Mute { until_ms, .. } = &mut record.policy {
                rewind.shift_deadline(until_ms);
            }
        });
        self.settings.extension.balanced.values_mut().for_each(|ms| rewind.clamp_to_now(ms));
        if self.backup_schedule().is_some_and(|schedule| !schedule.is_paused) {
            self.settings.extension.backup.iter_mut().for_each(|plan| rewind.adjust_backup(plan));
        }
    }
}

fn update_all<K: Ord + Clone, V: Clone>(records: &mut OrdMap<K, V>, change: impl Fn(&mut V)) {
    for key in records.keys().cloned().collect::<Vec<_>>() {
        records.get_mut(&key).into_iter().for_each(&change);
    }
}

/// Adjusts stored times after a correction has moved cluster time back by `by_ms`. `now_ms` is the corrected time.
#[derive(Clone, Copy)]
struct Rewind {
    now_ms: u64,
    by_ms: u64,
}

impl Rewind {
    /// Keeps the time of a past event from being in the future.
    fn clamp_to_now(self, at_ms: &mut u64) {
        *at_ms = self.now_ms.min(*at_ms);
    }

    /// Shifts a future deadline back, so that the time remaining stays the same.
    fn shift_deadline(self, until_ms: &mut u64) {
        if *until_ms > self.now_ms {
            *until_ms = until_ms.saturating_sub(self.by_ms);
        }
    }

    /// Shifts a token that now appears to be created in the future. Older tokens may predate the clock error, so they
    /// keep their expiry.
    fn shift_lifetime(self, created_ms: &mut u64, expires_ms: &mut u64) {
        if *created_ms > self.now_ms {
            self.shift_deadline(created_ms);
            self.shift_deadline(expires_ms);
        }
    }

    fn adjust_backup(self, plan: &mut BackupPlan) {
        plan.last_ms.iter_mut().chain([&mut plan.last_attempt_ms]).for_each(|ms| self.clamp_to_now(ms));
    }

    fn adjust_snapshots(self, options: &mut VolumeOptions) {
        if let Some(schedule) = options.snapshot_schedule.as_deref_mut() {
            self.clamp_to_now(&mut schedule.created_ms);
            schedule.attempt_ms.iter_mut().chain(&mut schedule.ready_ms).for_each(|ms| self.clamp_to_now(ms));
        }
        if let Some(held_ms) = options.scheduled.as_mut().and_then(|mark| mark.held_ms.as_mut()) {
            self.clamp_to_now(held_ms);
        }
    }

    fn adjust_service(self, service: &mut ServiceRecord) {
        self.clamp_to_now(&mut service.rollout.since_ms);
        self.clamp_to_now(&mut service.scaled_ms);
        self.shift_deadline(&mut service.not_before_ms);
        service
            .members
            .values_mut()
            .filter_map(|member| member.drain_start_ms.as_mut())
            .for_each(|ms| self.clamp_to_now(ms));
        for eviction in &mut service.options.evictions {
            self.clamp_to_now(&mut eviction.since_ms);
            self.clamp_to_now(&mut eviction.renewed_ms);
        }
        for run in &mut service.runs {
            run.ended_ms.iter_mut().chain([&mut run.due_ms, &mut run.started_ms]).for_each(|ms| self.clamp_to_now(ms));
            self.shift_deadline(&mut run.not_before_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::TokenId;
    use fabric::model::AccessRole;

    use crate::command::{AccessCommand, Command, SettingCommand};
    use crate::feed::FeedView;
    use crate::snapshot::{CaKeys, from_records, to_records};
    use crate::state::tests::{World, access, api_token, create_service, name, node_id, setting};

    const SKEW_MS: u64 = 7_200_000;

    #[test]
    fn a_correction_rewinds_schedules_and_deadlines_but_not_stamps() {
        let mut world = World::new();
        let (start_ms, time_ms) = (world.at_ms, world.at_ms + 10);
        world.ok(Command::SetFeatureLevel { level: 4 });
        world.at_ms = time_ms + SKEW_MS;
        let token = api_token(9, None, AccessRole::Operator);
        world.ok(access(AccessCommand::CreateToken(token.clone())));
        world.ok(create_service("web", 1));
        world.ok(Command::PlanAbsence { node: node_id(2), for_ms: 60_000 });
        world.err(setting(SettingCommand::CorrectTime { time_ms }));
        world.ok(Command::SetFeatureLevel { level: 5 });
        world.err_from(4, setting(SettingCommand::CorrectTime { time_ms }));
        world.ok(setting(SettingCommand::CorrectTime { time_ms }));

        let state = &world.state;
        assert_eq!((state.now_ms(), state.settings.at_ms), (time_ms, time_ms + SKEW_MS));
        assert_eq!((state.time_of(start_ms), state.time_of(world.at_ms)), (start_ms, time_ms));
        assert_eq!(state.api_tokens[&token.id].expires_ms, time_ms + token.ttl_ms);
        assert_eq!(state.tokens[&TokenId([1; 8])].expires_ms, start_ms + 3_600_000);
        assert_eq!(state.service(&name("default"), &name("web")).unwrap().rollout.since_ms, time_ms);
        assert_eq!(state.nodes[&node_id(2)].absent_until_ms, Some(time_ms + 60_000));
        assert!(state.is_absent(node_id(2)));
        assert_eq!(from_records(to_records(state, CaKeys::With)).unwrap().now_ms(), time_ms);
        let view = FeedView::from_state(state, node_id(4), (1, world.index), Vec::new());
        let received = FeedView::decode((view.at, view.at_ms), &view.encode()).unwrap();
        assert_eq!(received.to_state(&Default::default()).now_ms(), time_ms);
    }
}
