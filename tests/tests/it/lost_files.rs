//! Tests lost and corrupted files in the data directory. The node must repair them if it safely can, and otherwise
//! report the problem and how to fix it.
#![expect(clippy::disallowed_methods, reason = "simulates disk failures by changing node files")]

use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use smartnode_tests::machines::{IDLE, IMAGE, owner};
use smartnode_tests::{Cluster, poll};

fn data_dir(cluster: &Cluster, at: usize) -> PathBuf {
    cluster.lab.host(at).data_dir.clone()
}

fn node_id(cluster: &Cluster, at: usize) -> String {
    cluster.cli(at, &["status", "-o", "json"]).ok().json()["node_id"].as_str().unwrap().to_owned()
}

/// Flips one bit of a file, and returns its former content.
fn corrupt(file: &Path) -> Vec<u8> {
    let good = fs::read(file).unwrap();
    let mut bytes = good.clone();
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    fs::write(file, bytes).unwrap();
    good
}

/// Writes a file with the permissions that a node uses for private files.
fn write_private(path: &Path, bytes: &[u8]) {
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).unwrap();
    file.write_all(bytes).unwrap();
}

fn restart(cluster: &mut Cluster, at: usize) {
    cluster.start_and_wait(at);
    cluster.wait_tolerance(at);
}

#[test]
#[ignore = "needs root and namespaces"]
fn voter_without_its_ledger_refuses_to_start() {
    let mut cluster = Cluster::new(3, "lost");
    let leader = cluster.leader(0);
    let victim = cluster.other_than(&[leader]);
    cluster.cli(victim, &["tenant", "create", "kept"]).ok();
    cluster.stop(victim);
    let (ledger, saved) = (data_dir(&cluster, victim).join("ledger.redb"), data_dir(&cluster, victim).join("aside"));
    fs::rename(&ledger, &saved).unwrap();
    let hints = ["ledger.redb", "smartnode node remove", "--force", "smartnode join"];
    for _ in 0..2 {
        let refused = cluster.run_failing_daemon(victim, &["start"]);
        refused.expect(1, &hints);
        refused.expect(1, &["missing", "lost its Raft voting record"]);
    }
    // The node also refuses to start if the `ledger-id` file is missing too.
    let id_file = data_dir(&cluster, victim).join("ledger-id");
    let ledger_id = fs::read(&id_file).unwrap();
    fs::remove_file(&id_file).unwrap();
    cluster.run_failing_daemon(victim, &["start"]).expect(1, &hints);
    write_private(&id_file, &ledger_id);
    write_private(&ledger, &[]);
    let refused = cluster.run_failing_daemon(victim, &["start"]);
    refused.expect(1, &hints);
    refused.expect(1, &["empty"]);
    // The ledger of another node is refused as well.
    let other = cluster.other_than(&[victim, leader]);
    cluster.stop(other);
    fs::copy(data_dir(&cluster, other).join("ledger.redb"), &ledger).unwrap();
    cluster.run_failing_daemon(victim, &["start"]).expect(1, &hints);
    // With its own ledger back, the node starts normally: the failed attempts damaged nothing.
    fs::rename(&saved, &ledger).unwrap();
    for at in [other, victim] {
        cluster.start_and_wait(at);
    }
    cluster.wait_tolerance(victim);
    let has_tenant = || cluster.cli(victim, &["tenant", "list", "-o", "name"]).stdout.contains("kept").then_some(());
    poll::until("the ledger is intact", has_tenant);
}

#[test]
#[ignore = "needs root and namespaces"]
fn damaged_identity_files_are_repaired_or_reported() {
    let mut cluster = Cluster::new(3, "self");
    let victim = 1;
    let (data, id) = (data_dir(&cluster, victim), node_id(&cluster, victim));
    cluster.stop(victim);
    // The trust store is rebuilt automatically: the CAs are also in the node's certificate file and on all other nodes.
    corrupt(&data.join("trust"));
    restart(&mut cluster, victim);
    cluster.stop(victim);
    fs::remove_file(data.join("trust")).unwrap();
    restart(&mut cluster, victim);
    cluster.stop(victim);

    // The `boot` file is not recreated automatically, because that needs a correct clock, which only an operator can
    // verify.
    fs::write(data.join("boot"), "soon").unwrap();
    let boot = format!("rm {}", data.join("boot").display());
    cluster.run_failing_daemon(victim, &["start"]).expect(1, &["boot", "damaged", "date", &boot, " start`"]);
    fs::remove_file(data.join("boot")).unwrap();
    for (file, hint) in [("moves-out", "moving from"), ("moves-in", "moving to"), ("given-up", "moving from")] {
        fs::write(data.join(file), "garbage").unwrap();
        let remove = format!("rm {}", data.join(file).display());
        cluster.run_failing_daemon(victim, &["start"]).expect(1, &[file, "damaged", hint, &remove, " start`"]);
        fs::remove_file(data.join(file)).unwrap();
    }
    restart(&mut cluster, victim);
    cluster.stop(victim);

    // A damaged key or membership record cannot be repaired, so the node must rejoin.
    for file in ["node.key", "cluster"] {
        let good = corrupt(&data.join(file));
        let rejoin = ["smartnode node remove", "--force", "smartnode join"];
        for start in [&["start"][..], &["init"]] {
            let refused = cluster.run_failing_daemon(victim, start);
            if file == "cluster" || start == ["start"] {
                refused.expect(1, &rejoin);
                refused.expect(1, &[file, "corrupt"]);
            }
        }
        fs::write(data.join(file), good).unwrap();
    }

    // A node that lost only its certificate gets a new one by joining again with a token.
    let token = cluster.create_token(1);
    let peer = format!("{}:7420", cluster.lab.host(0).address);
    for lost in [false, true] {
        let problem = if lost { "missing" } else { "corrupt" };
        if lost {
            fs::remove_file(data.join("node.crt")).unwrap();
        } else {
            corrupt(&data.join("node.crt"));
        }
        let refused = cluster.run_failing_daemon(victim, &["start"]);
        refused.expect(1, &["node.crt", problem, "smartnode token create", "smartnode join"]);
        cluster.lab.start_daemon(victim, &["join", &peer, "--token", &token]).unwrap();
        cluster.wait_ready(victim);
        cluster.wait_tolerance(victim);
        assert_eq!(node_id(&cluster, victim), id, "the node keeps its identity");
        cluster.stop(victim);
    }
    let list = cluster.cli(0, &["token", "list", "-o", "json"]).ok().json();
    let unused = |created: &serde_json::Value| created["uses_left"] == 1;
    assert!(
        list["items"].as_array().unwrap().iter().any(unused),
        "renewing a certificate must not consume the token: {list}"
    );
}

#[test]
#[ignore = "needs root and namespaces"]
fn failing_machine_keeps_its_disk_and_can_be_moved() {
    let cluster = Cluster::with_image(3, "stays");
    let created = cluster.create_machine(0, "m", &[], &format!("echo once >> /kept; {IDLE}"));
    let (node, third) = (owner(&created).unwrap(), cluster.other_than(&[owner(&created).unwrap()]));
    poll::until_true("the file is written", || cluster.exec(0, "m", &["/bin/cat", "/kept"]).stdout == "once\n");
    cluster.cli(0, &["machine", "stop", "m", "--wait"]).ok();
    // Replace the mount point with a file, so that the image can no longer be mounted on this node.
    let lower = data_dir(&cluster, node).join("machines").join(created["id"].as_str().unwrap()).join("lower");
    fs::remove_dir(&lower).unwrap();
    fs::write(&lower, "").unwrap();
    cluster.cli(0, &["machine", "start", "m"]).ok();
    let is_reported = |machine: &serde_json::Value| {
        let reason = machine["waiting"].as_str().or(machine["status"]["reason"].as_str()).unwrap_or_default();
        owner(machine) == Some(node) && reason.contains("image")
    };
    cluster.wait_machine(third, "m", "reports the problem", is_reported);
    poll::holds_for("the machine is not rescheduled", Duration::from_secs(5), || {
        cluster.inspect(third, "m").is_some_and(|machine| owner(&machine) == Some(node))
    });
    let to = format!("n{}", third + 1);
    cluster.cli(0, &["machine", "move", "m", "--to", &to, "--wait"]).ok();
    cluster.wait_running_on(0, "m", third);
    poll::until_true("the machine resumes with its disk", || {
        cluster.exec(0, "m", &["/bin/cat", "/kept"]).stdout == "once\nonce\n"
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn move_rolls_back_and_reports_failed_start() {
    let cluster = Cluster::with_image(3, "back");
    cluster.cli(0, &["volume", "create", "data", "--size", "64MiB", "--copies", "1", "--every", "1s"]).ok();
    let created =
        cluster.create_machine(0, "m", &["--volume", "data:/data"], &format!("echo once >> /data/kept; {IDLE}"));
    let node = owner(&created).unwrap();
    let to = cluster.other_than(&[node]);
    cluster.cli(0, &["image", "prefetch", IMAGE, "--node", &format!("n{}", to + 1), "--wait"]).ok();
    let images = data_dir(&cluster, to).join("images");
    let removed = Command::new("find").arg(images).args(["-path", "*/bin/sh", "-print", "-delete"]).output().unwrap();
    assert!(!removed.stdout.is_empty(), "{removed:?}");
    let moved = cluster.cli(0, &["machine", "move", "m", "--to", &format!("n{}", to + 1), "--wait"]);
    moved.expect(5, &["failed to start on the destination", "sh"]);
    cluster.wait_running_on(0, "m", node);
    poll::until_true("the machine resumes with its volume", || {
        cluster.exec(0, "m", &["/bin/cat", "/data/kept"]).stdout == "once\nonce\n"
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn disk_with_corrupt_launch_record_is_kept_but_unused() {
    let mut cluster = Cluster::with_image(2, "record");
    let created = cluster.create_machine(0, "m", &[], &format!("echo once >> /kept; {IDLE}"));
    let node = owner(&created).unwrap();
    let machine = data_dir(&cluster, node).join("machines").join(created["id"].as_str().unwrap());
    let content = || fs::read_to_string(machine.join("upper/kept")).unwrap_or_default();
    poll::until_true("the file is written", || content() == "once\n");
    cluster.kill_host(node);
    let good = corrupt(&machine.join("launch"));
    cluster.start_and_wait(node);
    let is_reported = |machine: &serde_json::Value| {
        let reason = machine["status"]["reason"].as_str().unwrap_or_default();
        machine["status"]["state"] == "failed" && reason.contains("launch record") && reason.contains("machine move")
    };
    cluster.wait_machine(node, "m", "reports the problem", is_reported);
    poll::holds_for("the machine is not started", Duration::from_secs(5), || {
        cluster.inspect(node, "m").is_some_and(|m| is_reported(&m))
    });
    let events = cluster.cli(node, &["events"]).ok().stdout;
    assert!(events.contains("machine-damaged"), "{events}");
    assert_eq!(content(), "once\n");
    // Once its launch record is restored, the machine resumes on the same node.
    cluster.kill_daemon(node);
    fs::write(machine.join("launch"), good).unwrap();
    cluster.start_and_wait(node);
    cluster.wait_running_on(node, "m", node);
    poll::until_true("the file is written again", || content() == "once\nonce\n");
    // With a corrupt record, the machine can still be moved to another node with its disk.
    cluster.kill_host(node);
    corrupt(&machine.join("launch"));
    cluster.start_and_wait(node);
    cluster.wait_machine(node, "m", "reports the problem", is_reported);
    cluster.cli(node, &["machine", "move", "m", "--wait"]).ok();
    cluster.wait_running_on(node, "m", 1 - node);
    assert_eq!(cluster.exec(node, "m", &["/bin/cat", "/kept"]).ok().stdout, "once\nonce\nonce\n");
}
