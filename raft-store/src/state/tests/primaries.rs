//! Changing the primary of an unused volume, and losing volumes when a node is removed.

use super::*;

/// Node 2 has the volume `data`, whose only writer was deleted; the nodes in `copies` have good copies.
fn unused_volume_world(copies: &[u8]) -> World {
    let mut world = World::at_level(4);
    let options = MachineOptions { volumes: vec!["data:/srv".into()], ..MachineOptions::default() };
    world.run(1, MachineSpec { options, ..spec(GIB) }, 2);
    let report = report_copies(&world, copies);
    world.ok_from(2, report);
    world.ok(set_desired(1, Desired::Deleted));
    world.ok_from(2, Command::Forget { machine: machine_id(1), epoch: 1 });
    world
}

fn data_volume(world: &World) -> &VolumeRecord {
    world.state.volume_by_name(&name("default"), &name("data")).unwrap()
}

fn primary(world: &World) -> VolumePrimary {
    data_volume(world).primary.unwrap()
}

fn report_copies(world: &World, copies: &[u8]) -> Command {
    let (volume, epoch) = (data_volume(world).id, primary(world).epoch);
    volume_command(VolumeCommand::ReportCopies { volume, epoch, copies: copies.iter().map(|n| node_id(*n)).collect() })
}

fn set_primary(world: &World, to: u8) -> Command {
    volume_command(VolumeCommand::SetPrimary {
        volume: data_volume(world).id,
        epoch: primary(world).epoch,
        to: node_id(to),
    })
}

fn restore_retained(volume: &str, node: u8) -> Command {
    volume_command(VolumeCommand::RestoreRetained(Box::new(RestoreRetained {
        tenant: name("default"),
        name: name(volume),
        node: node_id(node),
        retained_id: VolumeId([77; 16]),
        size_bytes: 2 * GIB,
        id: VolumeId([78; 16]),
        copies: 0,
        sync_interval_ms: 10_000,
        expected_revision: None,
    })))
}

#[test]
fn last_volume_copy_blocks_node_removal() {
    let mut world = unused_volume_world(&[3]);
    world.ok(remove_node(2, false));
    // Node 3 now has the last copy, so its removal is refused.
    let refusal = world.apply(remove_node(3, false)).unwrap_err();
    assert_eq!(
        (&refusal.code, refusal.message.as_str()),
        (&Code::LastCopy, "node n3 has the only copy of volume default/data")
    );
    world.ok(remove_node(3, true));
    assert_eq!(world.state.audit.back().unwrap().result, "ok: which had the only copy of volume default/data");
    assert!(world.state.is_lost(data_volume(&world)));
}

#[test]
fn removal_error_lists_machines_and_last_copies() {
    let mut world = unused_volume_world(&[]);
    world.run(2, spec(GIB), 2);
    let refusal = world.apply(remove_node(2, false)).unwrap_err();
    assert_eq!(refusal.message, "node n2 has 1 machine and the only copy of volume default/data");
    // An unused, empty volume does not block the removal.
    let mut world = World::at_level(4);
    let (id, tenant, name) = (VolumeId([1; 16]), name("default"), name("new"));
    let (size_bytes, copies, sync_interval_ms, source, snapshot) = (GIB, 0, 10_000, None, false);
    world.ok(volume_command(VolumeCommand::Create {
        id,
        tenant,
        name,
        size_bytes,
        copies,
        sync_interval_ms,
        source,
        snapshot,
    }));
    world.ok(remove_node(2, false));
}

#[test]
fn unused_volume_moves_to_another_node() {
    let mut world = unused_volume_world(&[]);
    let to_3 = set_primary(&world, 3);
    assert_eq!(world.err(to_3.clone()), Code::InUse, "only its home knows that n3 has all of it");
    world.ok_from(2, to_3.clone());
    let now = primary(&world);
    assert_eq!((now.node, now.epoch, now.origin), (node_id(3), 2, EpochOrigin::Epoch(1)));
    assert_eq!((now.previous_node, now.settled), (Some(node_id(2)), false));
    assert_eq!(world.err_from(2, to_3), Code::StaleEpoch);
    let report = report_copies(&world, &[]);
    world.ok_from(3, report);
    world.ok(remove_node(2, false));
}

#[test]
fn good_copy_replaces_a_lost_primary_unless_in_use() {
    let mut world = unused_volume_world(&[3]);
    world.ok(remove_node(2, false));
    let [to_1, to_3] = [1, 3].map(|to| set_primary(&world, to));
    assert_eq!(world.err(to_1), Code::InUse);
    assert_eq!(world.err_from(4, to_3.clone()), Code::InUse, "a worker may not decide this");
    world.ok(to_3);
    assert_eq!((primary(&world).node, primary(&world).epoch), (node_id(3), 2));

    let mut world = unused_volume_world(&[3]);
    let options = MachineOptions { volumes: vec!["data:/srv".into()], ..MachineOptions::default() };
    world.run(2, MachineSpec { options, ..spec(GIB) }, 2);
    let to_3 = set_primary(&world, 3);
    let refusal = world.apply_from(2, to_3).unwrap_err();
    assert_eq!(refusal.message, "machine m2 uses the volume data, which goes where it goes");
}

#[test]
fn volume_is_restored_from_retained_content() {
    let mut world = unused_volume_world(&[3]);
    assert_eq!(world.err(restore_retained("data", 3)), Code::InUse, "its present content is on n2");
    world.ok(restore_retained("data", 2));
    let now = primary(&world);
    assert_eq!((now.node, now.epoch, now.origin), (node_id(2), 2, EpochOrigin::Volume(VolumeId([77; 16]))));
    assert_eq!((data_volume(&world).size_bytes, data_volume(&world).copies.len()), (VOLUME_BYTES_DEFAULT, 0));
    assert_eq!(world.err(restore_retained("data", 2)), Code::InUse, "it has not come yet");
    world.ok(restore_retained("again", 3));
    let created = world.state.volume_by_name(&name("default"), &name("again")).unwrap();
    assert_eq!(
        (created.id, created.size_bytes, created.primary.unwrap().node),
        (VolumeId([78; 16]), 2 * GIB, node_id(3))
    );
}

#[test]
fn lost_volume_is_restored_while_its_machine_waits() {
    let mut world = World::at_level(4);
    let options = MachineOptions { volumes: vec!["data:/srv".into()], ..MachineOptions::default() };
    world.run(1, MachineSpec { options, ..spec(GIB) }, 2);
    assert_eq!(world.err(restore_retained("data", 3)), Code::InUse, "its machine runs");
    world.ok(remove_node(2, true));
    world.ok(restore_retained("data", 3));
    assert!(matches!(world.takeover(1, 2, &[1, 3], 1), Ok(PlaceResult::Placed { node, .. }) if node == node_id(3)));
}
