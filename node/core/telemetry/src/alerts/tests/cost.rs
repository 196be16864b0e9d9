use super::*;

fn codes(ledger: &State, watchlist: &Watchlist, observed: &Observed, now_ms: u64) -> Vec<&'static str> {
    crate::alerts::evaluate(ledger, watchlist, observed, now_ms).alerts.iter().map(|alert| alert.code).collect()
}

#[test]
fn evaluation_visits_only_changed_machines_at_any_size() {
    for count in [100_u128, 50_000] {
        let ((mut ledger, observed), mut watchlist) = (cluster(), Watchlist::default());
        let template = fixtures::machine(1, Some(fixtures::placement_on(node(1), 1)));
        let id = |number: u128| MachineId(number.to_be_bytes());
        for number in 0..count {
            ledger.machines.insert(id(number), MachineRecord { id: id(number), ..template.clone() });
        }
        assert_eq!(watchlist.update(&ledger, NOW), count as usize);
        assert_eq!(watchlist.update(&ledger, NOW + 600 * MINUTE), 0);
        for (placement, expected) in [(None, &["waiting"][..]), (template.placement, &[][..])] {
            machine_mut(&mut ledger, id(7)).placement = placement;
            assert_eq!((watchlist.update(&ledger, NOW), watchlist.machines.len()), (1, expected.len()));
            assert_eq!(codes(&ledger, &watchlist, &observed, NOW), expected);
        }
    }
}

#[test]
fn a_node_change_visits_only_the_machines_of_that_node() {
    let ((mut ledger, _), mut watchlist) = (cluster(), Watchlist::default());
    ledger.nodes.get_mut(&node(1)).unwrap().zone = "east".into();
    for number in 1..=100 {
        let mut machine = fixtures::machine(number, Some(fixtures::placement_on(node(number.min(2)), 1)));
        machine.spec.options.constraints.extend((number == 1).then(|| "zone==east".to_owned()));
        ledger.machines.insert(machine.id, machine);
    }
    ledger.rebuild_index();
    let mut update = |ledger: &State| (watchlist.update(ledger, NOW), watchlist.machines.len());
    assert_eq!(update(&ledger), (100, 1));
    ledger.settings.extension.locked_zones.insert(node(1));
    assert_eq!(update(&ledger), (1, 0));
    ledger.nodes.get_mut(&node(2)).unwrap().cordoned = true;
    assert_eq!(update(&ledger), (0, 0));
    ledger.nodes.get_mut(&node(1)).unwrap().zone = "west".into();
    assert_eq!(update(&ledger), (1, 1));
}

#[test]
fn job_becomes_late_without_a_ledger_change() {
    let ((mut ledger, observed), mut watchlist) = (cluster(), Watchlist::default());
    let job = Job { schedule: Some("30 3 * * *".into()), ..Job::default() };
    add_service(&mut ledger, ServiceSpec { job: Some(job), ..ServiceSpec::new(shell_spec()) }, &[]);
    ledger.services.get_mut(&("default".parse().unwrap(), "web".parse().unwrap())).unwrap().rollout.since_ms = NOW;
    let late = (0..300_u64).find(|minute| {
        watchlist.update(&ledger, NOW + minute * MINUTE);
        codes(&ledger, &watchlist, &observed, NOW + minute * MINUTE) == ["late"]
    });
    assert_eq!(late, Some(216));
}

#[test]
fn a_volume_change_visits_only_its_placement_group() {
    let ((mut ledger, observed), mut watchlist) = (cluster(), Watchlist::default());
    let id = |number: u128| VolumeId(number.to_be_bytes());
    for number in 0..1_000 {
        let record = VolumeRecord { id: id(number), name: format!("v{number}").parse().unwrap(), ..volume(&[2]) };
        ledger.volumes.insert(record.id, record);
    }
    // v0 and v2 are linked only through v1.
    ledger.settings.feature_level = raft_store::state::STORE_LEVEL;
    let users = [1, 2].map(|number| place_machine(&mut ledger, number, 1));
    for (user, mounts) in users.into_iter().zip([["v0:/a", "v1:/b"], ["v1:/a", "v2:/b"]]) {
        machine_mut(&mut ledger, user).spec.options.volumes = mounts.map(str::to_owned).into();
    }
    let mut update = |ledger: &mut State| {
        ledger.settings.index += 1;
        ledger.rebuild_index();
        let checked = watchlist.update(ledger, NOW);
        let mut complete = Watchlist::default();
        complete.update(ledger, NOW);
        assert_eq!(watchlist.volumes, complete.volumes);
        (checked, codes(ledger, &watchlist, &observed, NOW))
    };
    assert_eq!(update(&mut ledger), (1_002, vec![]));
    ledger.volumes.get_mut(&id(0)).unwrap().desired_copies = 0;
    assert_eq!(update(&mut ledger), (3, vec!["unprotected"]));
    ledger.machines.remove(&users[0]);
    assert_eq!(update(&mut ledger), (4, vec![]));
    ledger.volumes.get_mut(&id(7)).unwrap().revision += 1;
    assert_eq!(update(&mut ledger), (1, vec![]));
}
