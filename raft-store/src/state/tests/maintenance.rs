//! Volume settings, automatic growth and scheduled snapshots.

use super::*;

const INTERVAL_MS: u64 = 60_000;

pub(crate) fn configure_settings(volume: &str, new_id: Option<VolumeId>, settings: VolumeSettings) -> Command {
    let request = Box::new(ConfigureVolume {
        new_id,
        tenant: name("default"),
        name: name(volume),
        size_bytes: None,
        copies: None,
        sync_interval_ms: None,
        constraints: None,
        preferences: None,
        expected_revision: None,
    });
    MaintenanceCommand::Configure { request, settings }.into()
}

pub(crate) fn keep_one_snapshot(is_group: bool) -> VolumeSettings {
    let (interval_ms, last, is_group) = (Some(INTERVAL_MS), Some(1), Some(is_group));
    let snapshots = Some(SnapshotSettings { interval_ms, last, is_group, ..SnapshotSettings::default() });
    VolumeSettings { snapshots, ..VolumeSettings::default() }
}

pub(crate) fn grow_up_to(limit_bytes: u64) -> VolumeSettings {
    VolumeSettings { grow_to_bytes: Some(limit_bytes), ..VolumeSettings::default() }
}

fn volume<'a>(world: &'a World, volume: &str) -> &'a VolumeRecord {
    world.state.volume_by_name(&name("default"), &name(volume)).unwrap()
}

/// A machine on the worker, node 4, writes to `data` and `wal`.
fn configured(settings: VolumeSettings) -> World {
    let mut world = World::at_level(6);
    world.run(1, spec_with_mounts(&["data:/data", "wal:/wal"]), 4);
    world.ok(configure_settings("data", None, settings));
    world
}

fn schedule(world: &World) -> &SnapshotSchedule {
    volume(world, "data").options.snapshot_schedule.as_deref().unwrap()
}

/// The node and epoch of the primary of `data`.
fn primary(world: &World) -> (u8, u64) {
    let primary = volume(world, "data").primary.unwrap();
    ((1..=4).find(|n| node_id(*n) == primary.node).unwrap(), primary.epoch)
}

fn start(world: &mut World) -> Result<VolumeId, Refusal> {
    let ((node, epoch), volume) = (primary(world), volume(world, "data").id);
    world.apply_from(node, MaintenanceCommand::StartSnapshot { volume, epoch }.into())?;
    Ok(schedule(world).pending.unwrap())
}

fn finish(world: &mut World, problem: Option<&str>) {
    let ((node, epoch), volume, snapshot) = (primary(world), volume(world, "data").id, schedule(world).pending);
    let problem = problem.map(str::to_owned);
    world.ok_from(node, MaintenanceCommand::FinishSnapshot { volume, epoch, snapshot, problem }.into());
}

/// Takes the next snapshot, and returns its members.
fn take(world: &mut World) -> Vec<VolumeId> {
    world.at_ms += INTERVAL_MS;
    let (first, node) = (start(world).unwrap(), primary(world).0);
    let mut members = world.state.volumes[&first].options.snapshot_group.clone();
    members.extend(members.is_empty().then_some(first));
    for &volume in &members {
        world.ok_from(node, volume_command(VolumeCommand::Settle { volume, epoch: 1 }));
    }
    finish(world, None);
    members
}

fn expired(world: &World, ids: &[VolumeId]) -> Vec<bool> {
    ids.iter().map(|id| world.state.volumes[id].is_expired_snapshot()).collect()
}

fn clone_of(source: Name, new: Name, id: u8, snapshot: bool) -> Command {
    volume_command(VolumeCommand::Create {
        id: VolumeId([id; 16]),
        tenant: name("default"),
        name: new,
        size_bytes: GIB,
        copies: 0,
        sync_interval_ms: 10_000,
        source: Some(source),
        snapshot,
    })
}

#[test]
fn only_scheduled_snapshots_expire_and_only_after_a_newer_one_is_ready() {
    let mut world = configured(keep_one_snapshot(false));
    world.ok(clone_of(name("data"), name("data-19700101-000001"), 9, true));
    let first = take(&mut world);
    assert_eq!(start(&mut world).unwrap_err().code, Code::StaleEpoch, "the next one is not due");
    world.at_ms += INTERVAL_MS;
    let failed = start(&mut world).unwrap();
    finish(&mut world, Some("no space"));
    assert_eq!(expired(&world, &[first[0], failed]), [false, true]);
    assert_eq!(schedule(&world).problem.as_deref(), Some("no space"));
    let second = take(&mut world);
    assert_eq!(expired(&world, &[first[0], second[0], VolumeId([9; 16])]), [true, false, false]);
    assert_eq!(schedule(&world).problem, None);
}

#[test]
fn group_expires_whole_and_not_while_a_member_is_needed() {
    let mut world = configured(keep_one_snapshot(true));
    let name_of = |world: &World, id: VolumeId| world.state.volumes[&id].name.clone();
    let mounted = take(&mut world);
    world.create(2, spec_with_mounts(&[&format!("{}:/old:ro", name_of(&world, mounted[1]))]));
    let cloned = take(&mut world);
    world.ok(clone_of(name_of(&world, cloned[1]), name("trial"), 9, false));
    let held = take(&mut world);
    world.ok(MaintenanceCommand::HoldSnapshot { snapshot: held[1] }.into());
    take(&mut world);
    assert_eq!(expired(&world, &[mounted.clone(), cloned.clone(), held.clone()].concat()), [false; 6]);
    world.ok_from(4, volume_command(VolumeCommand::Settle { volume: VolumeId([9; 16]), epoch: 1 }));
    world.at_ms += SNAPSHOT_HOLD_MS;
    take(&mut world);
    assert_eq!(expired(&world, &[mounted, cloned, held].concat()), [false, false, true, true, true, true]);
}

#[test]
fn move_cancels_an_unfinished_snapshot_and_the_new_primary_expires_those_left_behind() {
    let mut world = configured(keep_one_snapshot(false));
    let left = take(&mut world)[0];
    world.at_ms += INTERVAL_MS;
    let unfinished = start(&mut world).unwrap();
    world.ok(move_begin(1, 1, 7, 2));
    world.ok_from(4, move_switch(1, 1, 7));
    world.ok_from(2, Command::Confirm { machine: machine_id(1), epoch: 2 });
    assert_eq!(expired(&world, &[left, unfinished]), [false, true]);
    finish(&mut world, None);
    assert_eq!(schedule(&world).attempt_ms, None, "it is taken again at once");
    take(&mut world);
    assert_eq!(expired(&world, &[left]), [true]);
}

#[test]
fn unfinished_snapshot_does_not_prevent_a_deletion() {
    let mut world = configured(keep_one_snapshot(false));
    let ready = take(&mut world)[0];
    world.ok(set_desired(1, Desired::Deleted));
    world.ok_from(4, Command::Forget { machine: machine_id(1), epoch: 1 });
    world.at_ms += INTERVAL_MS;
    let unfinished = start(&mut world).unwrap();
    let (tenant, name) = (name("default"), name("data"));
    world.ok(volume_command(VolumeCommand::Delete { tenant, name, expected_revision: None }));
    assert_eq!(expired(&world, &[ready, unfinished]), [false, true]);
}

#[test]
fn volume_grows_once_per_report_and_up_to_its_limit() {
    let mut world = configured(grow_up_to(16 * GIB));
    let id = volume(&world, "data").id;
    let grow = |from_bytes: u64| -> Command { MaintenanceCommand::Grow { volume: id, epoch: 1, from_bytes }.into() };
    assert_eq!(world.err_from(2, grow(10 * GIB)), Code::StaleEpoch, "only the primary may report");
    world.ok_from(4, grow(10 * GIB));
    assert_eq!(world.err_from(4, grow(10 * GIB)), Code::StaleEpoch);
    assert_eq!(volume(&world, "data").size_bytes, 15 * GIB);
    world.ok_from(4, grow(15 * GIB));
    assert_eq!(world.err_from(4, grow(16 * GIB)), Code::StaleEpoch);
    assert_eq!(volume(&world, "data").size_bytes, 16 * GIB);
}

#[test]
fn clones_inherit_all_settings_but_the_schedule() {
    let (verify_first, no_throttle, grow_to_bytes) = (Some(true), Some(true), Some(20 * GIB));
    let settings = VolumeSettings { verify_first, no_throttle, grow_to_bytes, ..keep_one_snapshot(false) };
    let mut world = configured(settings);
    world.ok(clone_of(name("data"), name("trial"), 9, false));
    assert_eq!(VolumeSettings::of(volume(&world, "trial")), VolumeSettings { snapshots: None, ..settings });
    world.ok(clone_of(name("data"), name("before"), 8, true));
    assert_eq!(world.err(configure_settings("before", None, keep_one_snapshot(false))), Code::Invalid);
    let too_small = configure_settings("new", Some(VolumeId([7; 16])), grow_up_to(GIB));
    assert_eq!((too_small.needs_level(), world.err(too_small)), (6, Code::Invalid));
}
