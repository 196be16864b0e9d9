//! Backups of clusters, volumes, volume groups and units.

use smartnode_tests::Cluster;

use super::{
    JOURNAL, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, RELEASE_0_6, expect_notes, expect_responses, fixture_path,
    read_file, read_json, run_tar, shift_clocks, unpack,
};

const ARCHIVE: &str = "backups.tar.xz";

/// Returns one host that has a release's backups, and runs no daemon yet.
fn host_with_backups(release: &str, tag: &str) -> Cluster {
    let mut cluster = Cluster::with_hosts(1, tag);
    unpack(&cluster, release, ARCHIVE);
    let responses = read_json(&cluster.path("answers.json"));
    shift_clocks(&mut cluster, &responses);
    cluster
}

fn path_of(cluster: &Cluster, name: &str) -> String {
    cluster.path(name).display().to_string()
}

/// The flags that read from the recorded repository.
fn repository(cluster: &Cluster) -> String {
    format!("--from {} --key {}", path_of(cluster, "repository"), path_of(cluster, "backup.key"))
}

fn create_machine(cluster: &Cluster, name: &str, flags: &str) {
    cluster.run_ok(&format!("machine create {name} --image journal --network none {flags} --wait -- {JOURNAL} idle"));
}

/// Restores the cluster from the backup that the flags in `source` name, and checks its resources, image and secret.
fn restore_cluster(cluster: &mut Cluster, source: &str) {
    let host = cluster.lab.host(0);
    let node = format!("--data-dir {} --name {} --listen {}:7420", host.data_dir.display(), host.name, host.address);
    cluster.run_ok(&format!("restore {source} {node}"));
    cluster.start_and_wait(0);
    let mut responses = read_json(&cluster.path("answers.json"));
    // Services may replace the machines of the lost node.
    let machines = responses["machine list"]["items"].as_array_mut().unwrap();
    machines.retain(|machine| machine["spec"]["labels"]["service"].is_null());
    expect_responses(cluster, &responses);
    // Use a new machine, because from level 7 the restored ones wait for their lost disks.
    cluster.wait_output(0, "image list -o json", "\"n1\"");
    create_machine(cluster, "check", "--secret pass");
    assert_eq!(read_file(cluster, "default", "check", "/run/secrets/pass"), "sesame");
}

/// Mounts a volume in a new machine, and returns the file that the recording wrote.
fn read_volume(cluster: &Cluster, volume: &str) -> String {
    create_machine(cluster, volume, &format!("--volume {volume}:/data"));
    read_file(cluster, "default", volume, "/data/precious")
}

/// Restores the cluster from its backup file, and then the volumes from the repository.
fn check_file_and_volumes(release: &str, tag: &str) {
    let mut cluster = host_with_backups(release, tag);
    let file = format!("{} --passphrase-file {}", path_of(&cluster, "cluster.backup"), path_of(&cluster, "passphrase"));
    restore_cluster(&mut cluster, &file);

    let repository = repository(&cluster);
    cluster.run_ok(&format!("volume restore restored --volume papers {repository} --wait"));
    assert_eq!(read_volume(&cluster, "restored"), "in the first backup\nin the second backup\n");
    if ![RELEASE_0_3, RELEASE_0_4].contains(&release) {
        cluster.run_ok(&format!("volume restore group --volume table --group {repository} --wait"));
        assert_eq!(read_volume(&cluster, "group"), "in the table\n");
        assert_eq!(read_volume(&cluster, "group-wal"), "in the wal\n");
    }
    // A repository may be read-only, so a restore must not convert it.
    run_tar(&cluster, "--compare", &fixture_path(release, ARCHIVE));
}

fn check_cluster_in_repository(release: &str, tag: &str) {
    let mut cluster = host_with_backups(release, tag);
    let repository = repository(&cluster);
    restore_cluster(&mut cluster, &repository);
    run_tar(&cluster, "--compare", &fixture_path(release, ARCHIVE));
}

#[test]
#[ignore = "needs root and namespaces"]
fn cluster_and_volume_backups_of_release_0_3_are_restored() {
    check_file_and_volumes(RELEASE_0_3, "file3");
}

#[test]
#[ignore = "needs root and namespaces"]
fn cluster_and_volume_backups_of_release_0_4_are_restored() {
    check_file_and_volumes(RELEASE_0_4, "file4");
    check_cluster_in_repository(RELEASE_0_4, "repo4");
}

#[test]
#[ignore = "needs root and namespaces"]
fn cluster_and_volume_backups_of_release_0_5_are_restored() {
    check_file_and_volumes(RELEASE_0_5, "file5");
    check_cluster_in_repository(RELEASE_0_5, "repo5");
}

#[test]
#[ignore = "needs root and namespaces"]
fn cluster_and_volume_backups_of_release_0_6_are_restored() {
    check_file_and_volumes(RELEASE_0_6, "file6");
    check_cluster_in_repository(RELEASE_0_6, "repo6");
}

#[test]
#[ignore = "needs root and namespaces"]
fn unit_backups_of_release_0_6_are_restored_in_an_empty_cluster() {
    let mut cluster = host_with_backups(RELEASE_0_6, "units6");
    cluster.init();
    let key = path_of(&cluster, "backup.key");
    let target = path_of(&cluster, "repository");
    cluster.run_ok(&format!("protect target set nightly --to {target} --key {key} --no-cluster-backup"));
    for unit in ["project/club", "app/notes"] {
        cluster.run_ok(&format!("protect restore {unit} --key {key} --yes"));
    }
    assert_eq!(read_file(&cluster, "default", "club-door-1", "/data/precious"), "in the project\n");
    assert_eq!(read_file(&cluster, "default", "club-door-1", "/run/secrets/pass"), "sesame");
    expect_notes(&cluster, &cluster.path("notes.txt"));
}
