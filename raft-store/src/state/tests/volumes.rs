use super::*;

/// A machine that writes to the volume `data` runs on node 2.
fn writer_world() -> World {
    let mut world = World::at_level(3);
    world.run(1, spec_with_mounts(&["data:/srv"]), 2);
    world
}

fn volume<'a>(world: &'a World, volume_name: &str) -> &'a VolumeRecord {
    world.state.volume_by_name(&name("default"), &name(volume_name)).unwrap()
}

fn primary(world: &World) -> (NodeId, u64, EpochOrigin, bool) {
    let primary = volume(world, "data").primary.unwrap();
    (primary.node, primary.epoch, primary.origin, primary.settled)
}

fn report_copies(world: &World, copies: &[u8]) -> Command {
    let (volume, epoch) = (volume(world, "data").id, volume(world, "data").primary.unwrap().epoch);
    volume_command(VolumeCommand::ReportCopies { volume, epoch, copies: copies.iter().map(|n| node_id(*n)).collect() })
}

fn create_volume(volume_name: &str, source: Option<&str>, copies: u32) -> Command {
    volume_command(VolumeCommand::Create {
        id: VolumeId([volume_name.len() as u8; 16]),
        tenant: name("default"),
        name: name(volume_name),
        size_bytes: GIB,
        copies,
        sync_interval_ms: 10_000,
        source: source.map(name),
        snapshot: source.is_some(),
    })
}

fn delete_volume(volume_name: &str) -> Command {
    volume_command(VolumeCommand::Delete { tenant: name("default"), name: name(volume_name), expected_revision: None })
}

#[test]
fn volume_is_created_on_first_mount_and_has_one_writer() {
    let mut world = writer_world();
    assert!(world.machine(1).spec.exclusive, "it writes under its node's lease");
    assert_eq!(primary(&world), (node_id(2), 1, EpochOrigin::Empty, true));
    assert_eq!(world.err(create(2, spec_with_mounts(&["data:/srv"]))), Code::InUse);
    world.create(2, spec_with_mounts(&["data:/srv:ro"]));
    assert!(refusal_message(world.place(2, &[1, 3])).contains("waits for n2, which has its volume data"));
    assert!(matches!(world.place(2, &[3, 2]), PlaceResult::Placed { node, .. } if node == node_id(2)));
    assert_eq!(world.err(delete_volume("data")), Code::InUse);
}

#[test]
fn takeover_goes_to_a_good_copy_or_waits() {
    let mut world = writer_world();
    let waits = refusal_message(world.takeover(1, 2, &[1, 3], 1).unwrap());
    assert!(waits.contains("waits for n2, which has its volume data"), "{waits}");
    let report = report_copies(&world, &[3]);
    assert_eq!(world.err_from(3, report.clone()), Code::StaleEpoch, "only the primary may report");
    world.ok_from(2, report.clone());
    assert!(matches!(world.takeover(1, 2, &[1, 3], 1), Ok(PlaceResult::Placed { node, .. }) if node == node_id(3)));
    assert_eq!(primary(&world), (node_id(3), 2, EpochOrigin::Epoch(1), false));
    assert_eq!(world.err_from(2, report), Code::StaleEpoch, "the former home is back");
    world.ok_from(3, Command::Confirm { machine: machine_id(1), epoch: 2 });
    assert!(primary(&world).3 && volume(&world, "data").copies.is_empty(), "copies of the epoch before count no more");
}

#[test]
fn nodes_with_copies_must_have_all_copied_volumes() {
    let mut world = writer_world();
    world.run(4, spec_with_mounts(&["data:/srv:ro", "more:/more", "new:/new"]), 2);
    assert!(world.state.nodes_with_copies(world.machine(4)).is_empty());
    let more = volume(&world, "more").id;
    let report = report_copies(&world, &[1, 3]);
    world.ok_from(2, report);
    assert_eq!(world.state.nodes_with_copies(world.machine(4)), [node_id(1), node_id(3)].into());
    world.ok_from(2, volume_command(VolumeCommand::ReportCopies { volume: more, epoch: 1, copies: vec![node_id(3)] }));
    assert_eq!(world.state.nodes_with_copies(world.machine(4)), [node_id(3)].into());
}

/// Node 2 reports that it has lost the volume `data` and failed to start machine 1.
fn report_loss(world: &mut World, keep_on_node: bool) {
    let (machine, reason, volume) = (machine_id(1), "its volume is gone".to_owned(), volume(world, "data").id);
    world.ok_from(2, volume_command(VolumeCommand::Lost { volume, epoch: 1 }));
    world.ok_from(2, Command::Failed { machine, epoch: 1, reason, back_off_ms: 0, keep_on_node });
}

#[test]
fn machine_moves_to_a_copy_of_its_lost_volume() {
    let mut world = writer_world();
    report_loss(&mut world, true);
    assert!(
        world.state.stranded_machines(node_id(2)).next().is_none(),
        "no other copy exists, and the node may return"
    );
    assert_eq!(world.err(move_begin(1, 1, 1, 3)), Code::InUse);

    let report = report_copies(&world, &[3]);
    world.ok_from(2, report);
    assert!(world.state.stranded_machines(node_id(2)).next().is_none(), "it is back: otherwise there would be no copy");
    report_loss(&mut world, true);
    assert_eq!(world.state.stranded_machines(node_id(2)).count(), 1);
    assert_eq!(world.err(move_begin(1, 1, 1, 1)), Code::InUse, "no copy is there");
    world.ok(move_begin(1, 1, 1, 3));
    world.ok_from(2, move_switch(1, 1, 1));
    assert_eq!(primary(&world), (node_id(3), 2, EpochOrigin::Epoch(1), false));
    let (volume, as_of_ms) = (volume(&world, "data").id, world.at_ms - 3_500);
    world.ok_from(3, volume_command(VolumeCommand::Resume { volume, epoch: 2, as_of_ms }));
    assert_eq!(world.state.audit.back().unwrap().result, "ok: as it was 4 s before");
}

#[test]
fn lost_volume_that_reappears_is_usable_again() {
    let mut world = writer_world();
    report_loss(&mut world, true);
    assert_eq!(world.err(create_volume("trial", Some("data"), 0)), Code::InUse, "there is nothing to copy");
    // The volume reappears, as if its disk had only been unmounted.
    world.ok_from(2, Command::Confirm { machine: machine_id(1), epoch: 1 });
    assert!(!volume(&world, "data").primary.unwrap().lost);
    world.ok(create_volume("trial", Some("data"), 0));
    let trial = volume(&world, "trial").id;
    world.ok_from(2, volume_command(VolumeCommand::ReportCopies { volume: trial, epoch: 1, copies: vec![] }));
    world.ok(move_begin(1, 1, 1, 3));
}

#[test]
fn machine_with_a_lost_disk_is_placed_at_a_copy() {
    let mut world = writer_world();
    let report = report_copies(&world, &[3]);
    world.ok_from(2, report);
    report_loss(&mut world, false);
    assert!(matches!(world.place(1, &[1, 2, 3]), PlaceResult::Placed { node, .. } if node == node_id(3)));
}

#[test]
fn volume_follows_a_move_and_its_reversal() {
    let mut world = writer_world();
    world.run(2, spec_with_mounts(&["data:/srv:ro"]), 2);
    assert_eq!(world.err(move_begin(1, 1, 1, 3)), Code::InUse, "another one reads it there");
    world.ok(set_desired(2, Desired::Stopped));
    world.ok(move_begin(1, 1, 1, 3));
    world.ok_from(2, move_switch(1, 1, 1));
    assert_eq!(primary(&world), (node_id(3), 2, EpochOrigin::Epoch(1), false));
    let failed = |epoch| Command::Failed {
        machine: machine_id(1),
        epoch,
        reason: "no image".into(),
        back_off_ms: 1,
        keep_on_node: false,
    };
    world.ok_from(3, failed(2));
    assert_eq!(primary(&world), (node_id(2), 3, EpochOrigin::Epoch(1), false), "as it was when it left");
}

#[test]
fn volume_added_later_is_not_settled_by_confirm() {
    let mut world = writer_world();
    world.create(3, spec_with_mounts(&[]));
    world.place(3, &[2]);
    world.at_ms += 1;
    let revision = world.machine(3).revision;
    world.ok(update(3, spec_with_mounts(&["more:/srv"]), revision));
    // Simulate a confirmation that the node sent before it learned of the new volume.
    world.ok_from(2, Command::Confirm { machine: machine_id(3), epoch: 1 });
    let is_settled = |world: &World| volume(world, "more").primary.unwrap().settled;
    assert!(!is_settled(&world));
    let more = volume(&world, "more").id;
    world.ok_from(2, volume_command(VolumeCommand::ReportCopies { volume: more, epoch: 1, copies: vec![] }));
    assert!(is_settled(&world));
}

#[test]
fn snapshot_is_created_on_the_primary_and_restored() {
    let mut world = writer_world();
    world.ok(create_volume("before", Some("data"), 0));
    let created = volume(&world, "before").clone();
    let source = volume(&world, "data").id;
    assert_eq!((created.snapshot_of, created.primary.unwrap().origin), (Some(source), EpochOrigin::Volume(source)));
    assert_eq!(world.err(create(3, spec_with_mounts(&["before:/srv"]))), Code::InUse, "it is only to be read");
    let restore = || {
        let (tenant, name, from) = (name("default"), name("data"), name("before"));
        volume_command(VolumeCommand::Restore { tenant, name, from, expected_revision: None })
    };
    assert_eq!(world.err(restore()), Code::InUse, "its machine runs");
    let refusal = world.apply(move_begin(1, 1, 1, 3)).unwrap_err();
    assert_eq!(refusal.message, "before is being made from volume data");
    world.ok(set_desired(1, Desired::Stopped));
    assert_eq!(world.err(restore()), Code::InUse, "the snapshot is not there yet");
    world.ok_from(2, volume_command(VolumeCommand::ReportCopies { volume: created.id, epoch: 1, copies: vec![] }));
    world.ok(restore());
    assert_eq!(primary(&world), (node_id(2), 2, EpochOrigin::Volume(created.id), false));
    assert_eq!(world.err(delete_volume("before")), Code::InUse, "it is read still");
    let report = report_copies(&world, &[]);
    world.ok_from(2, report);
    world.ok(delete_volume("before"));
}

#[test]
fn unfinished_snapshot_does_not_pin_a_source_that_failed_over() {
    let mut world = writer_world();
    let report = report_copies(&world, &[3]);
    world.ok_from(2, report);
    world.ok(create_volume("before", Some("data"), 0));
    world.takeover(1, 2, &[3], 1).unwrap();
    world.ok_from(3, Command::Confirm { machine: machine_id(1), epoch: 2 });
    let can_move = |world: &World| world.state.check_volume_migration(world.machine(1), node_id(1)).is_ok();
    assert!(!can_move(&world), "older releases refuse the move");
    world.ok(Command::SetFeatureLevel { level: 6 });
    assert!(can_move(&world));
    let before = volume(&world, "before").id;
    assert!(!world.state.is_lost(volume(&world, "before")), "its node may have finished it");
    world.ok_from(2, volume_command(VolumeCommand::Lost { volume: before, epoch: 1 }));
    assert!(can_move(&world) && world.state.is_lost(volume(&world, "before")));
}

#[test]
fn volume_quota_includes_copies() {
    let mut world = writer_world();
    let (limited, quota) = (name("limited"), Quota::default());
    let limit = VolumeCommand::CreateTenantWithVolumeQuota {
        name: limited.clone(),
        parent: None,
        quota,
        volume_bytes: 5 * GIB,
    };
    world.ok(volume_command(limit));
    let new_volume = |n: u8, copies| {
        let (id, tenant, name) = (VolumeId([n; 16]), limited.clone(), name(&format!("v{n}")));
        let (size_bytes, sync_interval_ms) = (2 * GIB, 10_000);
        volume_command(VolumeCommand::Create {
            id,
            tenant,
            name,
            size_bytes,
            copies,
            sync_interval_ms,
            source: None,
            snapshot: false,
        })
    };
    let change = |size_bytes, copies| {
        let (tenant, name) = (limited.clone(), name("v1"));
        volume_command(VolumeCommand::Change {
            tenant,
            name,
            size_bytes,
            copies,
            sync_interval_ms: None,
            expected_revision: None,
        })
    };
    world.ok(new_volume(1, 0));
    let refusal = world.apply(new_volume(2, 1)).unwrap_err();
    assert_eq!(refusal.message, "the quota of tenant limited is exceeded: 6 GiB of 5 GiB volumes");
    assert_eq!(world.err(change(Some(6 * GIB), None)), Code::Quota);
    world.ok(change(None, Some(1)));
    assert_eq!(world.err(new_volume(2, 0)), Code::Quota);
    // `SetQuota` leaves the volume limit unchanged.
    let quota = Quota { machines: Some(2), ..Quota::default() };
    world.ok(Command::SetQuota { name: limited.clone(), quota, expected_revision: None });
    assert_eq!(world.err(new_volume(2, 0)), Code::Quota);
    world.ok(volume_command(VolumeCommand::Delete {
        tenant: limited.clone(),
        name: name("v1"),
        expected_revision: None,
    }));
    world.ok(new_volume(2, 1));
}

#[test]
fn deleted_volume_record_stays_until_all_nodes_release_it() {
    let mut world = writer_world();
    let report = report_copies(&world, &[3]);
    world.ok_from(2, report);
    world.ok(set_desired(1, Desired::Deleted));
    world.ok_from(2, Command::Forget { machine: machine_id(1), epoch: 1 });
    let id = volume(&world, "data").id;
    world.ok(delete_volume("data"));
    world.ok(create_volume("data", None, 0));
    assert_eq!(world.state.volumes.len(), 2, "its name is free");
    for node in [2, 3] {
        assert!(world.state.volumes[&id].deleted);
        world.ok_from(node, volume_command(VolumeCommand::Forget { volume: id }));
    }
    assert!(!world.state.volumes.contains_key(&id));
    assert_eq!(world.err(create_volume("several", None, 4)), Code::Capacity, "more copies than other nodes");
    assert_eq!(world.err(Command::DeleteTenant { name: name("default"), expected_revision: None }), Code::InUse);
}

#[test]
fn imported_volume_records_backups_reported_by_its_primary() {
    let mut world = writer_world();
    let import = |n: u8, volume_name: &str| {
        let (id, tenant, name) = (VolumeId([n; 16]), name("default"), name(volume_name));
        volume_command(VolumeCommand::Import { id, tenant, name, size_bytes: GIB, copies: 0, sync_interval_ms: 10_000 })
    };
    assert_eq!(world.err_from(3, import(8, "data")), Code::Exists);
    world.ok_from(3, import(8, "restored"));
    let created = volume(&world, "restored").clone();
    assert_eq!((created.primary.unwrap().node, created.primary.unwrap().settled), (node_id(3), true));

    let plan = backup_plan;
    let schedule = |plan: Option<BackupPlan>| {
        let (tenant, name, plan) = (name("default"), name("restored"), plan.map(Box::new));
        volume_command(VolumeCommand::Schedule { tenant, name, plan, expected_revision: None })
    };
    let backed_up = |created_ms, problem: Option<&str>| {
        let problem = problem.map(str::to_owned);
        volume_command(VolumeCommand::BackedUp { volume: VolumeId([8; 16]), epoch: 1, created_ms, problem })
    };
    let last = |world: &World| volume(world, "restored").backup.clone().map(|plan| (plan.last_ms, plan.problem));
    world.ok(schedule(Some(plan("/mnt"))));
    assert_eq!(world.err_from(2, backed_up(Some(50), None)), Code::StaleEpoch, "only the primary may report");
    world.ok_from(3, backed_up(Some(50), None));
    world.ok_from(3, backed_up(None, Some("it is full")));
    assert_eq!(last(&world), Some((Some(50), Some("it is full".into()))));
    world.ok(schedule(Some(plan("/mnt"))));
    assert_eq!(last(&world), Some((Some(50), None)), "the last one is still there");
    world.ok(schedule(Some(plan("/srv"))));
    assert_eq!(last(&world), Some((None, None)));
    world.ok(schedule(None));
    world.ok_from(3, backed_up(Some(60), None));
    assert_eq!(last(&world), None);
}

/// Also relies on `World`, which compares the index with a rebuilt one after each command.
#[test]
fn deleted_tenants_volume_stops_counting_for_its_parent() {
    let (mut world, tenant, parent) = (writer_world(), name("acme"), name("default"));
    let usage = world.state.tally(&parent);
    let create = Command::CreateTenant { name: tenant.clone(), parent: Some(parent.clone()), quota: Quota::default() };
    world.ok(create.clone());
    let id = VolumeId([9; 16]);
    let leftover = VolumeRecord { id, tenant: tenant.clone(), deleted: true, ..volume(&world, "data").clone() };
    world.state.volumes.insert(id, leftover);
    world.state.rebuild_index();
    world.ok(Command::DeleteTenant { name: tenant, expected_revision: None });
    assert_eq!(world.state.tally(&parent), usage);
    world.ok(create);
    world.ok_from(2, volume_command(VolumeCommand::Forget { volume: id }));
}
