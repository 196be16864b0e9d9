use fabric::model::{EpochOrigin, ImageSource, MachineRecord, MachineSpec, VolumePrimary, VolumeRecord};
use fabric::{ClusterId, MachineId, NodeId, VolumeId};
use smartnode_repository::{BackupGroup, UnitPart, UnitRecord};

use super::*;
use crate::BackupHeader;

const CLUSTER: ClusterId = ClusterId([7; 16]);
const CLUSTER_BACKUP_MS: u64 = 10;

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

pub(crate) fn add_image(state: &mut State, text: &str, pulled: bool) -> Digest {
    let digest = Digest::of(text.as_bytes());
    let source = ImageSource { reference: format!("docker.io/library/{text}:1"), pulled, ..ImageSource::default() };
    let (tenant, name) = (name("acme"), name(text));
    let image = ImageRecord { tenant, name, digest, size_bytes: 100, created_ms: 0, revision: 1, source };
    state.images.insert((image.tenant.clone(), image.name.clone()), image);
    digest
}

/// Adds a volume that has data.
pub(crate) fn add_volume(state: &mut State, text: &str) -> VolumeId {
    let id = VolumeId([state.volumes.len() as u8 + 1; 16]);
    let mut volume = VolumeRecord::new((id, name("acme"), name(text)), 1 << 30, (0, 1_000), 0);
    volume.primary = Some(VolumePrimary {
        node: NodeId::default(),
        epoch: 1,
        origin: EpochOrigin::Empty,
        previous_node: None,
        settled: true,
        lost: false,
        since_ms: 0,
    });
    state.volumes.insert(id, volume);
    id
}

/// Adds `data` and `wal` as one placement group.
fn add_group(state: &mut State) -> [VolumeId; 2] {
    let [data, wal] = ["data", "wal"].map(|text| add_volume(state, text));
    state.volumes.get_mut(&data).unwrap().options.written_with = vec![wal];
    state.volumes.get_mut(&wal).unwrap().options.written_with = vec![data];
    [data, wal]
}

fn cluster_backup(state: State) -> Backup {
    let header = BackupHeader {
        cluster: CLUSTER,
        readable_by: "0.6.0".into(),
        created_ms: CLUSTER_BACKUP_MS,
        node: name("n1"),
        epoch: 1,
        term: 1,
        index: 1,
        is_current: true,
        includes_images: true,
    };
    let (images, stores) = (BTreeSet::new(), BTreeSet::new());
    Backup { header, state, images, missing_images: vec![], stores, stores_problem: None }
}

fn stored(volume: VolumeId, made_ms: u64, group: Option<&str>) -> StoredVolume {
    let backup = smartnode_repository::Backup {
        id: format!("{made_ms:04}"),
        cluster: CLUSTER.to_string(),
        tenant: "acme".into(),
        volume: "former-name".into(),
        made_ms,
        group: group.map(|id| BackupGroup { id: id.into(), folders: vec![] }),
        ..smartnode_repository::Backup::default()
    };
    StoredVolume { folder: volume.to_string(), backup, condition: Condition::Complete { data_bytes: 1_000 } }
}

fn chosen_times(plan: &Plan, stored: &[StoredVolume]) -> Vec<u64> {
    plan.volumes.iter().map(|restore| stored[restore.stored].backup.made_ms).collect()
}

#[test]
fn newest_backup_before_the_cutoff_is_chosen_by_volume_id() {
    let mut state = State::default();
    let data = add_volume(&mut state, "data");
    let backup = cluster_backup(state);
    let all = [stored(data, 5, None), stored(data, 20, None), stored(VolumeId([9; 16]), 6, None)];
    for (until_ms, expected) in [(99, vec![20]), (20, vec![20]), (19, vec![5]), (4, vec![])] {
        let plan = Plan::new(&backup, &all, until_ms);
        assert_eq!(chosen_times(&plan, &all), expected);
        assert_eq!(plan.gaps.iter().any(Gap::is_loss), expected.is_empty(), "{:?}", plan.gaps);
    }
}

#[test]
fn backups_of_drills_and_other_clusters_are_ignored() {
    let mut state = State::default();
    let data = add_volume(&mut state, "data");
    let mut all = [1, 2, 3, 4, 5].map(|made_ms| stored(data, made_ms, None));
    all[1].backup.lineage = Some("own".into());
    all[3].backup.lineage = Some("drill".into());
    all[4].backup.cluster = "other".into();
    assert_eq!(chosen_times(&Plan::new(&cluster_backup(state.clone()), &all, 99), &all), [3]);
    state.settings.extension.lineages.push("own".into());
    assert_eq!(chosen_times(&Plan::new(&cluster_backup(state), &all, 99), &all), [2]);
}

#[test]
fn placement_group_comes_from_one_instant() {
    let mut state = State::default();
    let [data, wal] = add_group(&mut state);
    let backup = cluster_backup(state);
    let all =
        [stored(data, 1, Some("a")), stored(wal, 1, Some("a")), stored(data, 2, Some("cut")), stored(wal, 3, None)];
    let plan = Plan::new(&backup, &all, 99);
    assert_eq!(chosen_times(&plan, &all), [1, 1]);
    assert!(plan.gaps.is_empty() && plan.warnings[0].contains("newer backups"), "{plan:?}");

    let plan = Plan::new(&backup, &all[2..], 99);
    assert_eq!(chosen_times(&plan, &all[2..]), [2, 3]);
    assert!(plan.warnings[0].contains("different times"), "{plan:?}");
}

#[test]
fn incomplete_backup_is_reported_and_its_group_falls_back() {
    let mut state = State::default();
    let [data, wal] = add_group(&mut state);
    let mut all =
        [stored(data, 1, Some("a")), stored(wal, 1, Some("a")), stored(data, 2, Some("b")), stored(wal, 2, Some("b"))];
    all[3].condition = Condition::Incomplete;
    let plan = Plan::new(&cluster_backup(state), &all, 99);
    assert_eq!(chosen_times(&plan, &all), [1, 1]);
    assert!(matches!(&plan.gaps[..], [Gap::Incomplete { volume, made_ms: 2 }] if volume.name == "wal"), "{plan:?}");
}

#[test]
fn volume_that_is_newer_than_the_cluster_backup_is_named() {
    let all = [stored(VolumeId([9; 16]), CLUSTER_BACKUP_MS + 1, None)];
    let plan = Plan::new(&cluster_backup(State::default()), &all, 99);
    assert!(matches!(&plan.gaps[..], [gap @ Gap::Newer { .. }] if !gap.is_loss()), "{plan:?}");
}

/// The record of a backup of `project/shop` with one volume `data`.
fn unit_record(part: &StoredVolume) -> StoredVolume {
    let (folder, id) = (part.folder.clone(), part.backup.id.clone());
    let parts = vec![UnitPart { volume: "data".into(), folder, id, ..UnitPart::default() }];
    let unit = Some(Box::new(UnitRecord { name: "project/shop".into(), parts, ..UnitRecord::default() }));
    let backup = smartnode_repository::Backup { unit, ..part.backup.clone() };
    StoredVolume { folder: "unit-shop".into(), backup, condition: Condition::Unchecked }
}

#[test]
fn unit_returns_from_its_newest_complete_backup_after_the_cluster_backup() {
    let parts = [5, 20, 30].map(|made_ms| stored(VolumeId([9; 16]), made_ms, None));
    let mut all: Vec<StoredVolume> = parts.iter().cloned().chain(parts.iter().map(unit_record)).collect();
    let backup = cluster_backup(State::default());
    let chosen = |plan: &Plan| plan.units.iter().map(|unit| (unit.stored, unit.volumes[0].stored)).collect::<Vec<_>>();
    let plan = Plan::new(&backup, &all, 99);
    assert_eq!((chosen(&plan), plan.demand.disk_bytes), (vec![(5, 2)], 1_000));
    assert!(plan.gaps.is_empty(), "{plan:?}");
    assert!(Plan::new(&backup, &all, 19).units.is_empty(), "the unit was deleted before the cluster backup");

    all[2].condition = Condition::Incomplete;
    let plan = Plan::new(&backup, &all, 99);
    assert_eq!(chosen(&plan), [(4, 1)]);
    assert!(matches!(plan.gaps[0], Gap::Incomplete { made_ms: 30, .. }), "{plan:?}");
}

#[test]
fn unit_that_the_cluster_backup_lacks_stays_deleted_unless_its_backup_is_newer() {
    let parts = [3, 5, 20].map(|made_ms| stored(VolumeId([9; 16]), made_ms, None));
    let all: Vec<StoredVolume> = parts.iter().cloned().chain(parts.iter().map(unit_record)).collect();
    let backup = cluster_backup(State::default());
    let plan = Plan::new(&backup, &all, 19);
    assert!(plan.units.is_empty() && plan.gaps.is_empty() && plan.warnings.len() == 1, "{plan:?}");
    assert!(plan.warnings[0].contains("stays deleted"), "{plan:?}");
    assert!(plan.warnings[0].contains("protect restore project/shop --backup 0005 --tenant acme"), "{plan:?}");

    let plan = Plan::new(&backup, &all, 99);
    assert!(plan.units.len() == 1 && plan.warnings.len() == 1, "{plan:?}");
    assert!(plan.warnings[0].contains("delete it again"), "{plan:?}");
}

#[test]
fn machines_and_images_of_a_newer_unit_are_counted() {
    let part = stored(VolumeId([9; 16]), 20, None);
    let all = [unit_record(&part), part];
    let (included, added) = (Digest::of(b"included"), Digest::of(b"added"));
    let mut backup = cluster_backup(State::default());
    backup.images.insert(included);
    let machine = serde_json::json!({ "image": "web", "cpu_millis": 100, "memory_bytes": 50 });
    let root = serde_json::json!({ "format": 1, "definition": {
        "services": [
            { "spec": { "machine": machine, "replicas": 3 }, "is_stopped": false },
            { "spec": { "machine": machine, "replicas": 1 }, "is_stopped": true },
            { "spec": { "machine": machine, "replicas": 1, "job": {} }, "is_stopped": false }
        ],
        "machines": [],
        "images": [{ "digest": included, "size_bytes": 7 }, { "digest": added, "size_bytes": 100 }],
        "stores": [{ "name": "shop" }]
    } });
    let content = UnitContent::parse(root.to_string().as_bytes()).unwrap();
    assert_eq!(content.describe(), "3 workloads, 2 images, 1 key-value store");
    let mut plan = Plan::new(&backup, &all, 99);
    plan.add_unit_demand(&backup, &[Some(content)]);
    assert_eq!(plan.demand, Demand { cpu_millis: 300, memory_bytes: 150, disk_bytes: 1_200 });
}

#[test]
fn unit_backup_does_not_replace_a_newer_volume_backup() {
    let mut state = State::default();
    let data = add_volume(&mut state, "data");
    let all = [stored(data, 20, None), unit_record(&stored(data, 20, None)), stored(data, 30, None)];
    let backup = cluster_backup(state);
    assert_eq!(Plan::new(&backup, &all, 29).units.len(), 1);
    let plan = Plan::new(&backup, &all, 99);
    assert!(
        plan.units.is_empty() && plan.warnings[0].contains("protect restore project/shop --backup 0020"),
        "{plan:?}"
    );
}

#[test]
fn machines_are_unpinned_and_their_images_and_capacity_are_checked() {
    let mut state = State::default();
    let [_, nginx, _] =
        [("built", false), ("nginx", true), ("unused", true)].map(|(text, pulled)| add_image(&mut state, text, pulled));
    for (number, text, desired) in [(1, "web", Desired::Running), (2, "old", Desired::Stopped)] {
        let spec = MachineSpec { pinned: Some(NodeId::default()), ..MachineSpec::new(name("nginx")) };
        let id = MachineId([number; 16]);
        let machine = MachineRecord::new((id, name("acme"), name(text)), spec, nginx, 0);
        state.machines.insert(id, MachineRecord { desired, ..machine });
    }
    state.rebuild_index();
    let plan = Plan::new(&cluster_backup(state), &[], 99);
    assert_eq!(plan.pinned_machines.iter().map(ToString::to_string).collect::<Vec<_>>(), ["acme/old", "acme/web"]);
    assert!(matches!(&plan.pulls[..], [pull] if pull.digest == nginx), "{plan:?}");
    assert!(matches!(&plan.gaps[..], [gap] if gap.name() == "acme/built"), "{plan:?}");

    let host = Capacity { cpu_millis: 100, memory_bytes: 64 << 20, disk_bytes: 200 };
    assert!(plan.shortages(host).is_empty());
    let shortages = plan.shortages(Capacity { memory_bytes: 1 << 20, disk_bytes: 0, ..host });
    assert!(matches!(&shortages[..], [memory, disk] if memory.contains("memory") && disk.contains("disk")));
}
