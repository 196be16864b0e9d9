use super::*;

fn code_and_message(result: &PlaceResult) -> (Code, &str) {
    match result {
        PlaceResult::Refused { refusal, .. } => (refusal.code.clone(), &refusal.message),
        other => panic!("{other:?}"),
    }
}

fn report_failure(n: u8, epoch: u64, back_off_ms: u64) -> Command {
    Command::Failed {
        machine: machine_id(n),
        epoch,
        reason: "no such program".into(),
        back_off_ms,
        keep_on_node: false,
    }
}

fn release(n: u8, epoch: u64) -> Command {
    Command::Release { machine: machine_id(n), epoch }
}

#[test]
fn first_candidate_with_capacity_gets_the_machine() {
    let mut world = World::new();
    world.run(1, spec(7 * GIB), 2);
    world.create(2, spec(2 * GIB));
    assert_eq!(world.place(2, &[2, 3, 1]), PlaceResult::Placed { machine: machine_id(2), node: node_id(3), epoch: 1 });
    assert_eq!(world.state.free_capacity(node_id(3)).memory_bytes, 6 * GIB);
    let owned: Vec<_> = world.state.machines_on(node_id(3)).map(|m| m.name.to_string()).collect();
    assert_eq!(owned, ["m2"]);
    assert!(!world.placement(2).needs_new_disk);
    assert_eq!(world.state.unplaced().count(), 0);
}

#[test]
fn placement_error_names_the_missing_resource() {
    let mut world = World::new();
    world.run(1, spec(7 * GIB), 1);
    world.run(2, spec(66 * GIB / 10), 2);
    world.create(3, spec(2 * GIB));
    let result = world.place(3, &[1, 2]);
    assert_eq!(code_and_message(&result), (Code::Capacity, "needs 2 GiB guaranteed, the freest node n2 has 1.4 GiB"));
    assert_eq!(world.machine(3).wait_reason.as_deref(), Some("needs 2 GiB guaranteed, the freest node n2 has 1.4 GiB"));
    let revision = world.machine(3).revision;
    world.place(3, &[1, 2]);
    assert_eq!(world.machine(3).revision, revision, "repeating a reason keeps the revision");
    let mut cpu_heavy = spec(GIB);
    cpu_heavy.resources.cpu_millis = 4500;
    world.create(4, cpu_heavy);
    assert_eq!(code_and_message(&world.place(4, &[3])).1, "needs 4.5 CPU guaranteed, the freest node n3 has 4 CPU");
    assert!(matches!(world.place(3, &[3]), PlaceResult::Placed { .. }));
    assert_eq!(world.machine(3).wait_reason, None);
}

#[test]
fn published_port_belongs_to_one_machine_or_service() {
    let publishing = |ip: Option<[u8; 4]>, host_port, service: Option<&str>| {
        let publish = vec![Publish { ip: ip.map(Into::into), host_port, machine_port: 80 }];
        let labels = service.map(|name| ("service".to_owned(), name.to_owned())).into_iter().collect();
        MachineSpec { publish, labels, ..spec(GIB) }
    };
    let mut world = World::new();
    world.create(1, publishing(None, 8080, Some("web")));
    // The unspecified address conflicts with every address, and a different service cannot share the port.
    for (ip, service) in [(Some([127, 0, 0, 1]), None), (Some([0, 0, 0, 0]), None), (None, Some("mail"))] {
        let taken = world.apply(create(2, publishing(ip, 8080, service))).unwrap_err();
        assert_eq!((&taken.code, &*taken.message), (&Code::Exists, "port 8080 is published by machine m1"));
    }
    // A different port or address does not conflict, and machines of one service can share a port.
    world.create(2, publishing(None, 8081, None));
    world.create(3, publishing(None, 8080, Some("web")));
    world.create(4, publishing(Some([10, 0, 0, 1]), 8082, None));
    world.create(5, publishing(Some([10, 0, 0, 2]), 8082, None));
    let leave_service = |n| Command::UpdateLabels {
        machine: machine_id(n),
        patch: LabelPatch { remove: vec!["service".into()], ..LabelPatch::default() },
        expected_revision: None,
    };
    assert_eq!(world.err(leave_service(3)), Code::Exists, "who leaves a service leaves its ports");
    world.ok(leave_service(2));
    // Deleted machines free their ports.
    for n in [1, 3] {
        world.ok(set_desired(n, Desired::Deleted));
    }
    world.create(6, publishing(None, 8080, None));
    // The same port number is free for the other protocol.
    world.ok(Command::SetFeatureLevel { level: 3 });
    let publish_udp = vec![Publish { ip: None, host_port: 8080, machine_port: 80 }];
    let udp = MachineSpec { options: MachineOptions { publish_udp, ..MachineOptions::default() }, ..spec(GIB) };
    world.create(7, udp.clone());
    assert_eq!(world.apply(create(8, udp)).unwrap_err().message, "port 8080/udp is published by machine m7");
}

#[test]
fn machine_pinned_to_a_lost_node_reports_why_it_waits() {
    let mut world = World::new();
    world.run(1, MachineSpec { pinned: Some(node_id(2)), ..spec(GIB) }, 2);
    world.ok(takeover(1, 1, 2, &[], 1));
    let waiting = world.machine(1).wait_reason.clone().unwrap();
    assert_eq!(waiting, "pinned to n2, which does not answer: it runs again when n2 is back");
    world.ok(remove_node(2, true));
    world.ok(takeover(1, 1, 2, &[], 1));
    let waiting = world.machine(1).wait_reason.clone().unwrap();
    assert!(waiting.ends_with("which was removed from the cluster: delete it and make it anew"), "{waiting}");
}

#[test]
fn takeover_wait_reason_is_predicted() {
    let mut world = World::new();
    world.run(1, MachineSpec { pinned: Some(node_id(2)), ..spec(GIB) }, 2);
    let is_recorded = |world: &World| {
        let machine = world.machine(1);
        let waits = world.state.takeover_wait_reason(machine, &[], "").unwrap();
        machine.wait_reason.as_ref() == Some(&waits)
    };
    world.ok_from(2, report_failure(1, 1, 1000));
    assert!(!is_recorded(&world), "the recorded failure is cleared");
    world.ok(takeover(1, 1, 2, &[], 1));
    assert!(is_recorded(&world));
    world.ok(remove_node(2, true));
    assert!(!is_recorded(&world), "its node does not come back");
    world.ok(takeover(1, 1, 2, &[], 1));
    assert!(is_recorded(&world));
    world.run(2, spec(GIB), 3);
    assert_eq!(world.state.takeover_wait_reason(world.machine(2), &[node_id(1)], ""), None, "it would be taken over");
}

#[test]
fn ineligible_nodes_are_skipped() {
    let mut world = World::new();
    world.create(1, MachineSpec { pinned: Some(node_id(1)), ..spec(GIB) });
    world.ok(cordon(1));
    world.ok(patch_node(2, NodePatch { draining: Some(true), ..NodePatch::default() }));
    world.ok(Command::PlanAbsence { node: node_id(3), for_ms: 60_000 });
    let result = world.place(1, &[1, 2, 3, 4, 9]);
    let expected = "n1 is cordoned, n2 is draining, n3 is absent as planned, \
                    n4 is not the node that it is pinned to";
    assert!(code_and_message(&result).1.starts_with(expected), "{result:?}");
    let mut none = place_item(1, 0, &[]);
    none.reason = Some("no node has the label disk=ssd".into());
    world.ok(Command::Place { items: vec![none] });
    assert_eq!(world.machine(1).wait_reason.as_deref(), Some("no node has the label disk=ssd"));
}

#[test]
fn placement_batch_items_succeed_or_fail_independently() {
    let mut world = World::new();
    world.create(1, spec(5 * GIB));
    world.create(2, spec(5 * GIB));
    world.create(3, spec(GIB));
    world.ok(set_desired(3, Desired::Stopped));
    let items = vec![
        place_item(1, 0, &[2]),
        place_item(2, 0, &[2]),
        place_item(1, 0, &[3]),
        place_item(2, 7, &[3]),
        place_item(3, 0, &[3]),
        place_item(9, 0, &[3]),
    ];
    let Outcome::Placed { items } = world.ok(Command::Place { items }) else { panic!() };
    assert!(matches!(items[0], PlaceResult::Placed { .. }));
    let codes: Vec<_> = items[1..].iter().map(|item| code_and_message(item).0).collect();
    let expected = [Code::Capacity, Code::Placed, Code::StaleEpoch, Code::NotWanted, Code::NotFound];
    assert_eq!(codes, expected);
    assert_eq!(world.err(Command::Place { items: vec![] }), Code::Invalid);
    assert_eq!(world.err(Command::Place { items: vec![place_item(2, 0, &[3]); 65] }), Code::Invalid);
    assert_eq!(world.err(Command::Place { items: vec![place_item(2, 0, &[3; 9])] }), Code::Invalid);
}

#[test]
fn failed_machine_is_rescheduled_after_backoff() {
    let mut world = World::new();
    world.create(1, spec(GIB));
    world.place(1, &[2]);
    assert_eq!(world.err_from(3, report_failure(1, 1, 0)), Code::Denied, "only the owner knows");
    world.ok_from(2, report_failure(1, 1, 5_000));
    let machine = world.machine(1);
    assert_eq!((machine.failures, machine.wait_reason.as_deref()), (1, Some("no such program")));
    assert_eq!(code_and_message(&world.place(1, &[3])).0, Code::TooEarly);
    world.at_ms += 5_000;
    world.ok(cordon(4));
    assert_eq!(world.place(1, &[3]), PlaceResult::Placed { machine: machine_id(1), node: node_id(3), epoch: 2 });
    assert!(world.placement(1).needs_new_disk, "its disk did not come along");
    world.ok_from(3, Command::Confirm { machine: machine_id(1), epoch: 2 });
    assert_eq!((world.machine(1).failures, world.machine(1).wait_reason.clone()), (0, None));
    world.ok_from(3, report_failure(1, 2, u64::MAX));
    assert_eq!(world.machine(1).not_before_ms, world.at_ms + 3_600_000, "no back-off is for ever");
    world.ok(set_desired(1, Desired::Stopped));
    world.ok(set_desired(1, Desired::Running));
    assert_eq!(world.machine(1).not_before_ms, 0, "a new user request");
}

#[test]
fn failed_pinned_machine_stays_on_its_node() {
    let mut world = World::new();
    world.run(1, MachineSpec { pinned: Some(node_id(2)), ..spec(GIB) }, 2);
    world.ok_from(2, report_failure(1, 1, 1000));
    assert_eq!((world.placement(1).node, world.placement(1).epoch), (node_id(2), 1));
    assert_eq!(world.machine(1).failures, 1);
    assert_eq!(world.machine(1).not_before_ms, world.at_ms + 1000, "and its node waits so long");
    world.ok(Command::RestartMachine { machine: machine_id(1), expected_revision: None });
    assert_eq!((world.machine(1).failures, world.machine(1).not_before_ms), (0, 0), "a new user request");
}

#[test]
fn failed_machine_stays_on_the_node_with_its_disk() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    let stays = |epoch| Command::Failed {
        machine: machine_id(1),
        epoch,
        reason: "no such program".into(),
        back_off_ms: 1000,
        keep_on_node: true,
    };
    world.ok_from(2, stays(1));
    let machine = world.machine(1);
    assert_eq!(machine.placement.map(|p| (p.node, p.epoch, p.confirmed)), Some((node_id(2), 1, true)));
    assert_eq!((machine.failures, machine.not_before_ms), (1, world.at_ms + 1000), "and is tried again there");
    assert_eq!(world.state.unplaced().count(), 0);
    world.ok(takeover(1, 1, 2, &[3], 1));
    assert!(world.placement(1).needs_new_disk, "the machine fails over without it");
    world.ok_from(3, report_failure(1, 2, 0));
    assert_eq!(world.machine(1).placement, None, "where it has none, it is bound to nothing");
}

#[test]
fn owner_can_release_a_machine() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    assert_eq!(world.err_from(2, release(1, 2)), Code::StaleEpoch);
    assert_eq!(world.err_from(1, release(1, 1)), Code::Denied);
    assert!(matches!(world.ok_from(2, release(1, 1)), Outcome::Owner { node: None, epoch: 1, .. }));
    assert_eq!(world.err_from(2, release(1, 1)), Code::NotPlaced);
    assert_eq!(world.state.unplaced().count(), 1);
    assert!(matches!(world.place(1, &[3]), PlaceResult::Placed { epoch: 2, .. }));
}

#[test]
fn confirm_is_owner_only_and_idempotent() {
    let mut world = World::new();
    world.create(1, spec(GIB));
    world.place(1, &[2]);
    let confirm = |epoch| Command::Confirm { machine: machine_id(1), epoch };
    assert_eq!(world.err_from(3, confirm(1)), Code::Denied);
    assert_eq!(world.err_from(2, confirm(0)), Code::StaleEpoch);
    let first = world.ok_from(2, confirm(1));
    assert_eq!(world.ok_from(2, confirm(1)), first);
    assert!(world.placement(1).confirmed);
}

#[test]
fn takeover_increments_the_epoch_and_uses_a_new_disk() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    let result = world.takeover(1, 2, &[2, 3], 99).unwrap();
    assert_eq!(result, PlaceResult::Placed { machine: machine_id(1), node: node_id(3), epoch: 2 });
    let placement = world.placement(1);
    assert!(placement.needs_new_disk && !placement.confirmed);
    assert_eq!(placement.previous.map(|p| (p.node, p.epoch)), Some((node_id(2), 1)));
    assert_eq!(world.state.free_capacity(node_id(2)).memory_bytes, 8 * GIB, "a dead owner keeps no room");
    // A second rescheduler is too late, because the epoch has changed.
    assert_eq!(world.err(takeover(1, 1, 2, &[1], 99)), Code::StaleEpoch);
    // The new owner dies before it confirms.
    assert!(matches!(world.takeover(1, 3, &[1], 99), Ok(PlaceResult::Placed { epoch: 3, .. })));
    world.ok_from(1, Command::Confirm { machine: machine_id(1), epoch: 3 });
    assert_eq!(world.placement(1).previous, None);
    assert_eq!(world.err_from(2, Command::Confirm { machine: machine_id(1), epoch: 1 }), Code::StaleEpoch);
}

#[test]
fn exclusive_takeover_requires_a_lease_check_in_the_same_term() {
    let mut world = World::new();
    world.run(1, MachineSpec { exclusive: true, ..spec(GIB) }, 2);
    world.term = 5;
    assert_eq!(world.takeover(1, 2, &[3], 4).unwrap_err().code, Code::OtherTerm);
    assert!(world.takeover(1, 2, &[3], 5).is_ok());
}

#[test]
fn takeover_checks_absence_desired_state_and_owner() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    assert_eq!(world.takeover(1, 3, &[1], 1).unwrap_err().code, Code::Denied, "not the owner");
    world.ok(Command::PlanAbsence { node: node_id(2), for_ms: 60_000 });
    assert_eq!(world.takeover(1, 2, &[3], 1).unwrap_err().code, Code::Absent);
    world.ok(Command::EndAbsence { node: node_id(2) });
    world.ok(set_desired(1, Desired::Stopped));
    assert_eq!(world.takeover(1, 2, &[3], 1).unwrap_err().code, Code::NotWanted);
    world.ok(set_desired(1, Desired::Running));
    let nowhere = world.takeover(1, 2, &[2], 1).unwrap();
    assert_eq!(code_and_message(&nowhere).0, Code::NoNode);
    assert_eq!(world.placement(1).epoch, 1);
    assert!(world.machine(1).wait_reason.is_some());
    world.create(2, spec(GIB));
    assert_eq!(world.takeover(2, 2, &[3], 1).unwrap_err().code, Code::NotPlaced);
}

#[test]
fn node_with_a_failed_start_ranks_last_regardless_of_zone() {
    let zone = |zone: &str| NodePatch { zone: Some(zone.into()), ..NodePatch::default() };
    // Below level 4, failed starts do not affect the ranking, to match older binaries.
    for (level, second) in [(3, 3), (4, 2)] {
        let mut world = World::at_level(level);
        world.ok(patch_node(3, zone("z2")));
        world.ok(create_service("web", 2));
        let add = |number| ServiceStep::Add { number, template: 1, node: None, run: 0 };
        world.ok(reconcile("web", 0, vec![add(1), add(2)]));
        let members = world.state.service(&name("default"), &name("web")).unwrap().members.clone();
        let [first, other] =
            [1, 2].map(|number| *members.iter().find(|(_, member)| member.number == number).unwrap().0);
        let place = |world: &mut World, machine: MachineId, candidates: &[u8]| {
            let candidates = candidates.iter().map(|n| node_id(*n)).collect();
            let expected_epoch = world.state.machines[&machine].epoch;
            let item = PlaceItem { machine, expected_epoch, candidates, reason: None };
            world.ok(Command::Place { items: vec![item] });
            world.state.machines[&machine].placement.unwrap()
        };
        place(&mut world, first, &[1]);
        let placed = place(&mut world, other, &[2, 3]);
        assert_eq!(placed.node, node_id(3), "in the zone without a machine of the service");
        let reason = "the disk of n3 has no room for its image".to_owned();
        let failed =
            Command::Failed { machine: other, epoch: placed.epoch, reason, back_off_ms: 0, keep_on_node: false };
        world.ok_from(3, failed);
        assert_eq!(place(&mut world, other, &[3, 2]).node, node_id(second), "at level {level}");
        let why = world.state.machines[&other].wait_reason.clone();
        assert_eq!(why.is_some(), level == 4, "it may fail there, too");
        let epoch = world.state.machines[&other].epoch;
        world.ok_from(second, Command::Confirm { machine: other, epoch });
        assert!(world.state.machines[&other].spec.options.history.failed_on.is_empty(), "it runs");
    }
}

#[test]
fn machine_without_candidates_shows_the_proposers_reason() {
    let mut world = World::at_level(4);
    world.run(1, MachineSpec { exclusive: true, ..spec(GIB) }, 2);
    let why = "its volume data is on n3 alone: the disk of n3 is nearly full";
    let Command::Takeover { machine, epoch, from, candidates, leader_term, .. } = takeover(1, 1, 2, &[], 1) else {
        panic!()
    };
    assert_eq!(world.state.takeover_wait_reason(world.machine(1), &[], why).as_deref(), Some(why));
    world.ok(Command::Takeover { machine, epoch, from, candidates, leader_term, reason: why.into() });
    assert_eq!(world.machine(1).wait_reason.as_deref(), Some(why));
}

#[test]
fn after_deletions_frees_the_ports_of_deleted_machines() {
    let mut world = World::new();
    let publish = vec![Publish { ip: None, host_port: 8080, machine_port: 80 }];
    let public = MachineSpec { publish, ..spec(GIB) };
    world.run(1, public.clone(), 2);
    assert!(world.state.after_deletions().is_none(), "none goes");
    world.ok(set_desired(1, Desired::Deleted));
    assert_eq!(world.err(create(2, public.clone())), Code::Exists, "its node has not stopped it yet");
    let after = world.state.after_deletions().unwrap();
    after.check_invariants().unwrap();
    let mut world = World { state: after, ..world };
    world.create(2, public);
}
