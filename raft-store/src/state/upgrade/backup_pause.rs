//! Stores paused backup schedules in the format of the cluster's feature level.
//!
//! From level 7 the pause is a field of the volume or of the settings. Below, it stays inside the plan, where 0.6 reads
//! it.

use fabric::model::{BackupPlan, BackupSchedule, VolumeRecord};

use super::State;

impl State {
    /// The schedule of the cluster's own backups.
    pub fn backup_schedule(&self) -> Option<BackupSchedule<'_>> {
        let settings = &self.settings.extension;
        Some(BackupSchedule::from_record(settings.backup.as_deref()?, settings.is_backup_paused))
    }

    /// Returns the value for the pause field of the record that will hold `plan`.
    fn take_pause(&self, plan: Option<&mut BackupPlan>) -> bool {
        self.has_safe_defaults() && plan.is_some_and(BackupPlan::take_pause)
    }

    /// Replaces the cluster's schedule. `plan` is from a command, or from [`BackupSchedule::to_plan`].
    pub(in crate::state) fn set_backup_schedule(&mut self, mut plan: Option<Box<BackupPlan>>) {
        self.settings.extension.is_backup_paused = self.take_pause(plan.as_deref_mut());
        self.settings.extension.backup = plan;
    }

    /// Like [`State::set_backup_schedule`], for a volume that the caller then stores.
    pub(in crate::state) fn with_backup_schedule(
        &self,
        mut volume: VolumeRecord,
        mut plan: Option<Box<BackupPlan>>,
    ) -> VolumeRecord {
        volume.options.is_backup_paused = self.take_pause(plan.as_deref_mut());
        volume.backup = plan;
        volume
    }
}

pub(super) fn convert(state: &mut State) {
    state.set_backup_schedule(state.backup_schedule().map(BackupSchedule::to_plan));
    let is_paused = |volume: &&VolumeRecord| volume.backup_schedule().is_some_and(|schedule| schedule.is_paused);
    let paused: Vec<VolumeRecord> = state.volumes.values().filter(is_paused).cloned().collect();
    for volume in paused {
        let plan = volume.backup_schedule().map(BackupSchedule::to_plan);
        let volume = state.with_backup_schedule(volume, plan);
        state.volumes.insert(volume.id, volume);
    }
}

#[cfg(test)]
mod tests {
    use fabric::VolumeId;

    use super::*;
    use crate::command::{Command, SettingCommand, VolumeCommand};
    use crate::limits::SAFE_DEFAULTS_LEVEL;
    use crate::state::tests::{World, backup_plan, name, setting};

    const VOLUME: VolumeId = VolumeId([8; 16]);

    /// Saves the schedules of the cluster and of the volume.
    fn save(world: &mut World, is_paused: bool) {
        let plan = BackupSchedule { plan: &backup_plan("/mnt"), is_paused }.to_plan();
        world.ok(setting(SettingCommand::BackUp { plan: Some(plan.clone()) }));
        world.ok(Command::Volume(Box::new(VolumeCommand::Schedule {
            tenant: name("default"),
            name: name("data"),
            plan: Some(plan),
            expected_revision: None,
        })));
    }

    fn restored_at(level: u32) -> World {
        let mut world = World::at_level(level);
        let import = VolumeCommand::Import {
            id: VOLUME,
            tenant: name("default"),
            name: name("data"),
            size_bytes: 1 << 30,
            copies: 0,
            sync_interval_ms: 10_000,
        };
        world.ok(Command::Volume(Box::new(import)));
        save(&mut world, false);
        world.state.start_backup_lineage("1".into());
        world
    }

    fn schedules(world: &World) -> [BackupSchedule<'_>; 2] {
        [world.state.backup_schedule().unwrap(), world.state.volumes[&VOLUME].backup_schedule().unwrap()]
    }

    #[test]
    fn raising_the_level_moves_the_pause_into_a_field() {
        let mut world = restored_at(SAFE_DEFAULTS_LEVEL - 1);
        for schedule in schedules(&world) {
            assert!(schedule.is_paused);
            assert_eq!(schedule.plan.last_attempt_ms, u64::MAX, "0.6 reads the pause from the plan");
            assert_eq!(schedule.plan.problem.as_deref(), schedule.problem());
        }
        assert!(!world.state.settings.extension.is_backup_paused);
        assert!(!world.state.volumes[&VOLUME].options.is_backup_paused);

        world.ok(Command::SetFeatureLevel { level: SAFE_DEFAULTS_LEVEL });
        for schedule in schedules(&world) {
            assert_eq!(schedule, BackupSchedule { plan: &backup_plan("/mnt"), is_paused: true });
            assert!(schedule.problem().is_some());
        }
    }

    #[test]
    fn pause_survives_an_update_and_a_late_result_until_it_is_resumed() {
        for level in [SAFE_DEFAULTS_LEVEL - 1, SAFE_DEFAULTS_LEVEL] {
            let mut world = restored_at(level);
            save(&mut world, true);
            world.ok(setting(SettingCommand::BackedUp { created_ms: Some(5), problem: None }));
            let report = VolumeCommand::BackedUp { volume: VOLUME, epoch: 1, created_ms: Some(5), problem: None };
            world.ok(Command::Volume(Box::new(report)));
            for schedule in schedules(&world) {
                assert!(schedule.is_paused, "level {level}");
                assert_eq!(schedule.plan.last_ms, Some(5));
                assert_eq!(schedule.plan.problem.is_none(), level == SAFE_DEFAULTS_LEVEL);
            }
            // An update that was prepared during the pause does not pause a resumed schedule.
            for is_paused in [false, true] {
                save(&mut world, is_paused);
                assert!(schedules(&world).iter().all(|schedule| !schedule.is_paused), "level {level}");
            }
        }
    }
}
