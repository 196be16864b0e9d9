use super::*;
use crate::command::{GroupAction, GroupCommand};

fn database_world() -> World {
    let mut world = World::at_level(4);
    let options = MachineOptions { volumes: vec!["data:/data".into(), "wal:/wal".into()], ..Default::default() };
    world.run(1, MachineSpec { options, ..spec(GIB) }, 2);
    assert!(world.apply(snapshot("before")).is_err(), "older nodes cannot apply the command");
    world.ok(Command::SetFeatureLevel { level: 5 });
    world
}

fn group_command(volume_name: &str, action: GroupAction) -> Command {
    let command = GroupCommand { tenant: name("default"), name: name(volume_name), action };
    volume_command(VolumeCommand::Group(Box::new(command)))
}

fn snapshot(volume_name: &str) -> Command {
    let sources = vec![(name("data"), VolumeId([1; 16])), (name("wal"), VolumeId([2; 16]))];
    group_command(volume_name, GroupAction::Snapshot { sources, copies: 0, sync_interval_ms: 10_000 })
}

fn restore() -> Command {
    group_command("data", GroupAction::Restore { from: name("before"), expected_revision: None })
}

fn report_settled(id: u8) -> Command {
    volume_command(VolumeCommand::ReportCopies { volume: VolumeId([id; 16]), epoch: 1, copies: vec![] })
}

#[test]
fn all_snapshots_are_created_or_none() {
    let mut world = database_world();
    assert_eq!(world.err(snapshot(&"x".repeat(60))), Code::Invalid, "the second name is too long");
    assert_eq!(world.state.volumes.len(), 2);
    world.ok(snapshot("before"));
    assert_eq!(world.state.volumes.len(), 4);
}

#[test]
fn all_volumes_are_restored_or_none() {
    let mut world = database_world();
    let sources = |world: &World| {
        ["data", "wal"]
            .map(|it| world.state.volume_by_name(&name("default"), &name(it)).unwrap().primary.unwrap().origin)
    };
    world.ok(snapshot("before"));
    world.ok(set_desired(1, Desired::Stopped));
    world.ok_from(2, report_settled(1));
    assert_eq!(world.err(restore()), Code::InUse, "the second snapshot is not ready");
    assert_eq!(sources(&world), [EpochOrigin::Empty; 2]);
    world.ok_from(2, report_settled(2));
    world.ok(restore());
    assert_eq!(sources(&world), [1, 2].map(|id| EpochOrigin::Volume(VolumeId([id; 16]))));
}

#[test]
fn an_incomplete_group_snapshot_is_not_restored() {
    let mut world = database_world();
    world.ok(snapshot("before"));
    let delete = VolumeCommand::Delete { tenant: name("default"), name: name("before-wal"), expected_revision: None };
    world.ok(Command::Volume(Box::new(delete)));
    assert_eq!(world.err(restore()), Code::NotFound);
}
