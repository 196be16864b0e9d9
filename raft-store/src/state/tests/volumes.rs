use super::*;

fn with(mounts: &[&str]) -> MachineSpec {
    let volumes = mounts.iter().map(|mount| (*mount).to_owned()).collect();
    MachineSpec { options: MachineOptions { volumes, ..MachineOptions::default() }, ..spec(GIB) }
}

/// A machine that writes to the volume `data` runs on node 2.
fn writing() -> World {
    let mut world = World::new();
    world.ok(Command::SetFeatureLevel { level: 3 });
    world.run(1, with(&["data:/srv"]), 2);
    world
}

fn volume<'a>(world: &'a World, named: &str) -> &'a VolumeRecord {
    world.state.volume_by_name(&name("default"), &name(named)).unwrap()
}

fn home(world: &World) -> (NodeId, u64, Beginning, bool) {
    let home = volume(world, "data").home.unwrap();
    (home.node, home.epoch, home.begins, home.settled)
}

fn about(command: VolumeCommand) -> Command {
    Command::Volume(Box::new(command))
}

fn settle(world: &World, copies: &[u8]) -> Command {
    let (volume, epoch) = (volume(world, "data").id, volume(world, "data").home.unwrap().epoch);
    about(VolumeCommand::Settle { volume, epoch, copies: copies.iter().map(|n| node_id(*n)).collect() })
}

fn create_of(named: &str, of: Option<&str>, copies: u32) -> Command {
    about(VolumeCommand::Create {
        id: VolumeId([named.len() as u8; 16]),
        tenant: name("default"),
        name: name(named),
        size_bytes: GIB,
        copies,
        every_ms: 10_000,
        of: of.map(name),
        snapshot: of.is_some(),
    })
}

fn delete(named: &str) -> Command {
    about(VolumeCommand::Delete { tenant: name("default"), name: name(named), expected_revision: None })
}

fn refusal(result: PlaceResult) -> String {
    match result {
        PlaceResult::Refused { refusal, .. } => refusal.message,
        placed => panic!("{placed:?}"),
    }
}

#[test]
fn a_volume_is_made_when_a_machine_names_it_and_has_one_writer() {
    let mut world = writing();
    assert!(world.machine(1).spec.exclusive, "it writes under its node's lease");
    assert_eq!(home(&world), (node_id(2), 1, Beginning::Empty, true));
    assert_eq!(world.no(create(2, with(&["data:/srv"]))), codes::IN_USE);
    world.create(2, with(&["data:/srv:ro"]));
    assert!(refusal(world.place(2, &[1, 3])).contains("waits for n2, which has its volume data"));
    assert!(matches!(world.place(2, &[3, 2]), PlaceResult::Placed { node, .. } if node == node_id(2)));
    assert_eq!(world.no(delete("data")), codes::IN_USE);
}

#[test]
fn a_dead_node_s_machine_goes_to_a_good_copy_or_waits() {
    let mut world = writing();
    let waits = refusal(world.takeover(1, 2, &[1, 3], 1).unwrap());
    assert!(waits.contains("waits for n2, which has its volume data"), "{waits}");
    let told = settle(&world, &[3]);
    assert_eq!(world.no_from(3, told.clone()), codes::STALE_EPOCH, "its home alone tells of it");
    world.ok_from(2, told.clone());
    assert!(matches!(world.takeover(1, 2, &[1, 3], 1), Ok(PlaceResult::Placed { node, .. }) if node == node_id(3)));
    assert_eq!(home(&world), (node_id(3), 2, Beginning::Epoch(1), false));
    assert_eq!(world.no_from(2, told), codes::STALE_EPOCH, "the former home is back");
    world.ok_from(3, Command::Confirm { machine: machine_id(1), epoch: 2 });
    assert!(home(&world).3 && volume(&world, "data").copies.is_empty(), "copies of the epoch before count no more");
}

#[test]
fn a_machine_s_volumes_are_near_where_all_of_them_have_copies() {
    let mut world = writing();
    world.run(4, with(&["data:/srv:ro", "more:/more", "new:/new"]), 2);
    assert!(world.state.copied_to(world.machine(4)).is_empty());
    let more = volume(&world, "more").id;
    let told = settle(&world, &[1, 3]);
    world.ok_from(2, told);
    assert_eq!(world.state.copied_to(world.machine(4)), [node_id(1), node_id(3)].into());
    world.ok_from(2, about(VolumeCommand::Settle { volume: more, epoch: 1, copies: vec![node_id(3)] }));
    assert_eq!(world.state.copied_to(world.machine(4)), [node_id(3)].into());
}

/// Node 2 reports that it has lost the volume and that the machine did not start there.
fn lose(world: &mut World, here: bool) {
    let (machine, reason, volume) = (machine_id(1), "its volume is gone".to_owned(), volume(world, "data").id);
    world.ok_from(2, about(VolumeCommand::Lost { volume, epoch: 1 }));
    world.ok_from(2, Command::Failed { machine, epoch: 1, reason, back_off_ms: 0, here });
}

#[test]
fn a_machine_moves_to_a_copy_of_what_its_node_has_lost() {
    let mut world = writing();
    lose(&mut world, true);
    assert!(world.state.astray(node_id(2)).next().is_none(), "nobody else has it, and it may come back");
    assert_eq!(world.no(move_begin(1, 1, 1, 3)), codes::IN_USE);

    let told = settle(&world, &[3]);
    world.ok_from(2, told);
    assert!(world.state.astray(node_id(2)).next().is_none(), "it is back: otherwise there would be no copy");
    lose(&mut world, true);
    assert_eq!(world.state.astray(node_id(2)).count(), 1);
    assert_eq!(world.no(move_begin(1, 1, 1, 1)), codes::IN_USE, "no copy is there");
    world.ok(move_begin(1, 1, 1, 3));
    world.ok_from(2, move_switch(1, 1, 1));
    assert_eq!(home(&world), (node_id(3), 2, Beginning::Epoch(1), false));
    let (volume, as_of_ms) = (volume(&world, "data").id, world.at_ms - 3_500);
    world.ok_from(3, about(VolumeCommand::Resume { volume, epoch: 2, as_of_ms }));
    assert_eq!(world.state.audit.back().unwrap().result, "ok: as it was 4 s before");
}

#[test]
fn a_volume_that_its_node_finds_again_is_as_good_as_before() {
    let mut world = writing();
    lose(&mut world, true);
    assert_eq!(world.no(create_of("trial", Some("data"), 0)), codes::IN_USE, "there is nothing to copy");
    // The disk had only not been mounted.
    world.ok_from(2, Command::Confirm { machine: machine_id(1), epoch: 1 });
    assert!(!volume(&world, "data").home.unwrap().lost);
    world.ok(create_of("trial", Some("data"), 0));
    let trial = volume(&world, "trial").id;
    world.ok_from(2, about(VolumeCommand::Settle { volume: trial, epoch: 1, copies: vec![] }));
    world.ok(move_begin(1, 1, 1, 3));
}

#[test]
fn a_machine_whose_disk_is_lost_too_is_placed_where_a_copy_is() {
    let mut world = writing();
    let told = settle(&world, &[3]);
    world.ok_from(2, told);
    lose(&mut world, false);
    assert!(matches!(world.place(1, &[1, 2, 3]), PlaceResult::Placed { node, .. } if node == node_id(3)));
}

#[test]
fn a_volume_travels_with_its_machine_and_comes_back_with_it() {
    let mut world = writing();
    world.run(2, with(&["data:/srv:ro"]), 2);
    assert_eq!(world.no(move_begin(1, 1, 1, 3)), codes::IN_USE, "another one reads it there");
    world.ok(desire(2, Desired::Stopped));
    world.ok(move_begin(1, 1, 1, 3));
    world.ok_from(2, move_switch(1, 1, 1));
    assert_eq!(home(&world), (node_id(3), 2, Beginning::Epoch(1), false));
    let failed = |epoch| Command::Failed {
        machine: machine_id(1),
        epoch,
        reason: "no image".into(),
        back_off_ms: 1,
        here: false,
    };
    world.ok_from(3, failed(2));
    assert_eq!(home(&world), (node_id(2), 3, Beginning::Epoch(1), false), "as it was when it left");
}

#[test]
fn a_volume_that_a_machine_gets_later_is_settled_by_its_node_alone() {
    let mut world = writing();
    world.create(3, with(&[]));
    world.place(3, &[2]);
    world.at_ms += 1;
    let revision = world.machine(3).revision;
    world.ok(update(3, with(&["more:/srv"]), revision));
    // The node sent this before it knew of the volume.
    world.ok_from(2, Command::Confirm { machine: machine_id(3), epoch: 1 });
    let is_settled = |world: &World| volume(world, "more").home.unwrap().settled;
    assert!(!is_settled(&world));
    let more = volume(&world, "more").id;
    world.ok_from(2, about(VolumeCommand::Settle { volume: more, epoch: 1, copies: vec![] }));
    assert!(is_settled(&world));
}

#[test]
fn a_snapshot_is_made_where_its_volume_is_and_given_back_to_it() {
    let mut world = writing();
    world.ok(create_of("before", Some("data"), 0));
    let made = volume(&world, "before").clone();
    let source = volume(&world, "data").id;
    assert_eq!((made.snapshot_of, made.home.unwrap().begins), (Some(source), Beginning::Volume(source)));
    assert_eq!(world.no(create(3, with(&["before:/srv"]))), codes::IN_USE, "it is only to be read");
    let restore = || {
        let (tenant, name, from) = (name("default"), name("data"), name("before"));
        about(VolumeCommand::Restore { tenant, name, from, expected_revision: None })
    };
    assert_eq!(world.no(restore()), codes::IN_USE, "its machine runs");
    let refusal = world.ask(move_begin(1, 1, 1, 3)).unwrap_err();
    assert_eq!(refusal.message, "before is being made from volume data");
    world.ok(desire(1, Desired::Stopped));
    assert_eq!(world.no(restore()), codes::IN_USE, "the snapshot is not there yet");
    world.ok_from(2, about(VolumeCommand::Settle { volume: made.id, epoch: 1, copies: vec![] }));
    world.ok(restore());
    assert_eq!(home(&world), (node_id(2), 2, Beginning::Volume(made.id), false));
    assert_eq!(world.no(delete("before")), codes::IN_USE, "it is read still");
    let told = settle(&world, &[]);
    world.ok_from(2, told);
    world.ok(delete("before"));
}

#[test]
fn volumes_with_their_copies_stay_within_the_quota_of_their_tenant() {
    let mut world = writing();
    let (limited, quota) = (name("limited"), Quota::default());
    let limit = VolumeCommand::LimitTenant { name: limited.clone(), parent: None, quota, volume_bytes: 5 * GIB };
    world.ok(about(limit));
    let make = |n: u8, copies| {
        let (id, tenant, name) = (VolumeId([n; 16]), limited.clone(), name(&format!("v{n}")));
        let (size_bytes, every_ms) = (2 * GIB, 10_000);
        about(VolumeCommand::Create { id, tenant, name, size_bytes, copies, every_ms, of: None, snapshot: false })
    };
    let change = |size_bytes, copies| {
        let (tenant, name) = (limited.clone(), name("v1"));
        about(VolumeCommand::Change { tenant, name, size_bytes, copies, every_ms: None, expected_revision: None })
    };
    world.ok(make(1, 0));
    let refusal = world.ask(make(2, 1)).unwrap_err();
    assert_eq!(refusal.message, "the quota of tenant limited is exceeded: 6 GiB of 5 GiB volumes");
    assert_eq!(world.no(change(Some(6 * GIB), None)), codes::QUOTA);
    world.ok(change(None, Some(1)));
    assert_eq!(world.no(make(2, 0)), codes::QUOTA);
    // The command changes other limits and leaves this one unchanged.
    let quota = Quota { machines: Some(2), ..Quota::default() };
    world.ok(Command::SetQuota { name: limited.clone(), quota, expected_revision: None });
    assert_eq!(world.no(make(2, 0)), codes::QUOTA);
    world.ok(about(VolumeCommand::Delete { tenant: limited.clone(), name: name("v1"), expected_revision: None }));
    world.ok(make(2, 1));
}

#[test]
fn a_deleted_volume_is_remembered_until_no_node_has_any_of_it() {
    let mut world = writing();
    let told = settle(&world, &[3]);
    world.ok_from(2, told);
    world.ok(desire(1, Desired::Deleted));
    world.ok_from(2, Command::Forget { machine: machine_id(1), epoch: 1 });
    let id = volume(&world, "data").id;
    world.ok(delete("data"));
    world.ok(create_of("data", None, 0));
    assert_eq!(world.state.volumes.len(), 2, "its name is free");
    for node in [2, 3] {
        assert!(world.state.volumes[&id].deleted);
        world.ok_from(node, about(VolumeCommand::Forget { volume: id }));
    }
    assert!(!world.state.volumes.contains_key(&id));
    assert_eq!(world.no(create_of("several", None, 4)), codes::CAPACITY, "more copies than other nodes");
    assert_eq!(world.no(Command::DeleteTenant { name: name("default"), expected_revision: None }), codes::IN_USE);
}

#[test]
fn a_volume_comes_out_of_a_backup_and_its_home_tells_of_the_next_ones() {
    let mut world = writing();
    let import = |n: u8, named: &str| {
        let (id, tenant, name) = (VolumeId([n; 16]), name("default"), name(named));
        about(VolumeCommand::Import { id, tenant, name, size_bytes: GIB, copies: 0, every_ms: 10_000 })
    };
    assert_eq!(world.no_from(3, import(8, "data")), codes::EXISTS);
    world.ok_from(3, import(8, "restored"));
    let made = volume(&world, "restored").clone();
    assert_eq!((made.home.unwrap().node, made.home.unwrap().settled), (node_id(3), true));

    let plan = backup_plan;
    let schedule = |plan: Option<BackupPlan>| {
        let (tenant, name, plan) = (name("default"), name("restored"), plan.map(Box::new));
        about(VolumeCommand::Schedule { tenant, name, plan, expected_revision: None })
    };
    let backed_up = |made_ms, problem: Option<&str>| {
        let problem = problem.map(str::to_owned);
        about(VolumeCommand::BackedUp { volume: VolumeId([8; 16]), epoch: 1, made_ms, problem })
    };
    let last = |world: &World| volume(world, "restored").backup.clone().map(|plan| (plan.last_ms, plan.problem));
    world.ok(schedule(Some(plan("/mnt"))));
    assert_eq!(world.no_from(2, backed_up(Some(50), None)), codes::STALE_EPOCH, "its home alone tells of it");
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

/// `World` compares the index with a rebuilt one after each command.
#[test]
fn a_deleted_volume_stops_counting_for_the_parent_of_its_deleted_tenant() {
    let (mut world, tenant, parent) = (writing(), name("acme"), name("default"));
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
    world.ok_from(2, about(VolumeCommand::Forget { volume: id }));
}
