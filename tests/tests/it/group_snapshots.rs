//! Tests snapshots and backups that capture all volumes of a placement group at the same instant.
#![expect(clippy::disallowed_methods, reason = "creates and damages the backup directory")]

use std::fs;

use smartnode_tests::machines::owner;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

/// Repeatedly appends a byte to `/wal/n` and then to `/data/n`. After a restart it only sleeps.
const WRITER_SCRIPT: &str =
    "[ -e /wal/n ] || while :; do echo >> /wal/n; echo >> /data/n; sleep 0.002; done; sleep 9999";

/// Counts the writes on a machine's two idle volumes. Asserts that both reflect the same point in time.
fn count_writes(cluster: &Cluster, machine: &str) -> usize {
    let [wal, data] = ["/wal/n", "/data/n"].map(|path| cluster.exec(0, machine, &["/bin/cat", path]).ok().stdout.len());
    assert!(data > 0 && (wal == data || wal == data + 1), "{machine}: the log has {wal} writes, the data {data}");
    data
}

fn mount_and_count(cluster: &Cluster, name: &str) -> usize {
    cluster.create_machine(0, name, &words(&format!("-v {name}:/data:ro -v {name}-wal:/wal:ro")), "sleep 9999");
    count_writes(cluster, name)
}

fn check_group_backups(cluster: &Cluster, other_node: usize) {
    let [store, key] = ["store", "key"].map(|name| cluster.path(name).display().to_string());
    fs::create_dir(&store).unwrap();
    cluster.run_ok(&format!("volume backups key {key}"));
    let (backup, from) =
        (format!("volume backup data --to {store} --key {key}"), format!("--from {store} --key {key}"));
    let restore = |flags: &str| cluster.cli(0, &words(&format!("volume restore {flags} {from}")));
    cluster.run_ok(&backup);
    cluster.run_ok("tenant create acme");
    restore("data --tenant acme").expect_failure("belong to tenant default");
    assert!(restore("data --tenant acme --volume data").ok().stderr.contains("of tenant default into tenant acme"));
    restore("copy --group").expect_failure("no complete group backup");

    cluster.cli(other_node, &words(&format!("{backup} --group"))).ok();
    cluster.run_ok(&format!("{backup} --group --every 1d --keep 2"));
    let volume = |name: &str| cluster.get(0, &format!("/v1/tenants/default/volumes/{name}"));
    poll::until("the scheduled backup is done", || volume("data")?["backups"]["last_ms"].as_u64());
    restore("newer --volume data --group --constraint zone==home").ok();
    let backups = cluster.run_ok("volume list-backups data -o json").json();
    let group_backup = backups["items"].as_array().unwrap().iter().max_by_key(|it| it["created_ms"].as_u64()).unwrap();
    cluster.run_ok("volume copies data 0 --prefer zone==home");
    let id = group_backup["id"].as_str().unwrap();
    cluster.run_ok(&format!("volume restore-backup data {id} --key {key} --to heir --wait"));
    assert_eq!(volume("newer-wal").unwrap()["constraints"][0], "zone==home");
    assert_eq!(volume("heir").unwrap()["preferences"][0], "zone==home");
    cluster.run_ok("volume create taken-wal");
    restore("taken --volume data --group").expect_failure("taken-wal");
    assert_eq!(cluster.cli(0, &words("volume inspect taken")).code, 3);

    // Simulate a crash partway through the newer group backup, by deleting one volume's record.
    let records = fs::read_dir(format!("{store}/{}/backups", volume("wal").unwrap()["id"].as_str().unwrap())).unwrap();
    fs::remove_file(records.map(|entry| entry.unwrap().path()).max().unwrap()).unwrap();
    cluster.run_ok(&format!("volume backups prune --keep 1 {from}"));
    assert!(restore("older --volume data --group").ok().stderr.contains("incomplete group backup"));
    assert!(mount_and_count(cluster, "older") <= mount_and_count(cluster, "newer"));
}

fn check_console_snapshot(cluster: &Cluster) {
    let browser = cluster.open_console(0);
    let volume =
        |name: &str| cluster.get(0, &format!("/v1/tenants/default/volumes/{name}")).filter(|it| it["ready"] == true);
    browser.navigate("do/snapshot-create/data");
    browser.fill("Name", "web");
    browser.wait_until("!document.querySelector('#field-group').click()");
    browser.wait_text("--group");
    browser.click("Create snapshot");
    let (before, _) = poll::until("the snapshots are ready", || volume("web").and(volume("wal")));
    browser.navigate("do/snapshot-restore-group/data/web");
    browser.wait_text("writes to data, wal");
    browser.fill("Type", "data");
    browser.click("Restore");
    poll::until("the other volume is restored", || volume("wal").filter(|wal| wal["epoch"] != before["epoch"]));
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_group_is_restored_to_one_instant() {
    let cluster = Cluster::with_image(2, "groupsnap");
    cluster.run_ok("volume create data --size 32MiB");
    cluster.run_ok("volume create wal --size 32MiB");
    let node =
        owner(&cluster.create_machine(0, "db", &words("-v data:/data -v wal:/wal --stop-timeout 1s"), WRITER_SCRIPT))
            .unwrap();
    poll::until("db writes", || cluster.exec(0, "db", &["/bin/cat", "/data/n"]).stdout.find('\n'));
    check_group_backups(&cluster, 1 - node);

    cluster.run_ok("snapshot create data before --group");
    let expected = mount_and_count(&cluster, "before");
    cluster.run_ok("machine delete before --yes --wait");
    cluster.cli(0, &words("snapshot restore before --group --yes")).expect_failure("is used by machine db");
    cluster.run_ok("machine stop db --wait");
    cluster.run_ok("machine move db --wait");
    cluster.cli(0, &words("snapshot restore before --yes")).expect_failure("part of a group snapshot");
    assert_eq!(cluster.run_ok("snapshot restore before-wal --group --yes").stdout, "data\nwal\n");
    check_console_snapshot(&cluster);
    cluster.run_ok("machine start db --wait");
    assert_eq!(count_writes(&cluster, "db"), expected);
    cluster.run_ok("snapshot delete before --group --yes");
    assert_eq!(cluster.run_ok("snapshot list -o name").stdout, "web\nweb-wal\n");
    cluster.run_ok("machine delete db --yes --wait");
    assert!(cluster.run_ok("snapshot create data unused --group").stderr.contains("unused, unused-wal"));
}
