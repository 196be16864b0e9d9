use super::*;

fn create(n: u8, text: &str, spec: MachineSpec) -> Command {
    create_named(n, "default", text, spec)
}

#[test]
fn machine_can_be_created_stopped() {
    let mut world = World::new();
    let create_as = |desired| Command::CreateMachine {
        id: machine_id(1),
        tenant: name("default"),
        name: name("web"),
        spec: Box::new(spec(GIB)),
        desired,
    };
    assert_eq!(world.err(create_as(Desired::Deleted)), Code::Invalid);
    world.ok(create_as(Desired::Stopped));
    assert_eq!((world.machine(1).desired, world.state.unplaced().count()), (Desired::Stopped, 0));
    world.ok(set_desired(1, Desired::Running));
    assert_eq!(world.state.unplaced().count(), 1);
}

#[test]
fn duplicate_machine_name_or_id_is_rejected() {
    let mut world = World::new();
    assert!(matches!(world.ok(create(1, "web", spec(GIB))), Outcome::Created { id, .. } if id == machine_id(1)));
    assert_eq!(world.state.machine_by_name(&name("default"), &name("web")).unwrap().id, machine_id(1));
    let machine = world.machine(1);
    assert_eq!((machine.desired, machine.epoch, machine.placement), (Desired::Running, 0, None));
    let refusal = world.apply(create(2, "web", spec(GIB))).unwrap_err();
    assert_eq!((&refusal.code, &*refusal.message), (&Code::Exists, "tenant default has a machine web already"));
    assert_eq!(world.err(create(1, "other", spec(GIB))), Code::Exists);
    assert_eq!(world.state.unplaced().count(), 1);
}

#[test]
fn machine_with_missing_references_is_rejected() {
    let mut world = World::new();
    assert_eq!(world.err(create(1, "web", MachineSpec { image: name("none"), ..spec(GIB) })), Code::NotFound);
    assert_eq!(world.err(create(1, "web", MachineSpec { pinned: Some(node_id(9)), ..spec(GIB) })), Code::NotFound);
    assert_eq!(world.err(create(1, "web", spec(1))), Code::Invalid);
    let tenant = name("nobody");
    let no_tenant = Command::CreateMachine {
        id: machine_id(1),
        tenant,
        name: name("web"),
        spec: Box::new(spec(GIB)),
        desired: Desired::Running,
    };
    assert_eq!(world.err(no_tenant), Code::NotFound);
}

#[test]
fn desired_state_changes_until_deleted() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    world.ok(set_desired(1, Desired::Stopped));
    assert_eq!(world.placement(1).node, node_id(2), "its disk and its room stay");
    assert_eq!(world.err(Command::RestartMachine { machine: machine_id(1), expected_revision: None }), Code::NotWanted);
    world.ok(set_desired(1, Desired::Running));
    world.ok(Command::RestartMachine { machine: machine_id(1), expected_revision: None });
    assert_eq!(world.machine(1).restarts, 2, "start requests a new run, like restart");
    let revision = world.machine(1).revision;
    assert_eq!(world.ok(set_desired(1, Desired::Running)), Outcome::Done { revision });
    world.ok(set_desired(1, Desired::Deleted));
    world.ok(set_desired(1, Desired::Deleted));
    assert_eq!(world.err(set_desired(1, Desired::Running)), Code::Deleted);
    assert_eq!(world.err(set_desired(9, Desired::Running)), Code::NotFound);
}

#[test]
fn deleted_machine_is_removed_after_its_owner_destroys_it() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    let forget = |epoch| Command::Forget { machine: machine_id(1), epoch };
    assert_eq!(world.err_from(2, forget(1)), Code::NotDeleted);
    world.ok(set_desired(1, Desired::Deleted));
    assert_eq!(world.err_from(2, forget(2)), Code::StaleEpoch);
    assert_eq!(world.err_from(3, forget(1)), Code::Denied);
    assert_eq!(world.ok_from(2, forget(1)), Outcome::Removed);
    assert_eq!(world.ok_from(2, forget(1)), Outcome::Removed, "idempotent");
    assert_eq!(world.state.free_capacity(node_id(2)), world.state.nodes[&node_id(2)].capacity);
    // An unscheduled machine needs no cleanup, so it is removed immediately.
    world.create(2, spec(GIB));
    assert_eq!(world.ok(set_desired(2, Desired::Deleted)), Outcome::Removed);
}

#[test]
fn large_labels_count_towards_the_tenant_until_removed() {
    let mut world = World::new();
    world.create(1, spec(GIB));
    let update = |patch| Command::UpdateLabels { machine: machine_id(1), patch, expected_revision: None };
    let (keys, before) = ((0..32).map(|n| format!("key-{n}")), world.state.tally(&name("default")));
    world.ok(update(LabelPatch { set: keys.clone().map(|key| (key, "x".repeat(255))).collect(), remove: vec![] }));
    assert_ne!(world.state.tally(&name("default")), before);
    world.ok(update(LabelPatch { set: Labels::new(), remove: keys.collect() }));
    assert_eq!(world.state.tally(&name("default")), before);
}

#[test]
fn label_patches_are_validated_and_applied() {
    let mut world = World::new();
    world.create(1, spec(GIB));
    let update = |set: &[(&str, &str)], remove: &[&str], expected_revision| Command::UpdateLabels {
        machine: machine_id(1),
        patch: LabelPatch {
            set: set.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
            remove: remove.iter().map(|k| (*k).into()).collect(),
        },
        expected_revision,
    };
    world.ok(update(&[("a", "1"), ("b", "2")], &[], None));
    world.ok(update(&[("c", "3")], &["a", "none"], None));
    let labels: Vec<_> = world.machine(1).spec.labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
    assert_eq!(labels, ["b=2", "c=3"]);
    let revision = world.machine(1).revision;
    assert_eq!(world.ok(update(&[("c", "3")], &[], Some(revision))), Outcome::Done { revision });
    assert_eq!(world.err(update(&[("c", "4")], &[], Some(revision - 1))), Code::Revision);
    assert_eq!(world.err(update(&[("bad key", "")], &[], None)), Code::Invalid);
    let many: Vec<String> = (0..31).map(|n| format!("k{n}")).collect();
    let many: Vec<(&str, &str)> = many.iter().map(|k| (k.as_str(), "")).collect();
    assert_eq!(world.err(update(&many, &[], None)), Code::Invalid);
}

fn exited(n: u8, epoch: u64, restarts: u64, code: i32) -> Command {
    Command::Ended { machine: machine_id(n), epoch, restarts, code }
}

#[test]
fn exited_machine_is_stopped_and_not_taken_over() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    world.ok_from(2, exited(1, 1, 0, 3));
    let machine = world.machine(1);
    assert_eq!((machine.desired, machine.exit_code, machine.restarts), (Desired::Stopped, Some(3), 0));
    assert_eq!(world.err(takeover(1, 1, 2, &[3], 1)), Code::NotWanted);
    // The machine stays stopped after a move.
    world.ok(move_begin(1, 1, 7, 3));
    world.ok_from(2, move_switch(1, 1, 7));
    assert_eq!((world.machine(1).desired, world.machine(1).exit_code), (Desired::Stopped, Some(3)));
    world.ok(set_desired(1, Desired::Running));
    assert_eq!((world.machine(1).exit_code, world.machine(1).restarts), (None, 1), "a new run");
}

#[test]
fn duplicate_starts_after_an_exit_create_one_run() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    let start = |exited_run| Command::SetDesired {
        machine: machine_id(1),
        desired: Desired::Running,
        exited_run,
        expected_revision: None,
    };
    world.ok(start(None));
    assert_eq!(world.machine(1).restarts, 0, "it runs");
    world.ok(start(Some(0)));
    world.ok(start(Some(0)));
    assert_eq!(world.machine(1).restarts, 1, "two saw the same run end");
    assert_eq!(world.apply_from(2, exited(1, 1, 0, 0)).unwrap_err().code, Code::Revision, "of the run before");
    world.ok_from(2, exited(1, 1, 1, 0));
    world.ok(start(Some(1)));
    assert_eq!((world.machine(1).restarts, world.machine(1).exit_code), (2, None), "the exit was reported in between");
}

#[test]
fn only_the_owner_reports_an_exit_of_the_current_run() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    let err = |world: &mut World, from, command| world.apply_from(from, command).unwrap_err().code;
    assert_eq!(err(&mut world, 3, exited(1, 1, 0, 0)), Code::Denied);
    assert_eq!(err(&mut world, 2, exited(1, 2, 0, 0)), Code::StaleEpoch);
    world.ok(Command::RestartMachine { machine: machine_id(1), expected_revision: None });
    assert_eq!(err(&mut world, 2, exited(1, 1, 0, 0)), Code::Revision, "another run was requested in the meantime");
    world.ok(set_desired(1, Desired::Stopped));
    assert_eq!(err(&mut world, 2, exited(1, 1, 1, 0)), Code::NotWanted);
    assert_eq!(world.machine(1).exit_code, None);
    world.ok(set_desired(1, Desired::Running));
    assert_eq!(err(&mut world, 2, exited(1, 1, 1, 0)), Code::Revision);
    world.ok_from(2, exited(1, 1, 2, 0));
    assert_eq!(err(&mut world, 2, exited(1, 1, 2, 0)), Code::NotWanted, "reported twice");
}
