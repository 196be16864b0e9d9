//! Incremental backups, their retention, and copies of single files out of snapshots and backups.
#![expect(clippy::disallowed_methods, reason = "creates the backup directory, and reads copied files")]

use std::fs;
use std::path::Path;

use serde_json::Value;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, poll};

/// Changes one page in each MiB of the file.
const SCATTER: &str = "for n in 0 1 2 3 4 5 6 7; do \
     dd if=/dev/urandom of=/data/noise bs=8k count=1 seek=$((n * 128 + 5)) conv=notrunc,fsync; done";

/// Creates a backup directory and a key, and returns their paths.
fn create_target(cluster: &Cluster) -> [String; 2] {
    let [target, key] = ["target", "key"].map(|name| cluster.path(name).display().to_string());
    fs::create_dir(&target).unwrap();
    cluster.run_ok(&format!("volume backups key {key}"));
    [target, key]
}

#[test]
#[ignore = "needs root and namespaces"]
fn scattered_changes_are_backed_up_as_patches() {
    let mut cluster = Cluster::with_image(1, "patches");
    let [target, key] = create_target(&cluster);
    let [live, copied] = ["live", "copied"].map(|name| cluster.path(name).display().to_string());
    let (backup, from) =
        (format!("volume backup data --to {target} --key {key}"), format!("--from {target} --key {key}"));
    let list = |cluster: &Cluster| -> Vec<Value> {
        cluster.run_ok(&format!("volume backups list {from} -o json")).json()["items"].as_array().unwrap().clone()
    };
    cluster.run_ok("volume create data --size 2GiB");
    cluster.create_machine(0, "db", &["--volume", "data:/data"], IDLE);
    cluster.exec(0, "db", &words("/bin/dd if=/dev/urandom of=/data/noise bs=1M count=8 conv=fsync")).ok();
    cluster.run_ok(&backup);
    for restarts in [false, true] {
        cluster.exec(0, "db", &["/bin/sh", "-c", SCATTER]).ok();
        if restarts {
            cluster.restart(0);
        }
        cluster.run_ok(&backup);
        let newest = list(&cluster).pop().unwrap();
        assert!(newest["sent_bytes"].as_u64().unwrap() < 2 << 20, "whole chunks would take 8 MiB: {newest}");
    }
    cluster.run_ok(&format!("machine cp db:/data/noise {live}"));
    let is_current = |selection: &str| {
        cluster.run_ok(&format!("volume backups cp data:/noise {copied} {from} {selection}"));
        fs::read(&copied).unwrap() == fs::read(&live).unwrap()
    };
    assert!(is_current(""));
    assert!(!is_current(&format!("--backup {}", list(&cluster)[0]["id"].as_str().unwrap())));

    // The test may run across midnight.
    cluster.run_ok(&format!("volume backups prune {from} --keep-daily 7"));
    assert!(list(&cluster).len() <= 2 && is_current(""));
    cluster.run_ok(&format!("volume backups verify {from}"));
    cluster.run_ok(&format!("volume restore again {from}"));
    cluster.create_machine(0, "reader", &["--volume", "again:/data"], IDLE);
    cluster.run_ok(&format!("machine cp reader:/data/noise {copied}"));
    assert!(fs::read(&copied).unwrap() == fs::read(&live).unwrap());
}

#[test]
#[ignore = "needs root and namespaces"]
fn tenant_copies_files_out_of_its_snapshots_and_backups() {
    let cluster = Cluster::new(2, "copyout");
    let [target, key] = create_target(&cluster);
    let (tenant, other) = (Tenant::create(&cluster, "a", ""), Tenant::create(&cluster, "b", ""));
    tenant.cli("volume create data --size 32m").ok();
    // The tenant's requests go to the other node.
    let create = "machine create db --tenant a --image base --network none --node n2 -v data:/data --wait";
    cluster.cli(0, &[words(create), vec!["--", "/bin/sh", "-c", IDLE]].concat()).ok();
    tenant.cli_with_script("exec db", "echo old > /data/note").ok();
    tenant.cli("snapshot create data before --wait").ok();
    let schedule = "volume backup data --tenant a";
    cluster.run_ok(&format!("{schedule} --to {target} --key {key} --every 1d --keep-daily 7"));
    let backups = || tenant.cli("volume inspect data -o json").ok().json()["backups"].clone();
    poll::until("the first scheduled backup completes", || backups()["last_ms"].as_u64());
    cluster.run_ok(&format!("{schedule} --schedule --keep-weekly 4"));
    let saved = backups();
    assert!(saved["keep"] == 7 && saved["keep_daily"] == 7 && saved["keep_weekly"] == 4, "{saved}");
    tenant.cli("machine delete db --yes --wait").ok();

    let [tree, file] = ["tree", "file"].map(|name| cluster.path(name).display().to_string());
    tenant.cli(&format!("snapshot cp before:/ {tree}")).ok();
    assert_eq!(fs::read_to_string(Path::new(&tree).join("note")).unwrap(), "old\n");
    assert!(tenant.cli("snapshot cp before:note -").ok().stdout.contains("old\n"));
    tenant.cli(&format!("volume backups cp data:/note {file} --key {key}")).ok();
    assert_eq!(fs::read_to_string(&file).unwrap(), "old\n");

    tenant.cli(&format!("snapshot cp before:/../../note/x {file}")).expect(1, &["not a directory"]);
    tenant.cli(&format!("snapshot cp data:/note {file}")).expect(3, &["snapshot"]);
    tenant.cli(&format!("volume backups cp data:/note {file} --key {key} --backup 1")).expect(3, &["does not exist"]);
    other.cli(&format!("snapshot cp before:/note {file}")).expect(3, &["snapshot"]);
}
