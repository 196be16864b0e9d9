use std::time::Duration;

use fabric::Digest;
use fabric::model::{
    BackupPlan, Capacity, Desired, Health, Job, JobRun, MachineRecord, MachineState, NodeRecord, RaftRole, Role,
    RolloutState, ServiceMember, ServiceSpec, TenantRecord, VolumeRecord,
};
use raft_store::command::Certificate;
use raft_store::state::{CertificateRecord, FormerNodeRecord};
use smartnode_cluster::fixtures;

use super::*;

mod cost;
mod notifications;
mod releases;

const NOW: u64 = 100 * 86_400_000;
const MINUTE: u64 = 60_000;

fn node(number: u8) -> NodeId {
    NodeId([number; 32])
}

/// A cluster of three nodes, on which nothing runs.
fn cluster() -> (State, Observed) {
    let (mut ledger, mut observed) = (State::default(), Observed::default());
    let name: Name = "default".parse().unwrap();
    let tenant =
        TenantRecord { name: name.clone(), parent: None, quota: Default::default(), created_ms: 0, revision: 0 };
    ledger.tenants.insert(name, tenant);
    for number in 1..=3 {
        let name = format!("n{number}").parse().unwrap();
        let mut record = NodeRecord::new((node(number), [number; 32]), name, Role::Voter);
        record.capacity = smartnode_scheduler::fixtures::candidate(number).capacity;
        ledger.nodes.insert(record.id, record);
        let view = NodeView {
            liveness: Liveness::Alive,
            since_ms: 0,
            gossiped: None,
            condition: NodeCondition::default(),
            nat_address: None,
        };
        observed.nodes.insert(node(number), view);
    }
    (ledger, observed)
}

/// Adds a machine to a node.
fn place_machine(ledger: &mut State, number: u8, node_number: u8) -> MachineId {
    let record = fixtures::machine(number, Some(fixtures::placement_on(node(node_number), 1)));
    let id = record.id;
    ledger.machines.insert(id, record);
    id
}

/// Evaluates a ledger whose records were inserted directly.
fn evaluate(ledger: &State, observed: &Observed, now_ms: u64) -> AlertReport {
    let (mut ledger, mut watchlist) = (ledger.clone(), Watchlist::default());
    ledger.rebuild_index();
    watchlist.update(&ledger, now_ms);
    super::evaluate(&ledger, &watchlist, observed, now_ms)
}

fn alert_lines(ledger: &State, observed: &Observed) -> Vec<String> {
    let render = |alert: Alert| {
        let alert = alert.into_api(ledger, None);
        format!("{} {}: {} -> {}", alert.kind.as_str(), alert.name, alert.reason, alert.next)
    };
    evaluate(ledger, observed, NOW).alerts.into_iter().map(render).collect()
}

fn only_alert(ledger: &State, observed: &Observed) -> String {
    let mut all = alert_lines(ledger, observed);
    assert_eq!(all.len(), 1, "{all:?}");
    all.remove(0)
}

fn machine_mut(ledger: &mut State, id: MachineId) -> &mut MachineRecord {
    ledger.machines.get_mut(&id).unwrap()
}

#[test]
fn healthy_cluster_has_no_alerts() {
    let (mut ledger, mut observed) = cluster();
    let id = place_machine(&mut ledger, 1, 1);
    assert_eq!(evaluate(&ledger, &observed, NOW), AlertReport::default(), "no status is needed");
    observed.machines.insert(id, fixtures::status(id, MachineState::Running));
    machine_mut(&mut ledger, id).desired = Desired::Stopped;
    observed.nodes.get_mut(&node(1)).unwrap().liveness = Liveness::Down;
    ledger.nodes.get_mut(&node(1)).unwrap().absent_until_ms = Some(NOW + 1);
    assert_eq!(evaluate(&ledger, &observed, NOW), AlertReport::default(), "the downtime is planned");
}

#[test]
fn node_that_reaches_few_others_reports_only_raft_members_as_down() {
    let (ledger, mut observed) = cluster();
    for (lost, expected) in [(3, "n3"), (2, "n2")] {
        observed.nodes.get_mut(&node(lost)).unwrap().liveness = Liveness::Down;
        let mut alerts = evaluate(&ledger, &observed, NOW).alerts;
        super::cluster::limit_minority_alerts(&mut alerts, &ledger, &observed, &[node(1), node(2)]);
        assert_eq!(alerts.iter().map(|alert| alert.name.as_str()).collect::<Vec<_>>(), [expected]);
    }
}

#[test]
fn machine_on_down_or_removed_node_raises_alert() {
    let (mut ledger, mut observed) = cluster();
    let id = place_machine(&mut ledger, 1, 2);
    observed.nodes.get_mut(&node(2)).unwrap().liveness = Liveness::Down;
    let all = alert_lines(&ledger, &observed);
    assert_eq!(all.len(), 2, "{all:?}");
    assert!(all[0].starts_with("node n2: down") && all[0].contains("smartnode node remove n2"), "{all:?}");
    assert_eq!(all[1], "machine default/m1: node n2 is down -> smartnode --tenant default machine inspect m1");

    ledger.nodes.remove(&node(2));
    let former = FormerNodeRecord { node: node(2), name: "n2".parse().unwrap(), removed_ms: 0 };
    ledger.former_nodes.insert(node(2), former);
    machine_mut(&mut ledger, id).spec.pinned = Some(node(2));
    let message = only_alert(&ledger, &observed);
    assert!(message.contains("node n2 was removed from the cluster"), "{message}");
    assert!(message.ends_with("smartnode --tenant default machine update m1 --node none"), "{message}");
}

#[test]
fn unplaced_machine_alert_gives_the_reason() {
    let (mut ledger, observed) = cluster();
    let record = MachineRecord { created_ms: NOW - 5_000, ..fixtures::machine(1, None) };
    let id = record.id;
    ledger.machines.insert(id, record);
    assert!(alert_lines(&ledger, &observed).is_empty(), "a new machine has a grace period");
    machine_mut(&mut ledger, id).wait_reason = Some("insufficient capacity".into());
    assert!(only_alert(&ledger, &observed).contains("insufficient capacity"));
    (machine_mut(&mut ledger, id).wait_reason, machine_mut(&mut ledger, id).created_ms) = (None, 0);
    assert!(only_alert(&ledger, &observed).contains("waiting to be scheduled"));
}

#[test]
fn machine_status_raises_alert_with_hint() {
    let (mut ledger, mut observed) = cluster();
    let id = place_machine(&mut ledger, 1, 1);
    let mut alert_for = |state, code: Option<i32>, reason: Option<&str>, health| {
        let mut status = fixtures::status(id, state);
        (status.exit_code, status.reason, status.started_ms) = (code, reason.map(str::to_owned), Some(NOW - 5_000));
        status.details.health = health;
        observed.machines.insert(id, status);
        alert_lines(&ledger, &observed).pop().unwrap_or_default()
    };
    assert_eq!(alert_for(MachineState::Running, None, None, None), "");
    assert_eq!(alert_for(MachineState::Running, Some(0), None, None), "");
    let crashed = alert_for(MachineState::Running, Some(3), None, None);
    assert!(crashed.contains("exited with code 3; restarted 5.0s ago -> smartnode --tenant default machine logs m1"));
    assert!(alert_for(MachineState::Restarting, Some(3), None, None).contains("exited with code 3"));
    let full = "disk full: stopped, since its disk takes most";
    assert!(alert_for(MachineState::Stopped, None, Some(full), None).ends_with("machine move m1"));
    assert!(alert_for(MachineState::Running, None, Some("port 80 is taken"), None).contains("port 80 is taken"));
    let message = "its health check failed 3 times: no";
    assert!(alert_for(MachineState::Running, None, Some(message), Some(Health::Unhealthy)).contains(message));
    assert_eq!(alert_for(MachineState::Exited, Some(3), None, None), "", "the machine is not meant to restart");
}

#[test]
fn machine_that_does_not_start_raises_alert() {
    let (mut ledger, mut observed) = cluster();
    let id = place_machine(&mut ledger, 1, 1);
    observed.machines.insert(id, fixtures::status(id, MachineState::Frozen));
    assert!(alert_lines(&ledger, &observed).is_empty(), "a short freeze is normal");
    observed.nodes.get_mut(&node(1)).unwrap().condition.machines.insert(id);
    assert!(only_alert(&ledger, &observed).contains("frozen until n1 can contact"));
    observed.machines.clear();
    assert!(only_alert(&ledger, &observed).contains("not started yet on n1"));
    (machine_mut(&mut ledger, id).failures, machine_mut(&mut ledger, id).wait_reason) =
        (2, Some("no such image".into()));
    assert!(only_alert(&ledger, &observed).contains("no such image"));
}

#[test]
fn node_reports_down_machines_after_grace_period() {
    let (id, second) = (MachineId([1; 16]), Duration::from_secs);
    let (wanted, mut downtime) = (BTreeMap::from([(id, 1)]), local::DowntimeTracker::default());
    let mut check = |at: u64, state: Option<MachineState>| {
        let status = state.map(|state| (id, fixtures::status(id, state)));
        !downtime.update((second(at), NOW), &wanted, &status.into_iter().collect()).is_empty()
    };
    assert!(!check(0, None) && !check(29, None) && check(30, None));
    assert!(
        !check(31, Some(MachineState::Running)) && !check(40, Some(MachineState::Stopped)),
        "running resets the grace period"
    );
    assert!(!check(80, Some(MachineState::Preparing)) && check(400, Some(MachineState::Preparing)), "a large image");
}

fn add_service(ledger: &mut State, spec: ServiceSpec, machines: &[MachineId]) {
    let mut record = fixtures::service(spec);
    record.rollout.state = RolloutState::Done;
    let member = |number| ServiceMember { number, template: 1, node: None, run_number: 0, drain_start_ms: None };
    record.members = machines.iter().zip(1..).map(|(id, number)| (*id, member(number))).collect();
    ledger.services.insert((record.tenant.clone(), record.name.clone()), record);
}

fn shell_spec() -> fabric::model::MachineSpec {
    fabric::model::MachineSpec::new("shell".parse().unwrap())
}

#[test]
fn service_alert_covers_its_machines() {
    let (mut ledger, mut observed) = cluster();
    let machines = [1, 2, 3].map(|number| place_machine(&mut ledger, number, number));
    add_service(&mut ledger, ServiceSpec { replicas: 3, ..ServiceSpec::new(shell_spec()) }, &machines);
    assert!(alert_lines(&ledger, &observed).is_empty());
    observed.nodes.get_mut(&node(2)).unwrap().liveness = Liveness::Down;
    let all = alert_lines(&ledger, &observed);
    assert_eq!(
        all[1],
        "service default/web: 2/3 healthy; machine m2: node n2 is down -> smartnode --tenant default service inspect web"
    );
    let machines = evaluate(&ledger, &observed, NOW).machines;
    assert_eq!((all.len(), machines), (2, [("default".parse().unwrap(), 1)].into()));

    let (mut ledger, observed) = cluster();
    add_service(&mut ledger, ServiceSpec { replicas: 2, ..ServiceSpec::new(shell_spec()) }, &[]);
    assert!(alert_lines(&ledger, &observed).is_empty(), "the machines are being created");
    let key = ("default".parse().unwrap(), "web".parse().unwrap());
    ledger.services.get_mut(&key).unwrap().wait_reason = Some("the quota is used up".into());
    assert!(only_alert(&ledger, &observed).contains("0/2 machines created: the quota is used up"));
}

#[test]
fn failed_update_is_reported_for_a_day() {
    let (mut ledger, observed) = cluster();
    add_service(&mut ledger, ServiceSpec { replicas: 0, ..ServiceSpec::new(shell_spec()) }, &[]);
    let key = ("default".parse().unwrap(), "web".parse().unwrap());
    let mut alert_for = |state, since_ms| {
        let rollout = &mut ledger.services.get_mut(&key).unwrap().rollout;
        (rollout.state, rollout.since_ms, rollout.reason) = (state, since_ms, Some("web-2: no such file".into()));
        alert_lines(&ledger, &observed).pop().unwrap_or_default()
    };
    assert!(alert_for(RolloutState::Paused, 0).contains("update paused: web-2: no such file"));
    assert!(alert_for(RolloutState::RolledBack, NOW - MINUTE).contains("update failed and was rolled back"));
    assert_eq!(alert_for(RolloutState::RolledBack, NOW - 25 * 60 * MINUTE), "");
}

#[test]
fn failed_or_late_job_raises_alert() {
    let (mut ledger, observed) = cluster();
    let job = Job { schedule: Some("0 * * * *".into()), ..Job::default() };
    add_service(&mut ledger, ServiceSpec { job: Some(job), ..ServiceSpec::new(shell_spec()) }, &[]);
    let key = ("default".parse().unwrap(), "web".parse().unwrap());
    let mut alert_for = |start_ms: u64, failure: Option<&str>| {
        let (failure, last_lines) = (failure.map(str::to_owned), vec!["no space".to_owned(), String::new()]);
        let ended_ms = Some(start_ms + 1);
        let run = JobRun {
            due_ms: start_ms,
            started_ms: start_ms,
            attempts: 1,
            ended_ms,
            failure,
            last_lines,
            ..JobRun::default()
        };
        ledger.services.get_mut(&key).unwrap().runs = vec![run];
        alert_lines(&ledger, &observed).pop().unwrap_or_default()
    };
    assert_eq!(alert_for(NOW, None), "");
    assert!(
        alert_for(NOW, Some("exited with code 1"))
            .contains("last run failed: exited with code 1; its last output: no space")
    );
    assert!(alert_for(NOW - 120 * MINUTE, None).contains("scheduled run is overdue"));
}

fn volume(copies: &[u8]) -> VolumeRecord {
    smartnode_cluster::fixtures::replicated_volume(copies.iter().copied().map(node), 1, 1_000)
}

#[test]
fn lost_volume_or_stale_copy_raises_alert() {
    let (mut ledger, mut observed) = cluster();
    let mut alert_for = |volume: VolumeRecord, observed: &Observed| {
        ledger.volumes.insert(volume.id, volume);
        alert_lines(&ledger, observed).pop().unwrap_or_default()
    };
    assert_eq!(alert_for(volume(&[2]), &observed), "");
    let message = "1 of 1 copy, on n2 as of 1m ago: the disk of n2 is full";
    observed.volumes.insert(VolumeId([1; 16]), message.into());
    assert!(alert_for(volume(&[2]), &observed).contains(message));
    observed.volumes.clear();
    let mut lost = volume(&[]);
    lost.primary.as_mut().unwrap().lost = true;
    assert!(alert_for(lost, &observed).contains("missing from the disk of n1, and no other node has a copy"));
    let mut orphaned = volume(&[]);
    orphaned.primary.as_mut().unwrap().node = node(9);
    assert!(
        alert_for(orphaned, &observed).contains("which was removed from the cluster, and no other node has a copy")
    );
}

#[test]
fn failed_or_late_backup_raises_alert() {
    let (mut ledger, observed) = cluster();
    let plan =
        BackupPlan { last_ms: Some(NOW - 60 * MINUTE), ..BackupPlan::new("/mnt".into(), 60 * MINUTE, 7, vec![]) };
    let mut alert_for = |plan: BackupPlan| {
        let volume = VolumeRecord { backup: Some(Box::new(plan)), ..volume(&[2]) };
        ledger.volumes.insert(volume.id, volume);
        alert_lines(&ledger, &observed).pop().unwrap_or_default()
    };
    assert_eq!(alert_for(plan.clone()), "");
    assert!(
        alert_for(BackupPlan { last_ms: Some(NOW - 180 * MINUTE), ..plan.clone() })
            .contains("are late (last backup: 3h ago")
    );
    let failed = BackupPlan { problem: Some("the disk is full".into()), ..plan };
    assert!(alert_for(failed.clone()).contains("the disk is full"));
    // Cluster backups raise the same alert.
    let (mut ledger, observed) = cluster();
    ledger.settings.extension.backup = Some(Box::new(failed));
    assert!(alert_lines(&ledger, &observed).pop().unwrap_or_default().contains("the disk is full"));
}

#[test]
fn node_alert_names_the_problem() {
    let (ledger, mut observed) = cluster();
    let capacity = Capacity { cpu_millis: 2_000, memory_bytes: 8 << 30, disk_bytes: 1 << 40 };
    let healthy = NodeState {
        node: node(1),
        sequence: 1,
        address: ([10, 0, 0, 1], 7420).into(),
        host_addresses: vec![],
        version: String::new(),
        capacity,
        free: capacity,
        memory_available_bytes: 4 << 30,
        load_millis: 900,
        machine_counts: [0; 4],
        images: vec![],
        raft_role: RaftRole::Voter,
        leader: None,
        applied: (0, 0),
        tombstones_digest: Digest::default(),
    };
    let mut alert_for = |gossiped: NodeState, condition: NodeCondition| {
        let view = observed.nodes.get_mut(&node(1)).unwrap();
        (view.gossiped, view.condition) = (Some(Arc::new(gossiped)), condition);
        alert_lines(&ledger, &observed).pop().unwrap_or_default()
    };
    let none = NodeCondition::default;
    assert_eq!(alert_for(healthy.clone(), none()), "");
    assert_eq!(alert_for(NodeState { memory_available_bytes: 0, ..healthy.clone() }, none()), "", "not known");
    let busy = alert_for(NodeState { load_millis: 6_000, ..healthy.clone() }, none());
    assert!(busy.contains("overloaded: load is 6.0 per core"));
    let short = alert_for(NodeState { memory_available_bytes: 128 << 20, ..healthy.clone() }, none());
    assert!(short.contains("low on memory: 128 MiB available"));
    let full = Capacity { disk_bytes: 0, ..capacity };
    assert!(alert_for(NodeState { free: full, ..healthy.clone() }, none()).contains("disk nearly full"));
    let clock = alert_for(healthy.clone(), NodeCondition { clock_ahead_ms: Some(-5_000), ..none() });
    assert!(clock.contains("clock is 5.0s behind cluster time -> on n1: timedatectl set-ntp true"));
    let certificate = alert_for(healthy, NodeCondition { certificate_expiry_ms: Some(NOW + 86_400_000), ..none() });
    assert!(certificate.contains("certificate expires in 1d 0h"));
}

#[test]
fn closed_ingress_port_raises_an_alert() {
    let (ledger, mut observed) = cluster();
    observed.quorum = Some(super::Quorum { tolerance: Some(1), ..Default::default() });
    observed.nodes.get_mut(&node(1)).unwrap().condition.closed_ingress_ports = vec![443];
    let line = alert_lines(&ledger, &observed).pop().unwrap_or_default();
    assert!(line.contains("ingress port 443 is closed: another process"), "{line}");
}

#[test]
fn critical_alerts_are_listed_first() {
    let (ledger, mut observed) = cluster();
    let message = "losing n1 stops writes: bring n3 back".to_owned();
    let quorum = Quorum { tolerance: Some(1), message, wanted: 3, alive: 3, leaderless_ms: None };
    observed.nodes.get_mut(&node(3)).unwrap().liveness = Liveness::Down;
    observed.quorum = Some(Quorum { tolerance: Some(0), alive: 2, ..quorum.clone() });
    let all = alert_lines(&ledger, &observed);
    assert!(all[1].starts_with("cluster voters: 2/3 available; losing n1 stops writes") && all.len() == 2, "{all:?}");
    observed.quorum = Some(Quorum { tolerance: None, leaderless_ms: Some(40_000), ..quorum.clone() });
    let all = alert_lines(&ledger, &observed);
    assert!(all[0].starts_with("cluster ledger: no contact with a leader for 40s"), "{all:?}");
    observed.quorum = Some(quorum);
    assert_eq!(alert_lines(&ledger, &observed).len(), 1);
}

#[test]
fn expiring_certificate_raises_alert_only_if_used() {
    let (mut ledger, observed) = cluster();
    let day = 86_400_000;
    let mut spec = shell_spec();
    spec.options.domains = vec!["shop.example.org".into()];
    add_service(&mut ledger, ServiceSpec { replicas: 0, ..ServiceSpec::new(spec) }, &[]);
    let mut alert_for = |domain: &str, left_days: u64, error: Option<&str>| {
        let certificate = Certificate {
            chain: String::new(),
            key: None,
            not_before_ms: NOW - 60 * day,
            not_after_ms: NOW + left_days * day,
        };
        let record = CertificateRecord {
            certificate: Some(certificate),
            last_error: error.map(str::to_owned),
            failures: 1,
            ..CertificateRecord::new("default".parse().unwrap(), domain, 1)
        };
        ledger.certificates = [((record.tenant.clone(), domain.to_owned()), Arc::new(record))].into_iter().collect();
        alert_lines(&ledger, &observed).pop().unwrap_or_default()
    };
    assert_eq!(alert_for("shop.example.org", 30, None), "");
    let message = "expires in 5d 0h and has not been renewed: no answer from the server";
    assert!(alert_for("*.example.org", 5, Some("no answer from the server")).contains(message));
    assert_eq!(alert_for("other.example.org", 5, None), "", "the certificate is unused");
}

#[test]
fn exposed_key_raises_alert_even_without_a_route() {
    let (mut ledger, observed) = cluster();
    let domains = [("shop.example.org".to_owned(), Digest::of(b"key"))].into();
    ledger.settings.extension.exposed_keys.insert("default".parse().unwrap(), domains);
    assert!(only_alert(&ledger, &observed).contains("upload one with a new key"));
}

#[test]
fn job_that_blocks_three_runs_is_stuck() {
    let (mut ledger, observed) = cluster();
    let job = Job { schedule: Some("* * * * *".into()), ..Job::default() };
    add_service(&mut ledger, ServiceSpec { job: Some(job), ..ServiceSpec::new(shell_spec()) }, &[]);
    let key = ("default".parse().unwrap(), "web".parse().unwrap());
    let running = JobRun { started_ms: NOW - 30 * MINUTE, attempts: 1, ..JobRun::default() };
    ledger.services.get_mut(&key).unwrap().add_run(running);
    for skipped in 0..30 {
        assert_eq!(alert_lines(&ledger, &observed).len(), usize::from(skipped >= 3));
        ledger.services.get_mut(&key).unwrap().add_run(JobRun { ended_ms: Some(NOW), ..JobRun::default() });
    }
    assert!(only_alert(&ledger, &observed).contains("30 scheduled runs were skipped"));
}

#[test]
fn lost_spread_is_reported_only_if_another_node_can_help() {
    let (mut ledger, mut observed) = cluster();
    let machines = [(1, 1), (2, 1), (3, 2)].map(|(number, on)| place_machine(&mut ledger, number, on));
    add_service(&mut ledger, ServiceSpec { replicas: 3, ..ServiceSpec::new(shell_spec()) }, &machines);
    let alert = only_alert(&ledger, &observed);
    assert!(alert.contains("2 of 3 machines run on one node") && alert.ends_with("machine move m1"), "{alert}");
    observed.nodes.get_mut(&node(3)).unwrap().since_ms = NOW - 1;
    assert!(alert_lines(&ledger, &observed).is_empty(), "the node has just returned");
    observed.nodes.get_mut(&node(3)).unwrap().since_ms = 0;
    ledger.nodes.get_mut(&node(3)).unwrap().cordoned = true;
    assert!(alert_lines(&ledger, &observed).is_empty());
}

#[test]
fn down_node_behind_nat_is_reported_with_its_public_address() {
    let (ledger, mut observed) = cluster();
    for number in [1, 2] {
        let view = observed.nodes.get_mut(&node(number)).unwrap();
        (view.liveness, view.nat_address) = (Liveness::Down, Some([198, 51, 100, 99].into()));
    }
    let alert = alert_lines(&ledger, &observed).remove(0);
    assert!(alert.contains("behind NAT at 198.51.100.99; all 2 nodes at that address are down"), "{alert}");
}

#[test]
fn failed_pull_of_a_needed_variant_raises_alert() {
    use fabric::model::{ImageVariants, MissingVariant, VariantPulls};

    let (mut ledger, observed) = cluster();
    let id = place_machine(&mut ledger, 1, 1);
    let set_failure = |ledger: &mut State, error: &str, is_permanent: bool| {
        let variants = ImageVariants {
            tenant: "default".parse().unwrap(),
            image: Digest([0; 32]),
            architecture: Some("amd64".to_owned()),
            others: Vec::new(),
            missing: vec![MissingVariant { architecture: "arm64".to_owned(), error: error.to_owned(), is_permanent }],
            pulls: VariantPulls::AsTenant,
        };
        ledger.image_variants.insert((variants.tenant.clone(), variants.image), variants);
    };
    ledger.settings.extension.architectures.insert(node(1), "amd64".to_owned());
    set_failure(&mut ledger, "login required", false);
    assert!(alert_lines(&ledger, &observed).is_empty(), "no node needs the variant");

    ledger.settings.extension.architectures.insert(node(2), "arm64".to_owned());
    assert_eq!(
        only_alert(&ledger, &observed),
        "tenant default/image shell: its machines cannot run on arm64 nodes: failed to pull that variant: login \
         required -> smartnode --tenant default image inspect shell"
    );
    set_failure(&mut ledger, "no image found for platform linux/arm64", true);
    assert!(alert_lines(&ledger, &observed).is_empty(), "the registry has no such variant");
    let refusal = fabric::reason!(TenantLimit, "default", "51 GiB", "50 GiB", "image_bytes");
    set_failure(&mut ledger, &refusal.to_string(), true);
    assert!(only_alert(&ledger, &observed).contains("the tenant is at its limit"));

    set_failure(&mut ledger, "login required", false);
    machine_mut(&mut ledger, id).spec.options.constraints = vec!["arch==amd64".to_owned()];
    assert!(alert_lines(&ledger, &observed).is_empty(), "the machine would not use the variant");
}
