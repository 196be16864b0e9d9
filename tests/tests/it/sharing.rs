//! Tests resources that a host's machines share. They cannot use the disk space reserved for the node, and each
//! published port has one owner.

use std::net::TcpListener;

use smartnode_tests::hosts::SmallDisk;
use smartnode_tests::machines::{IDLE, IMAGE, pid};
use smartnode_tests::{Cluster, http, poll};

const DISK_MIB: u32 = 192;

fn status_reason(machine: &serde_json::Value) -> &str {
    machine["status"]["reason"].as_str().unwrap_or_default()
}

fn waiting_reason(machine: &serde_json::Value) -> &str {
    machine["waiting"].as_str().unwrap_or_default()
}

/// Creates a machine without waiting for it.
fn create_no_wait(cluster: &Cluster, name: &str, flags: &[&str], script: &str) {
    let args = [&["machine", "create", name, "--image", IMAGE][..], flags, &["--", "/bin/sh", "-c", script]].concat();
    cluster.cli(0, &args).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn machine_filling_the_disk_is_stopped_and_voter_survives() {
    let cluster = Cluster::with_hosts(3, "hog");
    SmallDisk::mount(&cluster.lab.host(1).data_dir, DISK_MIB);
    let mut cluster = cluster;
    cluster.form();
    cluster.pack_image(0);
    let quiet = cluster.create_machine(0, "quiet", &["--node", "n2"], IDLE);
    create_no_wait(&cluster, "hog", &["--node", "n2"], &format!("cat /dev/zero > /all; {IDLE}"));
    let stopped = |machine: &serde_json::Value| {
        machine["status"]["state"] == "stopped" && status_reason(machine).contains("disk full")
    };
    cluster.wait_machine(0, "hog", "is stopped with a reason", stopped);

    // With n3 down, every write needs the voter on the full disk, which has only its reserved space left.
    cluster.kill_daemon(2);
    let socket = cluster.lab.host(1).admin_socket();
    for number in 0..100 {
        let body = format!(r#"{{"name":"t{number}"}}"#);
        let key = format!("Idempotency-Key: t{number}");
        let written = || {
            let response = http::request(&socket, "POST", "/v1/tenants", &[&key], &body);
            (200..300).contains(&response.status).then_some(())
        };
        poll::until(&format!("n2 writes t{number}"), written);
    }
    assert!(stopped(&cluster.inspect(0, "hog").unwrap()));
    assert_eq!(pid(&cluster.inspect(0, "quiet").unwrap()), pid(&quiet), "the other machine keeps running");
    cluster.wait_output(1, "events", "machine-disk-full");

    // No new machine is placed on the full node until space is freed.
    create_no_wait(&cluster, "late", &["--node", "n2"], IDLE);
    cluster.wait_machine(0, "late", "waits for disk space", |machine| waiting_reason(machine).contains("nearly full"));
    cluster.cli(0, &["machine", "delete", "hog", "--yes", "--wait"]).ok();
    cluster.wait_running_on(0, "late", 1);
    assert_eq!(pid(&cluster.inspect(0, "quiet").unwrap()), pid(&quiet));
    cluster.start_and_wait(2);
    cluster.wait_tolerance(1);
}

#[test]
#[ignore = "needs root and namespaces"]
fn published_port_belongs_to_one_machine() {
    let cluster = Cluster::with_image(1, "ports");
    cluster.create_machine(0, "first", &["--publish", "8080:80"], IDLE);
    let second = ["machine", "create", "second", "--image", IMAGE, "--publish", "127.0.0.1:8080:80"];
    let second = [&second[..], &["--", "/bin/sh", "-c", IDLE]].concat();
    cluster.cli(0, &second).expect(5, &["port 8080 is already published by machine first", "service"]);
    cluster.cli(0, &["machine", "delete", "first", "--yes", "--wait"]).ok();
    cluster.cli(0, &second).ok();
    cluster.wait_running_on(0, "second", 0);

    // A host process uses this port: the machine runs, and reports that it is unreachable.
    let foreign = cluster.in_network(Some(0), || TcpListener::bind("[::]:9090")).unwrap();
    cluster.run_ok("machine create third --image base --network none --publish 9090:80 -- /bin/sleep 9999");
    let reports_conflict = |machine: &serde_json::Value| {
        machine["status"]["state"] == "running" && status_reason(machine).contains("port 9090")
    };
    cluster.wait_machine(0, "third", "reports the port conflict", reports_conflict);
    assert!(cluster.cli(0, &["events"]).ok().stdout.contains("port-taken"));
    drop(foreign);
    cluster.wait_machine(0, "third", "has its port", |machine| status_reason(machine).is_empty());
}
