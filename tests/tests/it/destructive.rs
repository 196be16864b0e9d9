//! Destructive commands report what will be lost and keep the last good copy.

use serde_json::Value;
use smartnode_tests::hosts::SmallDisk;
use smartnode_tests::machines::IDLE;
use smartnode_tests::{Cluster, CommandOutput, poll};

fn inspect_volume(cluster: &Cluster, name: &str) -> Value {
    cluster.run_ok(&format!("volume inspect {name} -o json")).json()
}

/// Creates a volume with one copy, and a machine of the same name that writes `first` to it.
fn create_with_volume(cluster: &Cluster, name: &str, node: &str) {
    cluster.run_ok(&format!("volume create {name} --size 16MiB --copies 1 --every 1s"));
    cluster.create_machine(0, name, &["--node", node, "-v", &format!("{name}:/data")], IDLE);
    cluster.run_ok(&format!("machine update {name} --node none"));
    write_word(cluster, name, "first");
}

fn write_word(cluster: &Cluster, machine: &str, word: &str) {
    cluster.exec(0, machine, &["/bin/sh", "-c", &format!("echo {word} | dd of=/data/word conv=fsync")]).ok();
}

fn read_word(cluster: &Cluster, machine: &str) -> String {
    cluster.exec(0, machine, &["/bin/cat", "/data/word"]).ok().stdout.trim().to_owned()
}

/// The id of the data that `node` has retained for this volume after a deletion or failover, if any.
fn retained_id(cluster: &Cluster, name: &str, node: &str) -> Option<String> {
    let list = cluster.get(0, "/v1/kept-volumes")?;
    let mut entries = list["items"].as_array()?.iter().filter(|entry| entry["reason"] != "replaced");
    let entry = entries.find(|entry| entry["volume"] == name && entry["node"] == node)?;
    Some(entry["id"].as_str()?.to_owned())
}

fn undelete(cluster: &Cluster, name: &str, node: &str) -> CommandOutput {
    let (id, _) = poll::until(&format!("{node} retains {name}"), || retained_id(cluster, name, node));
    cluster.run_ok(&format!("volume retained restore {id} --yes"))
}

fn check_undelete_settings(cluster: &Cluster) {
    let [key, target] = ["key", "repository"].map(|name| cluster.path(name).display().to_string());
    cluster.run_on(0, "mkdir", &[&target]).ok();
    cluster.run_ok(&format!("volume backups key {key}"));
    cluster.run_ok(&format!("volume backup db --to {target} --key {key} --every 1h"));
    poll::until("the first backup is complete", || inspect_volume(cluster, "db")["backups"]["last_ms"].as_u64());
    cluster.run_ok("machine delete db --yes --wait");
    cluster.run_ok("volume delete db --yes");
    cluster.run("snapshot restore before --yes").expect(3, &["its volume was deleted", "volume clone before"]);
    let reply = undelete(cluster, "db", "n2");
    let restored = inspect_volume(cluster, "db");
    assert!(restored["copies_wanted"] == 1 && restored["backups"]["to"] == target, "{restored}");
    reply.expect(0, &["copies: 1, backup schedule: resumed, snapshots: 1"]);
    cluster.wait_copy(0, "db", 0);
    cluster.run("snapshot restore before --yes").expect(0, &["discards all later writes to db"]);
}

fn check_new_volumes_get_copies(cluster: &Cluster) {
    cluster.create_machine(0, "app", &["--node", "n1", "--copies", "1", "-v", "logs:/logs"], IDLE);
    let mounts = r#"volumes=["app-disk:/","logs:/logs","later:/later"]"#;
    poll::until_true("the machine accepts another volume", || {
        cluster.cli(0, &["machine", "update", "app", "--set", mounts]).code == 0
    });
    for name in ["logs", "later"] {
        assert_eq!(inspect_volume(cluster, name)["copies_wanted"], 1, "{name}");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn snapshots_and_protection_survive_moves_deletion_and_a_full_disk() {
    let mut cluster = Cluster::with_hosts(2, "undelete");
    let _disk = SmallDisk::mount(&cluster.lab.host(1).data_dir, 256);
    cluster.form();
    cluster.pack_image(0);
    create_with_volume(&cluster, "db", "n1");
    cluster.run_ok("snapshot create db before");
    write_word(&cluster, "db", "second");
    cluster.run_ok("machine move db --to n2 --wait");
    cluster.run_ok("machine stop db --wait");
    cluster.run_ok("snapshot restore before --dry-run");
    assert_eq!(inspect_volume(&cluster, "before")["node"], "n1");
    let restored = cluster.run_ok("snapshot restore before --yes --wait -o json").json();
    assert_eq!(restored["copies"][0]["complete"], true, "{restored}");
    cluster.run_ok("machine start db --wait");
    assert_eq!(read_word(&cluster, "db"), "first");

    check_undelete_settings(&cluster);
    cluster.wait_copy(0, "db", 0);

    // Fill the disk except for 4 MiB, so that the ledger keeps working.
    let data = cluster.lab.host(1).data_dir.display();
    let fill = format!("fallocate -l $(($(stat -f -c '%a * %S' {data}) - 4194304)) {data}/filler");
    cluster.run_on(1, "sh", &["-c", &fill]).ok();
    poll::until_true("the full disk is reported", || {
        let reply = cluster.run("snapshot delete before --dry-run");
        reply.stderr.contains("cannot be restored after deletion: the disk of n2 is nearly full")
    });
    cluster.run_ok("volume delete db --yes");
    undelete(&cluster, "db", "n1");
    check_new_volumes_get_copies(&cluster);
}

#[test]
#[ignore = "needs root and namespaces"]
fn commands_during_an_outage_keep_the_last_copy() {
    let mut cluster = Cluster::with_image(3, "outage");
    for name in ["db", "old", "live"] {
        create_with_volume(&cluster, name, "n3");
    }
    cluster.run_ok("snapshot create db before");
    write_word(&cluster, "db", "second");
    cluster.run_ok("machine stop db --wait");
    cluster.run_ok("machine delete old --yes --wait");
    cluster.wait_synced(0, "db");
    cluster.wait_copy(0, "live", 0);
    let (_, holder) = cluster.wait_copy(0, "old", 0);

    cluster.kill_host(2);
    cluster.run_ok("volume delete old --yes");
    cluster.run("snapshot restore before --yes").expect(5, &["n3 is unreachable", "copies are unchanged"]);
    undelete(&cluster, "old", &holder);
    cluster.run_ok("machine start db");
    cluster.wait_elsewhere(0, "db", 2);
    assert_eq!(read_word(&cluster, "db"), "second");

    // The volume gets a new copy elsewhere, so no sync will reach n3 when it returns. n3 must detect by itself that its
    // data is outdated, and retain it.
    cluster.wait_elsewhere(0, "live", 2);
    poll::until_true("the failover is complete", || inspect_volume(&cluster, "live")["ready"] == true);
    cluster.wait_copy(0, "live", 0);
    cluster.start_and_wait(2);
    cluster.wait_alive(0, 3);
    poll::until("n3 has caught up", || cluster.get(2, "/v1/tenants/default"));
    assert!((0..5).any(|_| retained_id(&cluster, "live", "n3").is_some()), "the last writes are not listed");

    cluster.create_machine(0, "single", &["--node", "n3", "-v", "single:/data"], IDLE);
    poll::until_true("the volume is ready", || inspect_volume(&cluster, "single")["ready"] == true);
    cluster.kill_host(1);
    cluster.kill_host(2);
    let recover = ["recover", "--quorum-lost", "--dead", "n2", "--dead", "n3", "--dry-run"];
    let (plan, _) =
        poll::until("the quorum is lost", || Some(cluster.cli_stale(0, &recover)).filter(|reply| reply.code == 0));
    for label in ["lost volumes", "cannot start"] {
        let is_named = plan.stdout.lines().any(|line| line.starts_with(label) && line.contains("default/single"));
        assert!(is_named, "{}", plan.stdout);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_cluster_restore_warns_about_credentials_and_missing_usage() {
    let mut cluster = Cluster::with_first_node(2, "revived");
    let [key, target] = ["key", "repository"].map(|name| cluster.path(name).display().to_string());
    cluster.run_on(0, "mkdir", &[&target]).ok();
    cluster.run_ok(&format!("volume backups key {key}"));
    for line in ["token create", "token create --api --role auditor", "member add ben --role viewer"] {
        cluster.run_ok(line);
    }
    cluster.run_ok(&format!("backup --to {target} --key {key}"));
    cluster.kill_host(0);

    let host = cluster.lab.host(1);
    let (data, listen) = (host.data_dir.display().to_string(), format!("{}:7420", host.address));
    let source = ["restore", "--from", &target, "--key", &key];
    for flags in [&["--check"][..], &["--data-dir", &data, "--name", "n2", "--listen", &listen, "--force"]] {
        let reply = cluster.cli(1, &[&source[..], flags].concat());
        reply.expect(0, &["1 API token, even if revoked", "join token", "1 member"]);
    }
    cluster.start_and_wait(1);
    cluster.cli(1, &["usage"]).expect(0, &["the cluster was restored from a backup"]);
}
