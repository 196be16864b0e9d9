//! Machine disks after a host failure: failing over without the disk, waiting for it, and restoring it.

use serde_json::Value;
use smartnode_tests::machines::{IDLE, IMAGE, owner};
use smartnode_tests::{Cluster, poll};

/// Creates a machine on a host, and writes a word to its disk.
fn create_on(cluster: &Cluster, at: usize, name: &str, flags: &[&str]) {
    let created = cluster.create_machine(0, name, flags, IDLE);
    if owner(&created) != Some(at) {
        cluster.cli(0, &["machine", "move", name, "--to", &format!("n{}", at + 1), "--wait"]).ok();
    }
    cluster.exec(0, name, &["/bin/sh", "-c", "echo kept > /word"]).ok();
}

/// Whether the machine's disk still has the file that `create_on` wrote.
fn has_original_disk(cluster: &Cluster, name: &str) -> bool {
    cluster.exec(1, name, &["/bin/cat", "/word"]).stdout == "kept\n"
}

fn quarantined_disk_id(cluster: &Cluster, machine: &str) -> Option<String> {
    let disks = cluster.get(1, "/v1/disks")?;
    let disk = disks["items"].as_array()?.iter().find(|disk| disk["machine"] == machine)?;
    Some(disk["id"].as_str()?.to_owned())
}

fn waits_for_disk(machine: &Value) -> bool {
    machine["waiting"]
        .as_str()
        .is_some_and(|why| why.starts_with("the machine's disk is unavailable: its node n3 is down"))
}

#[test]
#[ignore = "needs root and namespaces"]
fn machine_disks_are_never_lost_silently() {
    let mut cluster = Cluster::with_image(3, "disks");
    // A machine that never starts must leave no quarantined disk, however often it is retried.
    cluster.cli(0, &["machine", "create", "lame", "--image", IMAGE, "--network", "none", "--", "/no/such"]).ok();
    let tried = |machine: &Value| machine["waiting"].as_str().is_some_and(|why| why.contains("restart 4"));
    cluster.wait_machine(0, "lame", "has been tried three times", tried);
    assert_eq!(quarantined_disk_id(&cluster, "lame"), None);
    cluster.cli(0, &["machine", "delete", "lame", "--yes", "--wait"]).ok();

    let victim = 2;
    create_on(&cluster, victim, "db", &[]);
    create_on(&cluster, victim, "patient", &["--on-loss", "wait"]);
    create_on(&cluster, victim, "hasty", &["--on-loss", "wait"]);
    create_on(&cluster, victim, "gone", &["--publish", "8088:80"]);
    cluster.kill_host(victim);

    // With `--on-loss restart`, a machine fails over without its disk, and an event reports that.
    cluster.wait_elsewhere(0, "db", victim);
    let machine = cluster.inspect(1, "db").unwrap();
    assert_eq!(machine["left_disk"]["node"], "n3", "{machine}");
    let events = cluster.cli(1, &["events"]).ok().stdout;
    assert!(events.contains("machine-without-disk"), "{events}");
    assert!(events.contains("without its disk, which is on n3"), "{events}");
    // With `--on-loss wait`, a machine waits until its node returns or a user abandons the disk.
    cluster.wait_machine(0, "patient", "reports a waiting reason", waits_for_disk);
    cluster.wait_machine(0, "hasty", "reports a waiting reason", waits_for_disk);
    cluster.cli(0, &["disk", "abandon", "hasty", "--yes"]).ok();
    cluster.wait_elsewhere(0, "hasty", victim);
    // A deleted machine releases its name and port before its node is back.
    cluster.cli(0, &["machine", "delete", "gone", "--yes", "--wait"]).ok();
    cluster.create_machine(0, "gone", &["--publish", "8088:80"], IDLE);

    cluster.start_and_wait(victim);
    cluster.wait_running_on(0, "patient", victim);
    assert!(has_original_disk(&cluster, "patient"), "the machine has its original disk");
    assert!(!has_original_disk(&cluster, "db"), "the machine has a new disk");
    let (old, _) = poll::until("the old disk is listed", || quarantined_disk_id(&cluster, "db"));
    cluster.cli(0, &["disk", "restore", &old, "--wait"]).ok();
    poll::until_true("the original disk is restored", || has_original_disk(&cluster, "db"));
    assert_eq!(cluster.expect_single_instance(0, "db"), victim);
    assert!(cluster.inspect(0, "db").unwrap()["left_disk"].is_null());
    // The restore has quarantined the disk that the machine used since the failover.
    let interim = quarantined_disk_id(&cluster, "db").expect("it is listed");
    assert_ne!(interim, old);
    cluster.cli(0, &["disk", "delete", &interim, "--yes"]).ok();
    assert_eq!(quarantined_disk_id(&cluster, "db"), None);

    // A deleted machine's disk can be restored into a newer machine.
    let (old, _) = poll::until("the disk is listed", || quarantined_disk_id(&cluster, "gone"));
    let hint = format!("smartnode disk restore {old} --to gone");
    cluster.cli(0, &["disk", "restore", &old]).expect(3, &["which was deleted", &hint]);
    cluster.cli(0, &["disk", "restore", &old, "--to", "gone", "--wait"]).ok();
    poll::until_true("the deleted machine's disk is restored", || has_original_disk(&cluster, "gone"));
}
