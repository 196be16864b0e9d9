use std::sync::Arc;
use std::time::Duration;

use fabric::ids::Digest;
use fabric::model::{
    BackupPlan, Beginning, Capacity, Desired, Health, Job, JobRun, MachineRecord, MachineState, NodeRecord, RaftRole,
    Role, RolloutState, ServiceMember, ServiceSpec, VolumeCopy, VolumeHome, VolumeOptions, VolumeRecord,
};
use raft_store::command::Certificate;
use raft_store::state::{CertificateRecord, FormerNodeRecord};
use smartnode_member::fixtures;

use super::*;

const NOW: u64 = 100 * 86_400_000;
const MINUTE: u64 = 60_000;

fn node(number: u8) -> NodeId {
    NodeId([number; 32])
}

/// A cluster of three nodes, on which nothing runs.
fn cluster() -> (State, Observed) {
    let (mut wished, mut observed) = (State::default(), Observed::default());
    for number in 1..=3 {
        let name = format!("n{number}").parse().unwrap();
        let mut record = NodeRecord::new((node(number), [number; 32]), name, Role::Voter);
        record.capacity = fixtures::candidate(number).declared;
        wished.nodes.insert(record.id, record);
        let seen = NodeSeen { liveness: Liveness::Alive, since_ms: 0, said: None, ailing: Ailing::default() };
        observed.nodes.insert(node(number), seen);
    }
    (wished, observed)
}

/// Adds a machine to a node.
fn place(wished: &mut State, number: u8, on: u8) -> MachineId {
    let record = fixtures::machine(number, Some(fixtures::placed(node(on), 1)));
    let id = record.id;
    wished.machines.insert(id, record);
    id
}

fn told(wished: &State, observed: &Observed) -> Vec<String> {
    let words = |trouble: Trouble| {
        let trouble = trouble.shown();
        format!("{} {}: {} -> {}", trouble.kind.word(), trouble.name, trouble.reason, trouble.next)
    };
    unwell(wished, observed, NOW).troubles.into_iter().map(words).collect()
}

/// The one trouble that there is.
fn one(wished: &State, observed: &Observed) -> String {
    let mut all = told(wished, observed);
    assert_eq!(all.len(), 1, "{all:?}");
    all.remove(0)
}

fn machine_mut(wished: &mut State, id: MachineId) -> &mut MachineRecord {
    wished.machines.get_mut(&id).unwrap()
}

#[test]
fn nothing_is_told_of_a_cluster_on_which_all_is_well() {
    let (mut wished, mut observed) = cluster();
    let id = place(&mut wished, 1, 1);
    assert_eq!(unwell(&wished, &observed, NOW), Unwell::default(), "nobody had to be asked");
    observed.machines.insert(id, fixtures::status(id, MachineState::Running));
    machine_mut(&mut wished, id).desired = Desired::Stopped;
    observed.nodes.get_mut(&node(1)).unwrap().liveness = Liveness::Down;
    wished.nodes.get_mut(&node(1)).unwrap().absent_until_ms = Some(NOW + 1);
    assert_eq!(unwell(&wished, &observed, NOW), Unwell::default(), "it is away as announced");
}

#[test]
fn a_machine_whose_node_is_down_or_removed_is_told() {
    let (mut wished, mut observed) = cluster();
    let id = place(&mut wished, 1, 2);
    observed.nodes.get_mut(&node(2)).unwrap().liveness = Liveness::Down;
    let all = told(&wished, &observed);
    assert_eq!(all.len(), 2, "{all:?}");
    assert!(all[0].starts_with("node n2: it is down") && all[0].contains("smartnode node remove n2"), "{all:?}");
    assert_eq!(all[1], "machine default/m1: its node n2 is down -> smartnode --tenant default machine inspect m1");

    wished.nodes.remove(&node(2));
    let former = FormerNodeRecord { node: node(2), name: "n2".parse().unwrap(), removed_ms: 0 };
    wished.former_nodes.insert(node(2), former);
    machine_mut(&mut wished, id).spec.pinned = Some(node(2));
    let words = one(&wished, &observed);
    assert!(words.contains("its node n2 was removed from the cluster"), "{words}");
    assert!(words.ends_with("smartnode --tenant default machine update m1 --node none"), "{words}");
}

#[test]
fn a_machine_that_waits_for_a_place_says_for_what() {
    let (mut wished, observed) = cluster();
    let record = MachineRecord { created_ms: NOW - 5_000, ..fixtures::machine(1, None) };
    let id = record.id;
    wished.machines.insert(id, record);
    assert!(told(&wished, &observed).is_empty(), "it was just made");
    machine_mut(&mut wished, id).waiting = Some("no node has room".into());
    assert!(one(&wished, &observed).contains("no node has room"));
    (machine_mut(&mut wished, id).waiting, machine_mut(&mut wished, id).created_ms) = (None, 0);
    assert!(one(&wished, &observed).contains("it waits for a node"));
}

#[test]
fn what_its_node_says_of_a_machine_is_told_with_what_helps() {
    let (mut wished, mut observed) = cluster();
    let id = place(&mut wished, 1, 1);
    let mut of = |state, code: Option<i32>, reason: Option<&str>, health| {
        let mut status = fixtures::status(id, state);
        (status.exit_code, status.reason, status.started_ms) = (code, reason.map(str::to_owned), Some(NOW - 5_000));
        status.details.health = health;
        observed.machines.insert(id, status);
        told(&wished, &observed).pop().unwrap_or_default()
    };
    assert_eq!(of(MachineState::Running, None, None, None), "");
    assert_eq!(of(MachineState::Running, Some(0), None, None), "");
    let crashed = of(MachineState::Running, Some(3), None, None);
    assert!(
        crashed
            .contains("its program ended with 3; it runs again for 5.0s -> smartnode --tenant default machine logs m1")
    );
    assert!(of(MachineState::Restarting, Some(3), None, None).contains("its program ended with 3"));
    let full = "disk full: stopped, since its disk takes most";
    assert!(of(MachineState::Stopped, None, Some(full), None).ends_with("machine move m1"));
    assert!(of(MachineState::Running, None, Some("port 80 is taken"), None).contains("port 80 is taken"));
    let words = "its health check failed 3 times: no";
    assert!(of(MachineState::Running, None, Some(words), Some(Health::Unhealthy)).contains(words));
    assert_eq!(of(MachineState::Exited, Some(3), None, None), "", "it is not to be started again");
}

#[test]
fn a_machine_that_does_not_come_up_is_told_by_its_node() {
    let (mut wished, mut observed) = cluster();
    let id = place(&mut wished, 1, 1);
    observed.machines.insert(id, fixtures::status(id, MachineState::Frozen));
    assert!(told(&wished, &observed).is_empty(), "for a moment");
    observed.nodes.get_mut(&node(1)).unwrap().ailing.machines.insert(id);
    assert!(one(&wished, &observed).contains("it is frozen: n1 has no lease"));
    observed.machines.clear();
    assert!(one(&wished, &observed).contains("n1 has not started it yet"));
    (machine_mut(&mut wished, id).failures, machine_mut(&mut wished, id).waiting) = (2, Some("no such image".into()));
    assert!(one(&wished, &observed).contains("no such image"));
}

#[test]
fn a_node_knows_which_of_its_machines_do_not_come_up() {
    let (id, second) = (MachineId([1; 16]), Duration::from_secs);
    let (wanted, mut not_up) = (BTreeMap::from([(id, 1)]), own::NotUp::default());
    let mut look = |at: u64, state: Option<MachineState>| {
        let status = state.map(|state| (id, fixtures::status(id, state)));
        !not_up.look((second(at), NOW), &wanted, &status.into_iter().collect()).is_empty()
    };
    assert!(!look(0, None) && !look(29, None) && look(30, None));
    assert!(!look(31, Some(MachineState::Running)) && !look(40, Some(MachineState::Stopped)), "it has been up");
    assert!(!look(80, Some(MachineState::Preparing)) && look(400, Some(MachineState::Preparing)), "a large image");
}

fn service(wished: &mut State, spec: ServiceSpec, machines: &[MachineId]) {
    let mut record = fixtures::service(spec);
    record.rollout.state = RolloutState::Done;
    let member = |number| ServiceMember { number, template: 1, node: None, run: 0, leaving_ms: None };
    record.members = machines.iter().zip(1..).map(|(id, number)| (*id, member(number))).collect();
    wished.services.insert((record.tenant.clone(), record.name.clone()), record);
}

fn shell() -> fabric::model::MachineSpec {
    fabric::model::MachineSpec::new("shell".parse().unwrap())
}

#[test]
fn a_service_speaks_for_its_machines() {
    let (mut wished, mut observed) = cluster();
    let machines = [1, 2, 3].map(|number| place(&mut wished, number, number));
    service(&mut wished, ServiceSpec { replicas: 3, ..ServiceSpec::new(shell()) }, &machines);
    assert!(told(&wished, &observed).is_empty());
    observed.nodes.get_mut(&node(2)).unwrap().liveness = Liveness::Down;
    let all = told(&wished, &observed);
    assert_eq!(
        all[1],
        "service default/web: 2 of 3 machines are well; m2: its node n2 is down -> smartnode --tenant default service inspect web"
    );
    let machines = unwell(&wished, &observed, NOW).machines;
    assert_eq!((all.len(), machines), (2, [("default".parse().unwrap(), 1)].into()));

    let (mut wished, observed) = cluster();
    service(&mut wished, ServiceSpec { replicas: 2, ..ServiceSpec::new(shell()) }, &[]);
    assert!(told(&wished, &observed).is_empty(), "they are being made");
    let key = ("default".parse().unwrap(), "web".parse().unwrap());
    wished.services.get_mut(&key).unwrap().waiting = Some("the quota is used up".into());
    assert!(one(&wished, &observed).contains("0 of 2 machines are there: the quota is used up"));
}

#[test]
fn an_update_that_failed_is_told_for_a_day() {
    let (mut wished, observed) = cluster();
    service(&mut wished, ServiceSpec { replicas: 0, ..ServiceSpec::new(shell()) }, &[]);
    let key = ("default".parse().unwrap(), "web".parse().unwrap());
    let mut of = |state, since_ms| {
        let rollout = &mut wished.services.get_mut(&key).unwrap().rollout;
        (rollout.state, rollout.since_ms, rollout.reason) = (state, since_ms, Some("web-2: no such file".into()));
        told(&wished, &observed).pop().unwrap_or_default()
    };
    assert!(of(RolloutState::Paused, 0).contains("its update is paused: web-2: no such file"));
    assert!(of(RolloutState::RolledBack, NOW - MINUTE).contains("its update failed and was undone"));
    assert_eq!(of(RolloutState::RolledBack, NOW - 25 * 60 * MINUTE), "");
}

#[test]
fn a_job_that_failed_or_is_late_is_told() {
    let (mut wished, observed) = cluster();
    let job = Job { schedule: Some("0 * * * *".into()), ..Job::default() };
    service(&mut wished, ServiceSpec { job: Some(job), ..ServiceSpec::new(shell()) }, &[]);
    let key = ("default".parse().unwrap(), "web".parse().unwrap());
    let mut of = |begun_ms: u64, failure: Option<&str>| {
        let (failure, last_lines) = (failure.map(str::to_owned), vec!["no space".to_owned(), String::new()]);
        let ended_ms = Some(begun_ms + 1);
        let run = JobRun { due_ms: begun_ms, begun_ms, tries: 1, ended_ms, failure, last_lines, ..JobRun::default() };
        wished.services.get_mut(&key).unwrap().runs = vec![run];
        told(&wished, &observed).pop().unwrap_or_default()
    };
    assert_eq!(of(NOW, None), "");
    assert!(
        of(NOW, Some("it ended with 1")).contains("its last run failed: it ended with 1; its last output: no space")
    );
    assert!(of(NOW - 120 * MINUTE, None).contains("it should have begun, and has not"));
}

fn volume(copies: &[u8]) -> VolumeRecord {
    let (begins, from) = (Beginning::Empty, None);
    let home = VolumeHome { node: node(1), epoch: 1, begins, from, settled: true, lost: false, since_ms: 0 };
    VolumeRecord {
        id: VolumeId([1; 16]),
        tenant: "default".parse().unwrap(),
        name: "data".parse().unwrap(),
        size_bytes: 1 << 30,
        copies_wanted: 1,
        every_ms: 1_000,
        snapshot_of: None,
        home: Some(home),
        copies: copies.iter().map(|number| VolumeCopy { node: node(*number), epoch: 1 }).collect(),
        backup: None,
        deleted: false,
        created_ms: 0,
        revision: 1,
        options: VolumeOptions::default(),
    }
}

#[test]
fn a_volume_is_told_whose_copies_are_few_old_or_all_that_is_left() {
    let (mut wished, mut observed) = cluster();
    let mut with = |volume: VolumeRecord, observed: &Observed| {
        wished.volumes.insert(volume.id, volume);
        told(&wished, observed).pop().unwrap_or_default()
    };
    assert_eq!(with(volume(&[2]), &observed), "");
    let words = "1 of 1 copy, on n2 as of 1m ago: the disk of n2 is full";
    observed.volumes.insert(VolumeId([1; 16]), words.into());
    assert!(with(volume(&[2]), &observed).contains(words));
    observed.volumes.clear();
    let mut lost = volume(&[]);
    lost.home.as_mut().unwrap().lost = true;
    assert!(with(lost, &observed).contains("gone from the disk of n1, and no other node has a copy"));
    let mut left = volume(&[]);
    left.home.as_mut().unwrap().node = node(9);
    assert!(with(left, &observed).contains("which was removed from the cluster, and no other node has a copy"));
}

#[test]
fn a_backup_that_failed_or_is_late_is_told() {
    let (mut wished, observed) = cluster();
    let plan = BackupPlan {
        to: "/mnt".into(),
        every_ms: 60 * MINUTE,
        keep: 7,
        sealed: vec![],
        last_ms: Some(NOW - 60 * MINUTE),
        tried_ms: 0,
        problem: None,
    };
    let mut with = |plan: BackupPlan| {
        let volume = VolumeRecord { backup: Some(Box::new(plan)), ..volume(&[2]) };
        wished.volumes.insert(volume.id, volume);
        told(&wished, &observed).pop().unwrap_or_default()
    };
    assert_eq!(with(plan.clone()), "");
    assert!(
        with(BackupPlan { last_ms: Some(NOW - 180 * MINUTE), ..plan.clone() })
            .contains("are late (last backup: 3h ago")
    );
    let failed = BackupPlan { problem: Some("the disk is full".into()), ..plan };
    assert!(with(failed.clone()).contains("the disk is full"));
    // So are those of the cluster itself.
    let (mut wished, observed) = cluster();
    wished.settings.later.backup = Some(Box::new(failed));
    assert!(told(&wished, &observed).pop().unwrap_or_default().contains("the disk is full"));
}

#[test]
fn a_node_that_is_short_of_something_says_of_what() {
    let (wished, mut observed) = cluster();
    let capacity = Capacity { cpu_millis: 2_000, memory_bytes: 8 << 30, disk_bytes: 1 << 40 };
    let well = NodeState {
        node: node(1),
        sequence: 1,
        address: ([10, 0, 0, 1], 7420).into(),
        host_addresses: vec![],
        version: String::new(),
        capacity,
        free: capacity,
        memory_available_bytes: 4 << 30,
        load_millis: 900,
        machines: [0; 4],
        images: vec![],
        raft: RaftRole::Voter,
        leader: None,
        applied: (0, 0),
        tombstones: Digest::default(),
    };
    let mut says = |said: NodeState, ailing: Ailing| {
        let seen = observed.nodes.get_mut(&node(1)).unwrap();
        (seen.said, seen.ailing) = (Some(Arc::new(said)), ailing);
        told(&wished, &observed).pop().unwrap_or_default()
    };
    let none = Ailing::default;
    assert_eq!(says(well.clone(), none()), "");
    assert_eq!(says(NodeState { memory_available_bytes: 0, ..well.clone() }, none()), "", "not known");
    let busy = says(NodeState { load_millis: 6_000, ..well.clone() }, none());
    assert!(busy.contains("it is overloaded: 6.0 tasks want each core"));
    let short = says(NodeState { memory_available_bytes: 128 << 20, ..well.clone() }, none());
    assert!(short.contains("128 MiB of memory are left"));
    let full = Capacity { disk_bytes: 0, ..capacity };
    assert!(says(NodeState { free: full, ..well.clone() }, none()).contains("its disk is nearly full"));
    let clock = says(well.clone(), Ailing { clock_ahead_ms: Some(-5_000), ..none() });
    assert!(clock.contains("its clock is 5.0s behind the cluster's -> on n1: timedatectl set-ntp true"));
    let certificate = says(well, Ailing { certificate_ends_ms: Some(NOW + 86_400_000), ..none() });
    assert!(certificate.contains("its certificate ends in 1d 0h, and was not renewed"));
}

#[test]
fn voters_that_are_missing_come_first() {
    let (wished, mut observed) = cluster();
    let words = "losing n1 stops writes: bring n3 back".to_owned();
    let quorum = Quorum { tolerance: Some(1), words, wanted: 3, alive: 3, cut_off_ms: None };
    observed.nodes.get_mut(&node(3)).unwrap().liveness = Liveness::Down;
    observed.quorum = Some(Quorum { tolerance: Some(0), alive: 2, ..quorum.clone() });
    let all = told(&wished, &observed);
    assert!(all[0].starts_with("cluster voters: 2 of 3 vote; losing n1 stops writes") && all.len() == 2, "{all:?}");
    observed.quorum = Some(Quorum { tolerance: None, cut_off_ms: Some(40_000), ..quorum.clone() });
    let all = told(&wished, &observed);
    assert!(all[0].starts_with("cluster ledger: this node has heard no leader for 40s"), "{all:?}");
    observed.quorum = Some(quorum);
    assert_eq!(told(&wished, &observed).len(), 1);
}

#[test]
fn a_certificate_in_use_that_ends_soon_is_told() {
    let (mut wished, observed) = cluster();
    let day = 86_400_000;
    let mut spec = shell();
    spec.options.domains = vec!["shop.example.org".into()];
    service(&mut wished, ServiceSpec { replicas: 0, ..ServiceSpec::new(spec) }, &[]);
    let mut with = |domain: &str, left_days: u64, trouble: Option<&str>| {
        let certificate = Certificate {
            chain: String::new(),
            key: None,
            not_before_ms: NOW - 60 * day,
            not_after_ms: NOW + left_days * day,
        };
        let record = CertificateRecord {
            tenant: "default".parse().unwrap(),
            domain: domain.into(),
            certificate: Some(certificate),
            given: false,
            order: None,
            trouble: trouble.map(str::to_owned),
            failures: 1,
            not_before_ms: 0,
            revision: 1,
        };
        wished.certificates = [((record.tenant.clone(), domain.to_owned()), Arc::new(record))].into_iter().collect();
        told(&wished, &observed).pop().unwrap_or_default()
    };
    assert_eq!(with("shop.example.org", 30, None), "");
    let words = "it ends in 5d 0h, and was not renewed: no answer from the server";
    assert!(with("*.example.org", 5, Some("no answer from the server")).contains(words));
    assert_eq!(with("other.example.org", 5, None), "", "nobody uses it");
}

#[test]
fn the_leader_tells_a_trouble_once_and_its_end_once() {
    use raft_store::command::TroubleAsk;
    use raft_store::state::TroubleRecord;
    let second = |number: u64| (Duration::from_secs(number), NOW + number * 1_000);
    let (mut wished, mut observed) = cluster();
    place(&mut wished, 1, 2);
    observed.nodes.get_mut(&node(2)).unwrap().liveness = Liveness::Down;
    let troubles = unwell(&wished, &observed, NOW).troubles;
    let (mut pending, mut told) = (news::Pending::default(), BTreeMap::new());
    assert_eq!(pending.news(second(0), &told, &troubles), []);
    assert_eq!(pending.news(second(2), &told, &[]), [], "it was over at once");
    assert_eq!(pending.news(second(4), &told, &troubles), []);
    let news = pending.news(second(8), &told, &troubles);
    // One entry for the cluster, and one for the tenant.
    assert_eq!(news.len(), 2);
    for ask in news {
        let TroubleAsk::Begin(begun) = ask else { panic!("{ask:?}") };
        for it in begun {
            let record = TroubleRecord { key: it.key.clone(), reason: it.reason, since_ms: it.since_ms, revision: 1 };
            told.insert(it.key, record);
        }
    }
    // Another leader knows it from the ledger.
    let mut next = news::Pending::default();
    assert_eq!(next.news(second(60), &told, &troubles), []);
    assert_eq!(next.news(second(62), &told, &[]), []);
    assert_eq!(next.news(second(66), &told, &troubles), [], "it fails again");
    assert_eq!(next.news(second(70), &told, &[]), []);
    let over = next.news(second(80), &told, &[]);
    assert!(over.len() == 2 && over.iter().all(|ask| matches!(ask, TroubleAsk::End(_))), "{over:?}");
}
