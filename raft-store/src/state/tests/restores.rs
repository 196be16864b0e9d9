//! Restores, deletions and undeletes must not leave a volume without its copies.

use super::*;
use crate::command::Undelete;

const DATA: VolumeId = VolumeId([1; 16]);
const SNAPSHOT: VolumeId = VolumeId([2; 16]);

fn primary(world: &World) -> VolumePrimary {
    world.state.volumes[&DATA].primary.unwrap()
}

fn report_copies(volume: VolumeId, epoch: u64, copies: &[u8]) -> Command {
    volume_command(VolumeCommand::ReportCopies { volume, epoch, copies: copies.iter().copied().map(node_id).collect() })
}

/// Node 2 has the volume `data` and its snapshot `before`. Node 3 has a copy of `data`.
fn copied_volume_world(level: u32) -> World {
    let mut world = World::at_level(level);
    let (tenant, size_bytes, sync_interval_ms) = (name("default"), GIB, 5_000);
    let import = VolumeCommand::Import {
        id: DATA,
        tenant: tenant.clone(),
        name: name("data"),
        size_bytes,
        copies: 1,
        sync_interval_ms,
    };
    world.ok_from(2, volume_command(import));
    world.ok_from(2, report_copies(DATA, 1, &[3]));
    let (source, name) = (Some(name("data")), name("before"));
    world.ok(volume_command(VolumeCommand::Create {
        id: SNAPSHOT,
        tenant,
        name,
        size_bytes,
        copies: 0,
        sync_interval_ms,
        source,
        snapshot: true,
    }));
    world.ok_from(2, report_copies(SNAPSHOT, 1, &[]));
    world
}

fn restore() -> Command {
    let (tenant, name, from) = (name("default"), name("data"), name("before"));
    volume_command(VolumeCommand::Restore { tenant, name, from, expected_revision: None })
}

fn delete() -> Command {
    volume_command(VolumeCommand::Delete { tenant: name("default"), name: name("data"), expected_revision: None })
}

fn restore_request(copies: u32) -> RestoreRetained {
    RestoreRetained {
        tenant: name("default"),
        name: name("data"),
        node: node_id(2),
        retained_id: VolumeId([77; 16]),
        size_bytes: GIB,
        id: DATA,
        copies,
        sync_interval_ms: 5_000,
        expected_revision: None,
    }
}

fn undelete(copies: u32) -> Command {
    volume_command(VolumeCommand::Undelete(Box::new(Undelete {
        content: restore_request(copies),
        snapshot_of: None,
        backup_group: false,
        constraints: vec![],
        preferences: vec![],
        snapshot_group: Vec::new(),
        backup: Some(Box::new(backup_plan("s3://b"))),
        created_ms: 7,
    })))
}

#[test]
fn a_copy_survives_the_loss_of_the_primary_during_a_restore() {
    for request in [restore(), volume_command(VolumeCommand::RestoreRetained(Box::new(restore_request(0))))] {
        let mut world = copied_volume_world(5);
        world.ok(request);
        world.ok(remove_node(2, true));
        assert!(!world.state.is_lost(&world.state.volumes[&DATA]));
        world.create(1, spec_with_mounts(&["data:/srv"]));
        assert!(matches!(world.place(1, &[1, 3]), PlaceResult::Placed { node, .. } if node == node_id(3)));
        assert_eq!((primary(&world).epoch, primary(&world).origin), (3, EpochOrigin::Epoch(1)));
    }
}

#[test]
fn feature_level_5_keeps_old_copies_until_restore_finishes() {
    let mut world = copied_volume_world(5);
    world.ok(restore());
    world.ok_from(2, report_copies(DATA, 2, &[]));
    assert_eq!(world.state.volumes[&DATA].copies, []);
    let mut world = copied_volume_world(4);
    world.ok(restore());
    assert_eq!(world.state.volumes[&DATA].copies, []);
}

#[test]
fn a_confirmation_after_a_time_correction_does_not_finish_a_restore() {
    let mut world = copied_volume_world(6);
    let time_ms = world.at_ms;
    world.at_ms += 7_200_000;
    world.create(1, spec_with_mounts(&["data:/srv"]));
    assert!(matches!(world.place(1, &[2]), PlaceResult::Placed { .. }));
    world.ok(set_desired(1, Desired::Stopped));
    world.at_ms += 1_000;
    world.ok(restore());
    world.ok(setting(SettingCommand::CorrectTime { time_ms }));
    assert!(primary(&world).since_ms <= world.state.now_ms());
    world.ok_from(2, Command::Confirm { machine: machine_id(1), epoch: 1 });
    assert!(!primary(&world).settled);
    assert_eq!(world.state.volumes[&DATA].copies.len(), 1);
}

#[test]
fn a_copy_retains_a_deleted_volume_if_the_primary_cannot() {
    for (node, request, successor) in [
        (2, volume_command(VolumeCommand::Forget { volume: DATA }), None),
        (2, volume_command(VolumeCommand::PassRetention { volume: DATA }), Some(node_id(3))),
        (1, remove_node(2, true), Some(node_id(3))),
    ] {
        let mut world = copied_volume_world(5);
        world.ok(delete());
        world.ok_from(node, request);
        assert_eq!(world.state.volumes[&DATA].primary.map(|primary| primary.node), successor);
        world.ok_from(3, volume_command(VolumeCommand::PassRetention { volume: DATA }));
        assert!(!world.state.volumes.contains_key(&DATA));
    }
}

#[test]
fn a_former_primary_retains_a_volume_deleted_during_a_failover() {
    let mut world = copied_volume_world(5);
    world.ok(volume_command(VolumeCommand::SetPrimary { volume: DATA, epoch: 1, to: node_id(3) }));
    world.ok(delete());
    world.ok_from(3, volume_command(VolumeCommand::Forget { volume: DATA }));
    assert_eq!(primary(&world).node, node_id(2));
}

#[test]
fn undelete_restores_backup_schedule_snapshots_and_copy_count() {
    let mut world = copied_volume_world(5);
    assert_eq!(world.err(undelete(1)), Code::Exists);
    world.ok(delete());
    world.ok(undelete(4));
    let (volume, epoch) = (&world.state.volumes[&DATA], primary(&world).epoch);
    assert_eq!(volume.desired_copies as usize, world.state.nodes.len() - 1);
    assert!(volume.backup.is_some() && volume.copies.is_empty() && epoch > 1);
    assert_eq!(world.err_from(3, volume_command(VolumeCommand::Forget { volume: DATA })), Code::InUse);
    world.ok_from(2, report_copies(DATA, epoch, &[]));
    world.ok(restore());
}

#[test]
fn new_volumes_inherit_the_root_disks_copy_settings() {
    for (level, first, expected) in
        [(5, "data:/", (1, 5_000)), (5, "data:/srv", (0, 10_000)), (4, "data:/", (0, 10_000))]
    {
        let mut world = copied_volume_world(level);
        world.create(1, spec_with_mounts(&[first, "wal:/wal"]));
        let wal = world.state.volume_by_name(&name("default"), &name("wal")).unwrap();
        assert_eq!((wal.desired_copies, wal.interval_ms), expected);
    }
}

#[test]
fn removal_impact_considers_all_removed_nodes_together() {
    let mut world = copied_volume_world(5);
    world.run(1, spec_with_mounts(&["data:/srv"]), 2);
    world.run(2, spec(GIB), 2);
    let one = world.state.removal_impact(&[node_id(2)].into());
    assert!(one.lost_volumes.iter().eq(["default/before"]), "{one:?}");
    assert!(one.reverted_volumes.iter().eq(["default/data"]) && one.blocked_machines.is_empty(), "{one:?}");
    let both = world.state.removal_impact(&[node_id(2), node_id(3)].into());
    assert!(both.lost_volumes.iter().eq(["default/before", "default/data"]), "{both:?}");
    assert!(both.blocked_machines.iter().eq(["default/m1"]), "{both:?}");
}
