//! Predictions for a cluster of three voters. The machine `m1` is on `n1`, and is the unit under test.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::model::{
    BackupPlan, Capacity, CopySet, CopyState, ExternalSource, Fallback, LeaseWaiver, MachineRecord, MaxLoss,
    NodeRecord, OnLoss, Replication, Role, SERVICE_LABEL, StoreId, SyncState, VolumeRecord,
};
use fabric::{NodeId, VolumeId};
use raft_store::command::{Policy, PolicyKey, PolicyStatus};
use raft_store::policies::protection::{Protection, default_key, protection_key};
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::{PolicyRecord, State};
use smartnode_api_types::types::FailureImpact::{self, Lost, Manual, NoDowntime, Restart};
use smartnode_api_types::types::{FailureKind, Standby, Survival};
use smartnode_cluster::{Health, fixtures};
use smartnode_scheduler::FailoverForecast;

use super::directories::Directories;
use super::facts::{ClusterFacts, Consensus, UnitFacts, UnitRecords};
use super::monitor::{Check, Monitor};
use super::prediction::{node_findings, predict};
use super::violations::{Rule, Violation};

const GIB: u64 = 1 << 30;
const N1: NodeId = NodeId([1; 32]);
const N2: NodeId = NodeId([2; 32]);
const N3: NodeId = NodeId([3; 32]);

fn unit() -> Unit {
    Unit::new(&"default".parse().unwrap(), UnitKind::Machine, "m1")
}

fn machine(number: u8, node: NodeId, memory_gib: u64) -> MachineRecord {
    let mut machine = fixtures::machine(number, Some(fixtures::placement_on(node, 1)));
    machine.spec.resources.memory_bytes = memory_gib * GIB;
    // A replica has no data on its own disk.
    machine.spec.labels.insert(SERVICE_LABEL.to_owned(), format!("s{number}"));
    machine
}

struct Scene {
    state: State,
    machine: MachineRecord,
    volume: Option<VolumeRecord>,
    consensus: Consensus,
    image_holders: Vec<NodeId>,
    stale_copies: BTreeSet<(VolumeId, NodeId)>,
    records: UnitRecords,
    /// The node that stores `/backups`.
    backup_host: Option<NodeId>,
}

impl Scene {
    fn new() -> Self {
        let (mut state, all) = (State::default(), vec![N1, N2, N3]);
        state.settings.feature_level = raft_store::limits::MIN_LEVEL;
        for id in all.iter().copied() {
            let node = NodeRecord::new((id, id.0), format!("n{}", id.0[0]).parse().unwrap(), Role::Voter);
            let capacity = Capacity { cpu_millis: 64_000, memory_bytes: 8 * GIB, disk_bytes: 100 * GIB };
            state.nodes.insert(id, NodeRecord { capacity, ..node });
        }
        Scene {
            state,
            machine: machine(1, N1, 4),
            volume: None,
            consensus: Consensus { voters: all.clone(), store_replicas: all.clone() },
            image_holders: all,
            stale_copies: BTreeSet::new(),
            records: UnitRecords::default(),
            backup_host: None,
        }
    }

    fn with_volume(copies: &[NodeId]) -> Self {
        let mut scene = Scene::new();
        scene.machine.spec.options.volumes = vec!["data:/data".into()];
        scene.volume = Some(fixtures::replicated_volume(copies.iter().copied(), copies.len() as u32, 10_000));
        scene
    }

    /// A synchronous volume with a copy on `n2` that is in sync, or else dropped.
    fn with_sync_volume(is_in_sync: bool) -> Self {
        let (mut scene, store) = (Scene::with_volume(&[N2]), StoreId(1));
        let mut sync =
            SyncState { set: CopySet::new(N1, store, false), epoch: 1, first_version: 1, dropped_ms: BTreeMap::new() };
        sync.set.copies.insert(N2, CopyState::InSync { store });
        if !is_in_sync {
            sync.set.copies.insert(N2, CopyState::Behind { fallback: Some(Fallback { store, version: 1 }) });
            sync.dropped_ms.insert(N2, 1);
            scene.volume().copies.clear();
        }
        let options = &mut scene.volume().options;
        (options.replication, options.sync) = (Replication::Sync, Some(Box::new(sync)));
        scene
    }

    fn volume(&mut self) -> &mut VolumeRecord {
        self.volume.as_mut().unwrap()
    }

    fn node(&mut self, id: NodeId) -> &mut NodeRecord {
        self.state.nodes.get_mut(&id).unwrap()
    }

    fn add(&mut self, machine: MachineRecord) {
        self.state.machines.insert(machine.id, machine);
    }

    fn declare(&mut self, key: PolicyKey, copies: u32) {
        self.declare_mode(key, copies, None);
    }

    fn declare_mode(&mut self, key: PolicyKey, copies: u32, replication: Option<Replication>) {
        let rules = Protection { copies: Some(copies), replication, ..Protection::default() };
        let policy = Policy::Protection(serde_json::to_string(&rules).unwrap());
        let record = PolicyRecord { key: key.clone(), policy, set_by: None, watermark: 0, problem: None, revision: 1 };
        self.state.policies.insert(key, Arc::new(record));
    }

    fn predict(&self) -> Survival {
        let mut state = self.state.clone();
        state.machines.insert(self.machine.id, self.machine.clone());
        if let Some(volume) = &self.volume {
            state.volumes.insert(volume.id, volume.clone());
        }
        state.rebuild_index();
        let forecast = FailoverForecast::for_tests(state, self.image_holders.clone(), self.stale_copies.clone());
        let health = Health { active: [N1, N2, N3].into(), unready: Vec::new() };
        let hosts = BTreeMap::from([("/backups".to_owned(), BTreeMap::from([(N1, self.backup_host)]))]);
        let cluster = ClusterFacts::new(forecast, health, self.consensus.clone(), 1_000_000);
        let (cluster, unit) = (cluster.with_directories(Directories { hosts, leaders: vec![N1] }), unit());
        let (members, protection) = (cluster.state().unit_members(&unit), cluster.state().effective_protection(&unit));
        let facts =
            UnitFacts { cluster: &cluster, unit: &unit, members: &members, protection, records: self.records.clone() };
        predict(&facts, node_findings(&facts), true)
    }

    /// Checks the cost of losing a node, and the first gap.
    #[track_caller]
    fn expect(&self, impact: FailureImpact, code: Option<&str>) -> Survival {
        let survival = self.predict();
        let gap = survival.gaps.iter().find(|gap| gap.failure == FailureKind::Node);
        assert_eq!((survival.node.impact, gap.map(|gap| gap.code.as_str())), (impact, code), "{survival:#?}");
        survival
    }
}

#[test]
fn stateless_machine_restarts_without_losing_writes() {
    let survival = Scene::new().expect(Restart, None);
    assert_eq!((survival.node.lost_writes_seconds, survival.node.worst), (Some(0), Some("n1".into())));
    assert_eq!((survival.zone, survival.site.impact, survival.deletion.impact), (None, Manual, Manual));
}

#[test]
fn stopped_machine_has_no_downtime() {
    let mut scene = Scene::new();
    scene.machine.desired = fabric::model::Desired::Stopped;
    scene.expect(NoDowntime, None);
}

#[test]
fn files_of_a_lone_machine_have_no_bound_or_are_lost() {
    let mut scene = Scene::new();
    scene.machine.spec.labels.clear();
    assert_eq!(scene.expect(Restart, None).node.lost_writes_seconds, None);
    scene.machine.spec.options.on_loss = OnLoss::Wait;
    let survival = scene.expect(Lost, Some("waits-for-disk"));
    assert_eq!(survival.gaps[0].command, "smartnode --tenant default machine update m1 --on-loss restart");
}

#[test]
fn volumes_of_a_lone_machine_have_a_bound_apart_from_its_disk() {
    let mut scene = Scene::with_volume(&[N2]);
    scene.machine.spec.labels.clear();
    let node = scene.expect(Restart, None).node;
    assert_eq!((node.lost_writes_seconds, node.resets_disk), (Some(60), true));
}

#[test]
fn backup_directory_counts_only_if_its_host_remains() {
    let mut scene = Scene::with_volume(&[]);
    let plan = BackupPlan::new("/backups".into(), 60_000, 1, Vec::new());
    scene.volume().backup = Some(BackupPlan { last_ms: Some(990_000), ..plan }.into());
    for (host, node, site) in [(Some(N1), Lost, Lost), (Some(N2), Manual, Lost), (None, Manual, Manual)] {
        scene.backup_host = host;
        let survival = scene.expect(node, Some("no-copy"));
        assert_eq!((survival.site.impact, survival.deletion.impact), (site, Manual));
        assert_eq!(survival.gaps.iter().any(|gap| gap.code == "local-backup"), site == Lost, "{survival:#?}");
    }
}

#[test]
fn command_removes_the_cause_of_its_gap() {
    let command = |change: &dyn Fn(&mut Scene)| {
        let mut scene = Scene::new();
        change(&mut scene);
        scene.predict().gaps.remove(0).command
    };
    let constrained = command(&|scene| scene.machine.spec.options.constraints = vec!["zone==nowhere".into()]);
    assert_eq!(constrained, "smartnode --tenant default machine update m1 --constraint none");
    let cordoned = command(&|scene| [N2, N3].into_iter().for_each(|id| scene.node(id).cordoned = true));
    assert_eq!(cordoned, "smartnode node uncordon n2");
    let one_voter = command(&|scene| scene.consensus.voters = vec![N1]);
    assert_eq!(one_voter, "smartnode token create --uses 2");
    assert!(command(&|scene| scene.image_holders = vec![N1]).contains(" image prefetch "));
}

#[test]
fn volume_without_a_copy_is_lost_unless_a_standby_has_it() {
    let mut scene = Scene::with_volume(&[]);
    let survival = scene.expect(Lost, Some("no-copy"));
    assert_eq!(survival.gaps[0].command, "smartnode --tenant default protect set machine/m1 --copies 1");
    let standby = r#"{"name": "m1", "site": "ams", "role": "primary", "generation": 1, "machines": ["m1"],
        "volumes": ["data"], "every_ms": 5000, "age_ms": 12000}"#;
    scene.records.volume_standbys = vec![serde_json::from_str::<Standby>(standby).unwrap()];
    let survival = scene.expect(Manual, Some("no-copy"));
    assert_eq!((survival.site.impact, survival.site.lost_writes_seconds), (Manual, Some(12)));
    assert_eq!(survival.deletion.impact, Lost, "a standby repeats the deletion");
    scene.records.volume_standbys[0].problem = Some("behind".into());
    assert!(scene.expect(Lost, Some("no-copy")).gaps.iter().any(|gap| gap.code == "standby-pending"));
}

#[test]
fn failover_to_a_copy_loses_at_most_the_maximum_loss() {
    let mut scene = Scene::with_volume(&[N2]);
    assert_eq!(scene.expect(Restart, None).node.lost_writes_seconds, Some(60));
    scene.volume().options.max_loss = MaxLoss::Any;
    assert_eq!(scene.expect(Restart, None).node.lost_writes_seconds, None);
    scene.volume().options.max_loss = MaxLoss::Millis(12_000);
    scene.expect(Manual, Some("max-loss"));
}

#[test]
fn synchronous_volume_loses_nothing_while_a_copy_is_in_sync() {
    assert_eq!(Scene::with_sync_volume(true).expect(Restart, None).node.lost_writes_seconds, Some(0));
    let mut dropped = Scene::with_sync_volume(false);
    dropped.declare(protection_key(&unit()), 1);
    let survival = dropped.expect(Manual, Some("copy-pending"));
    assert_eq!(survival.node.lost_writes_seconds, None);
    assert_eq!(survival.violations, ["volume data has 0 of 1 copies in sync"]);
}

#[test]
fn declared_mode_is_violated_until_it_is_in_effect() {
    let mut scene = Scene::with_volume(&[N2]);
    scene.declare_mode(protection_key(&unit()), 1, Some(Replication::Sync));
    scene.volume().options.replication = Replication::Sync;
    let expected =
        "volume data uses async replication instead of sync; run: smartnode --tenant default machine restart m1";
    assert_eq!(scene.predict().violations, [expected]);
    scene.volume = Scene::with_sync_volume(true).volume;
    assert_eq!(scene.predict().violations, Vec::<String>::new());
}

#[test]
fn only_a_declaration_weakens_a_mode() {
    let mut scene = Scene::with_sync_volume(true);
    scene.declare_mode(default_key(None), 1, Some(Replication::Async));
    assert_eq!(scene.predict().violations, Vec::<String>::new());
    scene.declare_mode(protection_key(&unit()), 1, Some(Replication::Async));
    assert!(scene.predict().violations[0].ends_with("volume copies data 1 --replication async"));
}

#[test]
fn only_a_recent_copy_on_a_usable_node_counts() {
    let mut scene = Scene::with_volume(&[N2, N3]);
    let id = scene.volume().id;
    scene.stale_copies.insert((id, N2));
    scene.expect(Restart, None);
    scene.node(N3).cordoned = true;
    scene.expect(Manual, Some("no-node"));
    scene.stale_copies.insert((id, N3));
    scene.expect(Manual, Some("max-loss"));
}

#[test]
fn machines_of_other_units_compete_for_capacity() {
    let mut scene = Scene::new();
    scene.add(machine(2, N2, 4));
    scene.add(machine(3, N3, 5));
    scene.expect(Restart, None);
    scene.add(machine(4, N1, 1));
    scene.expect(Manual, Some("capacity"));
}

#[test]
fn pins_constraints_waivers_and_images_prevent_a_failover() {
    let expect = |code: &str, change: &dyn Fn(&mut Scene)| {
        let mut scene = Scene::new();
        change(&mut scene);
        scene.expect(Manual, Some(code));
    };
    expect("pinned", &|scene| scene.machine.spec.pinned = Some(N1));
    expect("constraints", &|scene| scene.machine.spec.options.constraints = vec!["zone==nowhere".into()]);
    expect("no-lease", &|scene| scene.machine.spec.options.history.lease_waiver = Some(LeaseWaiver::default()));
    expect("image", &|scene| scene.image_holders = vec![N1]);
}

#[test]
fn loss_of_the_only_voter_stops_an_exclusive_machine_elsewhere() {
    let mut scene = Scene::new();
    scene.consensus.voters = vec![N3];
    scene.expect(Restart, None);
    scene.machine.spec.exclusive = true;
    assert_eq!(scene.expect(Manual, Some("quorum")).node.worst, Some("n3".into()));
}

#[test]
fn host_directory_is_lost_with_its_node_and_an_export_is_not() {
    let mut scene = Scene::with_volume(&[]);
    scene.volume().primary = None;
    scene.volume().options.outside = Some(ExternalSource::Nfs("nas:/data".into()));
    assert_eq!(scene.expect(Restart, None).site.impact, Lost);
    scene.volume().options.outside = Some(ExternalSource::HostPath { node: N1, path: "/srv".into() });
    scene.expect(Lost, Some("host-directory"));
}

#[test]
fn key_value_store_needs_a_second_replica() {
    let mut scene = Scene::new();
    scene.machine.spec.options.kv = "shop".into();
    assert_eq!(scene.expect(Restart, None).node.lost_writes_seconds, Some(32));
    scene.consensus.store_replicas = vec![N2];
    scene.expect(Lost, Some("no-store-replica"));
}

#[test]
fn copy_in_the_same_zone_does_not_survive_its_loss() {
    let mut scene = Scene::with_volume(&[N2]);
    for (node, zone) in [(N1, "a"), (N2, "a"), (N3, "b")] {
        scene.node(node).zone = zone.into();
    }
    let zone = scene.expect(Restart, None).zone.unwrap();
    assert_eq!((zone.impact, zone.worst), (Lost, Some("a".into())));
}

#[test]
fn only_a_declaration_promises_copies_and_a_failover() {
    let mut scene = Scene::with_volume(&[]);
    scene.declare(default_key(None), 1);
    assert_eq!(scene.predict().violations, Vec::<String>::new());
    scene.declare(protection_key(&unit()), 1);
    assert_eq!(scene.predict().violations, ["volume data has 0 of 1 copies"]);
    scene.volume = Scene::with_volume(&[N2]).volume;
    assert_eq!(scene.predict().violations, Vec::<String>::new());
    scene.machine.spec.pinned = Some(N1);
    assert_eq!(scene.predict().violations, ["cannot fail over: machine m1: is pinned to its node"]);
}

#[test]
fn grace_time_ends_although_cluster_time_goes_back() {
    let (mut scene, mut monitor) = (Scene::new(), Monitor::default());
    scene.declare(protection_key(&unit()), 1);
    let mut is_reported = |now_ms: u64, steady_ms: u64| {
        let violations = vec![Violation { rule: Rule::Copies, text: "0 of 1".into(), grace_ms: 60_000 }];
        let check = Check { unit: unit(), violations, drill_failure: None };
        !monitor.statuses(&scene.state, vec![check], now_ms, steady_ms).is_empty()
    };
    assert!(!is_reported(9_000_000, 100_000));
    assert!(!is_reported(9_900_000, 110_000));
    assert!(is_reported(160_000, 160_000));
}

#[test]
fn status_waits_for_the_grace_time_and_is_rarely_rewritten() {
    let mut scene = Scene::new();
    scene.declare(protection_key(&unit()), 1);
    let mut state = scene.state;
    let mut check = |monitor: &mut Monitor, text: Option<&str>, drill: Option<&str>, now_ms: u64| {
        let violation = |text: &str| Violation { rule: Rule::Copies, text: text.into(), grace_ms: 60_000 };
        let (violations, drill_failure) = (Vec::from_iter(text.map(violation)), drill.map(str::to_owned));
        let statuses =
            monitor.statuses(&state, vec![Check { unit: unit(), violations, drill_failure }], now_ms, now_ms);
        let PolicyStatus { key, problem, .. } = statuses.into_iter().next()?;
        Arc::make_mut(state.policies.get_mut(&key).unwrap()).problem = problem.clone().map(|text| (text, now_ms));
        Some(problem.unwrap_or_default())
    };
    let monitor = &mut Monitor::default();
    assert_eq!(check(monitor, Some("0 of 2"), None, 100_000), None);
    assert_eq!(check(monitor, Some("0 of 2"), None, 160_000).as_deref(), Some("0 of 2\n\n160000 0"));
    assert_eq!(check(monitor, Some("1 of 2"), None, 170_000), None);
    assert_eq!(
        check(monitor, Some("1 of 2"), Some("failed"), 180_000).as_deref(),
        Some("1 of 2\nfailed\n160000 180000")
    );
    let new_leader = &mut Monitor::default();
    assert_eq!(check(new_leader, Some("1 of 2"), Some("failed"), 190_000), None);
    assert_eq!(check(new_leader, None, None, 200_000).as_deref(), Some(""));
}
